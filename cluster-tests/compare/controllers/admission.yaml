# What mutations and the names of the controllers change for any owner.
.web: &web {kind: Deployment, name: web, spec: {replicas: 2}}

limits-are-injected:
  steps:
  - webhook:
    - answer: mutate
      resource: pods
      operation: CREATE
      with: {spec: {containers: [{name: main, image: v1, resources: {limits: {cpu: 100m, memory: 64Mi}}}]}}
  - create: *web

a-gate-is-injected:
  steps:
  - webhook: [{answer: mutate, resource: pods, operation: CREATE, with: {spec: {schedulingGates: [{name: example.com/queue}]}}}]
  - create: *web
  - {patch: Pod web-*, with: {spec: {schedulingGates: null}}}

only-their-controller-writes-slices:
  steps:
  - webhook:
    - {answer: allow, resource: endpointslices, user: "system:serviceaccount:kube-system:endpointslice-controller"}
    - {answer: refuse, resource: endpointslices}
  - create: *web
  - create: {kind: Service, name: web, spec: {selector: {app: web}, ports: [{port: 80}]}}

the-status-is-refused:
  steps:
  - webhook: [{answer: refuse, resource: replicasets/status}]
  - create: {kind: ReplicaSet, name: web, spec: {replicas: 2}}
  - {patch: ReplicaSet web, replicas: 1}
  - webhook: []
