# Autoscalers that follow metrics. Upstream evaluates one every 2 s here, and quiltd every 15 s, so each result is a stable one.
# A Deployment that is paused from its creation has no ReplicaSet. Its Pods are made by hand, and stay when it is scaled.
.requests: &requests {requests: {cpu: 1, memory: 64Mi}}
.main: &main {containers: [{resources: *requests}]}
.deployment: &deployment {kind: Deployment, name: web, spec: {replicas: 2, template: {spec: *main}}}
.paused: &paused {kind: Deployment, name: web, spec: {replicas: 3, paused: true}}
.pod: &pod {kind: Pod, labels: {app: web}, spec: *main}
.web: &web {apiVersion: apps/v1, kind: Deployment, name: web}
.scaler: &scaler {apiVersion: autoscaling/v2, kind: HorizontalPodAutoscaler, name: web}
.cpu: &cpu {type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}}
.rps: &rps {type: Pods, pods: {metric: {name: rps}, target: {type: AverageValue, averageValue: 10}}}
.queue: &queue {type: External, external: {metric: {name: queue}, target: {type: Value, value: 10}}}
.range: &range {scaleTargetRef: *web, maxReplicas: 20}
.at-once: &at-once {scaleUp: {policies: [{type: Pods, value: 100, periodSeconds: 1}]}, scaleDown: {stabilizationWindowSeconds: 0}}
.three-pods: &three-pods {create: [*paused, {<<: *pod, name: a}, {<<: *pod, name: b}, {<<: *pod, name: c}], hit: true}

cpu-up-and-down:
  long: true
  steps:
  - {create: *deployment, hit: true}
  - measure: {of: Pod, metric: cpu, value: 1}
  - {create: {<<: *scaler, spec: {<<: *range, metrics: [*cpu]}}, until: HorizontalPodAutoscaler status.currentReplicas=4}
  - measure: {of: Pod, metric: cpu, value: 0.1}
    until: HorizontalPodAutoscaler status.conditions.AbleToScale.reason=ScaleDownStabilized
  - patch: HorizontalPodAutoscaler web
    with: {spec: {behavior: {scaleDown: {stabilizationWindowSeconds: 0}}}}
    until: HorizontalPodAutoscaler status.currentReplicas=1

version-1:
  long: true
  steps:
  - *three-pods
  - measure: {of: Pod, metric: cpu, value: 0.9}
  - create: {<<: *scaler, apiVersion: autoscaling/v1, spec: *range}
    until: HorizontalPodAutoscaler status.currentReplicas=4
  - {patch: HorizontalPodAutoscaler web, with: {spec: {metrics: [*cpu]}}, until: HorizontalPodAutoscaler status.currentReplicas=6}

resources:
  long: true
  steps:
  - create:
    - *paused
    - {<<: *pod, name: a, spec: &two {containers: [{resources: *requests}], initContainers: [{name: side, restartPolicy: Always, resources: *requests}, {}]}}
    - {<<: *pod, name: b, spec: *two}
    hit: true
  - measure:
    - {of: Pod, metric: cpu, value: 0.2}
    - {of: Pod, metric: cpu, value: 1.5, container: side}
    - {of: Pod a, metric: memory, value: 134217728}
    - {of: Pod b, metric: memory, value: 67108864, container: side}
  - {create: {<<: *scaler, spec: {<<: *range, metrics: [*cpu], behavior: *at-once}}, until: HorizontalPodAutoscaler status.currentReplicas=4}
  - patch: HorizontalPodAutoscaler web
    with: {spec: {metrics: [{type: ContainerResource, containerResource: {name: cpu, container: side, target: {type: Utilization, averageUtilization: 50}}}]}}
    until: HorizontalPodAutoscaler status.currentReplicas=6
  - patch: HorizontalPodAutoscaler web
    with:
      spec:
        metrics:
        - {type: Resource, resource: {name: memory, target: {type: AverageValue, averageValue: 24Mi}}}
        - {type: Resource, resource: {name: memory, target: {type: Utilization, averageUtilization: 100}}}
        - {type: Resource, resource: {name: cpu, target: {type: AverageValue, averageValue: 1}}}
        - {type: ContainerResource, containerResource: {name: memory, container: main, target: {type: AverageValue, averageValue: 1Gi}}}
    until: HorizontalPodAutoscaler status.currentReplicas=8
  - {measure: [{of: Pod a, metric: memory, value: 1024}, {of: Pod b, metric: memory, value: 2048}], wait: 3}

