//! Views of the parts of objects, such as a container or a condition, and of fields that several kinds share. A *view*
//! borrows a JSON value, and has one method for each field that controllers read.
//!
//! These views wrap any JSON value. An entry has the form `View("group.version.Type") { method: reader = path }`. The
//! string names the API type, against whose schema a test checks the paths; a view of shared fields names several
//! types. `reader` is the function of [`field`] that reads the value, and `path` leads from the wrapped value to the
//! field.

use quilt_values::field;
use serde_json::{Map, Value};

views! {
    AggregationRule("rbac.v1.AggregationRule") { cluster_role_selectors: items = clusterRoleSelectors }
    AttachedVolume("core.v1.AttachedVolume") { name: text = name }
    AutoscalerSpec("autoscaling.v2.HorizontalPodAutoscalerSpec") {
        behavior: get = behavior,
        max_replicas: int = maxReplicas,
        metrics: items = metrics,
        min_replicas: int = minReplicas,
        scale_target_ref_api_version: text_or_empty = scaleTargetRef.apiVersion,
        scale_target_ref_kind: text_or_empty = scaleTargetRef.kind,
        scale_target_ref_name: text_or_empty = scaleTargetRef.name,
    }
    /// An entry of a StatefulSet's `volumeClaimTemplates`.
    ClaimTemplate("core.v1.PersistentVolumeClaim") { spec: get = spec }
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
    /// A `CustomResourceDefinition` as the controllers cache it: an object that has only the field `status`.
    DefinitionOutline("apiextensions.v1.CustomResourceDefinition") {
        status_stored_versions: items = status.storedVersions,
    }
    DeploymentCondition("apps.v1.DeploymentCondition") {
        last_update_time: text_or_empty = lastUpdateTime,
        reason: text_or_empty = reason,
        status: text_or_empty = status,
    }
    /// The field that a Deployment shares with its ReplicaSets.
    DeploymentOrReplicaSet("apps.v1.Deployment" | "apps.v1.ReplicaSet") { template: get = spec.template }
    Endpoint("discovery.v1.Endpoint") { addresses: items = addresses, target_ref_name: text_or_empty = targetRef.name }
    EndpointAddress("core.v1.EndpointAddress") { ip: text_or_empty = ip, target_ref_uid: text_or_empty = targetRef.uid }
    EndpointSubset("core.v1.EndpointSubset") {
        addresses: items = addresses,
        ports_json: get = ports,
        ports: items = ports,
    }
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
    JobTemplateSpec("batch.v1.JobTemplateSpec") { spec: get = spec }
    LabelSelector("meta.v1.LabelSelector") {
        match_expressions: items = matchExpressions,
        match_labels: map = matchLabels,
    }
    LoadBalancerIngress("core.v1.LoadBalancerIngress") { ip: text_or_empty = ip, ports: items = ports }
    /// The metadata of an object of any kind. The view wraps the whole object.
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
    OnExitCodesRequirement("batch.v1.PodFailurePolicyOnExitCodesRequirement") {
        container_name: text = containerName,
        operator: text = operator,
        values: items = values,
    }
    OnPodConditionsPattern("batch.v1.PodFailurePolicyOnPodConditionsPattern") {
        status: text = status,
        r#type: text = type,
    }
    OwnerReference("meta.v1.OwnerReference") {
        api_version: text_or_empty = apiVersion,
        kind: text_or_empty = kind,
        name: text_or_empty = name,
        uid: text_or_empty = uid,
    }
    PersistentVolumeSpec("core.v1.PersistentVolumeSpec") {
        access_modes: items = accessModes,
        claim_ref: get = claimRef,
        claim_ref_uid: text_or_empty = claimRef.uid,
        csi: get = csi,
    }
    PodFailurePolicy("batch.v1.PodFailurePolicy") { rules: items = rules }
    PodFailurePolicyRule("batch.v1.PodFailurePolicyRule") {
        action: text_or_empty = action,
        on_exit_codes: get = onExitCodes,
        on_pod_conditions: items = onPodConditions,
    }
    PodSpec("core.v1.PodSpec") { containers: items = containers, init_containers: items = initContainers }
    PodTemplateSpec("core.v1.PodTemplateSpec") { spec: get = spec, host_network: flag = spec.hostNetwork }
    ReplicaSetStatus("apps.v1.ReplicaSetStatus") { conditions: items = conditions }
    /// The fields that DaemonSets and StatefulSets share. Both keep their earlier templates in ControllerRevisions.
    RevisionedSet("apps.v1.DaemonSet" | "apps.v1.StatefulSet") {
        revision_history_limit: int = spec.revisionHistoryLimit,
        selector: get = spec.selector,
        template_or_null: at = spec.template,
        template: get = spec.template,
        status_collision_count: int = status.collisionCount,
        status: get = status,
    }
    Scale("autoscaling.v1.Scale") {
        replicas: int = spec.replicas,
        status_replicas: int = status.replicas,
        status_selector: text_or_empty = status.selector,
    }
    ServicePort("core.v1.ServicePort") {
        name: text_or_empty = name,
        node_port: int = nodePort,
        port: int = port,
        protocol: text_or_empty = protocol,
    }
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
