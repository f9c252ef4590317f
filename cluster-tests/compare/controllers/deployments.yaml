# Deployments. A step that leaves a rollout stuck shows the sizes that the controller has chosen on the way.
.one: &one {kind: Deployment, name: web, spec: {replicas: 1}}
.two: &two {kind: Deployment, name: web, spec: {replicas: 2}}
.pause: &pause {patch: Deployment web, with: {spec: {paused: true}}}
.resume: &resume {patch: Deployment web, with: {spec: {paused: false}}}
# Upstream misses the first progress of a rollout if the new Pod is counted before its first status is written.
.first-progress: &first-progress ["Deployment web status.conditions.Progressing.reason: NewReplicaSetCreated => ReplicaSetUpdated"]
.late: &late Deployment web status.conditions.Progressing.reason=ProgressDeadlineExceeded

history:
  steps:
  - create: {<<: *two, annotations: {kubernetes.io/change-cause: first, empty: ""}}
  - {patch: Deployment web, image: v2, with: {metadata: {annotations: {kubernetes.io/change-cause: second}}}, hit: true}
  - {patch: Deployment web, image: v1}
  - {patch: Deployment web, image: v3, with: {spec: {revisionHistoryLimit: 1}}}
  - {patch: Deployment web, with: {metadata: {annotations: {deprecated.deployment.rollback.to: "0"}}}}
  - {patch: Deployment web, with: {metadata: {annotations: {deprecated.deployment.rollback.to: "9"}}}}
  - {patch: ReplicaSet spec.replicas=0, with: {metadata: {finalizers: [example.com/keep]}}}
  - {patch: Deployment web, with: {spec: {revisionHistoryLimit: 0}}}

proportional-scaling:
  racy: *first-progress
  steps:
  - create: {kind: Deployment, name: web, spec: {replicas: 4, strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 1}}}}
  - {patch: Deployment web, image: v2-unready}
  - {patch: Deployment/scale web, replicas: 7, hit: true}
  - {patch: Deployment web, replicas: 3}
  - {patch: Deployment web, image: v3-unready}
  - {patch: Deployment web, replicas: 0}
  - {patch: Deployment web, replicas: 1}

percentages:
  racy: *first-progress
  steps:
  - create: {kind: Deployment, name: web, spec: {replicas: 3, strategy: {rollingUpdate: {maxSurge: 0, maxUnavailable: 10%}}}}
  - {patch: Deployment web, image: v2-unready, hit: true}
  - {patch: Deployment web, with: {spec: {strategy: {rollingUpdate: {maxSurge: 10%, maxUnavailable: 70%}}}}}
  - unready: Pod web-r1-*
  - ready: Pod web-r2-* first

recreate:
  steps:
  - create: {kind: Deployment, name: web, spec: {replicas: 1, strategy: {type: Recreate}, template: {spec: {containers: [{image: linger}]}}}}
  - {patch: Deployment web, image: v2, hit: true}
  - release: Pod terminating
  - {patch: Deployment web, replicas: 2}
  - unready: Pod first

paused-without-pods:
  steps:
  - create: {kind: Deployment, name: web, spec: {replicas: 0, paused: true}}
  - *resume
  - {<<: *pause, image: v2}
  - {patch: Deployment web, replicas: 2, hit: true}
  - *resume

paused-in-a-rollout:
  racy: *first-progress
  steps:
  - create: *two
  - {patch: Deployment web, image: v2-unready}
  - *pause
  - {patch: Deployment web, replicas: 3, hit: true}
  - ready: Pod web-r2-*
  - {patch: Deployment web, image: v1}
  - *resume

paused-and-saturated:
  racy: *first-progress
  steps:
  - create: *one
  - {patch: Deployment web, image: v2-unready}
  - *pause
  - ready: Pod web-r2-*

deadline:
  racy: *first-progress
  steps:
  - create: *one
  - {patch: Deployment web, image: v2-unready, hit: true}
  - *pause
  - *resume
  - {patch: Deployment web, with: {spec: {progressDeadlineSeconds: 4}}, until: *late}
  - *pause
  - *resume
  - ready: Pod web-r2-*
  - {patch: Deployment web, replicas: 2, wait: 5}
  - {patch: Deployment web, with: {spec: {progressDeadlineSeconds: 2147483647}}}
  - {patch: Deployment web, with: {spec: {progressDeadlineSeconds: 600}}}

