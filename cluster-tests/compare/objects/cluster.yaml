apiVersion: v1
kind: ConfigMap
metadata:
  name: settings
  labels: {app: web, example.com/team: shop}
  annotations: {example.com/note: text}
  finalizers: [example.com/keep]
  ownerReferences: [{apiVersion: apps/v1, kind: Deployment, name: web, uid: owner, controller: true, blockOwnerDeletion: true}]
data: {level: debug}
binaryData: {logo.png: AAEC}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: frozen}
immutable: true
data: {level: debug}
---
apiVersion: v1
kind: Secret
metadata: {name: login}
type: Opaque
data: {password: c2VjcmV0}
stringData: {user: alice}
---
apiVersion: v1
kind: Secret
metadata: {name: tls}
type: kubernetes.io/tls
immutable: true
data: {tls.crt: Y2VydA==, tls.key: a2V5}
---
apiVersion: v1
kind: Secret
metadata: {name: registry}
type: kubernetes.io/dockerconfigjson
data: {.dockerconfigjson: e30=}
---
apiVersion: v1
kind: Secret
metadata: {name: basic}
type: kubernetes.io/basic-auth
data: {username: YWxpY2U=}
---
apiVersion: v1
kind: Secret
metadata: {name: ssh}
type: kubernetes.io/ssh-auth
data: {ssh-privatekey: a2V5}
---
apiVersion: v1
kind: Secret
metadata: {name: account, annotations: {kubernetes.io/service-account.name: default}}
type: kubernetes.io/service-account-token
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: web}
automountServiceAccountToken: false
secrets: [{name: login}]
imagePullSecrets: [{name: registry}]
---
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {pod-security.kubernetes.io/enforce: baseline, pod-security.kubernetes.io/enforce-version: v1.30}}
spec: {finalizers: [example.com/keep]}
status:
  phase: Active
  conditions: [{type: NamespaceContentRemaining, status: "False", reason: ContentRemoved, lastTransitionTime: "2020-01-01T00:00:00Z"}]
---
apiVersion: v1
kind: Node
metadata: {name: node-1, labels: {topology.kubernetes.io/zone: a}}
spec:
  podCIDR: 10.244.0.0/24
  podCIDRs: [10.244.0.0/24, "fd00::/64"]
  providerID: example://machine-1
  unschedulable: true
  taints: [{key: dedicated, value: web, effect: NoSchedule}, {key: draining, effect: NoExecute, timeAdded: "2020-01-01T00:00:00Z"}]
status:
  capacity: {cpu: "4", memory: 8Gi, pods: "110"}
  allocatable: {cpu: 3500m, memory: 7Gi, pods: "110"}
  addresses: [{type: InternalIP, address: 192.0.2.7}, {type: Hostname, address: node-1}]
  conditions: [{type: Ready, status: "True", reason: KubeletReady, lastHeartbeatTime: "2020-01-01T00:00:00Z", lastTransitionTime: "2020-01-01T00:00:00Z"}]
  daemonEndpoints: {kubeletEndpoint: {Port: 10250}}
  nodeInfo: {architecture: amd64, operatingSystem: linux, kubeletVersion: v1.34.3, osImage: Debian, swap: {capacity: 1024}}
  images: [{names: ["web:1"], sizeBytes: 1000}]
  volumesAttached: [{name: disk, devicePath: /dev/sdb}]
  runtimeHandlers: [{name: runc, features: {userNamespaces: true}}]
---
apiVersion: v1
kind: Node
metadata: {name: bare}
---
apiVersion: v1
kind: LimitRange
metadata: {name: limits}
spec:
  limits:
    - {type: Container, min: {cpu: 100m}, max: {cpu: "2", memory: 1Gi}, default: {cpu: "1"}, defaultRequest: {cpu: 500m}, maxLimitRequestRatio: {cpu: "4"}}
    - {type: Pod, max: {cpu: "4"}}
    - {type: PersistentVolumeClaim, min: {storage: 1Gi}}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: plain}
spec:
  hard: {requests.cpu: "4", limits.memory: 8Gi, services: "5", count/jobs.batch: "10", requests.example.com/card: "2"}
status: {hard: {requests.cpu: "4", services: "5"}, used: {requests.cpu: "1", services: "2"}}
---
apiVersion: v1
kind: ResourceQuota
metadata: {name: scoped}
spec:
  hard: {pods: "10", cpu: "4"}
  scopes: [NotTerminating, NotBestEffort]
  scopeSelector: {matchExpressions: [{scopeName: PriorityClass, operator: In, values: [important]}]}
