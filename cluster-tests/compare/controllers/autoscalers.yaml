# Autoscalers without metrics, which rest once they have failed to read them. `metrics.yaml` has those with metrics.
.web: &web {apiVersion: apps/v1, kind: Deployment, name: web}
.scaler: &scaler {apiVersion: autoscaling/v2, kind: HorizontalPodAutoscaler}

range:
  long: true
  steps:
  - create: [{kind: Deployment, name: web, spec: {replicas: 1}}, {kind: StatefulSet, name: db, spec: {replicas: 2}}]
    hit: true
  - create: {<<: *scaler, name: web, spec: {scaleTargetRef: {<<: *web, apiVersion: apps/v1beta1}, minReplicas: 2, maxReplicas: 3}}
    until: HorizontalPodAutoscaler web status.conditions.ScalingActive.status=False
  - create: {<<: *scaler, name: db, spec: {scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: db}, maxReplicas: 1}}
    until: HorizontalPodAutoscaler db status.conditions.ScalingActive.status=False

# While a change of the scale is refused, upstream rewrites the time of its condition and never rests.
refused-scale:
  long: true
  steps:
  - {create: {kind: Deployment, name: web, spec: {replicas: 1}}, hit: true}
  - webhook: [{answer: refuse, resource: deployments/scale}]
  - create: {<<: *scaler, name: web, spec: {scaleTargetRef: *web, minReplicas: 2, maxReplicas: 3}}
    until: HorizontalPodAutoscaler web status.conditions.AbleToScale.reason=FailedUpdateScale status.currentReplicas=1 status.lastScaleTime=
    rest: false
  - {webhook: [], until: HorizontalPodAutoscaler web status.conditions.ScalingActive.status=False}

below-the-minimum:
  steps:
  - {create: {kind: ReplicationController, name: web, spec: {replicas: 1}}, hit: true}
  - create: {<<: *scaler, name: web, spec: {scaleTargetRef: {apiVersion: v1, kind: ReplicationController, name: web}, minReplicas: 2, maxReplicas: 3}}
    until: Pod ready
    count: 2
    rest: false
  # A new spec is evaluated without waiting for the interval.
  - patch: HorizontalPodAutoscaler web
    with: {spec: {maxReplicas: 4}}
    until: HorizontalPodAutoscaler web status.conditions.ScalingActive.status=False

nothing-to-scale:
  steps:
  - create: [{kind: Deployment, name: web, spec: {replicas: 0}}, {kind: Deployment, name: idle, spec: {replicas: 1}}]
  - create:
    - {<<: *scaler, name: zero, spec: {scaleTargetRef: *web, maxReplicas: 3}}
    - {<<: *scaler, name: missing, spec: {scaleTargetRef: {<<: *web, name: none}, maxReplicas: 3}}
    - {<<: *scaler, name: unknown, spec: {scaleTargetRef: {<<: *web, kind: Thing}, maxReplicas: 3}}
    - <<: *scaler
      name: no-metrics
      spec:
        scaleTargetRef: {<<: *web, name: idle}
        maxReplicas: 3
        metrics:
        - {type: Pods, pods: {metric: {name: rps}, target: {type: AverageValue, averageValue: 1}}}
        - {type: Object, object: {describedObject: *web, metric: {name: rps}, target: {type: Value, value: 1}}}
        - {type: External, external: {metric: {name: queue}, target: {type: Value, value: 1}}}
        - {type: ContainerResource, containerResource: {name: cpu, container: main, target: {type: AverageValue, averageValue: 1}}}
    until: HorizontalPodAutoscaler status.conditions.AbleToScale.status=*e
    count: 4
