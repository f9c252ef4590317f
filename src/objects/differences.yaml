# Where quiltd differs from Kubernetes on purpose, or lacks something. This table makes the warnings of the API and the lists
# in docs/reference/compatibility.md, and `cargo xtask compare` reads it.
#
#   fields    paths in a Pod's spec, through every item of a list. Who sets one gets the `warning` after its path.
#   cases     the cases of the comparison to which the row applies. `*` stands for any text.
#   findings  what the row excuses in them: for the API `CLASS PLACE: UPSTREAM => QUILTD`, and for nodes
#             `kubelet: LINE` or `agent: LINE`, a line that only this node has. After the deletion it also matches with `/end`.
#             For controllers it is `SUBJECT PATH: UPSTREAM => QUILTD`, and a case is `AREA/SCENARIO/VARIANT`.

api:
  - difference: Fields that 1.34 lacks are stored
    reason: quiltd serves 1.36
    cases: ['*.declaredFeatures *', '*.schedulingGroup *', 'Pod/* status.allocatedResources *',
      'Pod/* status.resources *', '*.nodeAllocatableResource*', '*.volumeStatus *', 'ResourceSlice/*.bools *',
      'ResourceSlice/*.ints *', 'ResourceSlice/*.strings *', 'ResourceSlice/*.versions *',
      '*.preventPodSchedulingIfMissing *', '*.serviceAccountTokenInSecrets *',
      'CustomResourceDefinition/*.observedGeneration *']
    findings: ['*']
  - difference: Fields behind a feature gate that is off in 1.34 are checked and stored
    reason: quiltd has no feature gates, and many of these are on in 1.36; upstream drops them
    cases: ['*.restartPolicyRules *', '*.containers[*].restartPolicy = *', '*.fileKeyRef *', '*.hostnameOverride *',
      '*.volumes[*].image = *', '*.stopSignal *', '*.podCertificate *', '*.clusterTrustBundle *',
      '*.terminatingReplicas *', 'StatefulSet/*.maxUnavailable *', '*.tolerance *',
      '*.nodeAllocatableUpdatePeriodSeconds *', '*Error.errorCode *', '*.extendedResourceClaimStatus *',
      '*.allocatedResourcesStatus *', 'Lease/* spec.strategy *', 'Lease/* spec.preferredHolder *',
      '*.dataSourceRef.namespace *']
    findings: ['*']
  - difference: So are those of dynamic resource allocation
    reason: the same
    cases: ['*.extendedResourceName *', 'ResourceClaim*.capacity *', 'ResourceClaim*.tolerations *',
      '*.distinctAttribute *', '*.shareID *', '*.consumedCapacity *', '*.requestPolicy *', 'Resource*.bind*',
      'ResourceSlice/*.taints *', '*Counters *', '*.allowMultipleAllocations *', '*.perDeviceNodeSelection *',
      'ResourceSlice/*].node*', 'ResourceSlice/*].allNodes *']
    findings: ['*']
  - difference: Messages name `fileKeyRef` among the sources of a variable
    reason: it is one in 1.36
    cases: ['*']
    findings: ['wording cause *valueFrom: * => *fileKeyRef*']
  - difference: The number of volumes in a CSINode can change
    reason: as in 1.36, whose kubelets update it
    cases: ['CSINode/* update spec.drivers[0].allocatable*']
    findings: ['accepted *', 'fields cause spec.drivers: *']
  - difference: The resources of a suspended Job can change
    reason: as in 1.36
    cases: ['Job/suspended update *.resources *']
    findings: ['accepted cause spec.template: *', 'fields cause spec.template: *']
  - difference: The name of a Service may begin with a digit
    reason: as in 1.36
    cases: ['Service/*', 'Ingress/*']
    findings: ['wording cause *name: *DNS-1035*']
  - difference: '`/version` names quiltd and 1.36, and discovery has its kinds'
    reason: it is another program
    cases: ['Discovery/groups version', 'Discovery/groups admissionregistration*']
    findings: ['value *']
  - difference: The list of `componentstatuses` is empty
    reason: they are deprecated, and one process has no components; use `quiltd status` or `/readyz`
  - difference: A body of the type `text/plain` is JSON
    reason: released behaviour
    cases: ['* create as text']
    findings: ['code *: 415 *']
  - difference: An autoscaler with an empty list of policies gets the default ones
    reason: released behaviour, and upstream's for protobuf
    cases: ['HorizontalPodAutoscaler/*']
    findings: ['accepted cause spec.behavior.*.policies: *']
  - difference: The status of an APIService is written by a controller, so not under envtest
    reason: only the leader checks the servers behind it
    cases: ['APIService/v1.reports.*']
    findings: ['value *status*', 'value rows[0].cells*ServiceNotFound*', 'owners *kube-apiserver Update status*']
  - difference: A number or a text in place of embedded JSON gets 400, not 422
    reason: the body cannot be decoded
    cases: ['ControllerRevision/*', 'DeviceClass/*', 'ResourceClaim*']
    findings: ['code *must be a valid JSON object* => 400 *']
  - difference: What has no effect gets a warning
    reason: nothing is ignored silently
    cases: ['*']
    findings: ['warnings *has no effect*: absent => sent']
  - difference: A FlowSchema gets no condition `Dangling`
    reason: flow schemas have no effect
    cases: ['FlowSchema/*']
    findings: ['value *status.conditions[0]*: * => absent', 'value *status: absent => {}', 'value rows[0].cells[5]: *',
      'owners *[api-priority-and-fairness-*']
  - difference: '`adminAccess` needs no label on the namespace'
    reason: no devices are allocated
    cases: ['ResourceClaim*.adminAccess *']
    findings: ['accepted *']
  - difference: Where upstream writes `null`, a field is absent or an empty list
    reason: agents of the last release cannot read `null` there, and typed clients refuse it
    cases: ['*']
    findings: ['value *: null => absent', 'value *: null => []']
  - difference: An update that omits what the cluster has added keeps it
    reason: so that the manifest of a Pod or a Job can be sent again
    cases: ['Pod/* replaced', 'Job/* replaced']
    findings: ['accepted *']
  - difference: A Pod with empty `spec.resources` has the QoS class of its containers
    reason: 1.34 makes it `BestEffort`
    cases: ['Pod/* create spec.resources = {}']
    findings: ['value status.qosClass: *']
  - difference: A Scale has `status.readyReplicas`
    reason: released behaviour
    cases: ['* get scale', '* scale']
    findings: ['value status.readyReplicas: absent => *']
  - difference: A deletion that accepts any media type returns a Status
    reason: released behaviour; client libraries ask for JSON, and get the object
    cases: ['* delete accepting anything']
    findings: ['value *', 'owners *']
  - difference: A patch of the type `application/json` is a merge patch
    reason: released behaviour
    cases: ['* patch as JSON']
    findings: ['accepted *']
  - difference: A dry run of a Service checks its address and ports
    reason: upstream refuses them only in the real write
    cases: ['Service/*']
    findings: ['refused *already allocated*', 'refused *not in the valid range*']
  - difference: A LimitRange needs a name
    reason: upstream makes up a UUID
    cases: ['LimitRange/* create metadata*']
    findings: ['refused cause metadata.name: *']
  - difference: A definition that may have objects has the cleanup finalizer
    reason: upstream adds it at the deletion
    cases: ['CustomResourceDefinition/*']
    findings: ['value *finalizers[*]: absent => "customresourcecleanup*']
  - difference: The annotation with an autoscaler's behavior in `v1` has the field names of the API
    reason: replicas of the last release read it; upstream's names are accepted too
    cases: ['HorizontalPodAutoscaler/*']
    findings: ['value *autoscaling.alpha.kubernetes.io/behavior: "* => "*']
  - difference: Columns of tables have shorter descriptions
    reason: upstream's are its documentation, which is not copied; kubectl does not show them
    cases: ['* table']
    findings: ['value columnDefinitions[*].description: *']
  - difference: Events have no field owners
    reason: they are many, and nobody applies them
    cases: ['Event/*']
    findings: ['owners *']
  - difference: A client's mistake is never answered with 500
    reason: clients retry on it
    cases: ['* create with resourceVersion', '* apply with unknown field', '* strategic patch without key',
      '* bind to nothing']
    findings: ['code *: 500 * => 4*']
  - difference: A definition that makes upstream panic is refused
    reason: upstream sends no answer
    cases: ['CustomResourceDefinition/*']
    findings: ['code *: 599 no answer => 422 *']
  - difference: A cause is reported once
    reason: upstream runs some checks up to four times, and repeats the cause but not the message
    cases: ['*']
    findings: ['wording repeated causes: *']
  - difference: A message shows a value with the field names of the API
    reason: upstream prints its internal Go structures
    cases: ['*']
    findings: ['wording cause *: Invalid value: {"*: field is immutable* => Invalid value: {*: field is immutable*']
  - difference: The diff in the refusal of a change is absent or shorter
    reason: upstream's is of its internal Go structures
    cases: ['Pod/*', 'PersistentVolume*']
    findings: ['wording cause spec*: Forbidden: *@@ -* => Forbidden: *']
  - difference: A body that cannot be decoded is refused with the place of the mistake
    reason: upstream names a Go type, or nothing
    cases: ['* = "many"', '* with wrong type', '* create without JSON']
    findings: ['wording message: *']
  - difference: The refusal of a patch does not quote the patched object
    reason: it may be a Secret
    cases: ['* patch with wrong type']
    findings: ['wording cause patch: *']
  - difference: A missing name or namespace of a webhook's Service is reported at that field
    reason: upstream swaps the two
    cases: ['*Configuration/*.service*', 'CustomResourceDefinition/*.service*']
    findings: ['fields cause *clientConfig.service.name*']

