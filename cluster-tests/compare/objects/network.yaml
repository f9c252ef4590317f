# Stored Services choose all their addresses and ports, so that none that is allocated at random can be in the way.
apiVersion: v1
kind: Service
metadata: {name: internal}
spec:
  type: ClusterIP
  clusterIP: 10.96.0.21
  selector: {app: web}
  sessionAffinity: ClientIP
  sessionAffinityConfig: {clientIP: {timeoutSeconds: 600}}
  internalTrafficPolicy: Local
  trafficDistribution: PreferClose
  publishNotReadyAddresses: true
  externalIPs: [192.0.2.80]
  ports:
    - {name: http, port: 80, targetPort: http, appProtocol: kubernetes.io/h2c}
    - {name: dns, port: 53, targetPort: 5353, protocol: UDP}
---
apiVersion: v1
kind: Service
metadata: {name: headless}
spec: {clusterIP: None, selector: {app: db}, ports: [{port: 5432}]}
---
apiVersion: v1
kind: Service
metadata: {name: node-port}
spec:
  type: NodePort
  clusterIP: 10.96.0.22
  clusterIPs: [10.96.0.22]
  ipFamilies: [IPv4]
  ipFamilyPolicy: PreferDualStack
  ports: [{port: 80, nodePort: 30020}]
---
apiVersion: v1
kind: Service
metadata: {name: balanced}
spec:
  type: LoadBalancer
  clusterIP: 10.96.0.23
  selector: {app: web}
  externalTrafficPolicy: Local
  healthCheckNodePort: 30040
  allocateLoadBalancerNodePorts: true
  loadBalancerClass: example.com/balancer
  loadBalancerIP: 192.0.2.80
  loadBalancerSourceRanges: [192.0.2.0/24]
  ports: [{name: https, port: 443, nodePort: 30030}]
status:
  loadBalancer: {ingress: [{ip: 192.0.2.80, ipMode: Proxy, ports: [{port: 443, protocol: TCP}]}, {hostname: web.example.com}]}
  conditions: [{type: Ready, status: "True", reason: Assigned, message: "", lastTransitionTime: "2020-01-01T00:00:00Z"}]
---
apiVersion: v1
kind: Service
metadata: {name: external}
spec: {type: ExternalName, externalName: db.example.com}
---
apiVersion: v1
kind: Endpoints
metadata: {name: web}
subsets:
  - addresses: [{ip: 10.244.0.5, hostname: web-0, nodeName: node-1, targetRef: {kind: Pod, name: web-0}}]
    notReadyAddresses: [{ip: 10.244.0.6}]
    ports: [{name: http, port: 80, appProtocol: http}, {name: dns, port: 53, protocol: UDP}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: web, labels: {kubernetes.io/service-name: web}}
addressType: IPv4
ports: [{name: http, port: 80, protocol: TCP, appProtocol: http}]
endpoints:
  - addresses: [10.244.0.5]
    conditions: {ready: true, serving: true, terminating: false}
    hostname: web-0
    nodeName: node-1
    zone: a
    hints: {forZones: [{name: a}], forNodes: [{name: node-1}]}
    targetRef: {kind: Pod, name: web-0}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: names}
addressType: FQDN
endpoints: [{addresses: [db.example.com]}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  ingressClassName: nginx
  defaultBackend: {service: {name: web, port: {number: 80}}}
  tls: [{hosts: [web.example.com], secretName: web}]
  rules:
    - host: "*.example.com"
      http:
        paths:
          - {path: /api, pathType: Prefix, backend: {service: {name: api, port: {name: http}}}}
          - {path: /files, pathType: ImplementationSpecific, backend: {resource: {apiGroup: example.com, kind: Bucket, name: files}}}
status:
  loadBalancer: {ingress: [{ip: 192.0.2.80, ports: [{port: 443, protocol: TCP}]}, {hostname: web.example.com}]}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: nginx}
spec:
  controller: example.com/nginx
  parameters: {apiGroup: example.com, kind: Settings, name: nginx, scope: Namespace, namespace: shop}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchLabels: {app: web}}
  policyTypes: [Ingress, Egress]
  ingress:
    - from: [{podSelector: {matchLabels: {app: proxy}}, namespaceSelector: {matchExpressions: [{key: team, operator: Exists}]}}]
      ports: [{port: http}]
  egress:
    - to: [{ipBlock: {cidr: 192.0.2.0/24, except: [192.0.2.128/25]}}]
      ports: [{protocol: UDP, port: 5000, endPort: 5010}]
---
apiVersion: networking.k8s.io/v1
kind: ServiceCIDR
metadata: {name: more, finalizers: [networking.k8s.io/service-cidr-finalizer]}
spec: {cidrs: [10.97.0.0/24, "fd00:97::/112"]}
status:
  conditions: [{type: Ready, status: "True", reason: "", message: Kubernetes Service CIDR is ready, lastTransitionTime: "2020-01-01T00:00:00Z"}]
---
apiVersion: networking.k8s.io/v1
kind: IPAddress
metadata: {name: 192.0.2.44}
spec:
  parentRef: {group: example.com, resource: gateways, namespace: shop, name: web}
