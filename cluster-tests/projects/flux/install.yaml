# GitOps controllers of the highest priority, which a quota admits to their namespace.
apiVersion: v1
kind: Namespace
metadata: {name: flux-system, labels: {pod-security.kubernetes.io/warn: restricted}}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: critical-pods-flux-system, namespace: flux-system}
spec:
  hard: {pods: "1000"}
  scopeSelector:
    matchExpressions:
    - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: allow-egress, namespace: flux-system}
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
  ingress: [{from: [{podSelector: {}}]}]
  egress: [{}]
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: gitrepositories.source.toolkit.fluxcd.io}
spec:
  group: source.toolkit.fluxcd.io
  scope: Namespaced
  names: {kind: GitRepository, listKind: GitRepositoryList, plural: gitrepositories, singular: gitrepository, shortNames: [gitrepo]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    schema: &schema
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            required: [interval, url]
            properties:
              url: {type: string, pattern: "^(http|https|ssh)://.*$"}
              interval: {type: string, pattern: "^([0-9]+(\\.[0-9]+)?(ms|s|m|h))+$"}
              timeout: {type: string, default: 60s}
              ref: {type: object, properties: {branch: {type: string}, tag: {type: string}}}
            x-kubernetes-validations:
            - {rule: "!has(self.ref) || !(has(self.ref.branch) && has(self.ref.tag))", message: a branch or a tag}
          status: {type: object, default: {observedGeneration: -1}, properties: {observedGeneration: {type: integer, format: int64}}}
  - name: v1beta2
    served: true
    storage: false
    deprecated: true
    deprecationWarning: v1beta2 GitRepository is deprecated, upgrade to v1
    subresources: {status: {}}
    schema: *schema
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: kustomizations.kustomize.toolkit.fluxcd.io}
spec:
  group: kustomize.toolkit.fluxcd.io
  scope: Namespaced
  names: {kind: Kustomization, listKind: KustomizationList, plural: kustomizations, singular: kustomization, shortNames: [ks]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            required: [interval, prune, sourceRef]
            properties:
              interval: {type: string}
              path: {type: string}
              prune: {type: boolean}
              sourceRef:
                type: object
                required: [kind, name]
                properties: {kind: {type: string, enum: [OCIRepository, GitRepository, Bucket]}, name: {type: string}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: source-controller, namespace: flux-system}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: kustomize-controller, namespace: flux-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: cluster-reconciler-flux-system}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: kustomize-controller, namespace: flux-system}]
---
apiVersion: v1
kind: Service
metadata: {name: source-controller, namespace: flux-system}
spec:
  selector: {app: source-controller}
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: source-controller, namespace: flux-system, labels: {control-plane: controller}}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector: {matchLabels: {app: source-controller}}
  template:
    metadata: {labels: {app: source-controller}, annotations: {prometheus.io/scrape: "true"}}
    spec:
      serviceAccountName: source-controller
      priorityClassName: system-cluster-critical
      terminationGracePeriodSeconds: 10
      securityContext: {fsGroup: 1337}
      containers:
      - name: manager
        image: example.com/source-controller:v1.0.0
        command: [sh, -c, 'test "$GOMEMLIMIT" -gt 1000 && touch "$QUILT_ROOT/data/artifact" && exec sleep 3600']
        env:
        - {name: RUNTIME_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        - {name: GOMEMLIMIT, valueFrom: {resourceFieldRef: {containerName: manager, resource: limits.memory}}}
        ports: [{name: http, containerPort: 9090}, {name: healthz, containerPort: 9440}]
        readinessProbe: {exec: {command: ["true"]}, periodSeconds: 1}
        resources: {requests: {cpu: 20m, memory: 16Mi}, limits: {cpu: 1000m, memory: 1Gi}}
        volumeMounts: [{name: data, mountPath: /data}, {name: tmp, mountPath: /tmp}]
      volumes: [{name: data, emptyDir: {}}, {name: tmp, emptyDir: {}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: kustomize-controller, namespace: flux-system, labels: {control-plane: controller}}
spec:
  replicas: 1
  selector: {matchLabels: {app: kustomize-controller}}
  template:
    metadata: {labels: {app: kustomize-controller}}
    spec:
      serviceAccountName: kustomize-controller
      priorityClassName: system-cluster-critical
      terminationGracePeriodSeconds: 60
      containers:
      - name: manager
        image: example.com/kustomize-controller:v1.0.0
        command: [sleep, "3600"]
        readinessProbe: {exec: {command: ["true"]}, periodSeconds: 1}
        resources: {requests: {cpu: 20m, memory: 16Mi}, limits: {cpu: 1000m, memory: 1Gi}}
