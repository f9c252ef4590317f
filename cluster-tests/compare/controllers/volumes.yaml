# Claims, volumes and attachments.
.offer: &offer {storageClassName: $NS, accessModes: [ReadWriteOnce], capacity: {storage: 2Gi}, csi: {driver: $NS.example, volumeHandle: h}}
.wish: &wish {storageClassName: $NS, accessModes: [ReadWriteOnce], resources: {requests: {storage: 2Gi}}}
.volume: &volume {kind: PersistentVolume, name: $NS-disk, spec: *offer}
.claim: &claim {kind: PersistentVolumeClaim, name: data, spec: *wish}
.mounts: &mounts [{name: data, persistentVolumeClaim: {claimName: data}}]
.class: &class {kind: StorageClass, name: $NS, provisioner: $NS.example}

best-volume:
  steps:
  - create:
    - {<<: *volume, name: $NS-small, spec: {<<: *offer, capacity: {storage: 1Gi}, claimRef: {namespace: $NS, name: data}}}
    - {<<: *volume, name: $NS-shared, spec: {<<: *offer, accessModes: [ReadWriteOnce, ReadWriteMany]}}
    - {<<: *volume, name: $NS-block, spec: {<<: *offer, volumeMode: Block}}
    - {<<: *volume, name: $NS-fits, spec: {<<: *offer, capacity: {storage: 3Gi}}}
    - {<<: *volume, name: $NS-large, spec: {<<: *offer, capacity: {storage: 4Gi}}}
  - {create: *claim, hit: true, until: PersistentVolumeClaim status.phase=Bound}
  - {delete: PersistentVolumeClaim data, hit: true}
  - {patch: PersistentVolume $NS-fits, with: {spec: {claimRef: null}}}

named-volume:
  steps:
  - create: [*volume, {<<: *volume, name: $NS-block, spec: {<<: *offer, volumeMode: Block}}]
  - create:
    - {<<: *claim, spec: {<<: *wish, volumeName: $NS-disk, selector: {matchLabels: {a: b}}}}
    - {<<: *claim, name: mismatch, spec: {<<: *wish, volumeName: $NS-block}}
    - {<<: *claim, name: missing, spec: {<<: *wish, volumeName: $NS-missing}}
  - create:
    - {<<: *claim, name: second, spec: {<<: *wish, volumeName: $NS-disk}}
    - {<<: *claim, name: copy, annotations: &bound {pv.kubernetes.io/bind-completed: "yes"}, spec: {<<: *wish, volumeName: $NS-disk}}
    - {<<: *claim, name: lost, annotations: *bound, spec: {<<: *wish, volumeName: $NS-missing}}
    hit: true
  - {patch: PersistentVolume $NS-disk, with: {spec: {claimRef: {uid: other}}}, until: PersistentVolumeClaim data status.phase=Lost}

protection:
  steps:
  - create: *volume
  - create: *claim
  - create: {kind: Pod, name: db, spec: {volumes: *mounts}}
  - {patch: PersistentVolume $NS-disk, with: {metadata: {finalizers: null}, spec: {claimRef: null}}, wait: 1, rest: false}
  - {patch: PersistentVolumeClaim data, with: {metadata: {finalizers: null}}, until: PersistentVolume spec.claimRef.name=data}
  - {delete: PersistentVolume $NS-disk, rest: false}
  - {delete: PersistentVolumeClaim data}
  - {delete: Pod db}

reclaiming:
  steps:
  - create:
    - {<<: *volume, spec: &left {<<: *offer, persistentVolumeReclaimPolicy: Delete, claimRef: {namespace: $NS, name: gone, uid: gone}}}
    - {<<: *volume, name: $NS-nfs, spec: &nfs {<<: *left, csi: null, nfs: {server: nfs.example, path: /}}}
    - {<<: *volume, name: $NS-made, annotations: {pv.kubernetes.io/provisioned-by: example.com/nfs}, spec: *nfs}
  - {patch: PersistentVolume $NS-nfs, with: {spec: {claimRef: null}}}

provisioning:
  steps:
  - create: [{<<: *class, allowVolumeExpansion: true}, {<<: *class, name: $NS-late, volumeBindingMode: WaitForFirstConsumer}]
  - create:
    - *claim
    - {<<: *claim, name: late, spec: {<<: *wish, storageClassName: $NS-late}}
    - {<<: *claim, name: unknown, spec: {<<: *wish, storageClassName: $NS-unknown}}
    - {<<: *claim, name: classless, spec: {<<: *wish, storageClassName: "", selector: {matchLabels: {run: $NS}}}}
    hit: true
    until: PersistentVolumeClaim data metadata.annotations.volume.kubernetes.io/storage-provisioner=$NS.example
  - {create: *volume, until: PersistentVolumeClaim data status.phase=Bound}
  - {patch: PersistentVolumeClaim data, with: {spec: {resources: {requests: {storage: 3Gi}}}}}

