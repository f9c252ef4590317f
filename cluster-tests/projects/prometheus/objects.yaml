# What its users create, and the StatefulSet that the operator makes of it.
apiVersion: monitoring.coreos.com/v1
kind: Prometheus
metadata: {name: k8s, namespace: monitoring}
spec:
  version: 1.0.0
  replicas: 2
  serviceMonitorSelector: {}
  resources: {requests: {memory: 400Mi}}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {name: node-exporter, namespace: monitoring}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: node-exporter}}
  endpoints: [{port: https, interval: 15s}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: prometheus-k8s, namespace: monitoring}
spec:
  minAvailable: 1
  selector: {matchLabels: {app.kubernetes.io/name: prometheus}}
---
apiVersion: v1
kind: Service
metadata: {name: prometheus-operated, namespace: monitoring}
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: prometheus}
  ports: [{name: web, port: 9090, targetPort: web}]
---
apiVersion: v1
kind: Secret
metadata: {name: prometheus-k8s, namespace: monitoring}
stringData: {prometheus.yaml: "global: {scrape_interval: 30s}"}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: prometheus-k8s, namespace: monitoring}
spec:
  replicas: 2
  serviceName: prometheus-operated
  podManagementPolicy: Parallel
  selector: {matchLabels: {app.kubernetes.io/name: prometheus}}
  template:
    metadata: {labels: {app.kubernetes.io/name: prometheus}}
    spec:
      serviceAccountName: prometheus-k8s
      terminationGracePeriodSeconds: 600
      shareProcessNamespace: false
      initContainers:
      - name: init-config-reloader
        image: example.com/prometheus-config-reloader:v1.0.0
        command: [sh, -c, 'cp "$QUILT_ROOT/etc/prometheus/config/prometheus.yaml" "$QUILT_ROOT/etc/prometheus/config_out/$POD_NAME"']
        env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
        volumeMounts: [{name: config, mountPath: /etc/prometheus/config}, {name: config-out, mountPath: /etc/prometheus/config_out}]
      containers:
      - name: prometheus
        image: example.com/prometheus:v1.0.0
        command: [sh, -c, 'grep -q scrape_interval "$QUILT_ROOT/etc/prometheus/config_out/$HOSTNAME" && exec sleep 3600']
        ports: [{name: web, containerPort: 9090}]
        startupProbe: {exec: {command: ["true"]}, periodSeconds: 1, failureThreshold: 60}
        readinessProbe: {exec: {command: ["true"]}, periodSeconds: 1}
        resources: {requests: {cpu: 20m, memory: 16Mi}}
        volumeMounts:
        - {name: config-out, mountPath: /etc/prometheus/config_out, readOnly: true}
        - {name: db, mountPath: /prometheus, subPath: prometheus-db}
      - name: config-reloader
        image: example.com/prometheus-config-reloader:v1.0.0
        command: [sleep, "3600"]
        resources: {requests: {cpu: 10m, memory: 16Mi}}
      volumes:
      - {name: config, secret: {secretName: prometheus-k8s, defaultMode: 420}}
      - {name: config-out, emptyDir: {medium: Memory}}
      - {name: db, emptyDir: {}}
