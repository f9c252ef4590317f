# Endpoints, EndpointSlices and mirroring.
.pod: &pod {kind: Pod, labels: {app: web}}
.spec: &spec {selector: {app: web}, ports: [{port: 80}]}
.service: &service {kind: Service, name: web, spec: *spec}

life-of-pods:
  # Upstream's API server and its controller race to delete the Endpoints of a deleted Service.
  racy: ["Writer DELETE endpoints *"]
  steps:
  - create:
    - {<<: *pod, name: one, spec: {hostname: one, subdomain: web, terminationGracePeriodSeconds: 600, containers: [{image: linger}]}}
    - {<<: *pod, name: two, spec: {hostname: two, containers: [{image: unready}]}}
    - {<<: *pod, name: three, spec: {restartPolicy: Never}}
    - {<<: *service, labels: {team: a}}
    - {kind: Service, name: all, spec: {selector: {app: web}, clusterIP: None, publishNotReadyAddresses: true}}
  - {delete: Pod one, rest: false}
  - {succeed: Pod three}
  - {ready: Pod two, hit: true}
  - {release: Pod one, rest: false}
  - {patch: Pod two, with: {metadata: {labels: {app: other}}}}
  - {delete: Service web, hit: true}

named-ports:
  steps:
  - create:
    - {<<: *pod, name: one, spec: {containers: [{ports: [{name: http, containerPort: 8080}]}]}}
    - <<: *pod
      name: two
      spec: {initContainers: [{name: side, image: v1, restartPolicy: Always, ports: [{name: http, containerPort: 8081}]}]}
    - {<<: *pod, name: three, spec: {containers: [{ports: [{name: http, containerPort: 8080, protocol: UDP}]}]}}
  - {create: {<<: *service, spec: {<<: *spec, ports: [{name: a, port: 80, targetPort: http, appProtocol: h2c}]}}, hit: true}
  - {patch: Service web, with: [{op: add, path: /spec/ports/-, value: {name: b, port: 81}}]}

changes-of-the-service:
  steps:
  - create: [{<<: *pod, name: one}, *service]
  - {patch: Service web, with: {metadata: {labels: {team: a, kubernetes.io/service-name: other}}}, hit: true}
  - {patch: Service web, with: {spec: {selector: null}}}
  - {patch: Service web, with: {spec: {selector: {app: other}}}}
  - {patch: Service web, with: {spec: {type: ExternalName, externalName: example.org, internalTrafficPolicy: null}}}

terminating-service:
  steps:
  - create: [{<<: *pod, name: one}, {<<: *service, finalizers: [example.com/hold]}]
  - {delete: Service web}
  - {unready: Pod one}
  - {delete: EndpointSlice web-*}

repairs:
  steps:
  - create: [{<<: *pod, name: one}, *service]
  - {delete: Endpoints web, hit: true}
  - {patch: EndpointSlice web-*, with: {endpoints: []}}

terminating-slice:
  steps:
  - create: *service
  - {patch: EndpointSlice web-*, with: {metadata: {finalizers: [example.com/hold]}}, hit: true}
  - {delete: EndpointSlice web-*}

slice-of-an-earlier-service:
  steps:
  - create:
    - kind: EndpointSlice
      name: web-old
      labels: {kubernetes.io/service-name: web, endpointslice.kubernetes.io/managed-by: endpointslice-controller.k8s.io}
      addressType: IPv4
      endpoints: [{addresses: [192.0.2.1]}]
  - create: *service

refused-endpoints:
  steps:
  - create: [{<<: *pod, name: one}, *service]
  - webhook: [{answer: refuse, resource: endpoints}]
  - create: {<<: *pod, name: two}
  - webhook: [{answer: refuse, resource: endpointslices}]
  - delete: Pod one

traffic-distribution:
  nodes: {a: {labels: {topology.kubernetes.io/zone: east}}, b: {}}
  steps:
  - create:
    - {<<: *pod, name: one, spec: {nodeName: $NS-a}}
    - {<<: *pod, name: two, spec: {nodeName: $NS-b}}
    - {<<: *service, spec: {<<: *spec, trafficDistribution: PreferSameNode}}
  - {patch: Service web, with: {spec: {trafficDistribution: PreferClose}}}
  - {unready: Pod one}

topology-mode:
  alone: true
  nodes: {a: {labels: {topology.kubernetes.io/zone: east}}, b: {labels: {topology.kubernetes.io/zone: west}}}
  steps:
  - create: [{<<: *pod, name: one, spec: {nodeName: $NS-a}}, {<<: *pod, name: two, spec: {nodeName: $NS-b}}]
  - create: {<<: *service, annotations: {service.kubernetes.io/topology-mode: Auto}}
  - create: {<<: *pod, name: three, spec: {nodeName: $NS-a}}

missing-node:
  steps:
  - create: [{<<: *pod, name: one}, *service]
  - create:
      <<: *pod
      name: two
      spec: {nodeName: $NS-gone}
      status: {phase: Running, podIP: 192.0.2.1, podIPs: [{ip: 192.0.2.1}], conditions: [{type: Ready, status: "True"}]}