ephemeral:
  steps:
  - create:
      kind: Pod
      name: db
      spec: {nodeName: $NS-a, volumes: [{name: tmp, ephemeral: {volumeClaimTemplate: {metadata: {labels: {a: b}}, spec: *wish}}}]}
    hit: true
  - delete: Pod db

attachment:
  nodes: {a: {}, b: {}}
  steps:
  - {patch: Node, with: {metadata: {annotations: {volumes.kubernetes.io/controller-managed-attach-detach: "true"}}}, rest: false}
  - create: *volume
  - create: *claim
  - {create: {kind: Pod, name: one, spec: {nodeName: $NS-a, volumes: *mounts}}, hit: true}
  - {patch: VolumeAttachment/status, with: {status: {attached: true}}, until: Node a status.volumesAttached.0.name=kubernetes*}
  - create: {kind: Pod, name: two, spec: {nodeName: $NS-b, volumes: *mounts}}
  - {delete: Pod one, hit: true, until: VolumeAttachment spec.nodeName=$NS-a, count: 0}

small-reserved-volume:
  steps:
  - create:
    - {<<: *class, volumeBindingMode: WaitForFirstConsumer}
    - {<<: *volume, name: $NS-small, spec: {<<: *offer, capacity: {storage: 1Gi}, claimRef: {namespace: $NS, name: data}}}
    - *volume
  - {create: *claim, hit: true}
  - {create: {kind: Pod, name: db, spec: {volumes: *mounts}}, until: Pod db ready}

claim-of-an-ended-pod:
  steps:
  - {create: *volume, hit: true}
  - create: *claim
  - create: {kind: Pod, name: db, spec: {restartPolicy: Never, containers: [{image: succeed}], volumes: *mounts}}
  - delete: PersistentVolumeClaim data

failed-volume:
  steps:
  - create: {<<: *volume, spec: *nfs}
  - {patch: PersistentVolume $NS-disk, with: {spec: {persistentVolumeReclaimPolicy: Retain}}}
  - delete: PersistentVolume $NS-disk

ephemeral-in-the-foreground:
  steps:
  - create:
    - {kind: ConfigMap, name: parent}
    - kind: Pod
      name: db
      owner: ConfigMap parent
      spec:
        nodeName: $NS-a
        terminationGracePeriodSeconds: 600
        containers: [{image: linger}]
        volumes: [{name: tmp, ephemeral: {volumeClaimTemplate: {spec: *wish}}}]
  - {delete: ConfigMap parent, with: {propagationPolicy: Foreground}, hit: true}
  - release: Pod db

one-pod-and-few-volumes:
  steps:
  - create:
    - {kind: CSINode, name: $NS-a, spec: {drivers: [{name: $NS.example, nodeID: a, allocatable: {count: 1}}]}}
    - {<<: *volume, spec: {<<: *offer, accessModes: [ReadWriteOncePod]}}
    - {<<: *volume, name: $NS-more, spec: {<<: *offer, csi: {driver: $NS.example, volumeHandle: more}}}
  - create: [{<<: *claim, spec: {<<: *wish, accessModes: [ReadWriteOncePod]}}, {<<: *claim, name: more}]
  - {create: {kind: Pod, name: one, spec: {volumes: *mounts}}, until: Pod one ready}
  - create:
    - {kind: Pod, name: two, spec: {volumes: *mounts}}
    - {kind: Pod, name: more, spec: {volumes: [{name: data, persistentVolumeClaim: {claimName: more}}]}}
  - {delete: Pod more, rest: false}
  - {delete: Pod one, until: Pod two ready}

driver-without-attachments:
  steps:
  - {patch: Node a, with: {metadata: {annotations: {volumes.kubernetes.io/controller-managed-attach-detach: "true"}}}, rest: false}
  - create: [{kind: CSIDriver, name: $NS.example, spec: {attachRequired: false}}, *volume]
  - create: *claim
  - create: {kind: Pod, name: db, spec: {volumes: *mounts}}

