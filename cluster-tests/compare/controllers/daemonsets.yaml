.log: &log {kind: DaemonSet, name: log}
.surge: &surge {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}

selection:
  nodes: {a: {labels: {disk: ssd}}, b: {labels: {disk: ssd}}, c: {}}
  steps:
  - create: {<<: *log, spec: {template: {spec: {nodeSelector: {disk: ssd}}}}}
  # Upstream counts a misscheduled Pod only with the next change that concerns its set.
  - {patch: Node a, with: {spec: {taints: [{key: mine, effect: NoSchedule}]}}, wait: 1, rest: false}
  - {patch: DaemonSet log, with: {metadata: {labels: {changed: "yes"}}}}
  - {patch: Node c, with: {metadata: {labels: {disk: ssd}}}, hit: true}
  - {patch: DaemonSet log, image: v2}
  - {patch: Node b, with: {metadata: {labels: {disk: hdd}}}}

network-plugin:
  nodes: {a: {}, b: {conditions: {Ready: "False"}}}
  steps:
  - wait: 1
  - create:
    - *log
    - kind: DaemonSet
      name: cni
      spec:
        template:
          spec:
            hostNetwork: true
            tolerations: [{key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 5}, {operator: Exists}]

rolling:
  nodes: {a: {}, b: {}, c: {}}
  steps:
  - create: {<<: *log, spec: {revisionHistoryLimit: 1}}
  - unready: Pod spec.nodeName=$NS-b
  - {patch: DaemonSet log, image: v2-unready, hit: true}
  - {patch: DaemonSet log, image: v3-unready}
  - {patch: DaemonSet log, image: v1}
  - {patch: DaemonSet log, image: v4, with: {spec: {minReadySeconds: 600, updateStrategy: {rollingUpdate: {maxUnavailable: 50%}}}}}

surge:
  nodes: {a: {}, b: {}}
  steps:
  - create: {<<: *log, spec: {updateStrategy: *surge}}
  - unready: Pod spec.nodeName=$NS-b
  - {patch: DaemonSet log, image: v2-unready-linger, hit: true}
  - ready: Pod unready
  - delete: Pod spec.nodeName=$NS-a

on-delete:
  nodes: {a: {}, b: {}}
  steps:
  - create: {<<: *log, spec: {updateStrategy: {type: OnDelete}, template: {spec: {containers: [{image: linger}]}}}}
  - {patch: DaemonSet log, image: v2}
  - {fail: Pod spec.nodeName=$NS-a, hit: true}
  - delete: Pod spec.nodeName=$NS-b
  - release: Pod terminating
  - succeed: Pod spec.nodeName=$NS-b

adoption:
  steps:
  - create: *log
  - {delete: DaemonSet log, with: {propagationPolicy: Orphan}}
  - {create: *log, hit: true}
  - create: {kind: Pod, name: second, labels: {app: log}, spec: {nodeName: $NS-a}}
  - {patch: Pod log-*, with: {metadata: {labels: {app: other}}}}

node-registers-again:
  # Upstream looks for missing nodes every few seconds.
  racy: ["Event Node b Normal RemovingNode:*"]
  nodes: {a: {}, b: {}}
  steps:
  - create: *log
  - {delete: Node b, wait: 1, rest: false}
  - {patch: DaemonSet log, with: {metadata: {labels: {changed: "yes"}}}, until: DaemonSet log status.desiredNumberScheduled=1, rest: false}
  - join: {b: {}}
  - join: {c: {}}

lost-node:
  long: true
  nodes: {a: {}, b: {}}
  steps:
  - {create: *log, hit: true}
  - {lose: b, until: Pod unready, wait: 2, rest: false}
  - {patch: DaemonSet log, image: v2}
  - restore: b

outdated-on-tainted-nodes:
  nodes: {a: {}, b: &tainted {taints: [{key: mine, effect: NoSchedule}]}, c: *tainted}
  steps:
  - create: {<<: *log, spec: {updateStrategy: {type: OnDelete}, template: {spec: {tolerations: [{key: mine, operator: Exists}]}}}}
  - {patch: DaemonSet log, with: {spec: {template: {spec: {tolerations: null}}}}}
  - {delete: Pod spec.nodeName=$NS-a}
  - {patch: DaemonSet log, with: {spec: {updateStrategy: {type: RollingUpdate}}}}

deleted-revisions:
  steps:
  - create: [*log, {kind: StatefulSet, name: db}]
  - {delete: ControllerRevision, wait: 1, rest: false}
  - {patch: StatefulSet db, replicas: 2}
