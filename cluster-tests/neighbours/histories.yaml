# Objects whose past is costly to read, each in a cluster of its own. The header `kubectl-session` says which writes are one
# command. `command` is the revision of the one that is undone.

# Each of many conflicts has a very long path.
- writes:
    - send: POST {things}
      body: &long_key >-
        {"apiVersion":"example.com/v1","kind":"Thing","metadata":{"name":"t0"},
        "spec":{"<100000*k>":{<24999*"#":{value},>"z":0}}}
      with: {value: "0"}
      status: 201
    - send: PATCH {things}/t0
      headers: {kubectl-session: first}
      body: *long_key
      with: {value: "1"}
      keep: {command: /metadata/resourceVersion}
    - send: PATCH {things}/t0
      headers: {kubectl-session: second}
      body: *long_key
      with: {value: "2"}
  reads: &reads
    - send: POST {kube}/quilt/restore
      as: account
      body: '{"undo":{command},"dry_run":true}'
    - send: POST {kube}/quilt/restore
      body: '{"undo":{command},"dry_run":true}'
    - send: POST {kube}/quilt/restore
      body: '{"at":"{command}","dry_run":true}'
    - send: GET {kube}/quilt/commands
    - send: GET {kube}/quilt/history
    - send: GET {kube}/quilt/export
    - send: GET {things}?watch=true&resourceVersion={command}&timeoutSeconds=1

# A command has labelled small objects, which have become very dense since.
- writes:
    - send: POST {things}
      body: '{"apiVersion":"example.com/v1","kind":"Thing","metadata":{"name":"t{i}"}}'
      status: 201
      times: 4|32
    - send: PATCH {things}/t{i}
      headers: {kubectl-session: first}
      body: '{"metadata":{"labels":{"a":"b"}}}'
      times: 4|32
      keep: {command: /metadata/resourceVersion}
    - send: PATCH {things}/t{i}
      headers: {kubectl-session: second}
      body: '{"spec":{"items":[<49999*{"a":0},>{"a":0}]}}'
      times: 4|32
  reads: *reads

# Each command changes very many fields.
- writes:
    - send: POST {things}
      body: &many_fields >-
        {"apiVersion":"example.com/v1","kind":"Thing","metadata":{"name":"t0"},
        "spec":{"<1000*k>":{<49999*"#":{value},>"z":0}}}
      with: {value: "-1"}
      status: 201
      keep: {command: /metadata/resourceVersion}
    - send: PATCH {things}/t0
      headers: {kubectl-session: "s{i}"}
      body: *many_fields
      with: {value: "{i}"}
      times: 2|16
  reads: *reads

# An undo has to replay many versions of a dense object.
- writes:
    - send: POST {things}
      body: >-
        {"apiVersion":"example.com/v1","kind":"Thing","metadata":{"name":"t0"},
        "spec":{"items":[<49999*{"a":0},>{"a":0}]}}
      status: 201
    - send: PATCH {things}/t0
      headers: {kubectl-session: first}
      body: '{"metadata":{"labels":{"first":"a"}}}'
      keep: {command: /metadata/resourceVersion}
    - send: PATCH {things}/t0
      headers: {kubectl-session: "s{i}"}
      body: '{"metadata":{"labels":{"later-{i}":"a"}}}'
      times: 4|30
  reads: *reads
