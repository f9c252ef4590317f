# A database: a primary and a replica, and a nightly backup.
apiVersion: v1
kind: Namespace
metadata: {name: postgresql}
---
apiVersion: v1
kind: Secret
metadata: {name: postgresql, namespace: postgresql}
stringData: {POSTGRES_PASSWORD: secret}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: postgresql, namespace: postgresql}
data:
  POSTGRES_DB: shop
  primary.conf: wal_level = logical
---
apiVersion: v1
kind: Service
metadata: {name: postgresql-headless, namespace: postgresql}
spec:
  clusterIP: None
  selector: {app: postgresql}
  ports: [{name: tcp-postgresql, port: 5432, targetPort: tcp-postgresql}]
---
apiVersion: v1
kind: Service
metadata: {name: postgresql-primary, namespace: postgresql}
spec:
  selector: {app: postgresql, apps.kubernetes.io/pod-index: "0"}
  ports: [{name: tcp-postgresql, port: 5432, targetPort: tcp-postgresql}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: postgresql, namespace: postgresql}
spec:
  replicas: 2
  serviceName: postgresql-headless
  selector: {matchLabels: {app: postgresql}}
  template:
    metadata: {labels: {app: postgresql}}
    spec:
      terminationGracePeriodSeconds: 30
      securityContext: {fsGroup: 1001, fsGroupChangePolicy: OnRootMismatch}
      containers:
      - name: postgresql
        image: example.com/postgresql:1.0.0
        command: [sh, -c]
        args:
        - |
          test "$POSTGRES_PASSWORD/$POSTGRES_DB" = secret/shop || exit 1
          echo "$HOSTNAME" > "$PGDATA/owner"
          exec sleep 3600
        envFrom: [{configMapRef: {name: postgresql}}, {secretRef: {name: postgresql}}]
        env: [{name: PGDATA, value: $(QUILT_ROOT)/bitnami/postgresql}]
        ports: [{name: tcp-postgresql, containerPort: 5432}]
        readinessProbe: {exec: {command: [sh, -c, 'test "$(cat "$PGDATA/owner")" = "$HOSTNAME"']}, periodSeconds: 1}
        resources: {requests: {cpu: 20m, memory: 16Mi}}
        volumeMounts: [{name: data, mountPath: /bitnami/postgresql}, {name: dshm, mountPath: /dev/shm}]
      volumes: [{name: dshm, emptyDir: {medium: Memory, sizeLimit: 64Mi}}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Gi}}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: postgresql-backup, namespace: postgresql}
spec:
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        spec:
          restartPolicy: Never
          containers:
          - name: dump
            image: example.com/postgresql:1.0.0
            command: ["true"]
            envFrom: [{secretRef: {name: postgresql}}]