node:
  - difference: Dynamic resource allocation is missing, and a Pod that asks for it does not start
    reason: use a device plugin
    fields: [resourceClaims, resources.claims, containers.resources.claims, initContainers.resources.claims]
    warning: has no effect here yet, and the Pod does not start
  - difference: Pods are scheduled one by one
    reason: groups of Pods are an alpha feature
    fields: [schedulingGroup]
    warning: 'has no effect here yet: Pods are scheduled one by one'
  - difference: The older kinds of volumes are missing
    reason: use their CSI drivers
    fields: [volumes.awsElasticBlockStore, volumes.azureDisk, volumes.azureFile, volumes.cephfs,
      volumes.cinder, volumes.fc, volumes.flexVolume, volumes.flocker, volumes.gcePersistentDisk, volumes.gitRepo,
      volumes.glusterfs, volumes.iscsi, volumes.photonPersistentDisk, volumes.portworxVolume, volumes.quobyte, volumes.rbd,
      volumes.scaleIO, volumes.storageos, volumes.vsphereVolume]
    warning: has no effect on nodes of quiltd agent, and a Pod that needs it does not start there
  - difference: Stop signals of containers, trust bundles and certificates of Pods are ignored
    reason: a kubelet has them only behind feature gates
    fields: [containers.lifecycle.stopSignal, initContainers.lifecycle.stopSignal,
      volumes.projected.sources.clusterTrustBundle, volumes.projected.sources.podCertificate]
    warning: has no effect on nodes of quiltd agent
  - difference: Static Pods are missing, and so are their flags
    reason: use a DaemonSet. An agent restarts its containers also while the control plane is down
  - difference: Pods have no IPv6 address
    reason: dual stack is missing
  - difference: There are no huge pages or pinned CPUs
    reason: the Node does not offer them, so a Pod that asks for huge pages is not placed there
  - difference: A critical Pod that names a full node does not displace other Pods
    reason: only the scheduler preempts
  - difference: A node does not serve `/logs/`
    reason: the host's logs are not its cluster's, which may be a tenant's
  - difference: A container without a seccomp profile gets `RuntimeDefault`
    reason: it is safer, and released behaviour. A kubelet does that with `--seccomp-default`, as in the comparison
  - difference: The source of a node's Events is `quilt-agent`
    reason: released behaviour
  - difference: A Pod that names its node is rejected if the node lacks an extended resource that it asks for
    reason: a kubelet runs it without its device
    cases: ['*unknown-resource*']
    findings: ['*']
  - difference: The message of a Pod names its first container with a problem, and a condition has the state of its placement
    reason: the Quilt API shows both
    cases: ['*']
    findings: ['agent: message container "*', 'agent: conditions.quilt.sh/placement-state.*']
  - difference: A container that waits for a volume or a sandbox says why, and `seLinuxOptions` without an effect get an Event
    reason: with a kubelet, only an Event tells the first, and nothing the second
    cases: ['*']
    findings: ['agent: *.state.waiting.message MountVolume.SetUp failed*', 'agent: *.state.waiting.message Failed to create pod sandbox*',
      'agent: event Warning Unsupported : seLinuxOptions *']
  - difference: A few messages have other words
    reason: an agent names the exit code of a silent probe, the error of a gRPC probe, and a file by its place in its volume
    cases: ['*']
    findings: ['kubelet: event Warning Unhealthy *: Liveness probe failed:', 'agent: event Warning Unhealthy *: the command exited with code 1',
      '*: event Warning Unhealthy *: Startup probe failed: *failed to connect service *', '*environment variable key "*" not found in file *',
      '*invalid reference format: repository name *must be lowercase']
  - difference: The Event about a CSI, NFS or block volume that cannot be mounted may have other words
    reason: an agent names what is missing, such as a package
    cases: ['unmounted-*']
    findings: ['*: event Warning FailedMount : *']
  - difference: A Pod that is deleted before it has started ends with the reason `PodFailed` in its conditions
    reason: a kubelet leaves the reason that they had before
    cases: ['*']
    findings: ['kubelet: conditions.*Ready.reason ContainersNotReady/end', 'kubelet: conditions.*Ready.message containers with unready status: */end',
      'agent: conditions.*Ready.reason PodFailed/end']
  - difference: A container that has ended for good keeps its `lastState`
    reason: a kubelet loses it when it removes the old container
    cases: ['*']
    findings: ['agent: *.lastState.terminated.*']
  - difference: A container whose program could not be started has no `containerID`
    reason: it has never had a process or a log
    cases: ['*missing-program*']
    findings: ['kubelet: *.containerID containerd://HASH']
  - difference: A container whose `fileKeyRef` fails waits with `CreateContainerConfigError`
    reason: a kubelet shows only `PodInitializing`
    cases: ['*file-key*']
    findings: ['kubelet: *.state.waiting.reason PodInitializing', 'agent: *.state.waiting.reason CreateContainerConfigError']
  - difference: The `binaryData` of a ConfigMap becomes variables too, if it is text
    reason: released behaviour
    cases: ['*all-keys*']
    findings: ['agent: in *: variable BLOB=hi']
  - difference: The quotes in the file of a `fileKeyRef` are no part of the value
    reason: as since Kubernetes 1.35
    cases: ['*file-keys*']
    findings: ['*: in main: variable A=*a b*']
  - difference: The status of a Pod has the resources of the Pod as a whole, if it sets them
    reason: as in Kubernetes 1.36
    cases: ['*pod-resources*']
    findings: ['agent: allocatedResources.*', 'agent: resources.*']

