# shellcheck shell=bash

# ── Discovery

BUILT_IN='v1/namespaces admissionregistration.k8s.io/v1/validatingwebhookconfigurations
    apiextensions.k8s.io/v1/customresourcedefinitions apiregistration.k8s.io/v1/apiservices apps/v1/deployments
    authentication.k8s.io/v1/tokenreviews authorization.k8s.io/v1/selfsubjectaccessreviews
    autoscaling/v1/horizontalpodautoscalers autoscaling/v2/horizontalpodautoscalers batch/v1/jobs
    certificates.k8s.io/v1/certificatesigningrequests coordination.k8s.io/v1/leases discovery.k8s.io/v1/endpointslices
    events.k8s.io/v1/events networking.k8s.io/v1/ingresses node.k8s.io/v1/runtimeclasses policy/v1/poddisruptionbudgets
    scheduling.k8s.io/v1/priorityclasses storage.k8s.io/v1/csinodes'
ANYTHING='x-kubernetes-preserve-unknown-fields: true'

each_built_in_group_lists_its_resources() {
    for entry in $BUILT_IN; do discovered "${entry%/*}" "${entry##*/}"; done
}

# _aggregated_has PATH ENTRIES
_aggregated_has() {
    request GET "$1" --header "$AGGREGATED"
    wanted=$2 check '.kind == "APIGroupDiscoveryList", .apiVersion == "apidiscovery.k8s.io/v2",
        [env.wanted | scan("\\S+")] - [.items[] | .metadata.name as $group | .versions[]
            | "\($group // "")/\(.version)/\(.resources[]?.resource)" | ltrimstr("/")] == []'
}

# _client_finds ENTRIES: client-go has them without asking for any single group.
_client_finds() {
    local entry group
    rm -rf cache
    kubectl --cache-dir cache api-versions > versions
    kubectl --cache-dir cache api-resources -o name -v 6 > resources 2> requests
    for entry in $1; do
        group=.${entry%%/*}
        grep -qxF "${entry%/*}" versions || fail "no version for $entry"
        grep -qxF "${entry##*/}${group%.v1}" resources || fail "no resource for $entry"
    done
    prints $'/api\n/apis' bash -c "grep -oP 'https://[^/]+\\K/api[^?\" ]*' requests | sort -u"
}

aggregated_discovery_has_the_built_in_resources() {
    _aggregated_has /api v1/namespaces
    _aggregated_has /apis "${BUILT_IN#v1/namespaces}"
}

aggregated_discovery_has_a_custom_resource() {
    define_with "$ANYTHING"
    eventually _aggregated_has /apis "$ns.example.com/v1/widgets"
}

a_client_finds_the_built_in_resources_in_two_requests() { _client_finds "$BUILT_IN"; }

a_client_finds_a_custom_resource_in_two_requests() {
    define_with "$ANYTHING"
    eventually _client_finds "$ns.example.com/v1/widgets"
}

# ── Strict field validation

# _post_deployment METADATA SPEC: both are further members of JSON objects.
_post_deployment() {
    request POST 'deployments?fieldValidation=Strict' --header 'Content-Type: application/json' --data-raw '{
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {'"$1"' "name": "web"},
        "spec": {'"$2"' "selector": {"matchLabels": {"app": "web"}}, "template": {"metadata": {"labels": {"app": "web"}},
            "spec": {"containers": [{"name": "main", "image": "nginx:1.21"}]}}}}'
}

strict_validation_names_unknown_and_repeated_fields() {
    refused 400 'strict decoding error: unknown field "spec.colour", duplicate field "spec.replicas"' \
        _post_deployment '' '"colour": "red", "replicas": 1, "replicas": 2,'
}

strict_validation_names_unknown_metadata() {
    refused 400 'strict decoding error: unknown field "metadata.colour"' _post_deployment '"colour": "red",' ''
}

# _apply LINE...: they follow the name of the widget, which is line 4.
_apply() {
    printf '%s\n' "apiVersion: $ns.example.com/v1" 'kind: Widget' metadata: '  name: one' "$@" > body
    request PATCH 'widgets/one?fieldManager=test&fieldValidation=Strict' \
        --header 'Content-Type: application/apply-patch+yaml' --data-binary @body
}

# _define_spec [FIELDS [PROPERTIES]]
_define_spec() {
    define_with "properties: {spec: {type: object, ${1:+$1,} properties: {${2:+$2,} foo: {type: string, pattern: '^[a-z]+\$'},
        ports: {type: array, x-kubernetes-list-type: map, x-kubernetes-list-map-keys: [port, protocol], items: {type: object,
            required: [port, protocol], properties: {port: {type: integer, format: int32}, protocol: {type: string}}}}}}}"
}

strict_validation_accepts_a_valid_custom_object() {
    _define_spec
    _apply 'spec: {foo: a, ports: [{port: 80, protocol: TCP}]}'
    get widgets/one '.spec == {foo: "a", ports: [{port: 80, protocol: "TCP"}]}'
}

