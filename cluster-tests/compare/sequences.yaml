# Requests that depend on each other, by KIND/NAME, in the form of forms.yaml. Each sequence has a namespace of its own,
# and deletes what would change the answers to others.
Discovery/groups:
  - {name: version, send: GET /version}
  - {name: core versions, send: GET /api}
  - {name: apps, send: GET /apis/apps}
  - {name: autoscaling, send: GET /apis/autoscaling}
  - {name: v1, send: GET /api/v1}
  - {name: apps/v1, send: GET /apis/apps/v1}
  - {name: admissionregistration.k8s.io/v1, send: GET /apis/admissionregistration.k8s.io/v1}
  - {name: apiextensions.k8s.io/v1, send: GET /apis/apiextensions.k8s.io/v1}
  - {name: apiregistration.k8s.io/v1, send: GET /apis/apiregistration.k8s.io/v1}
  - {name: authentication.k8s.io/v1, send: GET /apis/authentication.k8s.io/v1}
  - {name: authorization.k8s.io/v1, send: GET /apis/authorization.k8s.io/v1}
  - {name: autoscaling/v2, send: GET /apis/autoscaling/v2}
  - {name: batch/v1, send: GET /apis/batch/v1}
  - {name: certificates.k8s.io/v1, send: GET /apis/certificates.k8s.io/v1}
  - {name: networking.k8s.io/v1, send: GET /apis/networking.k8s.io/v1}
  - {name: policy/v1, send: GET /apis/policy/v1}
  - {name: rbac.authorization.k8s.io/v1, send: GET /apis/rbac.authorization.k8s.io/v1}
  - {name: storage.k8s.io/v1, send: GET /apis/storage.k8s.io/v1}
  - {name: unknown group, send: GET /apis/absent.example.com/v1}
  - {name: unknown resource, send: GET /api/v1/absent}
  - {name: health, send: GET /healthz}
Namespace/lifecycle:
  - {name: create in absent, send: POST /api/v1/namespaces/absent/configmaps, body: {metadata: {name: a}}}
  - {name: delete default, send: "DELETE /api/v1/namespaces/default?dryRun=All"}
  - {name: delete, send: DELETE /api/v1/namespaces/$namespace}
  - {name: create in terminating, send: POST /api/v1/namespaces/$namespace/configmaps, body: {metadata: {name: a}}}
Pod/pod-security:
  - name: label
    send: PATCH /api/v1/namespaces/$namespace
    body: {metadata: {labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/warn: restricted}}}
  - {name: warned, send: &pods "POST /api/v1/namespaces/$namespace/pods?dryRun=All", body: &pod {metadata: {name: web}, spec: {containers: [{name: web, image: web}]}}}
  - {name: privileged, send: *pods, body: *pod, set: {/spec/containers/0/securityContext/privileged: true}}
  - {name: host, send: *pods, body: *pod, set: {/spec/hostNetwork: true, /spec/volumes: [{name: root, hostPath: {path: /}}]}}
  - {name: capability, send: *pods, body: *pod, set: {/spec/containers/0/securityContext/capabilities/add: [SYS_ADMIN]}}
Pod/limits:
  - name: range
    send: POST /api/v1/namespaces/$namespace/limitranges
    body: {metadata: {name: limits}, spec: {limits: [{type: Container, min: {cpu: 100m}, max: {cpu: "2"}, defaultRequest: {cpu: 500m}}]}}
  - {name: defaulted, send: *pods, body: *pod}
  - {name: too large, send: *pods, body: *pod, set: {/spec/containers/0/resources/limits/cpu: "3"}}
  - {name: too small, send: *pods, body: *pod, set: {/spec/containers/0/resources/requests/cpu: 10m}}
Ingress/default-class:
  - name: class
    send: POST /apis/networking.k8s.io/v1/ingressclasses
    body: {metadata: {name: usual, annotations: {ingressclass.kubernetes.io/is-default-class: "true"}}, spec: {controller: example.com/nginx}}
  - name: defaulted
    send: POST /apis/networking.k8s.io/v1/namespaces/$namespace/ingresses
    body: {metadata: {name: web}, spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}}
  - {name: delete class, send: DELETE /apis/networking.k8s.io/v1/ingressclasses/usual}
PersistentVolumeClaim/default-class:
  - name: class
    send: POST /apis/storage.k8s.io/v1/storageclasses
    body: {metadata: {name: usual, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}, provisioner: disks.example.com}
  - name: defaulted
    send: POST /api/v1/namespaces/$namespace/persistentvolumeclaims
    body: {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
  - {name: delete class, send: DELETE /apis/storage.k8s.io/v1/storageclasses/usual}
PriorityClass/default-class:
  - {name: class, send: &classes POST /apis/scheduling.k8s.io/v1/priorityclasses, body: {metadata: {name: usual}, value: 5, globalDefault: true}}
  - {name: second default, send: *classes, body: {metadata: {name: second}, value: 6, globalDefault: true}}
  - {name: defaulted, send: *pods, body: *pod}
  - {name: delete class, send: DELETE /apis/scheduling.k8s.io/v1/priorityclasses/usual}
  - {name: delete system class, send: "DELETE /apis/scheduling.k8s.io/v1/priorityclasses/system-node-critical?dryRun=All"}