controllers:
  - difference: A refused write for which upstream has no Event gets the Event `FailedAdmission`
    reason: upstream only logs it, and tenants cannot read the log
    cases: ['*']
    findings: ['Event * Warning FailedAdmission: - => present']
  - difference: A `NoExecute` taint gets `timeAdded` once a Pod tolerates it for a limited time
    reason: a new leader continues the toleration, where upstream starts it again
    cases: ['nodes/toleration-*']
    findings: ['Node a spec.taints.0.timeAdded: - => TIME']
  - difference: A lost node whose Pods are not evicted yet, because other nodes are lost too, gets the Event `EvictionHeldBack`
    reason: upstream only logs the state of the zone
    cases: ['nodes/most-of-a-zone-is-lost/*']
    findings: ['Event Node * Warning EvictionHeldBack: - => present']
  - difference: A Pod whose `tolerationSeconds` are changed is evicted at the new time
    reason: upstream keeps the first time until its controller manager restarts
    cases: ['nodes/toleration-changes/*']
    findings: ['*Pod long*']
  - difference: A Pod without finalizers that is evicted with no grace period never shows `DisruptionTarget`
    reason: it is removed in one write; upstream first writes the condition
    cases: ['budgets/empty-selector/*']
    findings: ['Deleted Pod web-* disruption: EvictionByEvictionAPI => -']
  - difference: A Secret for the token of a missing ServiceAccount is refused
    reason: upstream accepts it, and then deletes it without a message
  - difference: The binding of a Pod removes its `nominatedNodeName`
    reason: so does Kubernetes since 1.35
    cases: ['scheduler/preemption*', 'scheduler/nominated-*']
    findings: ['Pod urgent status.nominatedNodeName: * => -']
  - difference: The anti-affinity of a nominated Pod always keeps less important Pods off its node
    reason: upstream places the replacement of a victim there, and then preempts that too
    cases: ['scheduler/nominated-anti-affinity/*']
    findings: ['*Pod successor*']
  - difference: A Pod preempts no other while admission refuses its status
    reason: its nomination cannot be stored, so the successors of its victims would be evicted without end
  - difference: A Pod that only waits for its finalizers is not deleted a second time
    reason: upstream's request changes nothing
    cases: ['nodes/deleted-before-binding/*']
    findings: ['Writer DELETE pods pod-garbage-collector: present => -']
  - difference: The Pods of a silent node count as not ready even if admission refuses to mark them
    reason: upstream goes on sending them traffic
    cases: ['nodes/mark-refused/*']
    findings: ['ReplicaSet web status.*Replicas: 1 => -']
  - difference: While a deleted namespace waits for its Pods, its conditions count them
    reason: upstream says meanwhile that all content is removed
    cases: ['garbage/namespace-with-*pod/*']
    findings: ['Namespace * status.conditions.Namespace*Remaining.*']
  - difference: A slice that a finalizer keeps after its deletion is replaced
    reason: upstream stops to update the slices of that Service
    cases: ['endpoints/terminating-slice/*']
    findings: ['EndpointSlice *']
  - difference: A mirrored slice keeps its `generateName`
    reason: upstream drops it with some updates, and nothing reads it
    cases: ['endpoints/*']
    findings: ['EndpointSlice * metadata.generateName: - => *']
  - difference: A deleted namespace keeps its other objects while admission protects one of its Pods
    reason: upstream deletes the Secrets and network policies of that running Pod
    cases: ['garbage/namespace-with-protected-pod/*', 'garbage/namespace-with-pod/refuse*', 'garbage/namespace-with-pod/down*']
    findings: ['ConfigMap *: - => present', 'ServiceAccount *: - => present', 'Writer DELETE * namespace-controller: present => -']
  - difference: A definition that may have objects has the cleanup finalizer
    reason: upstream adds it at the deletion
    cases: ['*']
    findings: ['CustomResourceDefinition * metadata.finalizers.0: - => customresourcecleanup*']
  - difference: After a refused detachment, a volume for one node is attached elsewhere only once it is detached
    reason: upstream attaches it to the second node while the first still has it
    cases: ['volumes/attachment/refuse*', 'volumes/attachment/down*']
    findings: ['VolumeAttachment *#2: present => -']
  - difference: A Pod that has ended does not delay the deletion of its claim
    reason: it never mounts the volume again, and earlier releases did not wait for it
    cases: ['volumes/claim-of-an-ended-pod/*']
    findings: ['PersistentVolume * status.phase: Bound => Released', 'PersistentVolumeClaim data: present => -', 'Writer UPDATE persistentvolumeclaims pvc-protection-controller: - => present']
  - difference: A claim gets the Event `ProvisioningFailed` while admission refuses to give it the default class
    reason: upstream only logs it, and the claim stays pending without a visible cause
    cases: ['volumes/default-class/refuse*', 'volumes/default-class/down*']
    findings: ['Event PersistentVolumeClaim data Warning ProvisioningFailed: - => present']
  - difference: Autoscalers take CPU and memory from the nodes, also if another server has `metrics.k8s.io`
    reason: they need no metrics-server, and go on while it is down
  - difference: An autoscaler whose target has no replicas yet shows the whole value of a metric as its `averageValue`
    reason: upstream divides by zero, and shows the lowest number
    cases: ['metrics/target-without-pods/*']
    findings: ['HorizontalPodAutoscaler web status.currentMetrics.0.external.current.averageValue: -9223372036854775808m => 50']
  - difference: A huge metric scales to `maxReplicas`, and a negative one to `minReplicas`
    reason: upstream's numbers overflow, and can lead to the other end
    cases: ['metrics/huge-value/*']
    findings: ['Deployment web spec.replicas: 1 => 20', 'HorizontalPodAutoscaler web status.*']
  - difference: An autoscaler that has lost its target no longer makes the selector of another one ambiguous
    reason: it scales nothing; upstream stops the other one until it is deleted
    cases: ['metrics/rival-loses-its-target/*']
    findings: ['HorizontalPodAutoscaler web status.*']
  - difference: An `Object` metric whose target has only the field of the other `type` follows that field
    reason: released behaviour; upstream accepts the autoscaler, and then fails the metric
  - difference: An autoscaler evaluates only its first 32 metrics
    reason: each may read all its Pods, and tenants share the control plane
  - difference: Admission sees the automatic approval of a kubelet's signing request as a part of its creation, not as a write of `approval`
    reason: one write stores the request with its certificate, so a webhook that guards new nodes has to refuse the creation
    cases: ['certificates/kubelets/refuse*', 'certificates/kubelets/down*']
    findings: ['CertificateSigningRequest $NS-client status.*: - => *']
  - difference: A certificate has the attributes of its subject in the order of the request
    reason: upstream sorts them, and user and groups are the same either way
  - difference: A Job's Pod whose deletion is refused still counts in `status.ready`
    reason: it is ready; upstream subtracts it as if it were deleted
    cases: ['jobs/*/refuse*', 'jobs/*/down*']
    findings: ['Job * status.ready: 0 => *']
  - difference: A Job reports `FailedDelete` also if the removal of its finalizer from a surplus Pod is refused
    reason: the Pod is deleted in the same write, so that it cannot run on uncounted; upstream only logs the refusal
    cases: ['jobs/work-queue/*']
    findings: ['Event Job * Warning FailedDelete: - => present']
  - difference: A Job without labels gets the generated labels of its template also if a webhook changes it
    reason: upstream gives them only to a Job that no webhook has changed, so `--selector job-name=…` would depend on webhooks
    cases: ['cronjobs/*/mutate']
    findings: ['Job * metadata.labels.*controller-uid: - => *', 'Job * metadata.labels.*job-name: - => *']
  - difference: A DaemonSet does not merge ControllerRevisions that have the same template
    reason: the Pods of each count as updated, so none needs a new label
  - difference: An indexed Job reads a Pod's index from the label `batch.kubernetes.io/job-completion-index`, not from the annotation
    reason: its Pods have both, and `JOB_COMPLETION_INDEX` comes from the label
  - difference: A rollout completes although admission refuses to delete an old ReplicaSet
    reason: upstream stops writing the status, so a healthy Deployment looks unavailable
    cases: ['deployments/protected-history/*']
    findings: ['Deployment web status.*Replicas: *', 'Deployment web status.conditions.Available.*']
  - difference: A ReplicaSet whose new Pods keep failing waits up to 256 s before the next one, with the Event `BackOff`
    reason: upstream creates Pods as fast as a node rejects them, and each one stays in the store
  - difference: The condition `ReplicaFailure` names the latest refusal
    reason: upstream keeps the first one until a reconcile succeeds
    cases: ['defaults/quota-by-priority/refuse*', 'defaults/quota-by-priority/down*']
    findings: ['ReplicaSet urgent status.conditions.ReplicaFailure.reason: FailedCreate => FailedDelete']
  - difference: A disruption budget stops counting a Pod as soon as its labels no longer match
    reason: upstream counts it until another Pod changes, and may allow one eviction too many
    cases: ['budgets/relabelled-pod/*']
    findings: ['PodDisruptionBudget all status.*: 2 => 1']
  - difference: An owner that does not converge backs off, and a mutated object that it would not recognize is refused
    reason: upstream creates objects without end, and tenants share the control plane
  - difference: A node that has returned loses no Pod, even if admission keeps its `NoExecute` taint
    reason: upstream evicts the Pods of a healthy node
  - difference: The scheduler gives Pods the annotation `quilt.sh/replica-index`
    reason: the Quilt API shows it as the index of a placement
  - difference: Endpoints and slices lack the annotation `endpoints.kubernetes.io/last-change-trigger-time`
    reason: it only feeds a latency metric of kube-proxy
  - difference: Nodes lack the annotation `node.alpha.kubernetes.io/ttl`
    reason: by default, kubelets watch the Secrets and ConfigMaps that it lets them cache