requests:
  long: true
  steps:
  - create:
    - *paused
    - {<<: *pod, name: a, spec: {resources: {requests: {cpu: 2}}, containers: [{}]}}
    - {<<: *pod, name: b}
    - {<<: *pod, name: bare, spec: {}}
    hit: true
  - measure: {of: Pod, metric: cpu, value: 1.5}
  - {create: {<<: *scaler, spec: {<<: *range, metrics: [*cpu]}}, until: HorizontalPodAutoscaler status.conditions.ScalingActive.status=False}
  - {delete: Pod bare, until: HorizontalPodAutoscaler status.currentReplicas=4}

missing-container:
  long: true
  steps:
  - create: [*paused, {<<: *pod, name: a, spec: {containers: [{resources: *requests}, {name: side, resources: *requests}]}}, {<<: *pod, name: b}]
    hit: true
  - measure: [{of: Pod, metric: cpu, value: 0.1}, {of: Pod a, metric: cpu, value: 3, container: side}]
  - create:
      <<: *scaler
      spec: {<<: *range, metrics: [{type: ContainerResource, containerResource: {name: cpu, container: side, target: {type: Utilization, averageUtilization: 50}}}]}
    wait: 18
  - patch: HorizontalPodAutoscaler web
    with: {spec: {metrics: [{type: ContainerResource, containerResource: {name: cpu, container: side, target: {type: AverageValue, averageValue: 500m}}}]}}
    wait: 18

pods-without-values:
  long: true
  steps:
  - create:
    - {<<: *paused, spec: {replicas: 4, paused: true}}
    - {<<: *pod, name: a}
    - {<<: *pod, name: b}
    - {<<: *pod, name: silent}
    - {<<: *pod, name: starting, spec: {containers: [{image: unready, resources: *requests}]}}
    - {<<: *pod, name: failed, spec: {restartPolicy: Never, containers: [{image: fail, resources: *requests}]}}
    - {<<: *pod, name: leaving, spec: {terminationGracePeriodSeconds: 900, containers: [{image: linger, resources: *requests}]}}
    hit: true
  - {delete: Pod leaving}
  - measure: [&busy {of: Pod metadata.name!=silent, metric: cpu, value: 4}, &ready {of: Pod ready live metadata.name!=silent, metric: cpu, value: 0.7}]
  - {create: {<<: *scaler, spec: {<<: *range, metrics: [*cpu], behavior: *at-once}}, until: HorizontalPodAutoscaler status.currentReplicas=4}
  - {measure: [*busy, {<<: *ready, value: 1.5}], until: HorizontalPodAutoscaler status.currentReplicas=6}
  - {measure: {<<: *ready, value: 0.1}, wait: 3}
  - {measure: [*busy, {<<: *ready, value: 0.1}], until: HorizontalPodAutoscaler status.currentReplicas=3}
  - {measure: {of: Pod starting, metric: cpu, value: 1}, until: HorizontalPodAutoscaler status.conditions.ScalingActive.status=False}

# An old Pod that is not ready counts, unless it has never been ready.
old-unready-pods:
  long: true
  steps:
  - create:
    - *paused
    - <<: *pod
      name: once-ready
      spec: &bound {<<: *main, nodeName: $NS-a}
      status: {phase: Running, startTime: "2020-01-01T00:00:00Z", conditions: [{type: Ready, status: "False", lastTransitionTime: "2020-01-01T01:00:00Z"}]}
    - <<: *pod
      name: never-ready
      spec: *bound
      status: {phase: Running, startTime: "2020-01-01T00:00:00Z", conditions: [{type: Ready, status: "False", lastTransitionTime: "2020-01-01T00:00:10Z"}]}
    - {<<: *pod, name: without-condition, spec: *bound, status: {phase: Running, startTime: "2020-01-01T00:00:00Z"}}
    hit: true
  - measure: [{of: Pod, metric: cpu, value: 9}, {of: Pod once-ready, metric: cpu, value: 2.5}]
  - {create: {<<: *scaler, spec: {<<: *range, metrics: [*cpu]}}, until: HorizontalPodAutoscaler status.currentReplicas=5}

