# Garbage collection, and the deletion of namespaces and definitions.
.parent: &parent {kind: ConfigMap, name: parent}
.child: &child {kind: ConfigMap, name: child, owner: ConfigMap parent}
.shared: &shared
  kind: ConfigMap
  name: shared
  ownerReferences: [{kind: ConfigMap, name: parent, blockOwnerDeletion: true}, {kind: Secret, name: other}]
.hold: &hold [example.com/hold]
.linger: &linger {terminationGracePeriodSeconds: 600, containers: [{image: linger}]}
.widgets: &widgets {kind: CustomResourceDefinition, spec: {names: {kind: Widget}}}

background:
  steps:
  - create:
    - *parent
    - {kind: Secret, name: other}
    - *shared
    - {<<: *child, finalizers: [orphan]}
    - {kind: ConfigMap, name: grandchild, owner: ConfigMap child}
    - {kind: Lease, name: lock, owner: ConfigMap parent}
    - {kind: ConfigMap, name: locked, owner: Lease lock}
    - {kind: Pod, name: held, owner: ConfigMap parent, finalizers: *hold, spec: *linger}
  - delete: ConfigMap parent

foreground:
  steps:
  - create:
    - *parent
    - {kind: Secret, name: other}
    - *shared
    - {<<: *child, finalizers: [orphan]}
    - {kind: Pod, name: pod, owner: ConfigMap child, spec: *linger}
    - {kind: ConfigMap, name: leaf, owner: Pod pod, finalizers: *hold}
  - {delete: ConfigMap parent, with: {propagationPolicy: Foreground}, hit: true}
  - {release: Pod pod}
  - {patch: ConfigMap leaf, with: {metadata: {ownerReferences: null}}, hit: true}

orphan:
  steps:
  - create: [*parent, *child, {<<: *child, name: guarded}]
  - webhook: [{answer: refuse, resource: configmaps, name: guarded}]
  - {delete: ConfigMap parent, with: {propagationPolicy: Orphan}, hit: true}
  - webhook: []

cycle:
  steps:
  - create: [*parent, *child]
  - {patch: ConfigMap parent, with: {metadata: {ownerReferences: [{kind: ConfigMap, name: child, blockOwnerDeletion: true}]}}}
  - {delete: ConfigMap parent, with: {propagationPolicy: Foreground}}

wrong-references:
  steps:
  - create:
    - *parent
    - {kind: ConfigMap, name: stale, ownerReferences: [{apiVersion: v1, kind: ConfigMap, name: parent, uid: $NS-1}]}
    - {kind: ConfigMap, name: unknown, ownerReferences: [{apiVersion: no.example/v1, kind: Thing, name: a, uid: $NS-2}]}
    - {kind: ClusterRole, name: $NS, ownerReferences: [{kind: ConfigMap, name: parent}]}

protected-custom-object:
  steps:
  - create: [*widgets, *parent]
  - webhook: [{answer: refuse, resource: widgets, operation: DELETE, name: guarded}]
  - create: [{kind: Widget, name: guarded, owner: ConfigMap parent}, {kind: Widget, name: free, owner: ConfigMap parent}]
    hit: true
  - {delete: ConfigMap parent, until: Widget free, count: 0}
  - {delete: Namespace $NS, until: Namespace $NS status.conditions.NamespaceDeletionContentFailure.status=True}

deleted-definition:
  steps:
  - create: *widgets
  - create: [{kind: Widget, name: held, finalizers: *hold}, {kind: Widget, name: free}]
  - webhook: [{answer: down, resource: widgets}]
  - delete: CustomResourceDefinition
  - {patch: Widget held, with: {metadata: {finalizers: null}}, until: CustomResourceDefinition, count: 0}

namespace-with-protected-secret:
  # Garbage collection and the deletion of the namespace race for the ReplicaSet.
  racy: ["Writer DELETE replicasets *"]
  steps:
  - create:
    - {kind: Deployment, name: web, spec: {replicas: 0}}
    - {kind: Service, name: web, spec: {ports: [{port: 80}]}}
    - {kind: Secret, name: free}
    - {kind: Secret, name: guarded}
    - {kind: Secret, name: later}
    - {kind: ConfigMap, name: held, finalizers: *hold}
    hit: true
  - webhook: [{answer: refuse, resource: secrets, operation: DELETE, name: guarded}]
  - {delete: Namespace $NS, until: Namespace $NS status.conditions.NamespaceDeletionContentFailure.status=True}
  - {patch: ConfigMap held, with: {metadata: {finalizers: null}}, rest: false}
  - {webhook: [], until: Namespace $NS, count: 0}

namespace-with-pod:
  steps:
  - create: [*parent, {kind: Pod, name: pod, finalizers: *hold, spec: *linger}]
  - {delete: Namespace $NS, until: Namespace $NS status.conditions.NamespaceDeletionDiscoveryFailure.status=False}

namespace-with-protected-pod:
  steps:
  - {create: [*parent, {kind: Pod, name: guarded}], hit: true}
  - webhook: [{answer: refuse, resource: pods, operation: DELETE}]
  - {delete: Namespace $NS, until: Namespace $NS status.conditions.NamespaceDeletionContentFailure.status=True}

own-owner:
  steps:
  - create: [*parent, *child]
  - {patch: ConfigMap parent, with: {metadata: {ownerReferences: [{kind: ConfigMap, name: parent}]}}}
  - {delete: ConfigMap parent, with: {propagationPolicy: Orphan}}

leases:
  steps:
  - create: [*parent, {kind: Lease, name: lock, owner: ConfigMap parent}, {<<: *child, owner: Lease lock}]
  - {delete: ConfigMap parent, with: {propagationPolicy: Orphan}}
  - {delete: Lease lock, with: {propagationPolicy: Foreground}}

names-of-definitions:
  steps:
  - create: {kind: CustomResourceDefinition, spec: {names: {kind: Widget, shortNames: [w]}}}
  - create:
    - {kind: CustomResourceDefinition, spec: {names: {kind: Wheel, shortNames: [w]}}}
    - {kind: CustomResourceDefinition, spec: {names: {kind: Widget, plural: gadgets, singular: gadget}}}
  - delete: CustomResourceDefinition widgets.*
