//! The fields that controllers read, by type.

use quilt_values::field;
use serde_json::{Map, Value};

views! {
    AggregationRule("rbac.v1.AggregationRule") { cluster_role_selectors: items = clusterRoleSelectors }
    AttachedVolume("core.v1.AttachedVolume") { name: text = name }
    CsiDriver("storage.v1.CSIDriver") { attach_required: flag = spec.attachRequired }
    ClusterRole("rbac.v1.ClusterRole") { rules: items = rules }
    Condition("meta.v1.Condition") {
        last_transition_time: text = lastTransitionTime,
        message: text_or_empty = message,
        observed_generation: int = observedGeneration,
        reason: text_or_empty = reason,
        status: text = status,
        r#type: text = type,
    }
    Container("core.v1.Container") {
        env: items = env,
        name: text_or_empty = name,
        ports: items = ports,
        restart_policy: text = restartPolicy,
    }
    ContainerPort("core.v1.ContainerPort") { container_port: int = containerPort }
    ContainerResourceMetricSource("autoscaling.v2.ContainerResourceMetricSource") {
        container: text = container,
        name: text_or_empty = name,
        target_average_utilization: int = target.averageUtilization,
        target_average_value: get = target.averageValue,
    }
    ContainerStatus("core.v1.ContainerStatus") {
        name: text_or_empty = name,
        state_terminated_exit_code: int = state.terminated.exitCode,
    }
    ControllerRevision("apps.v1.ControllerRevision") { revision: int = revision }
    CronJob("batch.v1.CronJob") {
        concurrency_policy: text_or_empty = spec.concurrencyPolicy,
        failed_jobs_history_limit: int = spec.failedJobsHistoryLimit,
        job_template: get = spec.jobTemplate,
        schedule: text_or_empty = spec.schedule,
        starting_deadline_seconds: int = spec.startingDeadlineSeconds,
        successful_jobs_history_limit: int = spec.successfulJobsHistoryLimit,
        suspend: flag = spec.suspend,
        time_zone: text = spec.timeZone,
        status_active: items = status.active,
        status_last_schedule_time: text = status.lastScheduleTime,
        status_last_successful_time: text = status.lastSuccessfulTime,
    }
    CustomResourceDefinition("apiextensions.v1.CustomResourceDefinition") {
        status_stored_versions: items = status.storedVersions,
    }
    DaemonSet("apps.v1.DaemonSet") {
        min_ready_seconds: int = spec.minReadySeconds,
        update_strategy_rolling_update: get = spec.updateStrategy.rollingUpdate,
        update_strategy_type: get = spec.updateStrategy.type,
        status: get = status,
    }
    Deployment("apps.v1.Deployment") {
        min_ready_seconds: int = spec.minReadySeconds,
        paused: flag = spec.paused,
        progress_deadline_seconds: int = spec.progressDeadlineSeconds,
        replicas: int = spec.replicas,
        revision_history_limit: int = spec.revisionHistoryLimit,
        selector: get = spec.selector,
        max_surge: get = spec.strategy.rollingUpdate.maxSurge,
        max_unavailable: get = spec.strategy.rollingUpdate.maxUnavailable,
        strategy_type: text_or_empty = spec.strategy.type,
        template: get = spec.template,
        status_available_replicas: int = status.availableReplicas,
        status_collision_count: int = status.collisionCount,
        status_observed_generation: int = status.observedGeneration,
        status_ready_replicas: int = status.readyReplicas,
        status_replicas: int = status.replicas,
        status_updated_replicas: int = status.updatedReplicas,
    }
    DeploymentCondition("apps.v1.DeploymentCondition") {
        last_update_time: text_or_empty = lastUpdateTime,
        reason: text_or_empty = reason,
        status: text_or_empty = status,
    }
    Endpoint("discovery.v1.Endpoint") { addresses: items = addresses, target_ref_name: text_or_empty = targetRef.name }
    EndpointAddress("core.v1.EndpointAddress") { ip: text_or_empty = ip, target_ref_uid: text_or_empty = targetRef.uid }
    EndpointSlice("discovery.v1.EndpointSlice") {
        address_type: text_or_empty = addressType,
        endpoints: items = endpoints,
        ports: items = ports,
    }
    EndpointSubset("core.v1.EndpointSubset") {
        addresses: items = addresses,
        ports_json: get = ports,
        ports: items = ports,
    }
    Endpoints("core.v1.Endpoints") { subsets: items = subsets }
    EnvVar("core.v1.EnvVar") { name: text = name }
    HpaScalingPolicy("autoscaling.v2.HPAScalingPolicy") {
        period_seconds: int = periodSeconds,
        r#type: text_or_empty = type,
        value: int = value,
    }
    HpaScalingRules("autoscaling.v2.HPAScalingRules") {
        policies: items = policies,
        select_policy: text_or_empty = selectPolicy,
    }
    Autoscaler("autoscaling.v2.HorizontalPodAutoscaler") {
        spec: get = spec,
        status_desired_replicas: int = status.desiredReplicas,
    }
    AutoscalerSpec("autoscaling.v2.HorizontalPodAutoscalerSpec") {
        behavior: get = behavior,
        max_replicas: int = maxReplicas,
        metrics: items = metrics,
        min_replicas: int = minReplicas,
        scale_target_ref_api_version: text_or_empty = scaleTargetRef.apiVersion,
        scale_target_ref_kind: text_or_empty = scaleTargetRef.kind,
        scale_target_ref_name: text_or_empty = scaleTargetRef.name,
    }
    Job("batch.v1.Job") {
        active_deadline_seconds: int = spec.activeDeadlineSeconds,
        backoff_limit: int = spec.backoffLimit,
        backoff_limit_per_index: int = spec.backoffLimitPerIndex,
        completion_mode: text = spec.completionMode,
        completions: int = spec.completions,
        managed_by: text = spec.managedBy,
        max_failed_indexes: int = spec.maxFailedIndexes,
        parallelism: int = spec.parallelism,
        pod_failure_policy: get = spec.podFailurePolicy,
        pod_replacement_policy: text = spec.podReplacementPolicy,
        selector: get = spec.selector,
        success_policy: get = spec.successPolicy,
        suspend: flag = spec.suspend,
        template: get = spec.template,
        template_restart_policy: text = spec.template.spec.restartPolicy,
        ttl_seconds_after_finished: int = spec.ttlSecondsAfterFinished,
        status_completed_indexes: text_or_empty = status.completedIndexes,
        status_completion_time: text = status.completionTime,
        status_failed: int = status.failed,
        status_failed_indexes: text_or_empty = status.failedIndexes,
        status_start_time_json: get = status.startTime,
        status_start_time: text = status.startTime,
        status_succeeded: int = status.succeeded,
        status_uncounted_failed: items = status.uncountedTerminatedPods.failed,
        status_uncounted_succeeded: items = status.uncountedTerminatedPods.succeeded,
    }
    JobTemplateSpec("batch.v1.JobTemplateSpec") { spec: get = spec }
    LabelSelector("meta.v1.LabelSelector") {
        match_expressions: items = matchExpressions,
        match_labels: map = matchLabels,
    }
    LoadBalancerIngress("core.v1.LoadBalancerIngress") { ip: text_or_empty = ip, ports: items = ports }
    Metadata("meta.v1.PartialObjectMetadata") {
        metadata: get = metadata,
        annotations_json: get = metadata.annotations,
        annotations: map = metadata.annotations,
        deletion_grace_period_seconds: int = metadata.deletionGracePeriodSeconds,
        deletion_timestamp: get = metadata.deletionTimestamp,
        finalizers_json: get = metadata.finalizers,
        finalizers: items = metadata.finalizers,
        generation_json: get = metadata.generation,
        generation: int = metadata.generation,
        labels_json: get = metadata.labels,
        labels: map = metadata.labels,
        name: text_or_empty = metadata.name,
        namespace: text_or_empty = metadata.namespace,
        owner_references: items = metadata.ownerReferences,
        uid: text_or_empty = metadata.uid,
    }
    MetricSpec("autoscaling.v2.MetricSpec") { type_json: get = type, r#type: text_or_empty = type }
    Namespace("core.v1.Namespace") { finalizers: items = spec.finalizers, status_phase: text_or_empty = status.phase }
    Node("core.v1.Node") {
        taints: items = spec.taints,
        unschedulable: flag = spec.unschedulable,
        status_volumes_attached: items = status.volumesAttached,
        status_volumes_in_use: items = status.volumesInUse,
    }
    ObjectMeta("meta.v1.ObjectMeta") { uid: text_or_empty = uid }
    ObjectMetricSource("autoscaling.v2.ObjectMetricSource") {
        described_object_api_version: text_or_empty = describedObject.apiVersion,
        described_object_kind: text_or_empty = describedObject.kind,
        described_object_name: text_or_empty = describedObject.name,
        metric_name: text_or_empty = metric.name,
        metric_selector: get = metric.selector,
        target_type: text = target.type,
    }
    ObjectReference("core.v1.ObjectReference") { name: text_or_empty = name, uid: text = uid }
    OwnerReference("meta.v1.OwnerReference") {
        api_version: text_or_empty = apiVersion,
        kind: text_or_empty = kind,
        name: text_or_empty = name,
        uid: text_or_empty = uid,
    }
    PersistentVolume("core.v1.PersistentVolume") {
        claim_ref_name: text_or_empty = spec.claimRef.name,
        claim_ref_namespace: text_or_empty = spec.claimRef.namespace,
        claim_ref_uid: text_or_empty = spec.claimRef.uid,
        csi_driver: text_or_empty = spec.csi.driver,
        csi_volume_attributes_node: text_or_empty = spec.csi.volumeAttributes.node,
        csi_volume_handle: text_or_empty = spec.csi.volumeHandle,
        persistent_volume_reclaim_policy: text_or_empty = spec.persistentVolumeReclaimPolicy,
        status_phase: text = status.phase,
    }
    Claim("core.v1.PersistentVolumeClaim") {
        spec: get = spec,
        access_modes: items = spec.accessModes,
        resources_requests_storage: get = spec.resources.requests.storage,
        volume_mode: text_or_empty = spec.volumeMode,
        volume_name: text_or_empty = spec.volumeName,
        status_phase: text_or_empty = status.phase,
    }
    PersistentVolumeSpec("core.v1.PersistentVolumeSpec") {
        access_modes: items = accessModes,
        claim_ref: get = claimRef,
        claim_ref_uid: text_or_empty = claimRef.uid,
        csi: get = csi,
    }
    Pod("core.v1.Pod") {
        containers: items = spec.containers,
        hostname: text_or_empty = spec.hostname,
        init_containers: items = spec.initContainers,
        termination_grace_period_seconds: int = spec.terminationGracePeriodSeconds,
        volumes: items = spec.volumes,
        status_conditions: items = status.conditions,
        status_container_statuses: items = status.containerStatuses,
        status_init_container_statuses: items = status.initContainerStatuses,
        status_phase: text_or_empty = status.phase,
        status_start_time: text = status.startTime,
    }
    PodDisruptionBudget("policy.v1.PodDisruptionBudget") {
        max_unavailable: get = spec.maxUnavailable,
        min_available: get = spec.minAvailable,
        selector: get = spec.selector,
        status_disrupted_pods: map = status.disruptedPods,
        status_disruptions_allowed: int = status.disruptionsAllowed,
        status_observed_generation: int = status.observedGeneration,
    }
    PodFailurePolicy("batch.v1.PodFailurePolicy") { rules: items = rules }
    OnExitCodesRequirement("batch.v1.PodFailurePolicyOnExitCodesRequirement") {
        container_name: text = containerName,
        operator: text = operator,
        values: items = values,
    }
    OnPodConditionsPattern("batch.v1.PodFailurePolicyOnPodConditionsPattern") {
        status: text = status,
        r#type: text = type,
    }
    PodFailurePolicyRule("batch.v1.PodFailurePolicyRule") {
        action: text_or_empty = action,
        on_exit_codes: get = onExitCodes,
        on_pod_conditions: items = onPodConditions,
    }
    PodSpec("core.v1.PodSpec") { containers: items = containers, init_containers: items = initContainers }
    PodTemplateSpec("core.v1.PodTemplateSpec") { spec: get = spec, host_network: flag = spec.hostNetwork }
    ReplicaSet("apps.v1.ReplicaSet") {
        min_ready_seconds: int = spec.minReadySeconds,
        replicas: int = spec.replicas,
        selector: get = spec.selector,
        template: get = spec.template,
        template_labels: map = spec.template.metadata.labels,
        status: at = status,
        status_available_replicas: int = status.availableReplicas,
    }
    ReplicaSetStatus("apps.v1.ReplicaSetStatus") { conditions: items = conditions }
    ResourceQuota("core.v1.ResourceQuota") { spec: at = spec }
    Scale("autoscaling.v1.Scale") {
        replicas: int = spec.replicas,
        status_replicas: int = status.replicas,
        status_selector: text_or_empty = status.selector,
    }
    Service("core.v1.Service") {
        cluster_ip: text = spec.clusterIP,
        cluster_ips: items = spec.clusterIPs,
        health_check_node_port: int = spec.healthCheckNodePort,
        load_balancer_ip: text_or_empty = spec.loadBalancerIP,
        ports: items = spec.ports,
        publish_not_ready_addresses: flag = spec.publishNotReadyAddresses,
        selector: get = spec.selector,
        traffic_distribution: text_or_empty = spec.trafficDistribution,
        r#type: text_or_empty = spec.type,
        status_load_balancer_ingress: items = status.loadBalancer.ingress,
    }
    ServiceCidr("networking.v1.ServiceCIDR") { cidrs: items = spec.cidrs }
    ServicePort("core.v1.ServicePort") {
        name: text_or_empty = name,
        node_port: int = nodePort,
        port: int = port,
        protocol: text_or_empty = protocol,
    }
    StatefulSet("apps.v1.StatefulSet") {
        min_ready_seconds: int = spec.minReadySeconds,
        ordinals_start: int = spec.ordinals.start,
        when_deleted: text_or_empty = spec.persistentVolumeClaimRetentionPolicy.whenDeleted,
        when_scaled: text_or_empty = spec.persistentVolumeClaimRetentionPolicy.whenScaled,
        pod_management_policy: text_or_empty = spec.podManagementPolicy,
        replicas: int = spec.replicas,
        revision_history_limit: int = spec.revisionHistoryLimit,
        selector: get = spec.selector,
        selector_match_labels: map = spec.selector.matchLabels,
        service_name: text_or_empty = spec.serviceName,
        template_or_null: at = spec.template,
        template: get = spec.template,
        max_unavailable: get = spec.updateStrategy.rollingUpdate.maxUnavailable,
        partition: int = spec.updateStrategy.rollingUpdate.partition,
        update_strategy_type: text_or_empty = spec.updateStrategy.type,
        volume_claim_templates: items = spec.volumeClaimTemplates,
        status: get = status,
        status_collision_count: int = status.collisionCount,
        status_current_revision: text_or_empty = status.currentRevision,
        status_observed_generation: int = status.observedGeneration,
    }
    StorageClass("storage.v1.StorageClass") { mount_options: get = mountOptions, reclaim_policy: text = reclaimPolicy }
    SuccessPolicy("batch.v1.SuccessPolicy") { rules: items = rules }
    SuccessPolicyRule("batch.v1.SuccessPolicyRule") {
        succeeded_count: int = succeededCount,
        succeeded_indexes: text = succeededIndexes,
    }
    Taint("core.v1.Taint") {
        effect: text_or_empty = effect,
        key: text_or_empty = key,
        time_added_json: get = timeAdded,
        time_added: text_or_empty = timeAdded,
    }
    Volume("core.v1.Volume") {
        ephemeral_volume_claim_template: get = ephemeral.volumeClaimTemplate,
        name: text_or_empty = name,
    }
    VolumeAttachmentSpec("storage.v1.VolumeAttachmentSpec") {
        node_name: text_or_empty = nodeName,
        source_persistent_volume_name: text_or_empty = source.persistentVolumeName,
    }
    VolumeAttachmentStatus("storage.v1.VolumeAttachmentStatus") {
        attach_error_message: text_or_empty = attachError.message,
        attached: flag = attached,
    }
    Workload("quilt.v1.Workload") {
        replicas: int = spec.replicas,
        status: get = status,
        status_slots: items = status.slots,
    }
    WorkloadSlot("quilt.v1.WorkloadSlot") {
        index: int = index,
        placement_id: text_or_empty = placementId,
        pod_name: text_or_empty = podName,
    }
    WorkloadSpec("quilt.v1.WorkloadSpec") {
        command: items = command,
        environment: map = environment,
        gpu_count: int = gpu_count,
        gpu_ids: items = gpu_ids,
        image: text_or_empty = image,
        labels: map = labels,
        memory_limit_mb: int = memory_limit_mb,
    }
}
