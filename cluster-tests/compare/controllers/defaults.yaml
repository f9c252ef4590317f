# The objects of every namespace, the usage of quotas, and aggregated roles.
namespace:
  steps:
  - {patch: ConfigMap kube-root-ca.crt, with: {data: {more: text}}, hit: true}
  - webhook: [{answer: refuse, resource: configmaps}]
  - create: {kind: Namespace, name: $NS-two}
  - webhook: [{answer: mutate, resource: configmaps, with: {data: {added: text}}}]
  - delete: ServiceAccount default

quota:
  steps:
  - create:
    - {kind: Pod, name: one, spec: {restartPolicy: Never, containers: [{resources: {requests: {cpu: 100m}}}]}}
    - {kind: Pod, name: two, spec: {containers: [{resources: {requests: {cpu: 50m}}}]}}
    - {kind: Pod, name: idle}
    - {kind: Service, name: web, spec: {clusterIP: None}}
    - {kind: Lease, name: lock}
  - create:
    - kind: ResourceQuota
      name: all
      finalizers: [example.com/hold]
      spec: {hard: {pods: 5, count/pods: 5, cpu: 1, services: 2, count/leases.coordination.k8s.io: 2}}
    - {kind: ResourceQuota, name: idle, spec: {hard: {pods: 5}, scopes: [BestEffort]}}
    - {kind: ResourceQuota, name: timed, spec: {hard: {pods: 5}, scopes: [Terminating]}}
  - {succeed: Pod one, rest: false}
  - {delete: Lease lock}
  - {patch: Pod two, with: {spec: {activeDeadlineSeconds: 9000}}}
  - {delete: ResourceQuota all, rest: false}
  - {delete: Service web}

quota-for-endpoints:
  steps:
  - create: {kind: ResourceQuota, name: none, spec: {hard: {count/endpoints: 0}}}
  - create: {kind: Service, name: web, spec: {selector: {app: web}, ports: [{port: 80}]}}
  - {delete: ResourceQuota none, until: Endpoints web}

aggregation:
  steps:
  - create:
    - {kind: ClusterRole, name: $NS-b, labels: {to: $NS}, rules: [&pods {verbs: [get], apiGroups: [""], resources: [pods]}]}
    - {kind: ClusterRole, name: $NS-a, labels: {also: $NS}, rules: [{verbs: [get], nonResourceURLs: [/a]}, *pods]}
    - kind: ClusterRole
      name: $NS
      finalizers: [example.com/hold]
      aggregationRule: {clusterRoleSelectors: [{matchLabels: {to: $NS}}, {matchLabels: {also: $NS}}]}
  - {delete: ClusterRole $NS-b, hit: true}
  - {delete: ClusterRole $NS, rest: false}
  - {patch: ClusterRole $NS-a, with: {metadata: {labels: null}}}

quota-by-priority:
  steps:
  - create:
    - {kind: PriorityClass, name: $NS-high, value: 100}
    - kind: ResourceQuota
      name: high
      spec: {hard: {pods: 1}, scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: In, values: [$NS-high]}]}}
  - create:
    - {kind: ReplicaSet, name: urgent, spec: {replicas: 2, template: {spec: {priorityClassName: $NS-high}}}}
    - {kind: ReplicaSet, name: web, spec: {replicas: 2}}
  - {patch: ReplicaSet urgent, replicas: 0}

limit-range:
  steps:
  - create: {kind: LimitRange, name: all, spec: {limits: [{type: Container, default: {cpu: 200m}, max: {cpu: 1}}]}}
  - create:
    - {kind: ReplicaSet, name: web, spec: {replicas: 1}}
    - {kind: Job, name: greedy, spec: {template: {spec: {containers: [{resources: {limits: {cpu: 2}}}]}}}}
    hit: true
