# A message queue whose members find each other through the API. They start one after the other.
apiVersion: v1
kind: Namespace
metadata: {name: rabbitmq}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: rabbitmq, namespace: rabbitmq}
secrets: [{name: rabbitmq}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: rabbitmq-peer-discovery, namespace: rabbitmq}
rules:
- {apiGroups: [""], resources: [endpoints], verbs: [get]}
- {apiGroups: [""], resources: [events], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: rabbitmq-peer-discovery, namespace: rabbitmq}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: rabbitmq-peer-discovery}
subjects: [{kind: ServiceAccount, name: rabbitmq}]
---
apiVersion: v1
kind: Secret
metadata: {name: rabbitmq, namespace: rabbitmq}
type: Opaque
data: {erlang-cookie: Y29va2ll, password: c2VjcmV0}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: rabbitmq, namespace: rabbitmq}
data:
  enabled_plugins: "[rabbitmq_management,rabbitmq_peer_discovery_k8s]."
  rabbitmq.conf: |
    cluster_formation.peer_discovery_backend = k8s
    cluster_partition_handling = autoheal
---
apiVersion: v1
kind: Service
metadata: {name: rabbitmq-headless, namespace: rabbitmq}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: rabbitmq}
  ports: [{name: epmd, port: 4369}, {name: amqp, port: 5672}, {name: dist, port: 25672}]
---
apiVersion: v1
kind: Service
metadata: {name: rabbitmq, namespace: rabbitmq}
spec:
  type: NodePort
  sessionAffinity: ClientIP
  selector: {app: rabbitmq}
  ports: [{name: amqp, port: 5672, targetPort: amqp}, {name: management, port: 15672, targetPort: management}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: rabbitmq, namespace: rabbitmq}
spec: {maxUnavailable: 1, selector: {matchLabels: {app: rabbitmq}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: rabbitmq, namespace: rabbitmq}
spec:
  replicas: 3
  serviceName: rabbitmq-headless
  podManagementPolicy: OrderedReady
  updateStrategy: {type: RollingUpdate}
  selector: {matchLabels: {app: rabbitmq}}
  template:
    metadata: {labels: {app: rabbitmq}, annotations: {checksum/config: "0"}}
    spec:
      serviceAccountName: rabbitmq
      terminationGracePeriodSeconds: 120
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
        labelSelector: {matchLabels: {app: rabbitmq}}
      initContainers:
      - name: copy-config
        image: example.com/busybox:1
        command: [sh, -ec]
        args:
        - |
          cp "$QUILT_ROOT/tmp/config/rabbitmq.conf" "$QUILT_ROOT/etc/rabbitmq/"
          cat "$QUILT_ROOT/tmp/cookie/erlang-cookie" > "$QUILT_ROOT/var/lib/rabbitmq/.erlang.cookie"
        volumeMounts:
        - {name: config, mountPath: /tmp/config}
        - {name: cookie, mountPath: /tmp/cookie}
        - {name: etc, mountPath: /etc/rabbitmq}
        - {name: data, mountPath: /var/lib/rabbitmq}
      containers:
      - name: rabbitmq
        image: example.com/rabbitmq:1.0.0
        command: [sh, -c, 'cd "$QUILT_ROOT" && grep -q k8s etc/rabbitmq/rabbitmq.conf && test "$(cat var/lib/rabbitmq/.erlang.cookie)" = cookie && exec sleep 3600']
        env:
        - {name: MY_POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: MY_POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        - {name: K8S_SERVICE_NAME, value: rabbitmq-headless}
        - {name: RABBITMQ_NODENAME, value: rabbit@$(MY_POD_NAME).$(K8S_SERVICE_NAME).$(MY_POD_NAMESPACE).svc.cluster.local}
        - {name: RABBITMQ_DEFAULT_PASS, valueFrom: {secretKeyRef: {name: rabbitmq, key: password}}}
        ports: [{name: amqp, containerPort: 5672}, {name: management, containerPort: 15672}]
        readinessProbe: {exec: {command: [sh, -c, 'test "$RABBITMQ_DEFAULT_PASS" = secret']}, periodSeconds: 1}
        livenessProbe: {exec: {command: ["true"]}, periodSeconds: 30, timeoutSeconds: 20, failureThreshold: 6}
        lifecycle: {preStop: {exec: {command: [sh, -c, 'rm "$QUILT_ROOT/etc/rabbitmq/rabbitmq.conf"']}}}
        resources: {requests: {cpu: 20m, memory: 16Mi}}
        volumeMounts: [{name: etc, mountPath: /etc/rabbitmq}, {name: data, mountPath: /var/lib/rabbitmq}]
      volumes:
      - {name: config, configMap: {name: rabbitmq}}
      - {name: cookie, secret: {secretName: rabbitmq, items: [{key: erlang-cookie, path: erlang-cookie, mode: 256}]}}
      - {name: etc, emptyDir: {}}
      - {name: data, emptyDir: {}}