min-ready-seconds:
  steps:
  - create: {kind: Deployment, name: web, spec: {replicas: 1, minReadySeconds: 500}}
  - {patch: Deployment web, with: {spec: {minReadySeconds: 0}}, hit: true}
  - {patch: Deployment web, image: v2, with: {spec: {minReadySeconds: 4}}, until: Pod web-r1-*, count: 0, notBefore: 3}

ownership:
  steps:
  - create: *one
  - {delete: Deployment web, with: {propagationPolicy: Orphan}}
  - {create: *two, hit: true}
  - {patch: ReplicaSet, with: {metadata: {annotations: {deployment.kubernetes.io/revision: "7"}}}}
  - {patch: ReplicaSet, with: {metadata: {labels: {app: other}}}}

being-deleted:
  steps:
  - create: {<<: *two, finalizers: [example.com/keep]}
  - delete: Deployment web
  - {patch: Deployment web, image: v2, replicas: 3}
  - unready: Pod first

quota-of-sets:
  steps:
  - create: *one
  - create: {kind: ResourceQuota, name: sets, spec: {hard: {count/replicasets.apps: 1}}}
  - {patch: Deployment web, image: v2}

refused-sets:
  steps:
  - {create: *two, hit: true}
  - webhook: [{answer: refuse, resource: replicasets, operation: UPDATE}]
  - {patch: Deployment web, image: v2}
  - {patch: Deployment web, with: {spec: {progressDeadlineSeconds: 4}}, until: *late}
  - {patch: Deployment web, replicas: 3}
  - webhook: []

protected-pods:
  steps:
  - {create: {kind: Deployment, name: web, spec: {replicas: 3}}, hit: true}
  - webhook: [{answer: refuse, resource: pods, operation: DELETE}]
  - {patch: Deployment web, image: v2}
  - webhook: []

mutated-sets:
  steps:
  - {create: {<<: *one, annotations: {team: ours}}, hit: true}
  - webhook: [{answer: mutate, resource: replicasets, with: {metadata: {annotations: {team: theirs}}}}]
  - {patch: Deployment web, image: v2}
  - {patch: Deployment web, replicas: 2}
  - webhook: [{answer: mutate, resource: replicasets, with: {metadata: {annotations: {team: theirs}}, spec: {replicas: 2}}}]
  - {patch: Deployment web, replicas: 3}

change-of-strategy:
  racy: *first-progress
  steps:
  - create: *two
  - {patch: Deployment web, image: v2-unready, replicas: 3}
  - {patch: Deployment web, with: {spec: {strategy: {type: Recreate, rollingUpdate: null}}}, hit: true}
  - {patch: Deployment web, image: v1, with: {spec: {strategy: {type: RollingUpdate}}}}

protected-history:
  steps:
  - {create: *one, hit: true}
  - {patch: Deployment web, image: v2}
  - webhook: [{answer: refuse, resource: replicasets, operation: DELETE}]
  - {patch: Deployment web, with: {spec: {revisionHistoryLimit: 0}}}
  - unready: Pod
  - ready: Pod
  - webhook: []

sets-changed-by-hand:
  steps:
  - create: *one
  - {patch: Deployment web, image: v2}
  - {patch: ReplicaSet web-r2, with: {spec: {minReadySeconds: 1}}, hit: true}
  - {patch: ReplicaSet web-r1, with: {metadata: {annotations: {deployment.kubernetes.io/revision: "5"}}}}
  - {patch: ReplicaSet web-r2, with: {metadata: {annotations: {deployment.kubernetes.io/revision: null}}}}
  - *pause
  - delete: ReplicaSet web-r2

foreign-set:
  steps:
  - create: {kind: ReplicaSet, name: old, labels: {app: web}, spec: {replicas: 1, selector: {matchLabels: {app: web}}, template: {metadata: {labels: {app: web}}}}}
  - create: *two
  - {patch: Deployment web, image: v2}

no-replicas:
  steps:
  - create: {kind: Deployment, name: web, spec: {replicas: 0, revisionHistoryLimit: 0}}
  - {patch: Deployment web, image: v2}
  - {patch: Deployment web, image: v3, with: {spec: {strategy: {type: Recreate, rollingUpdate: null}}}}
  - {patch: Deployment web, replicas: 1}

recreate-undone:
  steps:
  - create: {kind: Deployment, name: web, spec: {replicas: 1, strategy: {type: Recreate}, template: {spec: {containers: [{image: linger}]}}}}
  - {patch: Deployment web, image: v2}
  - {patch: Deployment web, replicas: 2}
  - {patch: Deployment web, image: linger}
