# The scheduler's filters and scores, what wakes a pending Pod, and preemption.
.large: &large [{resources: {requests: {cpu: 5}}}]
.lingering: &lingering [{image: linger, resources: {requests: {cpu: 5}}}]
.high: &high {kind: PriorityClass, name: $NS-high, value: 100}
.urgent: &urgent {kind: Pod, name: urgent, spec: {priorityClassName: $NS-high, containers: *large}}
.zones: &zones {a: {labels: {topology.kubernetes.io/zone: one}}, b: {labels: {topology.kubernetes.io/zone: two}}}
.about-db: &about-db
  requiredDuringSchedulingIgnoredDuringExecution: [{labelSelector: {matchLabels: {app: db}}, topologyKey: kubernetes.io/hostname}]

resources:
  steps:
  - create: {kind: Pod, name: big, spec: {nodeName: $NS-a, restartPolicy: Never, containers: [{resources: {requests: {cpu: 9}}}]}}
  - create:
    - {kind: Pod, name: zero, spec: {containers: [{resources: {requests: {cpu: 0, memory: 1Mi}}}]}}
    - {kind: Pod, name: init, spec: {containers: *large, initContainers: [{name: init, image: v1, resources: {requests: {cpu: 5}}}]}}
    - kind: Pod
      name: sidecar
      spec: {containers: *large, initContainers: [{name: init, image: v1, restartPolicy: Always, resources: {requests: {cpu: 5}}}]}
    - {kind: Pod, name: device, spec: {containers: [{resources: {limits: {example.com/device: 1}}}]}}
  - {succeed: Pod big, until: Pod init ready}

host-ports:
  steps:
  - create: {kind: Pod, name: holder, spec: {containers: [{ports: &http [{containerPort: 80, hostPort: 80}]}]}}
  - create:
    - {kind: Pod, name: same, spec: {containers: [{ports: *http}]}}
    - {kind: Pod, name: udp, spec: {containers: [{ports: [{containerPort: 80, hostPort: 80, protocol: UDP}]}]}}
    - {kind: Pod, name: init, spec: {initContainers: [{name: init, image: v1, ports: *http}]}}
  - {delete: Pod holder, until: Pod same ready}

gates-and-tolerations:
  nodes: {a: {taints: [{key: k, effect: NoSchedule}]}}
  steps:
  - create: {kind: Pod, name: gated, spec: {schedulingGates: [{name: example.com/gate}]}}
  - {patch: Pod gated, with: {spec: {schedulingGates: null}}}
  - {patch: Pod gated, with: [{op: add, path: /spec/tolerations/-, value: {key: k, operator: Exists}}], until: Pod gated ready}

preferences:
  placement: true
  nodes: {a: {taints: [{key: k, effect: PreferNoSchedule}], capacity: {cpu: 64}}, b: {labels: {cores: "8"}}, c: {capacity: {cpu: 32}}}
  steps:
  - create:
    - {kind: Pod, name: roomy, spec: {containers: *large}}
    - kind: Pod
      name: choosy
      spec:
        affinity:
          nodeAffinity:
            preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, preference: {matchExpressions: [{key: cores, operator: Gt, values: ["4"]}]}}]

pod-affinity:
  steps:
  - create: {kind: Pod, name: near, spec: {affinity: {podAffinity: *about-db}}}
  - {create: {kind: Pod, name: db}, until: Pod near ready}
  - create: {kind: Pod, name: apart, spec: {affinity: {podAntiAffinity: *about-db}}}
  - {patch: Pod db, with: {metadata: {labels: {app: other}}}, until: Pod apart ready}

topology-spread:
  nodes: {a: {}, b: {taints: [{key: k, effect: NoSchedule}]}}
  steps:
  - create: {kind: Pod, name: web}
  - create:
    - kind: Pod
      name: skewed
      labels: {app: web}
      spec:
        topologySpreadConstraints:
        - &even {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {app: web}}}
    - {kind: Pod, name: honours, labels: {app: web}, spec: {topologySpreadConstraints: [{<<: *even, nodeTaintsPolicy: Honor}]}}
    - {kind: Pod, name: empty, spec: {topologySpreadConstraints: [{<<: *even, labelSelector: {}}]}}
    - {kind: Pod, name: domains, labels: {app: web}, spec: {topologySpreadConstraints: [{<<: *even, minDomains: 3}]}}
  - {delete: Node b, until: Pod skewed ready}

