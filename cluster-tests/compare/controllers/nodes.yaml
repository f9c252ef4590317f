# The node lifecycle, evictions by taints, and the garbage collection of Pods.
.on-a: &on-a {nodeName: $NS-a}
.evicting: &evicting {spec: {taints: [{key: k, value: v, effect: NoExecute}]}}
.web: &web {kind: ReplicaSet, name: web, spec: {replicas: 1, template: {spec: *on-a}}}
.service: &service {kind: Service, name: web, spec: {selector: {app: web}, ports: [{port: 80}]}}

taints-follow-conditions:
  steps:
  - patch: Node/status a
    strategic: true
    with: {status: {conditions: [{type: DiskPressure, status: "True"}]}}
    hit: true
  - patch: Node/status a
    strategic: true
    with: {status: {conditions: [{type: DiskPressure, status: "False"}, {type: NetworkUnavailable, status: "True"}]}}
  - {patch: Node a, with: {metadata: {labels: {kubernetes.io/arch: arm64}}, spec: {unschedulable: true}}}
  - patch: Node a
    with:
      spec:
        unschedulable: false
        taints:
        - {key: node.kubernetes.io/pid-pressure, effect: NoExecute}
        - {key: node.kubernetes.io/memory-pressure, effect: NoSchedule}

taint-evicts:
  steps:
  - create:
    - {kind: Pod, name: plain, spec: {containers: [{image: linger}]}}
    - {kind: Pod, name: finished, spec: {restartPolicy: Never, containers: [{image: succeed}]}}
    - {kind: Pod, name: leaving, spec: {containers: [{image: linger}]}}
    - {kind: Pod, name: tolerant, spec: {tolerations: [{key: k, value: v}]}}
    - {kind: Pod, name: other-value, spec: {terminationGracePeriodSeconds: 0, tolerations: [{key: k, value: w}]}}
  - delete: Pod leaving
  - {patch: Node a, with: *evicting}
  - create: {kind: Pod, name: late, spec: {tolerations: [{operator: Exists}]}}

toleration-ends:
  steps:
  - create:
    - {kind: Pod, name: brief, spec: {containers: [{image: linger}], tolerations: [{key: k, operator: Exists, effect: NoExecute, tolerationSeconds: 6}]}}
    - {kind: Pod, name: patient, spec: {tolerations: [{key: k, operator: Exists, effect: NoExecute, tolerationSeconds: 900}]}}
  - {patch: Node a, with: *evicting, until: Pod brief terminating, notBefore: 4}
  - {patch: Node a, with: {spec: {taints: null}}}

protected-from-taint:
  steps:
  - create: [{kind: Pod, name: guarded}, {kind: Pod, name: other}, {kind: Pod, name: frozen}]
    hit: true
  - webhook:
    - {answer: refuse, resource: pods, operation: DELETE, name: guarded}
    - {answer: refuse, resource: pods/status, name: frozen}
  - {patch: Node a, with: *evicting}

node-reports-not-ready:
  nodes: {a: {}, b: {}}
  steps:
  - create: [*web, *service]
  - patch: Node/status a
    strategic: true
    with: {status: {conditions: [{type: Ready, status: "False"}]}}
    until: Node a spec.taints.1.effect=*No*
  - create: {kind: DaemonSet, name: network, spec: {template: {spec: {hostNetwork: true, tolerations: [{operator: Exists}]}}}}

lost-and-back:
  long: true
  nodes: {a: {}, b: {}}
  steps:
  - create: [*web, *service]
  - {lose: a, until: Node a spec.taints.1.effect=*No*, hit: true}
  - {restore: a, until: Node a spec.taints.0.key=}

out-of-service:
  long: true
  nodes: {a: {}, b: {}}
  steps:
  - create:
    - kind: Pod
      name: brief
      spec: {<<: *on-a, tolerations: [{key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 2}]}
    - {kind: Pod, name: held, finalizers: [example.com/hold], spec: *on-a}
    hit: true
  - {lose: a, until: Pod brief terminating}
  - patch: Node a
    with: [{op: add, path: /spec/taints/-, value: {key: node.kubernetes.io/out-of-service, effect: NoExecute}}]
    until: Pod held metadata.deletionGracePeriodSeconds=0

registers-again:
  steps:
  - {create: *web, hit: true}
  - delete: Node a
  - join: {a: {}}

mistyped-node:
  steps:
  - create: {kind: ReplicaSet, name: web, spec: {replicas: 2, template: {spec: {nodeName: $NS-gone}}}}

node-stays-away:
  long: true
  steps:
  - create: [{kind: Pod, name: plain}, {kind: Pod, name: held, finalizers: [example.com/hold]}, {kind: Pod, name: guarded}]
    hit: true
  - webhook: [{answer: refuse, resource: pods, operation: DELETE, name: guarded}]
  - {delete: Node a, until: Pod held terminating, notBefore: 35}