strict_validation_accepts_any_field_without_a_schema() {
    define_with "$ANYTHING"
    _apply 'spec: {colour: red, ports: [{port: 80}]}'
    get widgets/one '.spec == {colour: "red", ports: [{port: 80}]}'
}

strict_validation_refuses_a_field_outside_of_the_schema() {
    _define_spec
    refused . '.colour: field not declared in schema' _apply 'colour: red' 'spec: {foo: a}'
}

strict_validation_refuses_unknown_metadata_also_in_an_embedded_object() {
    _define_spec "$ANYTHING" 'template: {type: object, x-kubernetes-embedded-resource: true,
        properties: {metadata: {type: object, properties: {name: {type: string}}}, spec: {type: object}}}'
    refused . '.metadata.colour: field not declared in schema' _apply '  colour: red' 'spec: {foo: a}'
    refused . '.spec.template.metadata.colour: field not declared in schema' \
        _apply 'spec: {template: {apiVersion: example.com/v1, kind: Part, metadata: {name: part, colour: red}}}'
}

strict_validation_refuses_a_repeated_key_where_unknown_fields_are_kept() {
    _define_spec "$ANYTHING"
    refused . 'line 8: key "foo" already set in map' _apply spec: '  colour: red' '  foo: a' '  foo: b'
}

# ── Lists

custom_objects_are_selected_by_fields_of_each_version() {
    local v1=/apis/$ns.example.com/v1/namespaces/$ns/widgets v2=/apis/$ns.example.com/v2/namespaces/$ns/widgets
    local events='map(select(.type != "MODIFIED") | "\(.type) \(.object.metadata.name)")'
    webhook '.desiredAPIVersion as $to | {result: {status: "Success"}, convertedObjects: [.objects[] | .apiVersion = $to
        | if $to | endswith("v1") then .address = "\(.host):\(.port // "")" | del(.host, .port)
          else . + (.address | split(":") | {host: .[0], port: .[1]}) | del(.address) end]}'
    define Namespaced '{name: v1, served: true, storage: true, selectableFields: [{jsonPath: .address}],
            schema: {openAPIV3Schema: {type: object, properties: {address: {type: string}}}}},
        {name: v2, served: true, storage: false, selectableFields: [{jsonPath: .host}, {jsonPath: .port}],
            schema: {openAPIV3Schema: {type: object, properties: {host: {type: string}, port: {type: string}}}}}' \
        "conversion: {strategy: Webhook, webhook: {conversionReviewVersions: [v1], clientConfig: $hook}}"
    # The namespace can only be emptied while the webhook answers.
    undo=_undefine
    versions["widgets"]=$ns.example.com/v2
    eventually create 'widgets/trial?dryRun=All' 'host: x'
    watch host "$v2?fieldSelector=host=x"
    watch both "$v2?fieldSelector=host=x,port=80"
    watch address "$v1?fieldSelector=address=x:80"
    create widgets/a "host: x, port: '80'"
    create widgets/b "host: x, port: '81'"
    create widgets/c 'host: z'
    get "$v2?fieldSelector=host=x" 'names == ["a", "b"]'
    get "$v2?fieldSelector=host=x,port=80" 'names == ["a"]'
    get "$v1?fieldSelector=address=x:80" 'names == ["a"]'
    get "$v1?fieldSelector=address=x:81" 'names == ["b"]'
    watch late "$v2?fieldSelector=host=x"
    delete "$v2?fieldSelector=host=x,port=80"
    replace widgets/b '.host = "z"'
    get "$v2?fieldSelector=host=x" 'names == []'
    get widgets 'names == ["b", "c"]'
    saw host "$events"' == ["ADDED a", "ADDED b", "DELETED a", "DELETED b"]'
    saw late "$events"' == ["DELETED a", "DELETED b"]'
    saw both "$events"' == ["ADDED a", "DELETED a"]'
    saw address "$events"' == ["ADDED a", "DELETED a"]'
}

_undefine() {
    delete "customresourcedefinitions/widgets.$ns.example.com"
    patience=15 gone "customresourcedefinitions/widgets.$ns.example.com"
}

# The names are t1000 to t1399.
_create_templates() {
    printf '{"metadata": {"name": "t%s"}, "template": {"spec": {"containers": [{"name": "a", "image": "a"}]}}}\n' {1000..1399} |
        send_each POST podtemplates application/json
}

