# The cases of the Quilt API and of the console. A path is written as in the OpenAPI document.

- send: |
    GET /health
    GET /openapi/quilt.json
    GET /api/admin/ca
    GET /api/admin/endpoint
    GET /api/console/info
    GET /ui
    GET /ui/
  as: anonymous
- send: GET /
  as: anonymous
  status: 401
- send: |
    GET /api/clusters
    GET /api/clusters/{cluster}
    GET /api/clusters/{cluster}/capabilities
    GET /api/clusters/{cluster}/join-tokens
    GET /api/clusters/{cluster}/nodes
    GET /api/clusters/{cluster}/nodes/{node}
    GET /api/clusters/{cluster}/placements
    GET /api/clusters/{cluster}/volume-backups
    GET /api/clusters/{cluster}/volume-backups/password
    GET /api/clusters/{cluster}/workloads
    GET /api/clusters/{cluster}/workloads/{workload}
    GET /api/deleted-clusters
    GET /api/k8s/applies/{apply}?cluster_id={cluster}
    GET /api/k8s/resources?cluster_id={cluster}
    GET /api/k8s/resources/{resource}?cluster_id={cluster}
    GET /api/k8s/schema
    GET /api/keys
    GET /api/tenant
    GET /api/console/session
    GET /api/console/clusters
- send: |
    POST /api/clusters/{cluster}/reconcile
    POST /api/clusters/{cluster}/workloads/{workload}/rebalance
    POST /api/console/session
  body: '{}'

# Credentials.
- send: |
    POST /api/keys
    POST /api/clusters/{cluster}/join-tokens
  body: '{}'
  status: 201
- send: DELETE /api/keys/{key}
  before:
    - send: POST /api/keys
      body: '{}'
      status: 201
      keep: {key: /key_id}
- send: DELETE /api/clusters/{cluster}/join-tokens/{token}
  before:
    - send: POST /api/clusters/{cluster}/join-tokens
      body: '{}'
      status: 201
      keep: {token: /token_id}
- send: DELETE /api/console/session
  before:
    - send: POST /api/console/session
      body: '{}'
      keep: {api_key: /token}

# Clusters.
- &new_cluster
  send: POST /api/clusters
  body: '{"name":"n{unique}","pod_cidr":"10.42.0.0/16"}'
  status: 201
  keep: {cluster: /id}
- send: DELETE /api/clusters/{cluster}
  before: [*new_cluster]
- send: POST /api/clusters/{cluster}/undelete
  body: '{}'
  before:
    - *new_cluster
    - send: DELETE /api/clusters/{cluster}

# Workloads.
- &new_workload
  send: POST /api/clusters/{cluster}/workloads
  body: '{"name":"n{unique}","replicas":1,"command":["true"]}'
  status: 201
  keep: {workload: /id}
  huge: ['{"name":"n{unique}","replicas":1,"command":["true"],"environment":{<2000|20000*"V#":"",>"Z":""}}']
- send: PUT /api/clusters/{cluster}/workloads/{workload}
  body: '{"name":"sample","replicas":1,"command":["true","{unique}"]}'
- send: DELETE /api/clusters/{cluster}/workloads/{workload}
  before: [*new_workload]

# Manifests.
- send: |
    POST /api/k8s/validate
    POST /api/k8s/diff
  body: &manifest >-
    {"cluster_id":"{cluster}","application":"spare","manifest":"{apiVersion: v1, kind: ConfigMap, metadata: {name: spare}}"}
  huge: &huge_manifests
    - >-
      {"cluster_id":"{cluster}","application":"many",
      "manifest":"<100|1000*---\n{apiVersion: v1, kind: ConfigMap, metadata: {name: m#}}\n>"}
    - >-
      {"cluster_id":"{cluster}","application":"dense",
      "manifest":"{apiVersion: v1, kind: ConfigMap, metadata: {name: dense}, data: {<3000|30000*k#: v, >z: v}}"}
- &apply
  send: POST /api/k8s/apply
  body: *manifest
  status: 202
  huge: *huge_manifests
- send: POST /api/k8s/export
  body: '{"cluster_id":"{cluster}"}'
- send: DELETE /api/k8s/resources/{resource}?cluster_id={cluster}
  before:
    - *apply
    - send: GET /api/k8s/resources?cluster_id={cluster}&application=spare
      keep: {resource: /resources/0/id}

# Nodes.
- &new_node
  send: POST /api/agent/clusters/{cluster}/nodes/register
  as: new_node
  body: '{"name":"n{unique}","bridge_name":"q0","dns_port":53,"egress_limit_mbit":0}'
  status: 201
  keep: {node: /node/id, node_token: /node_token}