# The gate can wait for this one, because the replicas are right from the beginning.
adapters:
  steps:
  - {<<: *three-pods, rest: false, until: Pod ready, count: 3}
  - measure:
    - {of: Pod, metric: rps, value: 10.5, selector: verb=get}
    - {of: Deployment web, metric: hits, value: 7}
    - {of: Namespace $NS, metric: hits, value: 1, selector: "code in (200,404)"}
    - {metric: queue, value: 1, selector: topic=a}
    - {metric: queue, value: 2.25, selector: topic=a}
    rest: false
  - create:
      <<: *scaler
      spec:
        <<: *range
        metrics:
        - {type: Pods, pods: {metric: {name: rps, selector: {matchLabels: {verb: get}}}, target: {type: AverageValue, averageValue: 10}}}
        - {type: Object, object: {describedObject: *web, metric: {name: hits}, target: {type: Value, value: 10}}}
        - type: Object
          object:
            describedObject: {apiVersion: v1, kind: Namespace, name: other}
            metric: {name: hits, selector: {matchExpressions: [{key: code, operator: In, values: ["404", "200"]}]}}
            target: {type: Value, value: 10}
        - {type: External, external: {metric: {name: queue, selector: {matchLabels: {topic: a}}}, target: {type: Value, value: 10}}}
    until: HorizontalPodAutoscaler status.conditions.ScalingActive.status=True

pods-metric:
  long: true
  steps:
  - create:
    - *paused
    - {<<: *pod, name: a}
    - {<<: *pod, name: unready, spec: {containers: [{image: unready}]}}
    - {<<: *pod, name: pending, spec: {containers: [{image: pending}]}}
    - {<<: *pod, name: silent}
    - {kind: Pod, name: foreign}
    hit: true
  - measure: [{of: Pod metadata.name!=silent metadata.name!=foreign, metric: rps, value: 30}, {of: Pod foreign, metric: rps, value: 900}]
  - {create: {<<: *scaler, spec: {<<: *range, metrics: [*rps], behavior: *at-once}}, until: HorizontalPodAutoscaler status.currentReplicas=6}
  - {measure: {of: Pod metadata.name!=silent, metric: rps, value: 2}, until: HorizontalPodAutoscaler status.currentReplicas=2}
  - {measure: {of: Pod metadata.name!=silent, metric: rps, value: 10}, wait: 18}
  - {measure: [], until: HorizontalPodAutoscaler status.conditions.ScalingActive.status=False}

average-of-a-total:
  long: true
  steps:
  - {create: [*deployment, {kind: Ingress, name: front, spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}}], hit: true}
  - measure: [{metric: queue, value: 31}, {of: Ingress front, metric: hits, value: 10}]
  - create:
      <<: *scaler
      spec:
        <<: *range
        behavior: *at-once
        metrics:
        - {type: External, external: {metric: {name: queue}, target: {type: AverageValue, averageValue: 10}}}
        - {type: Object, object: {describedObject: {apiVersion: networking.k8s.io/v1, kind: Ingress, name: front}, metric: {name: hits}, target: {type: AverageValue, averageValue: 10}}}
    until: HorizontalPodAutoscaler status.currentReplicas=4
  - {measure: [{metric: queue, value: 31}, {of: Ingress front, metric: hits, value: 50}], until: HorizontalPodAutoscaler status.currentReplicas=5}
  - {measure: [{metric: queue, value: 0}, {of: Ingress front, metric: hits, value: 0}], until: HorizontalPodAutoscaler status.currentReplicas=1}

target-without-pods:
  long: true
  steps:
  - {create: *paused, hit: true}
  - measure: {metric: queue, value: 10}
  - {create: {<<: *scaler, spec: {<<: *range, metrics: [*queue], behavior: *at-once}}, wait: 3}
  - {measure: {metric: queue, value: 50}, until: HorizontalPodAutoscaler status.conditions.ScalingActive.status=False}
  - patch: HorizontalPodAutoscaler web
    with: {spec: {metrics: [{type: External, external: {metric: {name: queue}, target: {type: AverageValue, averageValue: 10}}}]}}
    until: HorizontalPodAutoscaler status.currentReplicas=5

