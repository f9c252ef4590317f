# Alert rules for Prometheus. They expect the replicas in the job `quiltd`: see docs/operate/monitoring.md.
groups:
  - name: quiltd
    rules:
      - alert: QuiltdReplicaDown
        expr: up{job="quiltd"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape the replica {{ $labels.instance }}.
          runbook: docs/operate/recovery.md#one-replica-is-down

      - alert: QuiltdDegraded
        expr: max without (instance) (quiltd_alarm{job="quiltd", kind="degraded"}) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A voter does not answer the others. quiltd status names it.
          runbook: docs/operate/recovery.md#one-replica-is-down

      - alert: QuiltdNoLeader
        expr: quiltd_raft_has_leader{job="quiltd"} == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The replica {{ $labels.instance }} has no contact with a majority, and refuses requests.
          runbook: docs/operate/recovery.md#no-leader

      - alert: QuiltdLeaderFlapping
        expr: max without (instance) (increase(quiltd_raft_leader_changes_total{job="quiltd"}[15m])) > 5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The leader has changed more than 5 times in 15 minutes.
          runbook: docs/operate/recovery.md#the-leader-changes-often

      - alert: QuiltdRequestErrors
        expr: |-
          sum by (job, instance) (
            rate(apiserver_request_total{job="quiltd", component="apiserver", verb!="CONNECT", code=~"5.."}[5m])
            or rate(quiltd_api_requests_total{job="quiltd", routes!="admin", verb!="CONNECT", code=~"5.."}[5m])
          ) / sum by (job, instance) (
            rate(apiserver_request_total{job="quiltd", component="apiserver", verb!="CONNECT"}[5m])
            or rate(quiltd_api_requests_total{job="quiltd", routes!="admin", verb!="CONNECT"}[5m])
          ) > 0.05
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The replica {{ $labels.instance }} fails {{ $value | humanizePercentage }} of its requests.
          runbook: docs/operate/recovery.md#requests-are-slow-or-fail

      - alert: QuiltdRequestsSlow
        expr: |-
          histogram_quantile(0.99, sum by (job, instance, le) (
            rate(apiserver_request_duration_seconds_bucket{job="quiltd", component="apiserver", verb!~"LIST|WATCH|CONNECT"}[5m])
            or rate(quiltd_api_request_duration_seconds_bucket{job="quiltd", routes!="admin", verb!~"LIST|WATCH|CONNECT"}[5m])
          )) > 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: More than 1 % of the requests to the replica {{ $labels.instance }} take over a second.
          runbook: docs/operate/recovery.md#requests-are-slow-or-fail

      - alert: QuiltdDiskSlow
        expr: max without (instance) (quiltd_alarm{job="quiltd", kind="disk_slow"}) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The disk of a replica is much slower than those of the others. quiltd status names it.
          runbook: docs/operate/recovery.md#a-disk-is-slow

      - alert: QuiltdWriteStall
        expr: rate(quiltd_rocksdb_stall_seconds_total{job="quiltd"}[5m]) > 0.01
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: RocksDB holds back the writes to the {{ $labels.database }} of the replica {{ $labels.instance }}.
          runbook: docs/operate/recovery.md#rocksdb-holds-back-writes

      - alert: QuiltdDiskLow
        expr: quiltd_disk_free_bytes{job="quiltd"} < 2 * 1024^3
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The replica {{ $labels.instance }} has only {{ $value | humanize1024 }}B free. It needs 1 GiB.
          runbook: docs/operate/recovery.md#a-disk-is-full

      - alert: QuiltdDiskFull
        expr: max without (instance) (quiltd_alarm{job="quiltd", kind="disk_full"}) == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The disk of a replica is full. quiltd status names it, and says whether new objects are refused.
          runbook: docs/operate/recovery.md#a-disk-is-full

      - alert: QuiltdClockWrong
        expr: max without (instance) (quiltd_alarm{job="quiltd", kind="clock"}) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The clock of a replica is more than ten seconds off. quiltd status names it.
          runbook: docs/operate/recovery.md#a-clock-is-wrong

      - alert: QuiltdCertificateExpiring
        expr: quiltd_certificate_expiry_seconds{job="quiltd", certificate!~"sni .*"} < 30 * 86400
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          runbook: docs/operate/recovery.md#a-certificate-expires

      - alert: QuiltdBackupsFailing
        expr: max without (instance) (quiltd_alarm{job="quiltd", kind="backup"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Two scheduled backups are missing, or one cannot be read back.
          runbook: docs/operate/recovery.md#backups-have-stopped

      - alert: QuiltdVolumeBackupsOverdue
        expr: max without (instance) (quiltd_volume_backups_overdue{job="quiltd"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Claims have had no good backup for two of their periods ({{ $value }}). quiltd status names some.
          runbook: docs/operate/recovery.md#a-claim-lacks-a-good-backup

      - alert: QuiltdVolumeBackupsUnverified
        expr: max without (instance) (quiltd_volume_backups_unverified{job="quiltd"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The backups of claims have failed their verification ({{ $value }}). quiltd status names some.
          runbook: docs/operate/recovery.md#a-claim-lacks-a-good-backup

      - alert: QuiltdTenantNearBudget
        expr: |-
          max without (instance) (
            quiltd_tenant_usage{job="quiltd"} / quiltd_tenant_budget{job="quiltd"}
            and on (job, instance) quiltd_tenant_budgets_enforced{job="quiltd"} == 1
          ) > 0.9
        for: 1m
        labels: {severity: info}
        annotations:
          summary: The tenant {{ $labels.tenant }} uses {{ $value | humanizePercentage }} of its {{ $labels.limit }}.
          runbook: docs/operate/recovery.md#a-tenant-is-near-its-budget

      - alert: QuiltdAlarm
        expr: max without (instance) (quiltd_alarm{job="quiltd", kind!~"degraded|no_leader|disk_slow|write_stall|disk_full|clock|certificate|backup|volume_backup"}) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: quiltd status has an alarm of the kind {{ $labels.kind }}.
          runbook: docs/operate/recovery.md#another-alarm
