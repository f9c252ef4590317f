//! Views of whole objects, one for each kind that controllers load, with the group and resource of that kind. A
//! *view* borrows an object's JSON, and has one method for each field that controllers read.
//!
//! These views cannot wrap an arbitrary JSON value: they come from a [`Loaded`](super::Loaded) object of their kind.
//! The string after a view's name is the API type, against whose schema a test checks the paths. Each row gives a
//! method's name, the function of [`field`] that reads the value, and the path of the field.

use quilt_values::field;
use serde_json::{Map, Value};

use super::loaded::{JsonOfKind, Kind};

kinds! {
    /// A ReplicaSet, or a ReplicationController, which is its predecessor.
    AnyReplicaSet("apps.v1.ReplicaSet" | "core.v1.ReplicationController")
        at ("apps", "replicasets") | ("", "replicationcontrollers") {
        min_ready_seconds: int = spec.minReadySeconds,
        replicas: int = spec.replicas,
        selector: get = spec.selector,
        template: get = spec.template,
        template_labels: map = spec.template.metadata.labels,
        status: at = status,
    }
    Autoscaler("autoscaling.v2.HorizontalPodAutoscaler") at ("autoscaling", "horizontalpodautoscalers") {
        spec: get = spec,
        status_desired_replicas: int = status.desiredReplicas,
    }
    Claim("core.v1.PersistentVolumeClaim") at ("", "persistentvolumeclaims") {
        access_modes: items = spec.accessModes,
        resources_requests_storage: get = spec.resources.requests.storage,
        volume_mode: text_or_empty = spec.volumeMode,
        volume_name: text_or_empty = spec.volumeName,
        status_phase: text_or_empty = status.phase,
    }
    ClusterRole("rbac.v1.ClusterRole") at ("rbac.authorization.k8s.io", "clusterroles") { rules: items = rules }
    ControllerRevision("apps.v1.ControllerRevision") at ("apps", "controllerrevisions") { revision: int = revision }
    CronJob("batch.v1.CronJob") at ("batch", "cronjobs") {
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
    CsiDriver("storage.v1.CSIDriver") at ("storage.k8s.io", "csidrivers") {
        attach_required: flag = spec.attachRequired,
    }
    DaemonSet("apps.v1.DaemonSet") at ("apps", "daemonsets") {
        min_ready_seconds: int = spec.minReadySeconds,
        update_strategy_rolling_update: get = spec.updateStrategy.rollingUpdate,
        update_strategy_type: get = spec.updateStrategy.type,
        status: get = status,
    }
    Deployment("apps.v1.Deployment") at ("apps", "deployments") {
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
    EndpointSlice("discovery.v1.EndpointSlice") at ("discovery.k8s.io", "endpointslices") {
        address_type: text_or_empty = addressType,
        endpoints: items = endpoints,
        ports: items = ports,
    }
    Endpoints("core.v1.Endpoints") at ("", "endpoints") { subsets: items = subsets }
    Job("batch.v1.Job") at ("batch", "jobs") {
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
    Namespace("core.v1.Namespace") at ("", "namespaces") {
        finalizers: items = spec.finalizers,
        status_phase: text_or_empty = status.phase,
    }
    Node("core.v1.Node") at ("", "nodes") {
        taints: items = spec.taints,
        unschedulable: flag = spec.unschedulable,
        status_volumes_attached: items = status.volumesAttached,
        status_volumes_in_use: items = status.volumesInUse,
    }
    PersistentVolume("core.v1.PersistentVolume") at ("", "persistentvolumes") {
        access_modes: items = spec.accessModes,
        claim_ref_name: text_or_empty = spec.claimRef.name,
        claim_ref_namespace: text_or_empty = spec.claimRef.namespace,
        claim_ref_uid: text_or_empty = spec.claimRef.uid,
        csi_driver: text_or_empty = spec.csi.driver,
        csi_volume_attributes_node: text_or_empty = spec.csi.volumeAttributes.node,
        csi_volume_handle: text_or_empty = spec.csi.volumeHandle,
        persistent_volume_reclaim_policy: text_or_empty = spec.persistentVolumeReclaimPolicy,
        status_phase: text = status.phase,
    }
    Pod("core.v1.Pod") at ("", "pods") {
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
    PodDisruptionBudget("policy.v1.PodDisruptionBudget") at ("policy", "poddisruptionbudgets") {
        max_unavailable: get = spec.maxUnavailable,
        min_available: get = spec.minAvailable,
        selector: get = spec.selector,
        status_disrupted_pods: map = status.disruptedPods,
        status_disruptions_allowed: int = status.disruptionsAllowed,
        status_observed_generation: int = status.observedGeneration,
    }
    ReplicaSet("apps.v1.ReplicaSet") at ("apps", "replicasets") {
        min_ready_seconds: int = spec.minReadySeconds,
        replicas: int = spec.replicas,
        status_available_replicas: int = status.availableReplicas,
    }
    ResourceQuota("core.v1.ResourceQuota") at ("", "resourcequotas") { spec: at = spec }
    Service("core.v1.Service") at ("", "services") {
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
    ServiceCidr("networking.v1.ServiceCIDR") at ("networking.k8s.io", "servicecidrs") { cidrs: items = spec.cidrs }
    StatefulSet("apps.v1.StatefulSet") at ("apps", "statefulsets") {
        min_ready_seconds: int = spec.minReadySeconds,
        ordinals_start: int = spec.ordinals.start,
        when_deleted: text_or_empty = spec.persistentVolumeClaimRetentionPolicy.whenDeleted,
        when_scaled: text_or_empty = spec.persistentVolumeClaimRetentionPolicy.whenScaled,
        pod_management_policy: text_or_empty = spec.podManagementPolicy,
        replicas: int = spec.replicas,
        selector_match_labels: map = spec.selector.matchLabels,
        service_name: text_or_empty = spec.serviceName,
        max_unavailable: get = spec.updateStrategy.rollingUpdate.maxUnavailable,
        partition: int = spec.updateStrategy.rollingUpdate.partition,
        update_strategy_type: text_or_empty = spec.updateStrategy.type,
        volume_claim_templates: items = spec.volumeClaimTemplates,
        status: get = status,
        status_current_revision: text_or_empty = status.currentRevision,
        status_observed_generation: int = status.observedGeneration,
    }
    StorageClass("storage.v1.StorageClass") at ("storage.k8s.io", "storageclasses") {
        mount_options: get = mountOptions,
        reclaim_policy: text = reclaimPolicy,
    }
    Workload("quilt.v1.Workload") at ("quilt.sh", "workloads") {
        replicas: int = spec.replicas,
        status: get = status,
        status_slots: items = status.slots,
    }
}

#[cfg(test)]
impl<'a> Pod<'a> {
    pub(crate) const fn for_test(pod: &'a Value) -> Self {
        Self(pod)
    }
}
