apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: pending}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 2Gi}, limits: {storage: 4Gi}}
  storageClassName: fixed
  volumeMode: Block
  selector: {matchLabels: {disk: fast}}
  dataSource: {kind: PersistentVolumeClaim, name: original}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: bound}
spec:
  accessModes: [ReadWriteOncePod]
  resources: {requests: {storage: 2Gi}}
  storageClassName: growing
  volumeName: disk
  volumeAttributesClassName: fast
  dataSourceRef: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: nightly}
status:
  phase: Bound
  accessModes: [ReadWriteOncePod]
  capacity: {storage: 1Gi}
  allocatedResources: {storage: 2Gi}
  allocatedResourceStatuses: {storage: ControllerResizeInProgress}
  currentVolumeAttributesClassName: slow
  modifyVolumeStatus: {status: InProgress, targetVolumeAttributesClassName: fast}
  conditions: [{type: Resizing, status: "True", lastTransitionTime: "2020-01-01T00:00:00Z", lastProbeTime: "2020-01-01T00:00:00Z"}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: fixed}
spec: {accessModes: [ReadWriteMany], resources: {requests: {storage: 1Gi}}, storageClassName: fixed, volumeName: share}
status: {phase: Bound, capacity: {storage: 1Gi}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: csi}
spec:
  capacity: {storage: 2Gi}
  accessModes: [ReadWriteOnce, ReadOnlyMany]
  persistentVolumeReclaimPolicy: Delete
  storageClassName: growing
  volumeAttributesClassName: fast
  volumeMode: Filesystem
  mountOptions: [noatime]
  claimRef: {namespace: shop, name: data}
  csi:
    driver: disks.example.com
    volumeHandle: disk-1
    fsType: ext4
    volumeAttributes: {size: small}
    controllerPublishSecretRef: {name: login, namespace: shop}
    controllerExpandSecretRef: {name: login, namespace: shop}
    nodeStageSecretRef: {name: login, namespace: shop}
    nodePublishSecretRef: {name: login, namespace: shop}
    nodeExpandSecretRef: {name: login, namespace: shop}
status: {phase: Bound, reason: Claimed, message: in use, lastPhaseTransitionTime: "2020-01-01T00:00:00Z"}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: local}
spec:
  capacity: {storage: 2Gi}
  accessModes: [ReadWriteOncePod]
  local: {path: /mnt/disk, fsType: ext4}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [node-1]}]}]}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: host}
spec: {capacity: {storage: 2Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /srv/data, type: DirectoryOrCreate}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: nfs}
spec: {capacity: {storage: 2Gi}, accessModes: [ReadWriteMany], nfs: {server: files.example.com, path: /export}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: iscsi}
spec:
  capacity: {storage: 2Gi}
  accessModes: [ReadWriteOnce]
  iscsi: {targetPortal: "192.0.2.5:3260", iqn: "iqn.2001-04.com.example:disk", lun: 1, chapAuthDiscovery: true, secretRef: {name: login, namespace: shop}}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: fast}
provisioner: disks.example.com
parameters: {type: ssd}
reclaimPolicy: Retain
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
mountOptions: [noatime]
allowedTopologies: [{matchLabelExpressions: [{key: topology.kubernetes.io/zone, values: [a, b]}]}]
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata: {name: fast}
driverName: disks.example.com
parameters: {iops: "3000"}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: disks.example.com}
spec:
  attachRequired: false
  podInfoOnMount: true
  storageCapacity: true
  requiresRepublish: true
  seLinuxMount: true
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent, Ephemeral]
  tokenRequests: [{audience: vault, expirationSeconds: 3600}]
---
apiVersion: storage.k8s.io/v1
kind: CSINode
metadata: {name: node-1}
spec:
  drivers: [{name: disks.example.com, nodeID: machine-1, topologyKeys: [topology.kubernetes.io/zone], allocatable: {count: 16}}]
---
apiVersion: storage.k8s.io/v1
kind: CSIStorageCapacity
metadata: {name: zone-a}
storageClassName: growing
capacity: 100Gi
maximumVolumeSize: 10Gi
nodeTopology: {matchLabels: {topology.kubernetes.io/zone: a}}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttachment
metadata: {name: named}
spec: {attacher: disks.example.com, nodeName: node-1, source: {persistentVolumeName: disk}}
status:
  attached: true
  attachmentMetadata: {device: /dev/sdb}
  attachError: {message: busy, time: "2020-01-01T00:00:00Z"}
  detachError: {message: busy, time: "2020-01-01T00:00:00Z"}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttachment
metadata: {name: inline}
spec:
  attacher: disks.example.com
  nodeName: node-1
  source: {inlineVolumeSpec: {accessModes: [ReadWriteOnce], csi: {driver: disks.example.com, volumeHandle: disk-1}}}
