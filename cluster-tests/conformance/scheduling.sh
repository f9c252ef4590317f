# shellcheck shell=bash

limit_ranges_are_listed_patched_and_deleted_in_one_namespace() {
    local spec='spec: {limits: [{type: Container, min: {cpu: 50m}, max: {cpu: 500m}}]}' owner=$ns other=$ns-other
    create "namespaces/$other"
    ns=$other create limitranges/limits "$spec"
    create limitranges/limits "$spec"
    everywhere=true get "limitranges?$mine" 'count == 2'
    patch limitranges/limits '{metadata: {labels: {patched: "yes"}}, spec: {limits: [{type: "Container", min: {cpu: "9m"}}]}}'
    check '.metadata.labels.patched == "yes", [.spec.limits[].min] == [{cpu: "9m"}]'
    delete "limitranges?$mine"
    everywhere=true await "limitranges?$mine" '[.items[].metadata.namespace] == [env.other]'
}

# _offer AMOUNT
_offer() { patch nodes/host-1/status "{\"example.com/seat\": $1} | {status: {capacity: ., allocatable: .}}" merge; }

_withdraw() { _offer null; }

a_preempted_pod_has_the_condition_of_a_disruption() { # alone
    local seat='resources: {limits: {example.com/seat: 1}}'
    undo=_withdraw
    _offer '"1"'
    create "priorityclasses/$ns-low" 'value: 1'
    create "priorityclasses/$ns-high" 'value: 1000'
    metadata='finalizers: [example.com/hold]' pod victim '' "$seat" "priorityClassName: $ns-low"
    ready victim
    pod winner '' "$seat" "priorityClassName: $ns-high"
    await pods/victim '.metadata.deletionTimestamp != null'
    check 'condition("DisruptionTarget") | .status == "True", .reason == "PreemptionByScheduler"'
    patch pods/victim '{metadata: {finalizers: null}}' merge
    gone pods/victim
    ready winner
}