---
apiVersion: v1
kind: Event
metadata: {name: core}
involvedObject: {apiVersion: v1, kind: Pod, namespace: event-core-ns, name: web, fieldPath: "spec.containers{web}"}
type: Warning
reason: BackOff
message: Back-off restarting failed container
source: {component: kubelet, host: node-1}
count: 3
firstTimestamp: "2020-01-01T00:00:00Z"
lastTimestamp: "2020-01-01T00:05:00Z"
---
apiVersion: events.k8s.io/v1
kind: Event
metadata: {name: series}
regarding: {apiVersion: v1, kind: Pod, namespace: event-series-ns, name: web}
related: {kind: Node, name: node-1}
eventTime: "2020-01-01T00:00:00.000000Z"
series: {count: 2, lastObservedTime: "2020-01-01T00:05:00.000000Z"}
type: Normal
action: Binding
reason: Scheduled
note: Assigned to node-1
reportingController: example.com/scheduler
reportingInstance: scheduler-1
---
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: {name: leader}
spec: {holderIdentity: first, leaseDurationSeconds: 15, leaseTransitions: 2, acquireTime: "2020-01-01T00:00:00.000000Z", renewTime: "2020-01-01T00:05:00.000000Z"}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: batch}
value: 100
description: Work that can wait
preemptionPolicy: Never
---
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: machine}
handler: kata
overhead: {podFixed: {cpu: 250m, memory: 120Mi}}
scheduling:
  nodeSelector: {virtualization: "true"}
  tolerations: [{key: machine, operator: Equal, value: kata, effect: NoSchedule}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: reader}
rules: [{apiGroups: ["", apps], resources: [pods, pods/log], resourceNames: [web], verbs: [get, list]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: "example:reader"}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
  - {nonResourceURLs: [/metrics], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: aggregated}
aggregationRule: {clusterRoleSelectors: [{matchLabels: {example.com/aggregate: "true"}}]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: readers}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: reader}
subjects:
  - {kind: User, apiGroup: rbac.authorization.k8s.io, name: alice}
  - {kind: Group, name: developers}
  - {kind: ServiceAccount, name: web}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: readers}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "example:absent"}
subjects: [{kind: ServiceAccount, name: web, namespace: shop}, {kind: User, name: alice}]
---
apiVersion: certificates.k8s.io/v1
kind: CertificateSigningRequest
metadata: {name: alice}
spec:
  signerName: example.com/people
  expirationSeconds: 3600
  usages: [digital signature, client auth]
  request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlISk1ISUNBUUF3RURFT01Bd0dBMVVFQXd3RllXeHBZMlV3V1RBVEJnY3Foa2pPUFFJQkJnZ3Foa2pPUFFNQgpCd05DQUFTRm5iMkJuZUNnYm5hUzR1STl4TDNFSEl1OWtmMENBeFE4VExRQ0FQaFArYVRPekFiZTUyQnJaQnprClljd211cGhBaFVwN3J6aENLOUcvc1owWGl3dFpvQUF3Q2dZSUtvWkl6ajBFQXdJRFJ3QXdSQUlnR2hZUXlZNGEKODMxVGpVbDR6RzU5eXVtYzJhbVBma2ZxVHpVZkpCRnUrRzBDSURabXNtWGtjSisrWE9TZlo1c1BKNU1oRmZVTwo1UDVUditkTGJCUExON05mCi0tLS0tRU5EIENFUlRJRklDQVRFIFJFUVVFU1QtLS0tLQo=
status:
  conditions: [{type: Checked, status: "True", reason: Known, lastUpdateTime: "2020-01-01T00:00:00Z", lastTransitionTime: "2020-01-01T00:00:00Z"}]
---
apiVersion: authentication.k8s.io/v1
kind: TokenReview
metadata: {}
spec: {token: unknown, audiences: [vault]}
---
apiVersion: authentication.k8s.io/v1
kind: SelfSubjectReview
metadata: {}
---
apiVersion: authorization.k8s.io/v1
kind: SubjectAccessReview
metadata: {}
spec:
  user: bob
  groups: [guests]
  extra: {scope: [read]}
  resourceAttributes:
    namespace: shop
    verb: list
    group: apps
    resource: deployments
    fieldSelector: {rawSelector: metadata.name=web}
    labelSelector: {requirements: [{key: app, operator: In, values: [web]}]}
---
apiVersion: authorization.k8s.io/v1
kind: LocalSubjectAccessReview
metadata: {}
spec: {user: bob, resourceAttributes: {namespace: localsubjectaccessreview-unnamed-ns, verb: get, resource: pods}}
---
apiVersion: authorization.k8s.io/v1
kind: SelfSubjectAccessReview
metadata: {}
spec: {nonResourceAttributes: {path: /metrics, verb: get}}
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: PriorityLevelConfiguration
metadata: {name: tenants}
spec:
  type: Limited
  limited:
    nominalConcurrencyShares: 10
    lendablePercent: 20
    borrowingLimitPercent: 50
    limitResponse: {type: Queue, queuing: {queues: 16, handSize: 4, queueLengthLimit: 20}}
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata: {name: tenants}
spec:
  priorityLevelConfiguration: {name: catch-all}
  matchingPrecedence: 500
  distinguisherMethod: {type: ByUser}
  rules:
    - subjects:
        - {kind: User, user: {name: alice}}
        - {kind: Group, group: {name: tenants}}
        - {kind: ServiceAccount, serviceAccount: {namespace: shop, name: web}}
      resourceRules: [{verbs: [get], apiGroups: [apps], resources: [deployments], namespaces: [shop], clusterScope: true}]
      nonResourceRules: [{verbs: [get], nonResourceURLs: [/metrics]}]
