# The claims have no class, so their Pods name a node: the scheduler would wait for volumes.
.storage: &storage {accessModes: [ReadWriteOnce], storageClassName: "", resources: {requests: {storage: 1Gi}}}
.claims: &claims
  template: {spec: {nodeName: $NS-a, volumes: [{name: scratch, emptyDir: {}}, {name: data, emptyDir: {}}]}}
  volumeClaimTemplates: [{metadata: {name: data, labels: {tier: disk}, annotations: {note: kept}}, spec: *storage}]

ordered:
  steps:
  - {create: {kind: StatefulSet, name: db, spec: {replicas: 3, serviceName: peers, revisionHistoryLimit: 1}}, ordered: true}
  - {patch: StatefulSet db, image: v2, with: {spec: {updateStrategy: {rollingUpdate: {partition: 1}}}}, ordered: true}
  - fail: Pod db-0
  - {patch: StatefulSet db, image: v3, with: {spec: {updateStrategy: {rollingUpdate: {partition: 0}}}}, ordered: true}
  - {patch: StatefulSet db, image: v2, replicas: 1, ordered: true}

stuck-update-without-partition:
  steps:
  - create: {kind: StatefulSet, name: db, spec: {replicas: 3, updateStrategy: {type: RollingUpdate}}}
  - {patch: StatefulSet db, image: v2-unready, hit: true}
  - delete: Pod db-0
  - {patch: StatefulSet db, image: v1}
  - delete: Pod db-2

parallel:
  steps:
  - create:
      kind: StatefulSet
      name: db
      spec: {replicas: 3, podManagementPolicy: Parallel, ordinals: {start: 4}, template: {spec: {containers: [{image: linger}]}}}
  - unready: Pod db-4
  - {patch: StatefulSet db, image: v2, replicas: 2, hit: true}
  - release: Pod terminating
  - {patch: StatefulSet db, with: {spec: {ordinals: {start: 5}}}}

on-delete-and-availability:
  steps:
  - create: {kind: StatefulSet, name: db, spec: {replicas: 2, minReadySeconds: 600, updateStrategy: {type: OnDelete}}}
  - {patch: StatefulSet db, image: v2, with: {spec: {minReadySeconds: 0}}}
  - succeed: Pod db-0
  - {patch: Pod db-1, with: {metadata: {labels: {statefulset.kubernetes.io/pod-name: other}}}}

adoption:
  steps:
  - create:
    - {kind: Pod, name: db-0, labels: {app: db}, spec: {containers: [{image: fail}]}}
    - {kind: Pod, name: db-other, labels: {app: db}}
  - {create: {kind: StatefulSet, name: db, spec: {replicas: 2}}, hit: true}
  - {patch: Pod db-1, with: {metadata: {labels: {app: other}}}}
  - delete: Pod db-1
  - {patch: StatefulSet db, with: {metadata: {finalizers: [a.example/keep]}}, rest: false}
  - delete: StatefulSet db
  - delete: Pod db-1

retention:
  steps:
  - create: {kind: StatefulSet, name: db, spec: {<<: *claims, replicas: 1, podManagementPolicy: Parallel}}
  - patch: StatefulSet db
    with: {spec: {persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete, whenScaled: Delete}}}
  - {patch: StatefulSet db, replicas: 3, hit: true}
  - {patch: StatefulSet db, replicas: 2, hit: true}
  - delete: StatefulSet db

claims-of-refused-pods:
  steps:
  - webhook: [{answer: refuse, resource: pods, operation: CREATE, name: db-1}]
  - create: {kind: StatefulSet, name: db, spec: {<<: *claims, replicas: 4, podManagementPolicy: Parallel}}

claims-of-an-operator:
  steps:
  - create:
    - {kind: ConfigMap, name: operator}
    - kind: StatefulSet
      name: db
      spec:
        <<: *claims
        persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}
        volumeClaimTemplates:
        - metadata: {name: data, finalizers: [a.example/keep], ownerReferences: [{kind: ConfigMap, name: operator, controller: true}]}
          spec: *storage
    hit: true
  - delete: ConfigMap operator
  - delete: Pod db-0

refused-revision:
  steps:
  - create: [{kind: StatefulSet, name: db}, {kind: DaemonSet, name: log}]
  - webhook: [{answer: refuse, resource: controllerrevisions}]
  - {patch: StatefulSet db, image: v2, rest: false}
  - {patch: DaemonSet log, image: v2}
  - webhook: []

claims-of-an-orphaned-set:
  steps:
  - create: &deleting
      kind: StatefulSet
      name: db
      spec: {<<: *claims, replicas: 2, persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete, whenScaled: Delete}}
  - {delete: StatefulSet db, with: {propagationPolicy: Orphan}}
  - create: {kind: StatefulSet, name: db, spec: {<<: *claims, replicas: 1}}
  - delete: StatefulSet db

claims-of-moved-ordinals:
  steps:
  - create: *deleting
  - fail: Pod db-1
  - {patch: StatefulSet db, with: {spec: {ordinals: {start: 1}}}}
  - {patch: StatefulSet db, with: {spec: {persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain}}}, hit: true}
  - delete: StatefulSet db

claims-with-a-second-owner:
  steps:
  - create:
    - {kind: ConfigMap, name: backup}
    - {kind: PersistentVolumeClaim, name: data-db-1, metadata: {ownerReferences: [{kind: ConfigMap, name: backup}]}, spec: *storage}
  - create: *deleting
  - {patch: StatefulSet db, replicas: 0}

partition-with-a-start:
  steps:
  - create: {kind: StatefulSet, name: db, spec: {replicas: 3, ordinals: {start: 2}, revisionHistoryLimit: 0}}
  - {patch: StatefulSet db, image: v2, with: {spec: {updateStrategy: {rollingUpdate: {partition: 9}}}}}
  - {patch: StatefulSet db, with: {spec: {updateStrategy: {rollingUpdate: {partition: 2}}}}}
  - {patch: StatefulSet db, replicas: 0}
