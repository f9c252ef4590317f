# Requests that follow the mutations of an object, in this order.
#
#   for       patterns of objects, as KIND/NAME; by default the first object of each kind
#   send      method and path; a subresource that the kind lacks is skipped
#   headers   by default JSON, or a merge patch
#   body      a string is sent as it is
#   from      instead of a body: `object` as in its file, or `stored` as the server returns it
#   set       values by JSON pointer; null removes
#
# $collection, $path, $namespace, $name, $apiVersion and $kind are the object's.
- {name: get, for: ["*"], send: GET $path}
- {name: unchanged, for: ["*"], send: "PUT $path?dryRun=All", from: stored}
- {name: replaced, for: ["*"], send: "PUT $path?dryRun=All", from: object}
- name: table
  for: ["*"]
  send: GET $path?includeObject=None
  headers: {accept: "application/json;as=Table;v=v1;g=meta.k8s.io"}
- name: metadata only
  for: [ConfigMap/settings, Deployment/rolling]
  send: GET $path
  headers: {accept: "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io"}
- {name: list by name, send: "GET $collection?fieldSelector=metadata.name%3D$name"}
- {name: list by unknown field, send: "GET $collection?fieldSelector=spec.unknown%3Dx"}
- {name: get absent, send: GET $path-absent}
- {name: create again, send: "POST $collection?dryRun=All", from: object}
- {name: create with generateName, send: "POST $collection?dryRun=All", from: object, set: {/metadata/name: null, /metadata/generateName: generated-}}
- {name: create with colon, send: "POST $collection?dryRun=All", from: object, set: {/metadata/name: "a:b"}}
- {name: create empty, send: "POST $collection?dryRun=All", body: {apiVersion: $apiVersion, kind: $kind, metadata: {name: empty}}}
- {name: put absent, send: "PUT $path-absent?dryRun=All", from: object, set: {/metadata/name: $name-absent}}
- {name: put without resourceVersion, send: "PUT $path?dryRun=All", from: stored, set: {/metadata/resourceVersion: null}}
- {name: put with old resourceVersion, send: "PUT $path?dryRun=All", from: stored, set: {/metadata/resourceVersion: "1"}}
- {name: put with unknown field, send: "PUT $path?dryRun=All", from: stored, set: {/unknown: 1}}
- {name: merge patch, send: "PATCH $path?dryRun=All", body: {metadata: {labels: {patched: "true"}}}}
- name: apply
  send: PATCH $path?dryRun=All&fieldManager=applier
  headers: {content-type: application/apply-patch+yaml}
  from: object
- {name: status with labels, send: "PUT $path/status?dryRun=All", from: stored, set: {/metadata/labels/patched: "true"}}
- {name: get scale, send: GET $path/scale}
- {name: scale, send: "PATCH $path/scale?dryRun=All", body: {spec: {replicas: 7}}}
- {name: scale below zero, send: "PATCH $path/scale?dryRun=All", body: {spec: {replicas: -1}}}
- {name: delete absent, send: DELETE $path-absent}
- {name: delete as dry run, send: "DELETE $path?dryRun=All"}
---
# What is the same for all kinds.
- {name: unknown dryRun, for: &some [ConfigMap/settings, Deployment/rolling], send: "POST $collection?dryRun=Some", from: object}
- {name: unknown dryRun of update, for: *some, send: "PUT $path?dryRun=Some", from: stored}
- {name: unknown fieldValidation, for: *some, send: "PUT $path?dryRun=All&fieldValidation=Some", from: stored}
- {name: strict, for: *some, send: "PUT $path?dryRun=All&fieldValidation=Strict", from: stored, set: {/unknown: 1}}
- {name: create with resourceVersion, for: *some, send: POST $collection, from: object, set: {/metadata/name: new, /metadata/resourceVersion: "1"}}
- {name: create in other namespace, for: *some, send: "POST $collection?dryRun=All", from: object, set: {/metadata/namespace: default}}
- {name: create other kind, for: *some, send: "POST $collection?dryRun=All", body: {apiVersion: v1, kind: Secret, metadata: {name: new}}}
- {name: create without JSON, for: *some, send: "POST $collection?dryRun=All", body: "{"}
- {name: create as text, for: *some, send: "POST $collection?dryRun=All", headers: {content-type: text/plain}, from: object}
- {name: put with other uid, for: *some, send: "PUT $path?dryRun=All", from: stored, set: {/metadata/uid: other}}
- {name: put with wrong type, for: *some, send: "PUT $path?dryRun=All", from: stored, set: {/metadata/labels: 1}}
- {name: patch with wrong type, for: *some, send: "PATCH $path?dryRun=All", body: {metadata: {labels: 1}}}
- {name: patch with force, for: *some, send: "PATCH $path?dryRun=All&force=true", body: {}}
- {name: patch absent, for: *some, send: "PATCH $path-absent?dryRun=All", body: {}}
- {name: patch as JSON, for: *some, send: "PATCH $path?dryRun=All", headers: {content-type: application/json}, body: {}}
- {name: JSON patch, for: *some, send: "PATCH $path?dryRun=All", headers: &json {content-type: application/json-patch+json}, body: [{op: add, path: /metadata/labels, value: {a: b}}]}
- {name: JSON patch of absent field, for: *some, send: "PATCH $path?dryRun=All", headers: *json, body: [{op: remove, path: /absent}]}
- {name: JSON patch with failed test, for: *some, send: "PATCH $path?dryRun=All", headers: *json, body: [{op: test, path: /kind, value: Other}]}
- name: strategic patch
  for: [Deployment/recreating]
  send: PATCH $path?dryRun=All
  headers: &strategic {content-type: application/strategic-merge-patch+json}
  body: {spec: {template: {spec: {containers: [{name: proxy, image: proxy}, {name: web, env: [{name: LEVEL, $patch: delete}]}]}}}}
