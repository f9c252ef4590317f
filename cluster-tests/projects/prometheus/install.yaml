# An operator with its kinds, and an exporter on every node.
apiVersion: v1
kind: Namespace
metadata:
  name: monitoring
  labels: {pod-security.kubernetes.io/warn: privileged, pod-security.kubernetes.io/warn-version: latest}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: prometheuses.monitoring.coreos.com}
spec:
  group: monitoring.coreos.com
  scope: Namespaced
  names: {kind: Prometheus, listKind: PrometheusList, plural: prometheuses, singular: prometheus, shortNames: [prom]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources:
      status: {}
      scale: {specReplicasPath: .spec.shards, statusReplicasPath: .status.shards, labelSelectorPath: .status.selector}
    schema:
      openAPIV3Schema:
        type: object
        required: [spec]
        properties:
          spec:
            type: object
            properties:
              version: {type: string}
              replicas: {type: integer, format: int32}
              shards: {type: integer, format: int32}
              retention: {type: string, default: 24h, pattern: '^(0|(([0-9]+)h)?(([0-9]+)m)?(([0-9]+)s)?)$'}
              serviceMonitorSelector: {type: object, x-kubernetes-map-type: atomic, x-kubernetes-preserve-unknown-fields: true}
              resources:
                type: object
                properties:
                  requests:
                    type: object
                    additionalProperties: {anyOf: [{type: integer}, {type: string}], x-kubernetes-int-or-string: true}
          status:
            type: object
            properties: {shards: {type: integer, format: int32}, selector: {type: string}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: servicemonitors.monitoring.coreos.com}
spec:
  group: monitoring.coreos.com
  scope: Namespaced
  names: {kind: ServiceMonitor, listKind: ServiceMonitorList, plural: servicemonitors, singular: servicemonitor, shortNames: [smon]}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        required: [spec]
        properties:
          spec:
            type: object
            required: [endpoints, selector]
            properties:
              selector: {type: object, properties: {matchLabels: {type: object, additionalProperties: {type: string}}}}
              endpoints:
                type: array
                items: {type: object, properties: {port: {type: string}, interval: {type: string}}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: prometheus-operator, namespace: monitoring}
automountServiceAccountToken: false
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: prometheus-k8s, namespace: monitoring}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: prometheus-operator}
rules:
- {apiGroups: [monitoring.coreos.com], resources: ["*"], verbs: ["*"]}
- {apiGroups: [apps], resources: [statefulsets], verbs: ["*"]}
- {nonResourceURLs: [/metrics], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: prometheus-operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: prometheus-operator}
subjects: [{kind: ServiceAccount, name: prometheus-operator, namespace: monitoring}]
---
apiVersion: v1
kind: Service
metadata: {name: prometheus-operator, namespace: monitoring, labels: {app.kubernetes.io/name: prometheus-operator}}
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: prometheus-operator}
  ports: [{name: https, port: 8443, targetPort: https}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: prometheus-operator, namespace: monitoring}
spec:
  replicas: 1
  selector: {matchLabels: {app.kubernetes.io/name: prometheus-operator}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: prometheus-operator}
      annotations: {kubectl.kubernetes.io/default-container: prometheus-operator}
    spec:
      serviceAccountName: prometheus-operator
      automountServiceAccountToken: true
      securityContext: {runAsNonRoot: true, runAsUser: 65534, runAsGroup: 65534}
      containers:
      - name: prometheus-operator
        image: example.com/prometheus-operator:v1.0.0
        command: [sleep, "3600"]
        env: [{name: GOGC, value: "30"}]
        ports: [{name: http, containerPort: 8080}]
        resources: {requests: {cpu: 20m, memory: 16Mi}, limits: {cpu: 200m, memory: 200Mi}}
      - name: kube-rbac-proxy
        image: example.com/kube-rbac-proxy:v0.18.0
        command: [sleep, "3600"]
        ports: [{name: https, containerPort: 8443}]
        resources: {requests: {cpu: 10m, memory: 20Mi}, limits: {cpu: 20m, memory: 40Mi}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: node-exporter, namespace: monitoring}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: node-exporter}}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 10%}}
  template:
    metadata: {labels: {app.kubernetes.io/name: node-exporter}}
    spec:
      hostNetwork: true
      hostPID: true
      priorityClassName: system-cluster-critical
      automountServiceAccountToken: false
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      containers:
      - name: node-exporter
        image: example.com/node-exporter:v1.0.0
        command: [sleep, "3600"]
        ports: [{name: https, containerPort: 9100, hostPort: 9100}]
        resources: {requests: {cpu: 20m, memory: 16Mi}}
        volumeMounts: [{name: sys, mountPath: /host/sys, mountPropagation: HostToContainer, readOnly: true}]
      volumes: [{name: sys, hostPath: {path: /sys}}]