volume-zone:
  placement: true
  nodes: *zones
  steps:
  - create:
    - kind: PersistentVolume
      name: $NS-disk
      labels: {topology.kubernetes.io/zone: two}
      spec: {storageClassName: $NS, capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /disk}}
  - create: {kind: PersistentVolumeClaim, name: data, spec: {storageClassName: $NS, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
    until: PersistentVolumeClaim data status.phase=Bound
  - create: {kind: Pod, name: db, spec: {volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]}}

preemption:
  steps:
  - create:
    - *high
    - {kind: PriorityClass, name: $NS-polite, value: 50, preemptionPolicy: Never}
    - {kind: Pod, name: victim, spec: {containers: *lingering}}
    - {kind: Pod, name: small}
  - create: {kind: Pod, name: polite, spec: {priorityClassName: $NS-polite, containers: *large}}
  - {create: *urgent, hit: true}
  - {release: Pod victim, until: Pod urgent ready}

preemption-spares-budget:
  placement: true
  nodes: {a: {}, b: {}}
  steps:
  - create:
    - *high
    - {kind: Pod, name: db, spec: {nodeName: $NS-a, containers: *large}}
    - {kind: Pod, name: web, spec: {nodeName: $NS-b, terminationGracePeriodSeconds: 0, containers: *large}}
  - create: {kind: PodDisruptionBudget, name: db, spec: {minAvailable: 1, selector: {matchLabels: {app: db}}}}
  - {create: *urgent, until: Pod urgent ready}

nominated-anti-affinity:
  steps:
  - create: [*high, {kind: Pod, name: db, spec: {containers: [{image: linger}]}}]
  - create: {kind: Pod, name: urgent, spec: {priorityClassName: $NS-high, affinity: {podAntiAffinity: *about-db}}}
  - {create: {kind: Pod, name: successor, labels: {app: db}}, hit: true}
  - {release: Pod db, until: Pod urgent ready}

reviewed-binding:
  steps:
  - webhook:
    - {answer: refuse, resource: pods/binding, name: refused}
    - {answer: mutate, resource: pods/binding, with: {metadata: {annotations: {seen: "yes"}}}}
    - {answer: refuse, resource: pods/status, name: mute}
  - create:
    - {kind: Pod, name: refused}
    - {kind: Pod, name: annotated}
    - {kind: Pod, name: mute, spec: {containers: [{resources: {requests: {cpu: 99}}}]}}
    hit: true

selected-node:
  # Upstream reports this only if its resync, every 15 s, falls into the step.
  racy: ['Event PersistentVolumeClaim data Normal WaitForPodScheduled:*']
  steps:
  - create:
    - {kind: StorageClass, name: $NS, provisioner: example.com/disks, volumeBindingMode: WaitForFirstConsumer}
  - create: {kind: PersistentVolumeClaim, name: data, spec: {storageClassName: $NS, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
  - create: {kind: Pod, name: db, spec: {volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]}}

nomination-is-lost:
  steps:
  - create: [*high, {kind: PriorityClass, name: $NS-top, value: 200}, {kind: Pod, name: victim, spec: {containers: *lingering}}]
  - {create: *urgent, hit: true}
  - create: {kind: Pod, name: top, spec: {priorityClassName: $NS-top, containers: *large}}

overhead-and-host-addresses:
  steps:
  - create:
    - {kind: RuntimeClass, name: $NS, handler: runc, overhead: {podFixed: {cpu: 4}}}
    - {kind: Pod, name: holder, spec: {containers: [{ports: [{containerPort: 80, hostPort: 80, hostIP: 192.0.2.1}]}]}}
  - create:
    - {kind: Pod, name: heavy, spec: {runtimeClassName: $NS, containers: *large}}
    - {kind: Pod, name: whole, spec: {resources: {requests: {cpu: 9}}}}
    - {kind: Pod, name: beside, spec: {containers: [{ports: [{containerPort: 80, hostPort: 80, hostIP: 192.0.2.2}]}]}}
    - {kind: Pod, name: any, spec: {containers: [{ports: *http}]}}
    - {kind: Pod, name: foreign, spec: {schedulerName: other}}

node-terms:
  placement: true
  nodes: {a: {labels: {cores: "2"}}, b: {labels: {cores: "8", disk: ssd}}, c: {}}
  steps:
  - create:
    - kind: Pod
      name: by-name
      spec:
        affinity:
          nodeAffinity:
            requiredDuringSchedulingIgnoredDuringExecution:
              nodeSelectorTerms: [{matchFields: [{key: metadata.name, operator: NotIn, values: [$NS-a]}], matchExpressions: [{key: cores, operator: Exists}]}]
    - kind: Pod
      name: either
      spec:
        affinity:
          nodeAffinity:
            requiredDuringSchedulingIgnoredDuringExecution:
              nodeSelectorTerms: [{}, {matchExpressions: [{key: cores, operator: Lt, values: ["4"]}]}]
    - kind: Pod
      name: plain
      spec:
        affinity:
          nodeAffinity:
            requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: cores, operator: DoesNotExist}]}]}

