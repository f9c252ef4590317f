# shellcheck shell=bash

# _start RESOURCE REPLICAS: creates `web`, and waits for its Pods.
_start() {
    workload "$1/web" "replicas: $2"
    await "$1/web" ".status.readyReplicas == $2"
}

_start_daemons() {
    workload daemonsets/web
    await daemonsets/web '.status | .desiredNumberScheduled == 2, .numberReady == 2, .numberAvailable == 2'
    get pods '[.items[].spec.nodeName] | sort == ["host-1", "host-2"]'
}

# ── Scale

_scales() {
    _start "$1" 1
    get "$1/web/scale" '.kind == "Scale", .spec.replicas == 1, .status.replicas == 1'
    replace "$1/web/scale" '.spec.replicas = 2 | del(.metadata.resourceVersion)'
    check '.spec.replicas == 2'
    get "$1/web" '.spec.replicas == 2'
    patch "$1/web/scale" '{spec: {replicas: 0}}'
    get "$1/web" '.spec.replicas == 0'
}

a_deployment_is_scaled_through_its_subresource() { _scales deployments; }

a_replica_set_is_scaled_through_its_subresource() { _scales replicasets; }

a_replication_controller_is_scaled_through_its_subresource() { _scales replicationcontrollers; }

# ── Status

the_status_of_a_deployment_can_be_written() {
    _start deployments 1
    write_conditions deployments/web
}

the_status_of_a_replica_set_can_be_written() {
    _start replicasets 1
    write_conditions replicasets/web
}

the_status_of_a_stateful_set_can_be_written() {
    _start statefulsets 1
    write_conditions statefulsets/web
}

the_status_of_a_daemon_set_can_be_written() {
    _start_daemons
    write_conditions daemonsets/web
}

# ── Changes and collections

a_replica_set_is_replaced_and_patched() {
    _start replicasets 1
    replace replicasets/web '.spec.replicas = 2'
    await replicasets/web '.status.readyReplicas == 2'
    patch replicasets/web '{metadata: {labels: {patched: "yes"}},
        spec: {replicas: 3, template: {spec: {containers: [{name: "main", image: "nginx:1.22"}]}}}}'
    await replicasets/web '.metadata.labels.patched == "yes", .status.readyReplicas == 3, .status.availableReplicas == 3'
    get pods '[.items[].spec.containers[0].image] | sort == ["nginx:1.21", "nginx:1.21", "nginx:1.22"]'
}

replica_sets_are_listed_and_deleted_together() {
    _start replicasets 2
    delete_collection replicasets 1
}

daemon_sets_are_listed_and_deleted_together() {
    _start_daemons
    delete_collection daemonsets 1
}

stateful_sets_are_patched_listed_and_deleted_together() {
    _start statefulsets 1
    patch statefulsets/web '{metadata: {labels: {patched: "yes"}},
        spec: {replicas: 2, template: {spec: {containers: [{name: "main", image: "nginx:1.22"}]}}}}'
    await statefulsets/web '.metadata.labels.patched == "yes", .status.readyReplicas == 2, .status.updatedReplicas == 2'
    get pods '[.items[].spec.containers[0].image] == ["nginx:1.22", "nginx:1.22"]'
    delete_collection statefulsets 1
}

a_daemon_set_goes_on_from_a_revision_that_a_client_made() {
    _start_daemons
    get daemonsets/web
    keep uid .metadata.uid
    everywhere=true get "controllerrevisions?$mine" \
        'count == 1, (.items[0] | .revision == 1, (.metadata.ownerReferences[0] | .kind == "DaemonSet", .uid == env.uid))'
    keep original '.items[0].metadata.name'
    patch "controllerrevisions/$original" '{metadata: {labels: {patched: "yes"}}}'
    check '.metadata.labels.patched == "yes"'
    keep copy '{apiVersion, kind, data, revision: 2, metadata: (.metadata
        | {name: "web-copy", ownerReferences, labels: (.labels | del(.patched) | ."controller-revision-hash" = "copy")})}'
    post controllerrevisions "$copy"
    await controllerrevisions 'count == 2'
    delete "controllerrevisions/$original"
    await controllerrevisions 'names == ["web-copy"]'
    replace controllerrevisions/web-copy '.metadata.labels.updated = "yes"'
    check '.metadata.labels.updated == "yes"'
    patch daemonsets/web '{spec: {template: {spec: {terminationGracePeriodSeconds: 2}}}}'
    await controllerrevisions 'count == 2'
    delete 'controllerrevisions?labelSelector=updated=yes'
    await controllerrevisions '[.items[].revision] == [3]'
}