- name: strategic patch without key
  for: [Deployment/recreating]
  send: PATCH $path?dryRun=All
  headers: *strategic
  body: {spec: {template: {spec: {containers: [{image: proxy}]}}}}
- {name: apply without manager, for: *some, send: "PATCH $path?dryRun=All", headers: &apply {content-type: application/apply-patch+yaml}, from: object}
- {name: apply with unknown field, for: *some, send: "PATCH $path?dryRun=All&fieldManager=applier", headers: *apply, from: object, set: {/unknown: 1}}
- {name: apply with conflict, for: [Deployment/rolling], send: "PATCH $path?dryRun=All&fieldManager=applier", headers: *apply, from: object, set: {/spec/replicas: 9}}
- {name: apply with force, for: [Deployment/rolling], send: "PATCH $path?dryRun=All&fieldManager=applier&force=true", headers: *apply, from: object, set: {/spec/replicas: 9}}
- {name: list with bad selector, for: *some, send: "GET $collection?labelSelector=a%20in"}
- {name: list with bad limit, for: *some, send: "GET $collection?limit=many"}
- {name: list with bad continue, for: *some, send: "GET $collection?continue=other"}
- {name: list with match only, for: *some, send: "GET $collection?resourceVersionMatch=Exact"}
- {name: get as text, for: *some, send: GET $path, headers: {accept: text/plain}}
- {name: post to object, for: *some, send: "POST $path?dryRun=All", from: object}
- {name: delete with other uid, for: *some, send: "DELETE $path?dryRun=All", body: {preconditions: {uid: other}}}
- {name: delete with unknown policy, for: *some, send: "DELETE $path?dryRun=All&propagationPolicy=Some"}
- {name: delete in foreground, for: *some, send: "DELETE $path?dryRun=All&propagationPolicy=Foreground"}
- {name: delete accepting anything, for: [Pod/plain], send: "DELETE $path?dryRun=All", headers: {accept: "*/*"}}
- {name: delete and orphan, for: *some, send: "DELETE $path?dryRun=All&propagationPolicy=Orphan"}
- {name: delete collection, for: *some, send: "DELETE $collection?dryRun=All"}
---
# Field selectors and subresources of single kinds.
- {name: list by node, for: [Pod/running], send: "GET $collection?fieldSelector=spec.nodeName%3Dnode-1,status.phase!%3DFailed"}
- {name: list by type, for: [Secret/tls], send: "GET $collection?fieldSelector=type%3DOpaque"}
- {name: list by type, for: [Service/headless], send: "GET $collection?fieldSelector=spec.type%3DClusterIP,spec.clusterIP%3DNone"}
- {name: list by object, for: [Event/core], send: "GET $collection?fieldSelector=involvedObject.name%3Dweb,source%3Dkubelet"}
- {name: list by object, for: [Event/series], send: "GET $collection?fieldSelector=regarding.name%3Dweb"}
- {name: list by successes, for: [Job/batch], send: "GET $collection?fieldSelector=status.successful%3D1"}
- {name: get in other group, for: [Event/core], send: GET /apis/events.k8s.io/v1/namespaces/$namespace/events/$name}
- {name: get in other group, for: [Event/series], send: GET /api/v1/namespaces/$namespace/events/$name}
- {name: get in other version, for: [HorizontalPodAutoscaler/v1], send: GET /apis/autoscaling/v2/namespaces/$namespace/horizontalpodautoscalers/$name}
- {name: get in other version, for: [HorizontalPodAutoscaler/behavior], send: GET /apis/autoscaling/v1/namespaces/$namespace/horizontalpodautoscalers/$name}
- {name: bind, for: [Pod/plain, Pod/running, Pod/placement], send: "POST $path/binding?dryRun=All", body: {metadata: {name: $name}, target: {name: node-2}}}
- {name: bind to nothing, send: "POST $path/binding?dryRun=All", body: {metadata: {name: $name}, target: {kind: Other}}}
- {name: evict, for: [Pod/plain, Pod/running], send: "POST $path/eviction?dryRun=All", body: {apiVersion: policy/v1, kind: Eviction, metadata: {name: $name}}}
- {name: debug, send: "PUT $path/ephemeralcontainers?dryRun=All", from: stored, set: {/spec/ephemeralContainers: [{name: debug, image: tools, targetContainerName: web}]}}
- {name: debug wrongly, send: "PUT $path/ephemeralcontainers?dryRun=All", from: stored, set: {/spec/ephemeralContainers: [{name: web, image: tools, targetContainerName: other, ports: [{containerPort: 80}]}]}}
- {name: resize, for: [Pod/plain, Pod/running], send: "PUT $path/resize?dryRun=All", from: stored, set: {/spec/containers/0/resources/requests/cpu: 200m}}
- {name: resize image, for: [Pod/running], send: "PUT $path/resize?dryRun=All", from: stored, set: {/spec/containers/0/image: other}}
- {name: delete with grace, for: [Pod/running], send: "DELETE $path?dryRun=All&gracePeriodSeconds=5"}
- {name: token too short, send: "POST $path/token?dryRun=All", body: {spec: {expirationSeconds: 5}}}
- {name: approve, send: "PUT $path/approval?dryRun=All", from: stored, set: {/status/conditions/-: {type: Approved, status: "True"}}}
- {name: approve and deny, send: "PUT $path/approval?dryRun=All", from: stored, set: {/status/conditions: [{type: Approved, status: "True"}, {type: Denied, status: "True"}]}}
- {name: finalize, send: "PUT $path/finalize?dryRun=All", from: stored, set: {/spec/finalizers: []}}
- {name: delete, send: DELETE $path}