mirroring:
  steps:
  - create:
    - {kind: Service, name: db, spec: {ports: [{port: 80}]}}
    - kind: Endpoints
      name: db
      labels: {team: a}
      annotations: {note: b}
      subsets:
      - {addresses: [{ip: 192.0.2.1, hostname: one}, {ip: "2001:db8::1"}], ports: [{port: 80}]}
      - {notReadyAddresses: [{ip: 192.0.2.2, hostname: two}], ports: [{port: 80}]}
    - {kind: Service, name: alias, spec: {type: ExternalName, externalName: example.org}}
    - {kind: Endpoints, name: alias, subsets: [{addresses: [{ip: 192.0.2.3}]}]}
    - {kind: Endpoints, name: alone, subsets: [{addresses: [{ip: 192.0.2.4}]}]}
  - patch: Endpoints db
    with: {subsets: [{addresses: [{ip: 192.0.2.1}], notReadyAddresses: [{ip: 192.0.2.1}], ports: [{port: 81}]}]}
    hit: true
  - {patch: Endpoints db, with: {metadata: {labels: {endpointslice.kubernetes.io/skip-mirror: "true"}}}}

slices-of-others:
  steps:
  - create:
    - &foreign
      kind: EndpointSlice
      name: web-mesh
      labels: {kubernetes.io/service-name: web, endpointslice.kubernetes.io/managed-by: mesh.example}
      addressType: IPv4
      endpoints: [{addresses: [192.0.2.1]}]
    - <<: *foreign
      name: web-db-copy
      labels: {kubernetes.io/service-name: web-db, endpointslice.kubernetes.io/managed-by: endpointslice-controller.k8s.io}
  - create: [*service, {kind: Service, name: web-db, spec: {ports: [{port: 80}]}}]

orphaned-slice:
  # Upstream's API server and its controller race to delete the Endpoints of a deleted Service.
  racy: ["Writer DELETE endpoints *"]
  steps:
  - {create: {<<: *pod, name: one}, until: Pod one ready}
  - {create: *service, hit: true}
  - {delete: Service web, with: {propagationPolicy: Orphan}}
  - create: *service

readiness-gate:
  steps:
  - create: [{kind: ReplicaSet, name: web, spec: {replicas: 1, template: {spec: {readinessGates: [{conditionType: example.com/open}]}}}}, *service]
  - {patch: Pod/status web-*, strategic: true, with: {status: {conditions: [{type: example.com/open, status: "True"}]}}}

families:
  steps:
  - create:
    - <<: *pod
      name: both
      spec: {nodeName: $NS-a}
      status: {phase: Running, podIP: "2001:db8::1", podIPs: [{ip: "2001:db8::1"}, {ip: 192.0.2.1}], conditions: [{type: Ready, status: "True"}]}
    - <<: *pod
      name: only-six
      spec: {nodeName: $NS-a}
      status: {phase: Running, podIP: "2001:db8::2", podIPs: [{ip: "2001:db8::2"}], conditions: [{type: Ready, status: "True"}]}
  - create:
    - {<<: *service, spec: {<<: *spec, ipFamilyPolicy: PreferDualStack}}
    - {kind: Service, name: headless, spec: {<<: *spec, clusterIP: None, ipFamilies: [IPv4]}}

# Upstream has a controller for load balancers only with a cloud provider. Neither side acts for a class of another one.
ports-of-nodes:
  steps:
  - create:
    - {<<: *pod, name: one}
    - {<<: *service, spec: {<<: *spec, type: LoadBalancer, loadBalancerClass: example.com/balancer, externalTrafficPolicy: Local}}
    - {kind: Service, name: node-port, spec: {<<: *spec, type: NodePort}}
  - {patch: Service/status web, with: {status: {loadBalancer: {ingress: [{ip: 192.0.2.9}]}}}}
  - {unready: Pod one}

service-range:
  long: true
  alone: true
  steps:
  - {create: {kind: ServiceCIDR, name: $NS, spec: {cidrs: [10.200.0.0/24]}}, hit: true}
  - create: {<<: *service, spec: {<<: *spec, clusterIP: 10.200.0.5}}
  - {delete: ServiceCIDR $NS, wait: 12}
  - {delete: Service web, until: ServiceCIDR, count: 0}

older-hints-and-control-plane:
  long: true
  alone: true
  nodes:
    a: {labels: {topology.kubernetes.io/zone: east}}
    b: {labels: {topology.kubernetes.io/zone: west}}
    c: {labels: {topology.kubernetes.io/zone: north, node-role.kubernetes.io/control-plane: ""}}
    d: {labels: {topology.kubernetes.io/zone: south, node-role.kubernetes.io/master: ""}}
  steps:
  - create: [{kind: Pod, labels: {app: web}, name: one, spec: {nodeName: $NS-a}}, {kind: Pod, labels: {app: web}, name: two, spec: {nodeName: $NS-b}}]
  - create: {kind: Service, name: web, spec: {selector: {app: web}, ports: [{port: 80}]}, annotations: {service.kubernetes.io/topology-aware-hints: auto}}

leader-endpoints:
  steps:
  - create:
    - {kind: Service, name: lock, spec: {ports: [{port: 80}]}}
    - {kind: Endpoints, name: lock, annotations: {control-plane.alpha.kubernetes.io/leader: "{}"}, subsets: [{addresses: [{ip: 192.0.2.1}], ports: [{port: 80}]}]}