affinity-by-keys-and-namespaces:
  steps:
  - create: [{kind: Namespace, name: $NS-two, labels: {team: $NS}}, {kind: Pod, name: db, labels: {app: db, version: one}}]
  - create: {kind: Pod, name: cache, namespace: $NS-two}
  - create:
    - kind: Pod
      name: same-version
      labels: {version: two}
      spec:
        affinity:
          podAffinity:
            requiredDuringSchedulingIgnoredDuringExecution:
            - {<<: &db {labelSelector: {matchLabels: {app: db}}, topologyKey: kubernetes.io/hostname}, matchLabelKeys: [version]}
    - kind: Pod
      name: other-version
      labels: {version: two}
      spec: {affinity: {podAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{<<: *db, mismatchLabelKeys: [version]}]}}}
    - kind: Pod
      name: by-name
      spec:
        affinity:
          podAffinity:
            requiredDuringSchedulingIgnoredDuringExecution: [{<<: &cache {<<: *db, labelSelector: {matchLabels: {app: cache}}}, namespaces: [$NS-two]}]
    - kind: Pod
      name: apart
      spec:
        affinity:
          podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{<<: *cache, namespaceSelector: {matchLabels: {team: $NS}}}]}

spread-by-keys-and-policy:
  nodes: {a: {labels: {disk: ssd}}, b: {taints: [{key: k, effect: NoSchedule}]}}
  steps:
  - create: {kind: Pod, name: old, labels: {app: web, version: one}}
  - create:
    - {kind: Pod, name: new, labels: {app: web, version: two}, spec: {topologySpreadConstraints: [{<<: *even, matchLabelKeys: [version]}]}}
    - {kind: Pod, name: honours, labels: {app: web}, spec: {nodeSelector: {disk: ssd}, topologySpreadConstraints: [*even]}}
    - {kind: Pod, name: anyway, labels: {app: web}, spec: {topologySpreadConstraints: [{<<: *even, whenUnsatisfiable: ScheduleAnyway}]}}
    - kind: Pod
      name: ignores
      labels: {app: web}
      spec: {nodeSelector: {disk: ssd}, topologySpreadConstraints: [{<<: *even, nodeAffinityPolicy: Ignore}]}

room-of-a-driver:
  placement: true
  nodes: {a: {labels: {rack: one}}, b: {labels: {rack: two}}, c: {labels: {rack: three}}}
  racy: ['Event PersistentVolumeClaim data Normal WaitForPodScheduled:*']
  steps:
  - create:
    - {kind: CSIDriver, name: $NS.example, spec: {storageCapacity: true}}
    - kind: StorageClass
      name: $NS
      provisioner: $NS.example
      volumeBindingMode: WaitForFirstConsumer
      allowedTopologies: [{matchLabelExpressions: [{key: rack, values: [two, three]}]}]
    - {<<: &room {kind: CSIStorageCapacity, storageClassName: $NS, capacity: 9Gi}, name: one, nodeTopology: {matchLabels: {rack: one}}}
    - {<<: *room, name: two, maximumVolumeSize: 1Mi, nodeTopology: {matchLabels: {rack: two}}}
  - create: {kind: PersistentVolumeClaim, name: data, spec: {storageClassName: $NS, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
  - create: {kind: Pod, name: db, spec: {volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]}}
  - create: {<<: *room, name: three, nodeTopology: {matchLabels: {rack: three}}}
    until: PersistentVolumeClaim data metadata.annotations.volume.kubernetes.io/storage-provisioner=$NS.example

preferred-peers:
  placement: true
  nodes: {a: {capacity: {cpu: 64}}, b: {}, c: {}}
  steps:
  - create: [{kind: Pod, name: db, spec: {nodeName: $NS-b}}, {kind: Pod, name: cache, spec: {nodeName: $NS-a}}]
  - create: {kind: Pod, name: near, spec: {affinity: {podAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [{weight: 10, podAffinityTerm: &near-db {labelSelector: {matchLabels: {app: db}}, topologyKey: kubernetes.io/hostname}}]}}}}
  - create:
      kind: Pod
      name: apart
      spec:
        affinity:
          podAntiAffinity:
            preferredDuringSchedulingIgnoredDuringExecution:
            - {weight: 10, podAffinityTerm: *near-db}
            - {weight: 10, podAffinityTerm: {<<: *near-db, labelSelector: {matchLabels: {app: cache}}}}

tolerated-cordon:
  steps:
  - {patch: Node a, with: {spec: {unschedulable: true}}}
  - create: [{kind: Pod, name: plain}, {kind: Pod, name: tolerant, spec: {tolerations: [{key: node.kubernetes.io/unschedulable, operator: Exists}]}}]
