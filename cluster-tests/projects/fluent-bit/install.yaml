# A log collector on every node, tainted ones too. It reads directories of the host.
apiVersion: v1
kind: Namespace
metadata: {name: logging}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: fluent-bit, namespace: logging}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: fluent-bit}
rules: [{apiGroups: [""], resources: [namespaces, pods], verbs: [get, list, watch]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: fluent-bit}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: fluent-bit}
subjects: [{kind: ServiceAccount, name: fluent-bit, namespace: logging}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: fluent-bit, namespace: logging}
data:
  fluent-bit.conf: |
    [SERVICE]
        Flush 1
        Parsers_File parsers.conf
    [INPUT]
        Name tail
        Path /var/log/containers/*.log
  parsers.conf: |
    [PARSER]
        Name cri
        Format regex
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: fluent-bit, namespace: logging}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: fluent-bit}}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}
  template:
    metadata: {labels: {app.kubernetes.io/name: fluent-bit}}
    spec:
      serviceAccountName: fluent-bit
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      tolerations: [{operator: Exists}]
      containers:
      - name: fluent-bit
        image: example.com/fluent-bit:1.0.0
        command: [sh, -c]
        args: ['grep -q INPUT "$QUILT_ROOT/fluent-bit/etc/fluent-bit.conf" && test -d "$QUILT_ROOT/var/log" && exec sleep 3600']
        env: [{name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
        ports: [{name: http, containerPort: 2020}]
        readinessProbe: {exec: {command: ["true"]}, periodSeconds: 1}
        resources: {requests: {cpu: 20m, memory: 16Mi}, limits: {memory: 128Mi}}
        volumeMounts:
        - {name: config, mountPath: /fluent-bit/etc}
        - {name: varlog, mountPath: /var/log, readOnly: true}
        - {name: machine-id, mountPath: /etc/machine-id, readOnly: true}
      volumes:
      - {name: config, configMap: {name: fluent-bit}}
      - {name: varlog, hostPath: {path: /var/log}}
      - {name: machine-id, hostPath: {path: /etc/machine-id}}
