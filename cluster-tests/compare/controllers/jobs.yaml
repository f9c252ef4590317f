.sum: &sum {kind: Job, name: sum}
.lingering: &lingering {spec: {terminationGracePeriodSeconds: 600, containers: [{image: linger}]}}

completions:
  steps:
  - create: {<<: *sum, spec: {completions: 3, parallelism: 2}}
  - {succeed: Pod ready first, hit: true}
  - succeed: Pod ready
  - {patch: Job sum, with: {spec: {ttlSecondsAfterFinished: 0}}, hit: true}

work-queue:
  steps:
  - create: [{<<: *sum, spec: {parallelism: 3}}, {kind: Job, name: other, spec: {managedBy: a.example/queue}}]
  - {patch: Job sum, with: {spec: {parallelism: 2}}, hit: true}
  - succeed: Pod ready first
  - fail: Pod ready

back-off:
  steps:
  - create: {<<: *sum, spec: {backoffLimit: 1}}
  - {evict: Pod sum-*, until: Job sum status.failed=1 status.ready=1, notBefore: 8}
  - fail: Pod ready

suspension:
  steps:
  - create: {<<: *sum, spec: {suspend: true, parallelism: 2, template: *lingering}}
  - {patch: Job sum, with: {spec: {suspend: false}}, hit: true}
  - {patch: Job sum, with: {spec: {suspend: true}}}
  - release: Pod terminating

deadline:
  steps:
  - create: {<<: *sum, spec: {parallelism: 2, template: *lingering}}
  - {patch: Job sum, with: {spec: {activeDeadlineSeconds: 1}}, hit: true}
  - release: Pod terminating

restarts:
  steps:
  - create: {<<: *sum, spec: {backoffLimit: 2, template: {spec: {restartPolicy: OnFailure}}}}
  - {ready: Pod sum-*, restarts: 1}
  - {ready: Pod sum-*, restarts: 2}

failure-policy:
  steps:
  - create:
      <<: *sum
      spec:
        backoffLimit: 0
        template: *lingering
        podFailurePolicy:
          rules:
          - {action: Ignore, onPodConditions: [{type: DisruptionTarget}]}
          - {action: FailJob, onExitCodes: {containerName: main, operator: In, values: [42]}}
  - evict: Pod sum-*
  - {release: Pod terminating, until: Pod ready live}
  - {fail: Pod ready, exitCode: 42}

indexes:
  steps:
  - create: {<<: *sum, spec: {completionMode: Indexed, completions: 4, parallelism: 4, successPolicy: {rules: [{succeededIndexes: "0,1"}]}}}
  - {succeed: Pod sum-1-*, hit: true}
  - {patch: Job sum, with: {spec: {completions: 3, parallelism: 3}}}
  - succeed: Pod sum-0-*

limit-per-index:
  steps:
  - create:
      <<: *sum
      spec:
        completionMode: Indexed
        completions: 3
        parallelism: 3
        backoffLimitPerIndex: 1
        maxFailedIndexes: 1
        podFailurePolicy: {rules: [{action: FailIndex, onExitCodes: {operator: NotIn, values: [1]}}]}
  - {fail: Pod sum-0-*, exitCode: 42, hit: true}
  - {fail: Pod sum-1-*, exitCode: 1, until: Job sum status.failed=2 status.ready=2, notBefore: 8}
  - {fail: Pod sum-1-* ready, exitCode: 1}

deletion:
  steps:
  - create:
    - {kind: Job, name: back, spec: {template: *lingering}}
    - {kind: Job, name: fore, spec: {template: *lingering}}
    - {kind: Job, name: kept, spec: {manualSelector: true, selector: {matchLabels: {app: kept}}}}
  - {delete: Job back, with: {propagationPolicy: Background}, hit: true}
  - {delete: Job kept, with: {propagationPolicy: Orphan}}
  - create: {kind: Job, name: kept, spec: {manualSelector: true, selector: {matchLabels: {app: kept}}}}
  - {patch: Pod kept-*, with: {metadata: {labels: {app: other}}}}
  - {delete: Job fore, with: {propagationPolicy: Foreground}, until: Pod fore-* terminating, rest: false}
  - release: Pod terminating

refused-status:
  steps:
  - create: {<<: *sum, spec: {completions: 2}}
  - webhook: [{answer: refuse, resource: jobs/status}]
  - succeed: Pod ready
  - webhook: []

nothing-to-run:
  steps:
  - create:
    - {kind: Job, name: none, spec: {completions: 0}}
    - {kind: Job, name: late, spec: {activeDeadlineSeconds: 0}}
    - {<<: *sum, spec: {parallelism: 0}}
  - {patch: Job sum, with: {spec: {parallelism: 1}}}

enough-successes:
  steps:
  - create:
      <<: *sum
      spec:
        completionMode: Indexed
        completions: 4
        parallelism: 4
        template: *lingering
        successPolicy: {rules: [{succeededIndexes: 1-3, succeededCount: 2}]}
  - succeed: Pod sum-0-*
  - succeed: Pod sum-1-*
  - {succeed: Pod sum-3-*, hit: true}
  - release: Pod terminating

failed-init-container:
  steps:
  - create:
      kind: Job
      name: sum
      spec:
        template: {spec: {initContainers: [{name: init, image: v1}], containers: [{image: pending}]}}
        podFailurePolicy: {rules: [{action: FailJob, onExitCodes: {containerName: init, operator: NotIn, values: [1]}}]}
  - patch: Pod/status sum-*
    with: {status: {phase: Failed, initContainerStatuses: [{name: init, image: v1, imageID: "", ready: false, restartCount: 0, state: {terminated: {exitCode: 7}}}]}}
    wait: 2
