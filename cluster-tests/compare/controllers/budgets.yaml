# Disruption budgets and evictions.
.budget: &budget {kind: PodDisruptionBudget, name: all, spec: {maxUnavailable: 1, selector: {}}}
.linger: &linger {containers: [{image: linger}]}
.member: &member {kind: StatefulSet, spec: {replicas: 1, template: {spec: *linger}}}
.instance: &instance {kind: Pod, owner: Database db, spec: *linger}

bounds:
  # Upstream misses the first progress of a rollout if the new Pod is counted before its first status is written.
  racy: ["Deployment web status.conditions.Progressing.reason: NewReplicaSetCreated => ReplicaSetUpdated"]
  steps:
  - create: {kind: Deployment, name: web, spec: {replicas: 3, template: {spec: *linger}}}
  - create: *budget
  - {patch: Deployment web, image: v2-unready}
  - {evict: Pod web-r1-* first, with: {dryRun: [All]}}
  - {evict: Pod web-r1-* first, hit: true}
  - {patch: PodDisruptionBudget all, with: {spec: {maxUnavailable: 40%}}}
  - {patch: PodDisruptionBudget all, with: {spec: {maxUnavailable: null, minAvailable: 40%}}}
  - {patch: PodDisruptionBudget all, with: {spec: {minAvailable: 1}}}
  - {patch: PodDisruptionBudget all, with: {spec: {minAvailable: null}}}
  - {patch: PodDisruptionBudget all, with: {spec: {minAvailable: 1, selector: null}}}

several-owners:
  steps:
  - create: [{<<: *member, name: a}, {<<: *member, name: b}, {<<: *member, name: c}]
  - create: *budget
  - {evict: Pod a-0, hit: true}
  - evict: Pod
  - release: Pod a-0

custom-owner:
  steps:
  - create:
      kind: CustomResourceDefinition
      spec: {names: {kind: Database}, versions: [{subresources: {scale: {specReplicasPath: .spec.instances, statusReplicasPath: .status.instances}}}]}
    # Upstream learns of a new kind within 30 s.
    wait: 35
  - create: [{kind: Database, name: db, spec: {instances: 3, replicas: 1}}, {<<: *instance, name: a}, {<<: *instance, name: b}, {<<: *instance, name: c}]
  - create: *budget
  - evict: Pod a
  - evict: Pod b
  long: true

unknown-scale:
  steps:
  - create: {kind: Pod, name: bare}
  - {create: *budget, hit: true}
  - evict: Pod
  - create: [{kind: ConfigMap, name: owner}, {kind: Pod, name: owned, owner: ConfigMap owner}]
  - evict: Pod
  - {patch: PodDisruptionBudget all, with: {spec: {maxUnavailable: null, minAvailable: 1}}}
  - evict: Pod

unhealthy-pods:
  steps:
  - create:
    - {kind: Pod, name: healthy}
    - {kind: Pod, name: sick-1, spec: {containers: [{image: unready}]}}
    - {kind: Pod, name: sick-2, spec: {containers: [{image: unready}]}}
    - {kind: Pod, name: starting, spec: {containers: [{image: pending}]}}
    - {kind: Pod, name: done, spec: {restartPolicy: Never, containers: [{image: succeed}]}}
  - create: {<<: *budget, spec: {minAvailable: 2, selector: {}}}
  - {evict: Pod, hit: true}
  - {patch: PodDisruptionBudget all, with: {spec: {unhealthyPodEvictionPolicy: AlwaysAllow}}}
  - evict: Pod sick-1
  - {patch: PodDisruptionBudget all, with: {spec: {minAvailable: 1, unhealthyPodEvictionPolicy: IfHealthyBudget}}}
  - evict: Pod

two-budgets:
  steps:
  - create:
    - {kind: Pod, name: a, spec: *linger}
    - {kind: Pod, name: b, status: {conditions: [{type: DisruptionTarget, status: "True", reason: Old, lastTransitionTime: "2020-01-01T00:00:00Z"}]}, spec: {schedulerName: none}}
  - create: [{<<: *budget, spec: {minAvailable: 0, selector: {}}}, {<<: *budget, name: second, spec: {minAvailable: 0, selector: {}}}]
    hit: true
  - evict: Pod a
  - delete: PodDisruptionBudget second
  - {patch: PodDisruptionBudget/status all, with: {status: {disruptedPods: {a: "2020-01-01T00:00:00Z", gone: "2020-01-01T00:00:00Z"}}}}
  - {evict: Pod a, with: {gracePeriodSeconds: 300}}

mixed-owners:
  steps:
  - create: [{kind: ReplicaSet, name: set, spec: {replicas: 1}}, {kind: ReplicationController, name: old, spec: {replicas: 1}}, {kind: Pod, name: bare}]
  - create: {<<: *budget, spec: {minAvailable: 100%, selector: {matchExpressions: [{key: app, operator: NotIn, values: [other]}]}}}
  - {evict: Pod bare, with: {preconditions: {uid: other}, dryRun: [All]}}
  - evict: Pod bare
  - evict: Pod set-*
  - {patch: PodDisruptionBudget all, with: {spec: {minAvailable: null, maxUnavailable: 9}}}
  - {patch: ReplicaSet set, replicas: 0}

owner-is-gone:
  steps:
  - create: [{<<: *member, name: a}, {<<: *member, name: b}]
  - create: *budget
  - {delete: StatefulSet a, hit: true}
  - evict: Pod
  - release: Pod a-0

relabelled-pod:
  steps:
  - create: {kind: Pod, name: a, labels: {app: web}}
  - create: {kind: Pod, name: b, labels: {app: web}}
  - {create: {<<: *budget, spec: {minAvailable: 2, selector: {matchLabels: {app: web}}}}, hit: true}
  - {patch: Pod a, with: {metadata: {labels: {app: other}}}}

empty-selector:
  steps:
  - create: [{kind: ReplicaSet, name: web, spec: {replicas: 3}}, {kind: Pod, name: waiting, spec: {containers: [{image: pending}]}}]
  - create: [{<<: *budget, spec: {minAvailable: 100%, selector: {}}}, {<<: *budget, name: none, spec: {maxUnavailable: 0}}]
  - {evict: Pod waiting, hit: true}
  - evict: Pod web-* first
  - {patch: PodDisruptionBudget all, with: {spec: {minAvailable: 34%}}}
  - {evict: Pod web-* first, with: {gracePeriodSeconds: 0}}

owner-without-a-pod:
  steps:
  - create: [{<<: *member, name: a}, {<<: *member, name: b}]
  - {create: *budget, hit: true}
  - webhook: [{answer: refuse, resource: pods, operation: CREATE}]
  - evict: Pod a-0
  - release: Pod a-0
