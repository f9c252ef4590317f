# shellcheck shell=bash
# Match conditions of webhooks, and admission policies.

# _configure validating|mutating CONDITIONS: a webhook for ConfigMaps with the label `hooked`.
_configure() {
    local absent="{service: {namespace: $ns, name: hook}}"
    create "$1webhookconfigurations/$ns" "webhooks: [{name: hook.example.com, sideEffects: None, admissionReviewVersions: [v1],
        clientConfig: ${hook:-$absent}, objectSelector: {matchLabels: {hooked: $ns}},
        rules: [{apiGroups: [''], apiVersions: [v1], resources: [configmaps], operations: [CREATE]}], matchConditions: [$2]}]"
}

_stores_conditions() {
    local two='[{name: "a", expression: "object.metadata.name == \"a\""}, {name: "b", expression: "has(object.data)"}]'
    _configure "$1" "{name: a, expression: 'true'}"
    get "$1webhookconfigurations/$ns" '.webhooks[0].matchConditions == [{name: "a", expression: "true"}]'
    replace "$1webhookconfigurations/$ns" ".webhooks[0].matchConditions = $two"
    get "$1webhookconfigurations/$ns" ".webhooks[0].matchConditions == $two"
}

a_validating_webhook_keeps_its_match_conditions() { _stores_conditions validating; }

a_mutating_webhook_keeps_its_match_conditions() { _stores_conditions mutating; }

a_validating_webhook_needs_conditions_that_compile() {
    refused 422 'compilation failed' _configure validating "{name: a, expression: '1 +* ('}"
}

a_mutating_webhook_needs_conditions_that_compile() {
    refused 422 'compilation failed' _configure mutating "{name: a, expression: '1 +* ('}"
}

# _creates REF FIELDS CONDITION
_creates() {
    create "$1" "$2"
    check "$3"
}

a_match_condition_exempts_an_object_from_a_webhook() {
    local labels
    webhook '{allowed: true, patchType: "JSONPatch", patch: ([{op: "add", path: "/data/b", value: "2"}] | tojson | @base64)}'
    _configure mutating "{name: exempt, expression: 'object.metadata.name != \"exempt\"'}"
    labels="hooked: $ns"
    eventually _creates 'configmaps/trial?dryRun=All' "data: {a: '1'}" '.data.b == "2"'
    _creates configmaps/other "data: {a: '1'}" '.data == {a: "1", b: "2"}'
    _creates configmaps/exempt "data: {a: '1'}" '.data == {a: "1"}'
}

_constraints() {
    echo "matchConstraints: {namespaceSelector: {matchLabels: {test: $ns}},
        resourceRules: [{apiGroups: [apps], apiVersions: [v1], resources: [deployments], operations: [CREATE, UPDATE]}]}"
}

# _validate FIELDS
_validate() {
    create "validatingadmissionpolicies/$ns" "spec: {$(_constraints), $1}"
    create "validatingadmissionpolicybindings/$ns" "spec: {policyName: $ns, validationActions: [Deny]}"
}

# _deploy NAME REPLICAS [CONDITION]: a paused Deployment starts no Pod.
_deploy() {
    workload "deployments/$1" "paused: true, replicas: $2"
    check "${3:-.spec.replicas == $2}"
}

a_validating_policy_judges_deployments() {
    _validate "validations: [
        {expression: 'object.spec.replicas > 1', messageExpression: '\"too few: \" + string(object.spec.replicas)'},
        {expression: 'namespaceObject.metadata.name == \"$ns\"'}]"
    eventually refused 422 'too few: 1' _deploy 'one?dryRun=All' 1
    refused 422 'too few: 1' _deploy one 1
    _deploy two 2
    workload replicasets/unmatched 'replicas: 0'
}

a_validating_policy_has_variables() {
    _validate "variables: [{name: size, expression: object.spec.replicas}, {name: odd, expression: 'variables.size % 2 == 1'}],
        validations: [{expression: 'variables.size > 1', message: few}, {expression: variables.odd, message: even}]"
    eventually refused 422 few _deploy 'one?dryRun=All' 1
    refused 422 even _deploy two 2
    _deploy three 3
    workload replicasets/unmatched 'replicas: 0'
}

validating_policies_have_all_operations() {
    exercise validatingadmissionpolicies "spec: {$(_constraints), validations: [{expression: 'object.spec.replicas < 9'}]}" \
        '{spec: {failurePolicy: "Ignore"}}' '{spec: {failurePolicy: "Fail"}}'
    discovered admissionregistration.k8s.io/v1 validatingadmissionpolicies/status
    write_conditions "$first"
    dispose validatingadmissionpolicies
}

bindings_of_validating_policies_have_all_operations() {
    operations validatingadmissionpolicybindings "spec: {policyName: $ns, validationActions: [Deny]}" \
        '{spec: {validationActions: ["Warn"]}}' '{spec: {validationActions: ["Audit"]}}'
}

# _mutation EXPRESSION
_mutation() {
    echo "spec: {$(_constraints), reinvocationPolicy: Never,
        mutations: [{patchType: ApplyConfiguration, applyConfiguration: {expression: '$1'}}]}"
}

# _mutates EXPRESSION CONDITION
_mutates() {
    create "mutatingadmissionpolicies/$ns" "$(_mutation "$1")"
    create "mutatingadmissionpolicybindings/$ns" "spec: {policyName: $ns}"
    eventually _deploy 'web?dryRun=All' 1 "$2"
    _deploy web 1 "$2"
    get deployments/web "$2"
}

a_mutating_policy_changes_the_spec() { _mutates 'Object{spec: Object.spec{replicas: 3}}' '.spec.replicas == 3'; }

a_mutating_policy_adds_an_annotation() {
    _mutates 'Object{metadata: Object.metadata{annotations: {"by": "policy"}}}' '.metadata.annotations.by == "policy"'
}

mutating_policies_have_all_operations() {
    operations mutatingadmissionpolicies "$(_mutation 'Object{spec: Object.spec{replicas: 3}}')" \
        '{spec: {failurePolicy: "Ignore"}}' '{spec: {failurePolicy: "Fail"}}'
}

bindings_of_mutating_policies_have_all_operations() {
    operations mutatingadmissionpolicybindings "spec: {policyName: $ns}" \
        '{spec: {policyName: (env.ns + "-patched")}}' '{spec: {policyName: (env.ns + "-updated")}}'
}
