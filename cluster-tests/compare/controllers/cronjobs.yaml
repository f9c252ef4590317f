# No scenario waits for a time. The last New Year is due at once, and each later minute of it is another run.
.cron: &cron {kind: CronJob, name: cron, status: {lastScheduleTime: "2020-01-01T00:00:00Z"}}
# Upstream looks at a new schedule only at its next time or with the next change, so it is changed during a suspension.
.second-time: &second-time {patch: CronJob cron, with: {spec: {schedule: 1 0 1 1 *, suspend: true}}, rest: false}
.resume: &resume {patch: CronJob cron, with: {spec: {suspend: false}}}
# Upstream may see the creation or deletion of a Job before it sees its own status.
.stale-status: &stale-status ["Event CronJob cron Normal MissingJob: present*", "Event CronJob cron Warning UnexpectedJob: present*"]

history:
  racy: *stale-status
  steps:
  - create:
      <<: *cron
      spec:
        schedule: 0 0 1 1 *
        successfulJobsHistoryLimit: 1
        failedJobsHistoryLimit: 0
        jobTemplate: {metadata: {labels: {of: cron}, annotations: {note: kept}}, spec: {backoffLimit: 0}}
  - *second-time
  - {<<: *resume, hit: true}
  - succeed: Pod cron-r1-*
  - succeed: Pod ready
  - {patch: CronJob cron, with: {spec: {schedule: 2 0 1 1 *, suspend: true}}, rest: false}
  - *resume
  - fail: Pod ready

forbid:
  racy: *stale-status
  steps:
  - create: {<<: *cron, spec: {schedule: 0 0 1 1 *, concurrencyPolicy: Forbid, timeZone: Etc/UTC}}
  - *second-time
  - *resume
  - {delete: Job cron-r1, with: {propagationPolicy: Background}}

replace:
  racy: *stale-status
  steps:
  - create:
      <<: *cron
      spec:
        schedule: 0 0 1 1 *
        concurrencyPolicy: Replace
        jobTemplate: {spec: {template: {spec: {terminationGracePeriodSeconds: 600, containers: [{image: linger}]}}}}
  - *second-time
  - {<<: *resume, hit: true}

no-run:
  racy: *stale-status
  steps:
  - create:
    - {<<: *cron, spec: {schedule: 0 0 1 1 *, suspend: true}}
    - {<<: *cron, name: late, spec: {schedule: 0 0 1 1 *, startingDeadlineSeconds: 10}}
    - {<<: *cron, name: never, spec: {schedule: 0 0 31 2 *}}
    - {kind: Job, name: by-hand, owner: CronJob late}
  - succeed: Pod ready
  - *resume

protected-history:
  racy: *stale-status
  steps:
  - webhook: [{answer: refuse, resource: jobs, operation: DELETE}]
  - create: {<<: *cron, spec: {schedule: 0 0 1 1 *, successfulJobsHistoryLimit: 0}}
  - succeed: Pod ready
  - *second-time
  - *resume
