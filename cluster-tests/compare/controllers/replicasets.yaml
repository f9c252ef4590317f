# ReplicaSets and ReplicationControllers.
.pod: &pod {kind: Pod, labels: {app: web}}

adopt-and-release:
  steps:
  - create: [{<<: *pod, name: orphan}, {<<: *pod, name: done, spec: {restartPolicy: Never, containers: [{image: succeed}]}}]
  - create: {kind: ReplicaSet, name: web, spec: {replicas: 2, selector: {matchLabels: {app: web}}, template: {metadata: {labels: {app: web, tier: front}}}}}
    hit: true
  - {patch: Pod orphan, with: {metadata: {ownerReferences: [{kind: ReplicaSet, name: web}]}}}
  - {patch: Pod orphan, with: {metadata: {labels: {app: other}}}, hit: true}
  - fail: Pod web-* first
  - {patch: Pod status.phase=Failed, with: {metadata: {labels: {app: other}}}}

order-of-deletion:
  steps:
  - create:
    - {<<: *pod, name: dear, annotations: {controller.kubernetes.io/pod-deletion-cost: "5"}}
    - {<<: *pod, name: cheap, annotations: {controller.kubernetes.io/pod-deletion-cost: "-5"}}
    - {<<: *pod, name: sick, spec: {containers: [{image: unready}]}}
    - {<<: *pod, name: starting, spec: {containers: [{image: pending}]}}
    - {<<: *pod, name: unbound, spec: {schedulerName: none}}
  - create: {kind: ReplicaSet, name: web, spec: {replicas: 4}}
  - {patch: ReplicaSet web, replicas: 3, hit: true}
  - {patch: ReplicaSet web, replicas: 2}
  - {patch: ReplicaSet web, replicas: 1}

being-deleted:
  steps:
  - create: {kind: ReplicaSet, name: web, finalizers: [example.com/keep], spec: {replicas: 2, minReadySeconds: 500}}
  - delete: ReplicaSet web
  - create: {<<: *pod, name: orphan}
  - delete: Pod web-* first

replication-controller:
  steps:
  - create: {kind: ReplicationController, name: web, spec: {replicas: 1, template: {metadata: {annotations: {a: b}}}}}
  - {patch: ReplicationController web, image: v2-unready, replicas: 3, hit: true}
  - {patch: ReplicationController/scale web, replicas: 1, hit: true}
  - {patch: ReplicationController web, with: {spec: {selector: {app: new}, template: {metadata: {labels: {app: new}}}}}}
  - delete: ReplicationController web

most-restarts:
  steps:
  - create:
    - {<<: *pod, name: often, spec: {containers: [{image: unready}]}}
    - {<<: *pod, name: evenly, spec: {containers: [{image: unready}, {name: second}]}}
  - create: {kind: ReplicaSet, name: web, spec: {replicas: 2}}
  - {unready: Pod often, restarts: 3}
  - {unready: Pod evenly, restarts: 2}
  - {patch: ReplicaSet web, replicas: 1}
