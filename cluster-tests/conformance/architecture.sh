# shellcheck shell=bash

two_nodes_take_pods_without_tolerations() {
    await nodes '[.items[] | select(condition("Ready").status == "True" and (.spec.unschedulable | not)
        and all(.spec.taints[]?; .effect == "PreferNoSchedule"))] | length >= 2'
}
