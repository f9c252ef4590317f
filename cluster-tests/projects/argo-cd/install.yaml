# A GitOps server: its kinds, settings, network policies, a StatefulSet and three Deployments.
apiVersion: v1
kind: Namespace
metadata: {name: argocd}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: applications.argoproj.io, labels: {app.kubernetes.io/part-of: argocd}}
spec:
  group: argoproj.io
  scope: Namespaced
  names: {kind: Application, listKind: ApplicationList, plural: applications, singular: application, shortNames: [app, apps]}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources: {}
    additionalPrinterColumns:
    - {name: Sync Status, type: string, jsonPath: .status.sync.status}
    - {name: Revision, type: string, jsonPath: .status.sync.revision, priority: 10}
    schema:
      openAPIV3Schema:
        type: object
        required: [metadata, spec]
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object}
          spec:
            type: object
            required: [destination, project]
            properties:
              project: {type: string}
              destination: {type: object, properties: {server: {type: string}, namespace: {type: string}}}
              source:
                type: object
                required: [repoURL]
                properties: {repoURL: {type: string}, path: {type: string}, targetRevision: {type: string}}
              syncPolicy: {type: object, x-kubernetes-preserve-unknown-fields: true}
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: argocd-application-controller, namespace: argocd}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: argocd-server, namespace: argocd}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: argocd-application-controller}
rules:
- {apiGroups: ["*"], resources: ["*"], verbs: ["*"]}
- {nonResourceURLs: ["*"], verbs: ["*"]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: argocd-application-controller}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: argocd-application-controller}
subjects: [{kind: ServiceAccount, name: argocd-application-controller, namespace: argocd}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: argocd-cm, namespace: argocd, labels: {app.kubernetes.io/part-of: argocd}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: argocd-cmd-params-cm, namespace: argocd}
---
apiVersion: v1
kind: Secret
metadata: {name: argocd-secret, namespace: argocd}
type: Opaque
---
apiVersion: v1
kind: Service
metadata: {name: argocd-redis, namespace: argocd}
spec:
  selector: {app.kubernetes.io/name: argocd-redis}
  ports: [{name: tcp-redis, port: 6379, targetPort: 6379}]
---
apiVersion: v1
kind: Service
metadata: {name: argocd-server, namespace: argocd}
spec:
  selector: {app.kubernetes.io/name: argocd-server}
  ports:
  - {name: http, port: 80, targetPort: 8080}
  - {name: https, port: 443, targetPort: 8080}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: argocd-redis, namespace: argocd}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: argocd-redis}}
  template:
    metadata: {labels: {app.kubernetes.io/name: argocd-redis}}
    spec:
      containers:
      - name: redis
        image: example.com/redis:7-alpine
        command: [sleep, "3600"]
        ports: [{containerPort: 6379}]
        resources: {requests: {cpu: 20m, memory: 16Mi}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: argocd-repo-server, namespace: argocd}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: argocd-repo-server}}
  template:
    metadata: {labels: {app.kubernetes.io/name: argocd-repo-server}}
    spec:
      automountServiceAccountToken: false
      initContainers:
      - name: copyutil
        image: example.com/argocd:v1.0.0
        command: [sh, -c, 'cp "$(command -v sleep)" "$QUILT_ROOT/var/run/argocd/argocd-cmp-server"']
        volumeMounts: [{name: var-files, mountPath: /var/run/argocd}]
      containers:
      - name: argocd-repo-server
        image: example.com/argocd:v1.0.0
        command: [sh, -c, 'exec "$QUILT_ROOT/var/run/argocd/argocd-cmp-server" 3600']
        env:
        - name: ARGOCD_REPO_SERVER_PARALLELISM_LIMIT
          valueFrom: {configMapKeyRef: {name: argocd-cmd-params-cm, key: reposerver.parallelism.limit, optional: true}}
        ports: [{containerPort: 8081}, {containerPort: 8084}]
        readinessProbe: {exec: {command: ["true"]}, periodSeconds: 1}
        resources: {requests: {cpu: 20m, memory: 16Mi}}
        volumeMounts: [{name: var-files, mountPath: /var/run/argocd}, {name: tls, mountPath: /app/config/tls}]
      volumes:
      - {name: var-files, emptyDir: {}}
      - name: tls
        secret:
          secretName: argocd-repo-server-tls
          optional: true
          items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: argocd-server, namespace: argocd}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: argocd-server}}
  template:
    metadata: {labels: {app.kubernetes.io/name: argocd-server}}
    spec:
      serviceAccountName: argocd-server
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm:
              topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app.kubernetes.io/name: argocd-server}}
      containers:
      - name: argocd-server
        image: example.com/argocd:v1.0.0
        command: [sleep, "3600"]
        ports: [{containerPort: 8080}, {containerPort: 8083}]
        readinessProbe: {exec: {command: ["true"]}, periodSeconds: 1}
        resources: {requests: {cpu: 20m, memory: 16Mi}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: argocd-application-controller, namespace: argocd}
spec:
  replicas: 1
  serviceName: argocd-application-controller
  selector: {matchLabels: {app.kubernetes.io/name: argocd-application-controller}}
  template:
    metadata: {labels: {app.kubernetes.io/name: argocd-application-controller}}
    spec:
      serviceAccountName: argocd-application-controller
      containers:
      - name: argocd-application-controller
        image: example.com/argocd:v1.0.0
        command: [sleep, "3600"]
        env: [{name: ARGOCD_CONTROLLER_REPLICAS, value: "1"}]
        ports: [{containerPort: 8082}]
        readinessProbe: {exec: {command: ["true"]}, periodSeconds: 1}
        resources: {requests: {cpu: 20m, memory: 16Mi}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: argocd-redis-network-policy, namespace: argocd}
spec:
  podSelector: {matchLabels: {app.kubernetes.io/name: argocd-redis}}
  policyTypes: [Ingress]
  ingress:
  - from: [{podSelector: {matchLabels: {app.kubernetes.io/name: argocd-server}}}]
    ports: [{protocol: TCP, port: 6379}]