# _read_pages LIMIT START [TOKEN]: the pages have the rest in order, count what remains, and share one `revision`.
_read_pages() {
    local limit=$1 start=$2 stop
    token=${3:-}
    for (( ; start < 400; start += limit)); do
        stop=$((start + limit < 400 ? start + limit : 400))
        get "podtemplates?limit=$limit&continue=$token"
        [ "$start" != "$2" ] || keep revision .metadata.resourceVersion
        check "[.items[].metadata.name] == [range($start; $stop) | \"t\\(. + 1000)\"], (.metadata
            | .resourceVersion == env.revision, .remainingItemCount == (if $stop < 400 then 400 - $stop else null end),
              ((.continue // \"\") != \"\") == ($stop < 400))"
        keep token '.metadata.continue // "" | @uri'
    done
}

a_list_comes_in_pages() {
    _create_templates
    _read_pages 17 0
    get 'podtemplates?limit=401' 'count == 400, (.metadata.continue // "") == ""'
}

a_list_goes_on_after_its_token_has_expired() { # long
    _create_templates
    get 'podtemplates?limit=40' 'count == 40, .metadata.remainingItemCount == 360'
    keep old_revision .metadata.resourceVersion
    keep token '.metadata.continue | @uri'
    get "podtemplates?limit=40&continue=$token" 'count == 40'
    create configmaps/later
    patience=600 eventually refused 410 '' get "podtemplates?limit=40&continue=$token"
    check '.reason == "Expired", (.metadata.continue | length > 0)'
    keep token '.metadata.continue | @uri'
    _read_pages 40 40 "$token"
    [ "$revision" != "$old_revision" ]
}

# ── Namespaces

a_namespace_can_be_updated() {
    replace "namespaces/$ns" '.metadata.labels.updated = "yes"'
    get "namespaces/$ns" '.metadata.labels.updated == "yes"'
}

the_status_of_a_namespace_can_be_written() {
    get "namespaces/$ns/status" '.status.phase == "Active"'
    write_status "namespaces/$ns" "($(with_condition Patched) | .metadata.annotations.patched = \"yes\")" \
        "$(with_condition Updated)"
}

a_namespace_gains_and_loses_a_finalizer() {
    replace "namespaces/$ns/finalize" '.spec.finalizers += ["example.com/hold"]' "namespaces/$ns"
    check '.spec.finalizers | sort == ["example.com/hold", "kubernetes"]'
    replace "namespaces/$ns/finalize" '.spec.finalizers -= ["example.com/hold"]' "namespaces/$ns"
    get "namespaces/$ns" '.spec.finalizers == ["kubernetes"]'
}

a_deleted_namespace_loses_its_pods_first() {
    metadata='finalizers: [example.com/hold]' pod held
    create configmaps/other
    ready held
    delete "namespaces/$ns"
    await "namespaces/$ns" '.status.phase == "Terminating", condition("NamespaceDeletionContentFailure") != {}'
    await pods/held '.metadata.deletionTimestamp != null, .status.phase != "Running"'
    get configmaps/other '.metadata.deletionTimestamp == null'
    replace pods/held '.metadata.finalizers = []'
    gone pods/held
    gone "namespaces/$ns"
}

# ── Quotas and flow control

quotas_have_all_operations() {
    operations resourcequotas 'spec: {hard: {cpu: 1, memory: 500Mi}}' '{spec: {hard: {memory: "750Mi"}}}' \
        '{spec: {hard: {cpu: "2"}}}'
}

the_status_of_a_quota_can_be_written_and_returns_to_its_spec() {
    local one='{hard: {cpu: "1", memory: "1Gi"}}'
    create resourcequotas/limits 'spec: {hard: {cpu: 500m, memory: 500Mi}}'
    replace resourcequotas/limits/status '.status = {hard: .spec.hard}'
    check '.status.hard == {cpu: "500m", memory: "500Mi"}'
    patch resourcequotas/limits "{spec: $one}"
    patch resourcequotas/limits/status "{status: $one}"
    await resourcequotas/limits/status "includes({spec: $one, status: $one})"
    write_status resourcequotas/limits '{status: {hard: {cpu: "2", memory: "2Gi"}}}' '{status: {hard: {cpu: "3"}}}'
    await resourcequotas/limits "includes({spec: $one, status: $one})"
}

flow_schemas_have_all_operations() {
    exercise flowschemas "spec: {matchingPrecedence: 10000, priorityLevelConfiguration: {name: global-default}, rules: [{
            subjects: [{kind: User, user: {name: $ns}}], nonResourceRules: [{verbs: ['*'], nonResourceURLs: ['*']}]}]}" \
        '{spec: {matchingPrecedence: 9999}}' '{spec: {matchingPrecedence: 9000}}'
    discovered flowcontrol.apiserver.k8s.io/v1 flowschemas/status
    write_conditions "$first"
    dispose flowschemas
}

priority_levels_have_all_operations() {
    exercise prioritylevelconfigurations \
        'spec: {type: Limited, limited: {nominalConcurrencyShares: 2, limitResponse: {type: Reject}}}' \
        '{spec: {limited: {nominalConcurrencyShares: 4}}}' '{spec: {limited: {nominalConcurrencyShares: 6}}}'
    discovered flowcontrol.apiserver.k8s.io/v1 prioritylevelconfigurations/status
    write_conditions "$first"
    dispose prioritylevelconfigurations
}