attributes-class:
  steps:
  - create:
    - {kind: VolumeAttributesClass, name: $NS-fast, driverName: $NS.example, parameters: {iops: "9"}}
    - *volume
    - {<<: *volume, name: $NS-fast, spec: {<<: *offer, capacity: {storage: 3Gi}, volumeAttributesClassName: $NS-fast}}
  - {create: {<<: *claim, spec: {<<: *wish, volumeAttributesClassName: $NS-fast}}, hit: true}
  - delete: VolumeAttributesClass $NS-fast
  - {delete: PersistentVolumeClaim data, rest: false}
  - delete: PersistentVolume $NS-fast

# A default class is that of the whole cluster.
default-class:
  long: true
  alone: true
  steps:
  - create: [{<<: *claim, spec: {<<: *wish, storageClassName: null}}, {<<: *claim, name: classless, spec: {<<: *wish, storageClassName: ""}}]
  - create: {<<: *class, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}
    until: PersistentVolumeClaim data spec.storageClassName=$NS
    hit: true
  - create: {<<: *class, name: $NS-newer, annotations: {storageclass.beta.kubernetes.io/is-default-class: "true"}}
  - create: {<<: *claim, name: later, spec: {<<: *wish, storageClassName: null}}

local-volumes:
  placement: true
  racy: ['Event PersistentVolumeClaim * Normal WaitForPodScheduled:*']
  nodes: {a: {capacity: {cpu: 64}}, b: {labels: {rack: two}}}
  steps:
  - create: {kind: StorageClass, name: $NS, provisioner: kubernetes.io/no-provisioner, volumeBindingMode: WaitForFirstConsumer}
  - create: *claim
  - create:
      <<: *volume
      spec: {<<: *offer, csi: null, local: {path: /disk}, nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: rack, operator: In, values: [two]}]}]}}}
  - {create: {kind: Pod, name: db, spec: {volumes: *mounts}}, until: Pod db ready}

volume-region:
  placement: true
  nodes: {a: {capacity: {cpu: 64}, labels: {topology.kubernetes.io/region: north}}, b: {labels: {topology.kubernetes.io/region: south}}}
  steps:
  - create: {<<: *volume, labels: {failure-domain.beta.kubernetes.io/region: south__west}}
  - {create: *claim, until: PersistentVolumeClaim data status.phase=Bound}
  - create: {kind: Pod, name: db, spec: {volumes: *mounts}}

class-by-annotation:
  steps:
  - create: {<<: *volume, annotations: &beta {volume.beta.kubernetes.io/storage-class: $NS}, spec: {<<: *offer, storageClassName: null}}
  - {create: {<<: *claim, annotations: *beta, spec: {<<: *wish, storageClassName: null}}, wait: 3}

selector-of-a-claim:
  steps:
  - create: [*volume, {<<: *volume, name: $NS-gold, labels: {tier: gold}, spec: {<<: *offer, capacity: {storage: 3Gi}}}]
  - {create: {<<: *claim, spec: {<<: *wish, selector: {matchExpressions: [{key: tier, operator: Exists}]}}}, wait: 3}

data-source:
  long: true
  steps:
  - create: [{kind: StorageClass, name: $NS, provisioner: $NS.example}, *volume]
  - {create: {<<: *claim, spec: {<<: *wish, dataSource: {kind: PersistentVolumeClaim, name: original}}}, wait: 3}
  - {create: {<<: *claim, name: filled, spec: {<<: *wish, dataSourceRef: {apiGroup: example.com, kind: Filler, name: f}}}, wait: 3}

volume-in-use:
  long: true
  steps:
  - {patch: Node a, with: {metadata: {annotations: {volumes.kubernetes.io/controller-managed-attach-detach: "true"}}}, rest: false}
  - create: *volume
  - create: *claim
  - create: {kind: Pod, name: one, spec: {nodeName: $NS-a, volumes: *mounts}}
  - {patch: VolumeAttachment/status, with: {status: {attached: true}}, until: Node a status.volumesAttached.0.name=kubernetes*}
  - {patch: Node/status a, with: {status: {volumesInUse: ["kubernetes.io/csi/$NS.example^h"]}}}
  - {delete: Pod one, wait: 3}
  - {patch: Node/status a, with: {status: {volumesInUse: null}}, until: VolumeAttachment, count: 0}

attach-error:
  steps:
  - {patch: Node a, with: {metadata: {annotations: {volumes.kubernetes.io/controller-managed-attach-detach: "true"}}}, rest: false}
  - create: *volume
  - create: *claim
  - create: {kind: Pod, name: one, spec: {nodeName: $NS-a, volumes: *mounts}}
  - {patch: VolumeAttachment/status, with: {status: {attachError: {message: no disk}}}, wait: 3}
