# The cases of the Kubernetes API. A path has the variables of its route, and `{name}` for the name of an object.

# Documents.
- send: |
    GET {kube}/
    GET {kube}/version
    GET {kube}/healthz
    GET {kube}/healthz/{check}
    GET {kube}/livez
    GET {kube}/livez/{check}
    GET {kube}/readyz
    GET {kube}/readyz/{check}
    GET {kube}/api
    GET {kube}/api/{version}
    GET {kube}/apis
    GET {kube}/apis/{group}
    GET {kube}/apis/{group}/{version}
    GET {kube}/openapi/v3
    GET {kube}/.well-known/openid-configuration
    GET {kube}/openid/v1/jwks
    GET {kube}/quilt/scheduling?namespace=default&pod=sample
  with: {check: ping, group: apps, version: v1}
- send: |
    GET {kube}/openapi/v2
    GET {kube}/openapi/v3/{document...}
  with: {document: api/v1}
  copies: 8
- send: |
    GET /version
    GET /readyz
  as: anonymous
# Metrics are only served at the root, and not to tenants.
- send: |
    GET {kube}/metrics
    GET {kube}/metrics/slis
  status: 404
- send: |
    GET /metrics
    GET /metrics/slis
  status: 403

# The past. histories.yaml has the objects that make these routes costly.
- send: |
    GET {kube}/quilt/history
    GET {kube}/quilt/commands
    GET {kube}/quilt/export
  copies: 4
- send: POST {kube}/quilt/restore
  body: '{"at":"{first_revision}","resource":"configmaps","namespace":"default","name":"sample","dry_run":true}'
  announce: 67108864
  copies: 2
  huge:
    - '{"dry_run":true,"objects":[],"padding":"<67000000*x>"}'
    - >-
      {"dry_run":true,"objects":[<200|2000*{"apiVersion":"v1","kind":"ConfigMap","metadata":{"namespace":"default","name":"r#"}},>
      {"apiVersion":"example.com/v1","kind":"Thing","metadata":{"namespace":"default","name":"r"},"spec":[<10000|100000*{"a":0},>0]}]}
    - '{"dry_run":true,"objects":[{"spec":[<400000|8000000*{"a":0},>0]}]}'
- send: GET {kube}/quilt/restore?plan={plan}
  before:
    - send: POST {kube}/quilt/restore
      body: '{"objects":[{"apiVersion":"v1","kind":"ConfigMap","metadata":{"namespace":"default","name":"n{unique}"}}]}'
      keep: {plan: /id}

# The verbs of stored kinds.
- send: |
    GET {core}/configmaps/{name}
    GET {core}/configmaps
  with: {name: large}
  copies: 24
- send: GET {core}/configmaps
  headers: {accept: application/vnd.kubernetes.protobuf}
  copies: 8
- send: GET {core}/configmaps
  headers: {accept: application/yaml}
  large: true
- send: GET {core}/configmaps?watch=true&resourceVersion={first_revision}
  endless: true
  copies: 24
- send: GET {things}?watch=true
  endless: true
- send: POST {core}/configmaps
  body: '{"metadata":{"name":"n{unique}"}}'
  status: 201
  huge: ['{"metadata":{"name":"n{unique}"},"data":{<4000|40000*"#":"",>"z":""}}']
- send: POST {things}?dryRun=All
  body: '{"apiVersion":"example.com/v1","kind":"Thing","metadata":{"name":"n{unique}"}}'
  status: 201
  huge: ['{"apiVersion":"example.com/v1","kind":"Thing","metadata":{"name":"dense"},"spec":[<124000*{"a":0},>0]}']
- send: |
    PUT {core}/configmaps/{name}
    PATCH {core}/configmaps/{name}
  body: '{"metadata":{"name":"sample"},"data":{"version":"{unique}"}}'
- send: PATCH {things}/{name}?fieldManager=m&dryRun=All
  headers: {content-type: application/apply-patch+yaml}
  body: '{"apiVersion":"example.com/v1","kind":"Thing","metadata":{"name":"sample"}}'
- send: PATCH {things}/{name}?dryRun=All
  headers: {content-type: application/json-patch+json}
  body: '[{"op":"add","path":"/spec","value":1}]'
  huge: ['[{"op":"add","path":"/spec","value":[<10000|100000*0,>0]}<900|9000*,{"op":"remove","path":"/spec/0"}>]']
- send: PATCH {apps}/deployments/{name}?dryRun=All
  headers: {content-type: application/strategic-merge-patch+json}
  body: '{"spec":{"paused":true}}'
  huge: ['{"spec":{"template":{"spec":{"containers":[{"name":"c","env":[<2000|20000*{"name":"v#"},>{"name":"z"}]}]}}}}']
- send: |
    DELETE {core}/configmaps/{name}
    DELETE {core}/configmaps?labelSelector=spare
  body: '{}'
  before:
    - send: POST {core}/configmaps
      body: '{"metadata":{"name":"n{unique}","labels":{"spare":""}}}'
      status: 201
      keep: {name: /metadata/name}

# Subresources that are parts of an object.
- send: |
    GET {apps}/deployments/{name}/status
    GET {apps}/deployments/{name}/scale
    GET {core}/pods/{name}/ephemeralcontainers
    GET {core}/pods/{name}/resize
    GET {kube}/apis/certificates.k8s.io/v1/certificatesigningrequests/{name}/approval