# ── Disruption budgets

# _budget MINIMUM
_budget() {
    create poddisruptionbudgets/web "spec: {minAvailable: $1, selector: {matchLabels: {app: web}}}"
    _budget_has true
}

# _budget_has CONDITION: the condition is about the status for the present spec.
_budget_has() { await poddisruptionbudgets/web ".status.observedGeneration == .metadata.generation, (.status | $1)"; }

a_budget_is_created_changed_and_deleted() {
    _budget 1%
    replace poddisruptionbudgets/web '.spec.minAvailable = "2%"'
    _budget_has '.observedGeneration == 2'
    check '.spec.minAvailable == "2%"'
    patch poddisruptionbudgets/web '{spec: {minAvailable: "3%"}}' merge
    _budget_has '.observedGeneration == 3'
    check '.spec.minAvailable == "3%"'
    delete poddisruptionbudgets/web
    gone poddisruptionbudgets/web
}

budgets_of_two_namespaces_are_listed_and_deleted_together() {
    local spec='spec: {minAvailable: 1, selector: {matchLabels: {app: web}}}' owner=$ns other=$ns-other
    create "namespaces/$other"
    ns=$other create poddisruptionbudgets/c "$spec"
    create poddisruptionbudgets/a "$spec"
    create poddisruptionbudgets/b "$spec"
    everywhere=true get "poddisruptionbudgets?$mine" 'names == ["a", "b", "c"]'
    get poddisruptionbudgets 'names == ["a", "b"]'
    delete poddisruptionbudgets
    everywhere=true await "poddisruptionbudgets?$mine" 'names == ["c"]'
}

a_budget_counts_the_disruptions_that_it_allows() {
    _budget 1
    for name in a b c; do labels='app: web' pod $name; done
    _budget_has '.disruptionsAllowed == 2, .currentHealthy == 3, .desiredHealthy == 1'
}

the_status_of_a_budget_can_be_written() {
    _budget 1
    labels='app: web' pod a
    _budget_has '.currentHealthy == 1'
    replace poddisruptionbudgets/web/status '.status.disruptedPods.a = (now | todate)'
    _budget_has '.disruptedPods | has("a")'
    patch poddisruptionbudgets/web/status '{status: {disruptedPods: null}}' merge
    get poddisruptionbudgets/web/status '.status.disruptedPods | length == 0'
}

_evict_one() {
    get pods
    keep victim 'first(.items[].metadata | select(.deletionTimestamp == null).name)'
    post "pods/$victim/eviction" "{apiVersion: policy/v1, kind: Eviction, metadata: {name: $victim}}"
    gone "pods/$victim"
}

_is_protected() {
    _budget_has '.currentHealthy == 2, .disruptionsAllowed == 0'
    refused 429 '' _evict_one
    check 'any(.details.causes[]; .reason == "DisruptionBudget")'
}

a_budget_blocks_an_eviction_until_it_allows_one() {
    _budget 2
    _start replicasets 2
    _is_protected
    replace poddisruptionbudgets/web '.spec.minAvailable = 1'
    _budget_has '.disruptionsAllowed == 1'
    _evict_one
    patch poddisruptionbudgets/web '{spec: {minAvailable: null, maxUnavailable: 0}}' merge
    _is_protected
    delete poddisruptionbudgets/web
    gone poddisruptionbudgets/web
    _evict_one
}
