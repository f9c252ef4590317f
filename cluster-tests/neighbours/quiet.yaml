# What the quiet tenant repeats, besides a write that its watch has to deliver. Each first answer must be the expected one.

heartbeat:
  send: POST {agent}/heartbeat
  as: node
  body: '{"state":"ready"}'
revisions:
  send: GET {agent}/revisions
  as: node
node-state:
  send: GET /api/clusters/{cluster}/nodes/{node}
  says: '"state":"ready"'
list:
  send: GET {core}/configmaps
write:
  send: PUT {core}/configmaps/sample
  body: '{"metadata":{"name":"sample"},"data":{"text":"{unique}<20000*x>"}}'
history:
  send: GET {kube}/quilt/history?limit=5
backup-list:
  send: GET /api/clusters/{cluster}/volume-backups
  says: '"claim":"sample"'
backup-upload:
  send: POST {agent}/volumes/{volume}/restic/own/locks/{hash_of_x}
  as: node
  body: x
attach:
  send: GET {core}/pods/sample/attach?stdout=true
  status: 101
  endless: true