only-ready-pods-share-a-total:
  long: true
  steps:
  - {create: [*paused, {<<: *pod, name: a}, {<<: *pod, name: b}, {<<: *pod, name: c, spec: {containers: [{image: unready}]}}], hit: true}
  - measure: {metric: queue, value: 25}
  - {create: {<<: *scaler, spec: {<<: *range, metrics: [*queue], behavior: *at-once}}, until: HorizontalPodAutoscaler status.currentReplicas=5}
  - {unready: Pod, until: HorizontalPodAutoscaler status.currentReplicas=1}

one-metric-fails:
  long: true
  steps:
  - *three-pods
  - measure: {metric: queue, value: 20}
  - create: {<<: *scaler, spec: {<<: *range, metrics: [*rps, *queue], behavior: *at-once}}
    until: HorizontalPodAutoscaler status.currentReplicas=6
  - {measure: {metric: queue, value: 1}, until: HorizontalPodAutoscaler status.conditions.ScalingActive.status=False}
  - {measure: [{metric: queue, value: 1}, {of: Pod, metric: rps, value: 5}], until: HorizontalPodAutoscaler status.currentReplicas=2}

tolerance:
  long: true
  steps:
  - *three-pods
  - measure: {metric: queue, value: 10.9}
  - {create: {<<: *scaler, spec: {<<: *range, metrics: [*queue], behavior: *at-once}}, wait: 3}
  - {patch: HorizontalPodAutoscaler web, with: {spec: {behavior: {scaleUp: {tolerance: 50m}}}}, until: HorizontalPodAutoscaler status.currentReplicas=4}
  - {patch: HorizontalPodAutoscaler web, with: {spec: {behavior: {scaleDown: {tolerance: 500m}}}}, wait: 3, rest: false}
  - {measure: {metric: queue, value: 6}, wait: 3}
  - {measure: {metric: queue, value: 4}, until: HorizontalPodAutoscaler status.currentReplicas=2}

policies-up:
  long: true
  steps:
  - *three-pods
  - measure: {metric: queue, value: 100}
  - create:
      <<: *scaler
      spec:
        <<: *range
        metrics: [*queue]
        behavior: {scaleUp: {selectPolicy: Disabled, policies: [{type: Pods, value: 1, periodSeconds: 1800}, {type: Percent, value: 50, periodSeconds: 1800}]}}
    wait: 3
  - {patch: HorizontalPodAutoscaler web, with: {spec: {behavior: {scaleUp: {selectPolicy: Min}}}}, until: HorizontalPodAutoscaler status.currentReplicas=4}
  - {patch: HorizontalPodAutoscaler web, with: {spec: {behavior: {scaleUp: {selectPolicy: Max}}}}, until: HorizontalPodAutoscaler status.currentReplicas=5}
  - {patch: HorizontalPodAutoscaler web, with: {spec: {maxReplicas: 5}}, wait: 3}

policies-down:
  long: true
  steps:
  - {create: [{<<: *paused, spec: {replicas: 11, paused: true}}, {<<: *pod, name: a}], hit: true}
  - measure: {metric: queue, value: 1}
  - create:
      <<: *scaler
      spec:
        <<: *range
        minReplicas: 2
        metrics: [*queue]
        behavior:
          scaleDown:
            stabilizationWindowSeconds: 0
            selectPolicy: Disabled
            policies: [{type: Pods, value: 1, periodSeconds: 1800}, {type: Percent, value: 50, periodSeconds: 1800}]
    wait: 3
  - {patch: HorizontalPodAutoscaler web, with: {spec: {behavior: {scaleDown: {selectPolicy: Min}}}}, until: HorizontalPodAutoscaler status.currentReplicas=10}
  - {patch: HorizontalPodAutoscaler web, with: {spec: {behavior: {scaleDown: {selectPolicy: Max}}}}, until: HorizontalPodAutoscaler status.currentReplicas=5}
  - {patch: HorizontalPodAutoscaler web, with: {spec: {minReplicas: 5}}, wait: 3}