- send: |
    PATCH {things}/{name}/status
    PUT {apps}/deployments/{name}/status
    PUT {apps}/deployments/{name}/scale
    PATCH {apps}/deployments/{name}/scale
    PUT {core}/pods/{name}/ephemeralcontainers
    PATCH {core}/pods/{name}/ephemeralcontainers
    PUT {kube}/apis/certificates.k8s.io/v1/certificatesigningrequests/{name}/approval
    PATCH {kube}/apis/certificates.k8s.io/v1/certificatesigningrequests/{name}/approval
  body: '{"metadata":{"name":"sample"}}'
- send: PUT {kube}/api/v1/namespaces/{name}/finalize
  with: {name: default}
  body: '{"metadata":{"name":"default"},"spec":{"finalizers":["kubernetes"]}}'

# Actions.
- send: |
    POST {core}/bindings
    POST {core}/pods/{name}/binding
  body: '{"metadata":{"name":"{name}"},"target":{"name":"played"}}'
  status: 201
  before: &spare_pod
    - send: POST {core}/pods
      body: '{"metadata":{"name":"n{unique}"},"spec":{"schedulerName":"none","containers":[{"name":"c","image":"i"}]}}'
      status: 201
      keep: {name: /metadata/name}
- send: POST {core}/pods/{name}/eviction
  body: '{"apiVersion":"policy/v1","kind":"Eviction","metadata":{"name":"{name}"}}'
  status: 201
  before: *spare_pod
- send: PUT {core}/pods/{name}/resize
  body: '{"metadata":{"name":"{name}"},"spec":{"containers":[{"name":"c","image":"i"}]}}'
  before: *spare_pod
- send: PATCH {core}/pods/{name}/resize
  body: '{}'
  before: *spare_pod
- send: |
    POST {core}/serviceaccounts/{name}/token
    POST {kube}/apis/authentication.k8s.io/v1/selfsubjectreviews
  body: '{}'
  status: 201

# Kinds that are not stored.
- send: POST {kube}/apis/authentication.k8s.io/v1/tokenreviews
  body: '{"spec":{"token":"{account_token}"}}'
  status: 201
  huge: ['{"spec":{"token":"{account_token}","audiences":[<20000|200000*"#",>"z"]}}']
- send: |
    POST {kube}/apis/authorization.k8s.io/v1/subjectaccessreviews
    POST {kube}/apis/authorization.k8s.io/v1/namespaces/default/localsubjectaccessreviews
  body: '{"spec":{"user":"u","resourceAttributes":{"namespace":"default","verb":"get"}}}'
  status: 201
  huge: ['{"spec":{"groups":[<20000|200000*"#",>"z"],"resourceAttributes":{"namespace":"default","verb":"get"}}}']
- send: POST {kube}/apis/authorization.k8s.io/v1/selfsubjectaccessreviews
  as: account
  body: '{"spec":{"resourceAttributes":{"verb":"get"}}}'
  status: 201
- send: POST {kube}/apis/authorization.k8s.io/v1/selfsubjectrulesreviews
  as: account
  body: '{"spec":{"namespace":"default"}}'
  status: 201
- send: GET {kube}/api/v1/componentstatuses
- send: GET {kube}/api/v1/componentstatuses/{name}
  status: 404
  says: componentstatuses
- send: |
    GET {kube}/apis/metrics.k8s.io/v1beta1/nodes
    GET {kube}/apis/metrics.k8s.io/v1beta1/nodes/{name}
    GET {kube}/apis/metrics.k8s.io/v1beta1/namespaces/default/pods
    GET {kube}/apis/metrics.k8s.io/v1beta1/namespaces/default/pods/{name}
  wait: true

# What a replica passes on to a node. A case that expects 101 asks for a WebSocket.
- send: GET {core}/pods/{name}/log?follow=true
  endless: true
  copies: 8
- send: |
    GET {core}/pods/{name}/exec?stdout=true&command=sleep&command=7200
    GET {core}/pods/{name}/portforward?ports={web_port}
  status: 101
  endless: true
- send: GET {core}/pods/{name}/attach?stdout=true
  status: 101
  endless: true
  copies: 32|256
- send: |
    POST {core}/pods/{name}/exec?stdout=true&command=true
    POST {core}/pods/{name}/attach?stdout=true
    POST {core}/pods/{name}/portforward?ports={web_port}
  body: '{}'
  status: 400
  says: Upgrade request required
- send: |
    GET {core}/pods/{name}/proxy/
    GET {core}/services/{name}/proxy/
  with: {name: "sample:{web_port}"}
  copies: 4
- send: |
    POST {core}/pods/{name}/proxy/
    PUT {core}/pods/{name}/proxy/
    PATCH {core}/pods/{name}/proxy/
    DELETE {core}/pods/{name}/proxy/
    POST {core}/services/{name}/proxy/
    PUT {core}/services/{name}/proxy/
    PATCH {core}/services/{name}/proxy/
    DELETE {core}/services/{name}/proxy/
  with: {name: "sample:{web_port}"}
  body: '{}'
- send: GET {kube}/api/v1/nodes/{name}/proxy/healthz
- send: |
    POST {kube}/api/v1/nodes/{name}/proxy/healthz
    PUT {kube}/api/v1/nodes/{name}/proxy/healthz
    PATCH {kube}/api/v1/nodes/{name}/proxy/healthz
    DELETE {kube}/api/v1/nodes/{name}/proxy/healthz
  body: '{}'