- send: |
    POST /api/clusters/{cluster}/nodes/{node}/drain
    POST /api/clusters/{cluster}/nodes/{node}/uncordon
  body: '{}'
  before: [*new_node]
- send: DELETE /api/clusters/{cluster}/nodes/{node}
  before: [*new_node]
- send: POST {agent}/deregister
  as: node
  body: '{}'
  before: [*new_node]

# Agents.
- send: POST {agent}/heartbeat
  as: node
  body: '{"state":"ready"}'
  copies: 8
  huge:
    - '{"state":"ready","labels":{<2000|20000*"l#":"",>"z":""}}'
    - '{"state":"ready","devices":{<2000|20000*"example.com/d#":2,>"example.com/z":2}}'
- send: POST {agent}/directories
  as: node
  body: '{"handles":[],"unknown":[]}'
  huge:
    - '{"handles":[<2000|20000*"pvc-#",>"z"],"unknown":[<2000|20000*{"handle":"pvc-#","bytes":1,"changed_at":1},>{"handle":"z","bytes":1,"changed_at":1}]}'
- send: |
    GET {agent}/allocation
    GET {agent}/backup-tasks?volumes={volume}
    GET {agent}/network
    GET {agent}/peers
    GET {agent}/revisions
  as: node
- send: |
    GET {agent}/objects?ids=<3*configmaps/default/large,>configmaps/default/large
    GET {agent}/placements
  as: node
  copies: 8
- send: GET {agent}/tunnel
  as: node
  status: 400
  says: a tunnel is a WebSocket
- send: POST {agent}/access-reviews
  as: node
  body: '{"token":"{account_token}","subresource":"metrics"}'
- send: POST {agent}/events
  as: node
  body: '{"events":[{"namespace":"default","name":"played","uid":"{placement}","type":"Normal","reason":"Started","message":"m"}]}'
- send: POST {agent}/storage
  as: node
  body: '{"drivers":[],"volumes_in_use":[]}'
  huge: ['{"drivers":[],"volumes_in_use":[<50000*"v#",>"z"]}']
- send: POST {agent}/placements/{placement}/report
  as: node
  body: '{"state":"running"}'
  huge: ['{"state":"running","pod_status":{"conditions":[<500|10000*{"type":"c#","status":"True"},>{}]}}']
- send: |
    POST {agent}/placements/{placement}/claim-usage
    POST {agent}/placements/{placement}/csi-volume
    POST {agent}/placements/{placement}/expansion
    POST {agent}/placements/{placement}/tokens
  as: node
  body: '{"volume":"data","bytes":1}'

# Volumes and their backups.
- send: POST /api/clusters/{cluster}/volume-backups/undelete
  body: '{}'
- send: POST /api/clusters/{cluster}/volume-backups/erase
  body: '{"which":"deleted"}'
- send: POST {agent}/volumes/{volume}/creation
  as: node
  body: '{"mark":"m","is_found":true}'
- send: POST {agent}/volumes/{volume}/deletion
  as: node
  body: '{}'
  status: 409
  says: keeps its data
- send: POST {agent}/volumes/{volume}/report
  as: node
  body: '{"verb":"take","state":"running","message":"{unique}"}'
- send: POST {agent}/volumes/{volume}/restic/{side}/{kind}/{hash}
  as: node
  with: &pack {side: own, kind: data, hash: "{hash_of_pack}"}
  body: <16777216*x>
  large: true
  announce: 67108864
  copies: 4
  huge: [<67108864*x>]
- send: GET {agent}/volumes/{volume}/restic/{side}/{kind}/{hash}
  as: node
  with: *pack
  large: true
  copies: 2
- &new_lock
  send: POST {agent}/volumes/{volume}/restic/{side}/{kind}/{hash}
  as: node
  with: &lock {side: own, kind: locks, hash: "{hash_of_x}"}
  body: x
- send: |
    HEAD {agent}/volumes/{volume}/restic/{side}/{kind}/{hash}
    DELETE {agent}/volumes/{volume}/restic/{side}/{kind}/{hash}
  as: node
  with: *lock
  before: [*new_lock]
- send: GET {agent}/volumes/{volume}/restic/{side}/{file}
  as: node
  with: {side: own, file: data/}
- send: POST {agent}/volumes/{volume}/restic/{side}/{file}
  as: node
  with: {side: own, file: config}
  body: x
  status: 409
  says: the repository exists
- send: POST {agent}/volumes/{volume}/restic/{side}
  as: node
  with: {side: own/}
  body: x