period-ends:
  long: true
  steps:
  - *three-pods
  - measure: {metric: queue, value: 16}
  - create: {<<: *scaler, spec: {<<: *range, metrics: [*queue], behavior: {scaleUp: {policies: [{type: Pods, value: 1, periodSeconds: 40}]}}}}
    until: HorizontalPodAutoscaler status.currentReplicas=5
    notBefore: 40

without-behavior:
  long: true
  steps:
  - {create: [{<<: *paused, spec: {replicas: 1, paused: true}}, {<<: *pod, name: a}], hit: true}
  - measure: {metric: queue, value: 1000}
  - create: {<<: *scaler, spec: {<<: *range, maxReplicas: 10, metrics: [*queue]}}
    until: HorizontalPodAutoscaler status.currentReplicas=4 status.desiredReplicas=8 status.conditions.ScalingLimited.reason=ScaleUpLimit
    rest: false
  - until: HorizontalPodAutoscaler status.currentReplicas=10
  - {measure: {metric: queue, value: 0}, until: HorizontalPodAutoscaler status.conditions.AbleToScale.reason=ScaleDownStabilized}

windows:
  long: true
  steps:
  - *three-pods
  - measure: {metric: queue, value: 20}
  - create:
      <<: *scaler
      spec: {<<: *range, metrics: [*queue], behavior: {scaleUp: {stabilizationWindowSeconds: 1800}, scaleDown: {stabilizationWindowSeconds: 40}}}
    until: HorizontalPodAutoscaler status.conditions.AbleToScale.reason=ScaleUpStabilized
  - {measure: {metric: queue, value: 5}, until: HorizontalPodAutoscaler status.currentReplicas=2, notBefore: 20}

two-autoscalers:
  long: true
  steps:
  - *three-pods
  - measure: {metric: queue, value: 10}
  - {create: {<<: *scaler, spec: {<<: *range, metrics: [*queue]}}, until: HorizontalPodAutoscaler status.conditions.ScalingActive.status=True}
  - create: {<<: *scaler, name: rival, spec: {<<: *range, metrics: [*queue]}}
    until: HorizontalPodAutoscaler status.conditions.ScalingActive.reason=AmbiguousSelector
    count: 2
  - {delete: HorizontalPodAutoscaler rival, until: HorizontalPodAutoscaler status.conditions.ScalingActive.status=True}

custom-target:
  long: true
  steps:
  - create:
      kind: CustomResourceDefinition
      spec:
        names: {kind: Database}
        versions: [{subresources: {scale: {specReplicasPath: .spec.instances, statusReplicasPath: .status.instances, labelSelectorPath: .spec.pods}}}]
    # Upstream learns of a new kind within 30 s.
    wait: 35
  - {create: [{kind: Database, name: db, spec: {instances: 1}}, {<<: *pod, name: a}], hit: true}
  - measure: {of: Database db, metric: hits, value: 30}
  - create:
      <<: *scaler
      spec:
        scaleTargetRef: &db {apiVersion: $NS.example/v1, kind: Database, name: db}
        maxReplicas: 9
        metrics: [{type: Object, object: {describedObject: *db, metric: {name: hits}, target: {type: Value, value: 10}}}]
    until: HorizontalPodAutoscaler status.conditions.ScalingActive.reason=InvalidSelector
  - {patch: Database db, with: {spec: {pods: app=web}}, until: HorizontalPodAutoscaler status.currentReplicas=3}

upper-case-external:
  long: true
  steps:
  - *three-pods
  - measure: {metric: queuelength, value: 20}
  - create: {<<: *scaler, spec: {<<: *range, behavior: *at-once, metrics: [{type: External, external: {metric: {name: QueueLength}, target: {type: Value, value: 10}}}]}}
    wait: 20

object-with-two-values:
  long: true
  steps:
  - *three-pods
  - measure: [{of: Deployment web, metric: hits, value: 2}, {of: Deployment web, metric: hits, value: 50}]
  - create: {<<: *scaler, spec: {<<: *range, behavior: *at-once, metrics: [{type: Object, object: {describedObject: *web, metric: {name: hits}, target: {type: Value, value: 10}}}]}}
    wait: 20

huge-value:
  long: true
  steps:
  - *three-pods
  - measure: {metric: queue, value: 1.0e+15}
  - {create: {<<: *scaler, spec: {<<: *range, behavior: *at-once, metrics: [*queue]}}, wait: 20}