deleted-before-binding:
  long: true
  steps:
  - {create: {kind: Pod, name: held, finalizers: [example.com/hold], spec: {schedulerName: other}}, hit: true}
  - {delete: Pod held, until: Pod held status.phase=Failed}

workloads-on-lost-node:
  long: true
  nodes: {a: {}, b: {taints: [{key: k, effect: PreferNoSchedule}]}}
  steps:
  - create:
    - kind: StatefulSet
      name: db
      spec: &impatient
        template: {spec: {tolerations: [{key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 2}]}}
    - {kind: ReplicaSet, name: web, spec: *impatient}
    - {kind: Job, name: sum, spec: {<<: *impatient, podReplacementPolicy: Failed}}
    hit: true
  - {lose: a, until: Pod terminating, count: 3}

mark-refused:
  long: true
  nodes: {a: {}, b: {}}
  steps:
  - {create: *web, hit: true}
  - webhook: [{answer: refuse, resource: pods/status}]
  - {lose: a, until: Node a spec.taints.1.effect=*No*}

status-refused:
  long: true
  nodes: {a: {}, b: {}}
  steps:
  - {create: {kind: Pod, name: stray, spec: {nodeName: $NS-gone}}, hit: true}
  - {webhook: [{answer: refuse, resource: pods/status}], wait: 85}
  - {webhook: [], until: Pod stray, count: 0}

one-of-two-taints-is-lifted:
  steps:
  - create:
    - {kind: Pod, name: both, spec: {tolerations: [{key: k, operator: Exists}, {key: l, operator: Exists}]}}
    - {kind: Pod, name: one, spec: {containers: [{image: linger}], tolerations: [{key: k, operator: Exists}]}}
    - {kind: Pod, name: negative, spec: {tolerations: [{operator: Exists, effect: NoExecute, tolerationSeconds: -5}]}}
    - {kind: Pod, name: exact, spec: {tolerations: [{key: k, value: v}, {key: l, operator: Exists}]}}
  - {patch: Node a, with: {spec: {taints: [{key: k, value: v, effect: NoExecute}, {key: l, effect: NoExecute}]}}}
  - {patch: Node a, with: {spec: {taints: [{key: k, value: w, effect: NoExecute}]}}}

bound-to-tainted-node:
  nodes: {a: {taints: [{key: k, effect: NoExecute}]}}
  steps:
  - create: {kind: Pod, name: late, spec: {<<: *on-a, containers: [{image: pending-linger}]}}

node-joins-late:
  steps:
  - {create: {kind: Pod, name: early, spec: {nodeName: $NS-b}}, hit: true}
  - join: {b: {}}

out-of-service-but-ready:
  long: true
  steps:
  - {create: {kind: Pod, name: slow, spec: {containers: [{image: linger}]}}, hit: true}
  - {patch: Node a, with: {spec: {taints: [{key: node.kubernetes.io/out-of-service, effect: NoExecute}]}}, wait: 25}

toleration-changes:
  steps:
  - create:
    - {kind: Pod, name: zero, spec: {tolerations: [{key: k, operator: Exists, effect: NoExecute, tolerationSeconds: -1}]}}
    - {kind: Pod, name: long, spec: {tolerations: [{key: k, operator: Exists, effect: NoExecute, tolerationSeconds: 600}]}}
    - {kind: Pod, name: other, spec: {tolerations: [{key: k, value: other, effect: NoExecute}]}}
    hit: true
  - {patch: Node a, with: *evicting}
  - {patch: Pod long, with: [{op: replace, path: /spec/tolerations/0/tolerationSeconds, value: 0}]}

pid-pressure:
  steps:
  - {patch: Node/status a, strategic: true, with: {status: {conditions: [{type: PIDPressure, status: "True"}, {type: MemoryPressure, status: "True"}]}}}
  - create: [{kind: Pod, name: plain}, {kind: DaemonSet, name: agent}]

# The zone is disrupted before `d` is lost. Otherwise upstream's taint would race with its change of pace.
most-of-a-zone-is-lost:
  long: true
  nodes:
    a: &east {labels: {failure-domain.beta.kubernetes.io/zone: east, failure-domain.beta.kubernetes.io/region: $NS-beta}}
    b: *east
    c: *east
    d: *east
    e: *east
    spare-1: *east
    spare-2: *east
    west-1: {}
    west-2: {}
    west-3: {}
  steps:
  - {create: {kind: Pod, name: web, spec: {nodeName: $NS-d}}, hit: true}
  - {lose: [a, b, c], until: Node spec.taints.0.effect=NoExecute, count: 3}
  - {delete: Node spare-*}
  - {lose: d, wait: 12}
  - patch: Node a
    with: {metadata: {labels: {node.kubernetes.io/exclude-disruption: ""}}}
    rest: false
  - patch: Node b
    with: {metadata: {labels: {node.kubernetes.io/exclude-disruption: ""}}}
    until: Node d spec.taints.0.effect=NoExecute
