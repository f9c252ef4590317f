# The approval and the signing of CertificateSigningRequests.
.request: &request {kind: CertificateSigningRequest}
.client: &client {request: {user: ann, group: dev, names: [ann.example]}, signerName: kubernetes.io/kube-apiserver-client, usages: [client auth]}
.kubelet: &kubelet
  request: &node {user: "system:node:a", group: "system:nodes"}
  signerName: kubernetes.io/kube-apiserver-client-kubelet
  usages: [digital signature, client auth]
.serving: &serving
  request: {<<: *node, names: [a.example, 192.0.2.1]}
  signerName: kubernetes.io/kubelet-serving
  usages: [digital signature, key encipherment, server auth]
.approve: &approve {patch: CertificateSigningRequest/approval status.conditions.Approved.status= status.conditions.Denied.status=, with: {status: {conditions: [{type: Approved, status: "True"}]}}}

clients:
  steps:
  - create:
    - {<<: *request, name: $NS-year, spec: *client}
    - {<<: *request, name: $NS-hours, spec: {<<: *client, expirationSeconds: 7200, usages: [client auth, digital signature, key encipherment]}}
    - {<<: *request, name: $NS-years, spec: {<<: *client, expirationSeconds: 100000000}}
    - {<<: *request, name: $NS-server, spec: {<<: *client, usages: [client auth, server auth]}}
    - {<<: *request, name: $NS-foreign, spec: {<<: *client, signerName: example.com/signer}}
    - {<<: *request, name: $NS-denied, spec: *client}
  - {patch: CertificateSigningRequest/approval $NS-denied, with: {status: {conditions: [{type: Denied, status: "True"}]}}, rest: false}
  - *approve

kubelets:
  steps:
  - create:
    - {<<: *request, name: $NS-client, spec: *kubelet}
    - {<<: *request, name: $NS-no-node, spec: {<<: *kubelet, request: {user: ann, group: "system:nodes"}}}
    - {<<: *request, name: $NS-named, spec: {<<: *kubelet, request: {<<: *node, names: [a.example]}}}
    - {<<: *request, name: $NS-serving, spec: *serving}
    - {<<: *request, name: $NS-unnamed, spec: {<<: *serving, request: *node}}
    - {<<: *request, name: $NS-no-group, spec: {<<: *serving, request: {user: "system:node:a", names: [a.example]}}}
    hit: true
  - *approve