behavior-added-later:
  long: true
  steps:
  - *three-pods
  - measure: {metric: queue, value: 20}
  - {create: {<<: *scaler, spec: {<<: *range, metrics: [*queue]}}, until: HorizontalPodAutoscaler status.currentReplicas=6}
  - {patch: HorizontalPodAutoscaler web, with: {spec: {behavior: {scaleUp: {policies: [{type: Pods, value: 2, periodSeconds: 1800}]}}}}, wait: 3}
  - {measure: {metric: queue, value: 50}, wait: 33}

rival-loses-its-target:
  long: true
  steps:
  - *three-pods
  - measure: {metric: queue, value: 10}
  - {create: {<<: *scaler, spec: {<<: *range, metrics: [*queue]}}, until: HorizontalPodAutoscaler status.conditions.ScalingActive.status=True}
  - create: {<<: *scaler, name: rival, spec: {<<: *range, metrics: [*queue]}}
    until: HorizontalPodAutoscaler status.conditions.ScalingActive.reason=AmbiguousSelector
    count: 2
  - {patch: HorizontalPodAutoscaler rival, with: {spec: {scaleTargetRef: {name: none}}}, wait: 20}

terminating-pod-shares-a-total:
  long: true
  steps:
  - create: [*paused, {<<: *pod, name: a}, {<<: *pod, name: leaving, spec: {terminationGracePeriodSeconds: 900, containers: [{image: linger}]}}]
    hit: true
  - delete: Pod leaving
  - measure: {metric: queue, value: 30}
  - {create: {<<: *scaler, spec: {<<: *range, metrics: [*queue], behavior: *at-once}}, wait: 20}

edge-of-the-tolerance:
  long: true
  steps:
  - *three-pods
  - measure: {metric: queue, value: 11}
  - {create: {<<: *scaler, spec: {<<: *range, metrics: [*queue], behavior: *at-once}}, wait: 3}
  - {patch: HorizontalPodAutoscaler web, with: {spec: {behavior: {scaleUp: {tolerance: 0}}}}, wait: 18}

succeeded-pod:
  long: true
  steps:
  - create:
    - {<<: *paused, spec: {replicas: 4, paused: true}}
    - {<<: *pod, name: a}
    - {<<: *pod, name: done, spec: {restartPolicy: Never, containers: [{image: succeed, resources: *requests}]}}
    hit: true
  - measure: {of: Pod a, metric: rps, value: 1}
  - {create: {<<: *scaler, spec: {<<: *range, metrics: [*rps], behavior: *at-once}}, wait: 20}

pod-level-memory-only:
  long: true
  steps:
  - create: [*paused, {<<: *pod, name: a, spec: {resources: {requests: {memory: 1Gi}}, containers: [{resources: *requests}, {name: side}], initContainers: [{resources: {requests: {cpu: 2}}}]}}]
    hit: true
  - measure: {of: Pod, metric: cpu, value: 5}
  - {create: {<<: *scaler, spec: {<<: *range, metrics: [*cpu], behavior: *at-once}}, wait: 20}

other-resource-and-zero-request:
  long: true
  steps:
  - create: [*paused, {<<: *pod, name: a, spec: {containers: [{resources: {requests: {cpu: 0}}}]}}]
    hit: true
  - measure: {of: Pod, metric: cpu, value: 1}
  - {create: {<<: *scaler, spec: {<<: *range, metrics: [*cpu]}}, wait: 3}
  - {patch: HorizontalPodAutoscaler web, with: {spec: {metrics: [{type: Resource, resource: {name: ephemeral-storage, target: {type: AverageValue, averageValue: 1}}}]}}, wait: 3}

replicaset-target:
  long: true
  steps:
  - {create: {kind: ReplicaSet, name: web, spec: {replicas: 1}}, hit: true}
  - measure: {metric: queue, value: 30}
  - create: {<<: *scaler, spec: {maxReplicas: 5, scaleTargetRef: {<<: *web, kind: ReplicaSet}, metrics: [{type: External, external: {metric: {name: queue}, target: {type: AverageValue, averageValue: 10}}}]}}
    until: HorizontalPodAutoscaler status.currentReplicas=3
