# What each tenant has. `Case` in src/neighbours/table.rs describes the fields of all files here.

variables:
  name: sample
  # A file of a backup has its SHA-256 as its name. The pack is 16 MiB of `x`.
  hash_of_x: 2d711642b726b04401627ca9fbac32f5c8530fb1903cc4db02258717921a4881
  hash_of_pack: a06c26cbac8b80704f420222dae5658b88ff2da96702d12ef7a4223e9361f7c1

# At their full size, these are the longest and the densest value that both APIs parse.
paddings:
  - '"<3100000*x>"'
  - '[<12000|124000*{"a":0},>0]'

cluster:
  - send: POST /api/clusters
    body: '{"name":"c{unique}","pod_cidr":"10.42.0.0/16","node_cidr_prefix":26}'
    status: 201
    keep: {cluster: /id}
  - send: POST /api/clusters/{cluster}/join-tokens
    body: '{"max_uses":1000,"ttl_secs":86400}'
    status: 201
    keep: {join_token: /join_token}
  - send: POST {core}/serviceaccounts
    body: '{"metadata":{"name":"sample"}}'
    status: 201
  - send: POST {core}/serviceaccounts/sample/token
    body: '{"spec":{"expirationSeconds":86400}}'
    status: 201
    keep: {account_token: /status/token}
  - send: POST {kube}/apis/apiextensions.k8s.io/v1/customresourcedefinitions
    body: >-
      {"metadata":{"name":"things.example.com"},"spec":{"group":"example.com","scope":"Namespaced",
      "names":{"plural":"things","kind":"Thing"},"versions":[{"name":"v1","served":true,"storage":true,
      "subresources":{"status":{}},
      "schema":{"openAPIV3Schema":{"type":"object","x-kubernetes-preserve-unknown-fields":true}}}]}}
    status: 201
  - send: GET {things}
    wait: true
  - send: GET {core}/serviceaccounts/default
    wait: true

objects:
  - send: POST {core}/configmaps
    body: '{"metadata":{"name":"watched"}}'
    status: 201
  - send: POST {core}/configmaps
    body: '{"metadata":{"name":"sample"}}'
    status: 201
    keep: {first_revision: /metadata/resourceVersion}
  - send: PATCH {core}/configmaps/sample
    body: '{"data":{"version":"{i}"}}'
    times: 20
  - send: POST {things}
    body: '{"apiVersion":"example.com/v1","kind":"Thing","metadata":{"name":"sample"}}'
    status: 201
  - send: POST {apps}/deployments
    body: >-
      {"metadata":{"name":"sample"},"spec":{"replicas":0,"selector":{"matchLabels":{"a":"b"}},
      "template":{"metadata":{"labels":{"a":"b"}},"spec":{"containers":[{"name":"c","image":"i"}]}}}}
    status: 201
  - send: POST {kube}/apis/certificates.k8s.io/v1/certificatesigningrequests
    body: >-
      {"metadata":{"name":"sample"},"spec":{"signerName":"example.com/none","usages":["client auth"],
      "request":"{signing_request}"}}
    status: 201
  - send: POST /api/k8s/apply
    body: '{"cluster_id":"{cluster}","manifest":"{apiVersion: v1, kind: ConfigMap, metadata: {name: applied}}"}'
    status: 202
    keep: {apply: /operation_id}
  - send: GET /api/k8s/resources?cluster_id={cluster}
    keep: {resource: /resources/0/id}

  # The test plays the agent of the node `played`, which has a Pod with a volume that is backed up.
  - send: POST /api/agent/clusters/{cluster}/nodes/register
    as: new_node
    body: '{"name":"played","bridge_name":"q0","dns_port":53,"egress_limit_mbit":0,"pod_agent":true}'
    status: 201
    keep: {node: /node/id, node_token: /node_token}
  - send: POST {agent}/heartbeat
    as: node
    body: '{"state":"ready"}'
  - send: POST {core}/persistentvolumeclaims
    body: >-
      {"metadata":{"name":"sample","annotations":{"volumes.quilt.sh/backup-every":"1h"}},
      "spec":{"volumeName":"sample","storageClassName":"","accessModes":["ReadWriteOnce"],
      "resources":{"requests":{"storage":"1Gi"}}}}
    status: 201
  - send: POST {kube}/api/v1/persistentvolumes
    body: >-
      {"metadata":{"name":"sample"},"spec":{"accessModes":["ReadWriteOnce"],"capacity":{"storage":"1Gi"},
      "csi":{"driver":"volumes.quilt.sh","volumeHandle":"sample","volumeAttributes":{"node":"played"}}}}
    status: 201
    keep: {volume: /metadata/name}
  - send: GET {core}/persistentvolumeclaims/sample
    says: '"phase":"Bound"'
    wait: true
  - send: POST {core}/pods
    body: >-
      {"metadata":{"name":"played"},"spec":{"nodeName":"played","containers":[{"name":"c","image":"i"}],
      "volumes":[{"name":"data","persistentVolumeClaim":{"claimName":"sample"}},
      {"name":"large","configMap":{"name":"large","optional":true}}]}}
    status: 201
    keep: {placement: /metadata/uid}
  - send: POST /api/clusters/{cluster}/workloads
    body: '{"name":"sample","replicas":1,"command":["true"]}'
    status: 201
    keep: {workload: /id}
  - send: POST {agent}/volumes/{volume}/restic/own/config
    as: node
    body: x
  - send: POST {agent}/volumes/{volume}/restic/own/snapshots/{hash_of_x}
    as: node
    body: x

  # The node `sample` has a real agent, for logs, streams and proxies.
  - send: GET {kube}/api/v1/nodes/sample
    wait: true
  # Its Pod is a web server that answers every request with 100 kB. Its log is as long, and ends with the port.
  - send: POST {core}/pods
    headers: {content-type: application/yaml}
    body: |
      metadata: {name: sample, labels: {app: sample}}
      spec:
        nodeName: sample
        terminationGracePeriodSeconds: 1
        containers:
          - name: c
            image: i
            command: [perl, -MIO::Socket::INET, -e]
            args:
              - |
                $| = 1;
                $SIG{CHLD} = "IGNORE";
                $server = IO::Socket::INET->new(LocalAddr => "127.0.0.1", Listen => 128);
                $page = ("x" x 999 . "\n") x 100;
                print $page, $server->sockport, "\n";
                while ($client = $server->accept) {
                  if (fork) { close $client; next }
                  $/ = "\r\n\r\n";
                  read $client, $body, $1 if readline($client) =~ /content-length: (\d+)/i;
                  print $client "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 100000\r\n\r\n$page";
                  exit;
                }
    status: 201
  - send: GET {core}/pods/sample/log?tailLines=1
    keep: {web_port: ""}
    wait: true
  - send: POST {core}/services
    body: '{"metadata":{"name":"sample"},"spec":{"selector":{"app":"sample"},"ports":[{"port":{web_port}}]}}'
    status: 201
  - send: GET {core}/services/sample:{web_port}/proxy/
    wait: true

large_objects:
  - send: POST {core}/configmaps
    body: '{"metadata":{"name":"large"},"data":{"text":"<1000000*x>"}}'
    status: 201
  - send: POST {core}/configmaps
    body: '{"metadata":{"name":"large-{i}"},"data":{"text":"<1000000*x>"}}'
    status: 201
    times: 3
  - send: POST {agent}/volumes/{volume}/restic/own/data/{hash_of_pack}
    as: node
    body: <16777216*x>
