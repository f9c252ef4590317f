# shellcheck shell=bash

# ── Objects

a_config_map_can_be_updated() {
    create configmaps/settings 'data: {a: old}'
    replace configmaps/settings '.data = {b: "new"}'
    get configmaps/settings '.data == {b: "new"}'
}

a_pod_template_can_be_replaced() {
    create podtemplates/web "template: {spec: $(pod_spec)}"
    replace podtemplates/web '.metadata.annotations.updated = "yes"'
    get podtemplates/web '.metadata.annotations.updated == "yes"'
}

nodes_have_all_operations() { # alone
    operations nodes 'spec: {unschedulable: true}'
}

the_status_of_a_pod_can_be_patched() {
    local part='{metadata: {annotations: {patched: "yes"}}, status: {reason: "Test", message: "set by a client"}}'
    pod web
    ready web
    patch pods/web/status "$part"
    check "includes($part)"
}

DEVICES='{devices: {requests: [{name: one, exactly: {deviceClassName: example.com}}]}}'

device_classes_have_all_operations() {
    operations deviceclasses "spec: {selectors: [{cel: {expression: 'false'}}]}" \
        '{spec: {selectors: [{cel: {expression: "1 == 2"}}]}}' '{spec: {selectors: [{cel: {expression: "1 == 3"}}]}}'
}

resource_claims_have_all_operations() {
    local device='driver: "example.com", pool: "pool", device: "one"'
    exercise resourceclaims "spec: $DEVICES"
    write_status "$first" "{status: {allocation: {devices: {results: [{request: \"one\", $device}]}}}}" \
        "{status: {devices: [{$device, networkData: {interfaceName: \"eth1\"}}]}}"
    dispose resourceclaims
}

templates_of_resource_claims_have_all_operations() { operations resourceclaimtemplates "spec: {spec: $DEVICES}"; }

resource_slices_have_all_operations() {
    operations resourceslices "spec: {driver: example.com, allNodes: true, pool: {name: $ns, resourceSliceCount: 4}}" \
        '{spec: {devices: [{name: "patched"}]}}' '{spec: {devices: [{name: "updated"}]}}'
}

# ── What a container gets

# _takes_prefixes REFERENCE: the object `source` has the key `key` with the value `value`.
_takes_prefixes() {
    local prefix prefixes=('' p_ 1- '@' '$_-' 'a b.' '!#%/') sources=
    for prefix in "${prefixes[@]}"; do sources+="{prefix: '$prefix', $1: {name: source}},"; done
    run_once '' "command: [env], envFrom: [${sources%,}]"
    for prefix in "${prefixes[@]}"; do
        grep -qxF "${prefix}key=value" reply || fail "no variable with the prefix $prefix: $(< reply)"
    done
}

variables_of_a_config_map_take_any_printable_prefix() {
    create configmaps/source 'data: {key: value}'
    _takes_prefixes configMapRef
}

variables_of_a_secret_take_any_printable_prefix() {
    create secrets/source 'stringData: {key: value}'
    _takes_prefixes secretRef
}

a_variable_has_the_addresses_of_the_host() {
    run_once 'echo $ADDRESSES' 'env: [{name: ADDRESSES, valueFrom: {fieldRef: {fieldPath: status.hostIPs}}}]'
    printed=$(< reply)
    get pods/once '([.status.hostIPs[].ip] | join(",")) == env.printed, (env.printed | test("^10\\.0\\.0\\.[12]$"))'
}

a_pod_sets_the_user_and_the_group() {
    run_once 'echo `id -u` `id -g`' '' 'securityContext: {runAsUser: 1001, runAsGroup: 2002}'
    prints '1001 2002' cat reply
}

a_container_overrides_the_user_and_the_group() {
    run_once 'echo `id -u` `id -g`' 'securityContext: {runAsUser: 1002, runAsGroup: 2003}' \
        'securityContext: {runAsUser: 1001, runAsGroup: 2002}'
    prints '1002 2003' cat reply
}

a_pod_sets_a_safe_sysctl() {
    run_once 'cat /proc/sys/kernel/shm_rmid_forced' '' "securityContext: {sysctls: [{name: kernel.shm_rmid_forced, value: '1'}]}"
    prints 1 cat reply
}

only_malformed_names_of_sysctls_are_refused() {
    refused 422 'Invalid value: "dash-"' pod web '' '' "securityContext: {sysctls: [{name: dash-, value: a},
        {name: kernel.shmmax, value: '1000000'}, {name: well-formed, value: a}, {name: dots.., value: a}]}"
    check '.message | contains("Invalid value: \"dots..\""), (test("shmmax|well-formed") | not)'
}

an_image_is_pulled_and_mounted_as_a_volume() {
    run_once 'cmp /image/etc/nginx/nginx.conf /etc/nginx/nginx.conf; ls /image/usr/sbin' \
        'volumeMounts: [{name: image, mountPath: /image}]' \
        "volumes: [{name: image, image: {reference: 'nginx:1.22', pullPolicy: Always}}]"
    prints nginx cat reply
}

# ── Runtime classes

a_pod_with_an_unknown_runtime_class_is_refused() { refused 403 RuntimeClass pod web '' '' "runtimeClassName: $ns"; }

a_pod_with_a_deleted_runtime_class_is_refused() {
    create "runtimeclasses/$ns" 'handler: runc'
    eventually pod 'web?dryRun=All' '' '' "runtimeClassName: $ns"
    delete "runtimeclasses/$ns"
    gone "runtimeclasses/$ns"
    refused 403 RuntimeClass pod web '' '' "runtimeClassName: $ns"
}

# _is_placed_with OVERHEAD
_is_placed_with() {
    pod web '' '' "runtimeClassName: $ns"
    await pods/web 'condition("PodScheduled").status == "True"'
    check ".spec.runtimeClassName == env.ns, .spec.overhead == $1"
}

a_pod_with_a_runtime_class_is_scheduled() {
    create "runtimeclasses/$ns" 'handler: runc'
    _is_placed_with null
}

a_pod_gets_the_overhead_of_its_runtime_class() {
    create "runtimeclasses/$ns" 'handler: runc, overhead: {podFixed: {cpu: 10m, memory: 1Mi}}'
    _is_placed_with '{cpu: "10m", memory: "1Mi"}'
}

# ── Probes

# _probe_grpc PORT: on port 5000, nginx answers every call with the message SERVING.
_probe_grpc() {
    prelude='printf "\0\0\0\0\2\10\1" > /tmp/serving' serve web \
        'listen 5000; http2 on; root /tmp; default_type application/grpc; add_trailer grpc-status 0;
            location = /grpc.health.v1.Health/Check { error_page 405 =200 /serving; return 405; }' \
        "livenessProbe: {grpc: {port: $1}, periodSeconds: 1, timeoutSeconds: 20, failureThreshold: 1}"
}

_was_probed_five_times() {
    get pods/web/log
    [ "$(grep -c Health/Check reply)" -ge 5 ] || fail "fewer than five probes: $(< reply)"
}

a_container_that_answers_its_grpc_probe_keeps_running() {
    _probe_grpc 5000
    eventually _was_probed_five_times
    get pods/web '.status.containerStatuses[0] | .restartCount == 0, .ready'
}

a_container_that_fails_its_grpc_probe_is_restarted() {
    _probe_grpc 5001
    await pods/web '.status.containerStatuses[0].restartCount > 0'
    await events 'any(.items[]; .reason == "Unhealthy" and (.message | startswith("Liveness probe")))'
}

# ── Ephemeral containers

# _debugger NAME: prints a container.
_debugger() { echo "{name: \"$1\", image: \"$IMAGE\", command: [\"sh\", \"-c\", \"echo I am $1; exec sleep 1000\"]}"; }

_debugger_runs() {
    name=$1 await pods/web 'any(.status.ephemeralContainerStatuses[]?; .name == env.name and .state.running != null)'
    prints hello kubectl exec web -c "$1" -- echo hello
    eventually prints "I am $1" kubectl logs web -c "$1"
}

_start_debugger() {
    pod web
    ready web
    patch pods/web/ephemeralcontainers "{spec: {ephemeralContainers: [$(_debugger one)]}}"
}

an_ephemeral_container_starts_in_a_running_pod() {
    _start_debugger
    _debugger_runs one
}

an_update_adds_a_second_ephemeral_container() {
    _start_debugger
    _debugger_runs one
    get pods/web/ephemeralcontainers '[.spec.ephemeralContainers[].name] == ["one"]'
    replace pods/web/ephemeralcontainers ".spec.ephemeralContainers += [$(_debugger two)]"
    get pods/web '[.spec.ephemeralContainers[].name] == ["one", "two"]'
    _debugger_runs two
}

# ── Generations

# _changes_generation_to GENERATION CHANGE
_changes_generation_to() {
    replace pods/web "$2"
    check ".metadata.generation == $1"
    await pods/web ".status.observedGeneration == $1"
}

the_generation_of_a_pod_counts_the_changes_of_its_spec() {
    pod web '' '' "initContainers: [{name: init, image: '$IMAGE', command: ['true']}]"
    ready web
    _changes_generation_to 1 .
    _changes_generation_to 2 '.spec.tolerations = [{key: "a", value: "b", effect: "NoSchedule"}]'
    _changes_generation_to 3 '.spec.activeDeadlineSeconds = 5000'
    _changes_generation_to 4 '.spec.containers[0].image = "nginx:1.22"'
    _changes_generation_to 5 '.spec.initContainers[0].image = "nginx:1.22"'
    _changes_generation_to 5 '.metadata.annotations = {a: "b"}'
    _changes_generation_to 5 '.metadata.generation = 1'
}

the_generation_of_a_pod_starts_at_one_and_counts_its_deletion() {
    metadata='generation: 100' pod web 'exec sleep 1000'
    check '.metadata.generation == 1'
    ready web
    delete 'pods/web?gracePeriodSeconds=120'
    get pods/web '.metadata | .generation == 2, .deletionGracePeriodSeconds == 120'
    delete 'pods/web?gracePeriodSeconds=1'
}

the_node_catches_up_with_500_generations_of_a_pod() {
    pod web
    ready web
    printf '{"spec": {"activeDeadlineSeconds": %s}}\n' {5499..5001} | send_each PATCH pods/web application/merge-patch+json
    get pods/web '.metadata.generation == 500'
    await pods/web '.status.observedGeneration == 500'
}

# ── Resizing. SIZES is a jq array with the resources of each container, in millicores and Mi.

# Prints the quota, the memory limit and the shares or weight of a container.
CGROUP='cd /sys/fs/cgroup
    if [ -e cpu.max ]; then read quota period < cpu.max; read memory < memory.max; read weight < cpu.weight; version=2
    else read quota < cpu/cpu.cfs_quota_us; read memory < memory/memory.limit_in_bytes; read weight < cpu/cpu.shares; version=1
    fi
    echo "{\"version\": $version, \"quota\": \"$quota\", \"memory\": \"$memory\", \"weight\": $weight}"'

# Before its release 1.3.2, runc makes a weight of shares by the first formula, and since then by the second.
CGROUP_FITS='def amount: if . then scan("^[0-9]+") | tonumber else null end;
    def limit: if . == "max" or . == "-1" or length > 15 then null else tonumber end;
    ($size.limits.cpu | amount) as $cpu | ($size.limits.memory | amount) as $memory
    | ([($size.requests.cpu | amount // 0) * 1.024 | floor, 2] | max) as $shares | ($shares | log2) as $log
    | (.quota | limit) == (if $cpu then [$cpu * 100, 1000] | max else null end),
      (.memory | limit) == (if $memory then $memory * 1048576 else null end),
      if .version == 1 then .weight == $shares
      else .weight | IN(1 + (($shares - 2) * 9999 / 262142 | floor), (pow(10; $log * ($log + 125) / 612 - 7 / 34) | ceil)) end'

_containers() { echo "($1 | to_entries | map({name: \"c\\(.key)\", resources: .value}))"; }

_start_sized() {
    create pods/web "spec: $(jq -nc "{terminationGracePeriodSeconds: 0,
        containers: $(_containers "$1") | map(. + {image: \"$IMAGE\", command: [\"sleep\", \"1000\"]})}")"
    _has_sizes "$1"
}

_has_sizes() {
    local n
    await pods/web "[.spec.containers[].resources] == $1, [.status.containerStatuses | sort_by(.name)[].resources] == $1,
        .status.observedGeneration == .metadata.generation, condition(\"Ready\").status == \"True\",
        condition(\"PodResizePending\", \"PodResizeInProgress\") == {}"
    check '.status.qosClass == "Burstable", .status.containerStatuses[].restartCount == 0'
    keep containers '.spec.containers | length'
    for ((n = 0; n < containers; n++)); do
        kubectl exec web -c c$n -- sh -ec "$CGROUP" > reply
        check "($1)[$n] as \$size | $CGROUP_FITS"
    done
}

_resize() {
    patch pods/web/resize "{spec: {containers: $(_containers "$1")}}"
    check "[.spec.containers[].resources] == $1"
    _has_sizes "$1"
}

containers_gain_and_change_requests_and_limits_in_one_resize() {
    _start_sized '[{requests: {cpu: "20m"}}, {requests: {memory: "35Mi"}}, {requests: {cpu: "20m", memory: "35Mi"}},
        {requests: {cpu: "20m"}}, {requests: {memory: "35Mi"}}]'
    _resize '[{requests: {cpu: "30m"}, limits: {cpu: "200m"}}, {requests: {memory: "30Mi"}, limits: {memory: "64Mi"}},
        {requests: {cpu: "20m", memory: "30Mi"}}, {requests: {cpu: "10m", memory: "35Mi"}},
        {requests: {cpu: "20m", memory: "40Mi"}}]'
}

a_resize_shows_in_the_status_although_the_cgroup_stays_the_same() {
    local original='[{requests: {cpu: "2m"}, limits: {cpu: "10m"}}]'
    _start_sized "$original"
    _resize '[{requests: {cpu: "1m"}, limits: {cpu: "5m"}}]'
    _resize "$original"
}

a_pod_is_resized_by_replacing_its_subresource() {
    local larger='{requests: {cpu: "30m", memory: "40Mi"}, limits: {cpu: "300m", memory: "80Mi"}}'
    _start_sized '[{requests: {cpu: "20m", memory: "35Mi"}, limits: {cpu: "200m", memory: "64Mi"}}]'
    replace pods/web/resize ".spec.containers[0].resources = $larger"
    _has_sizes "[$larger]"
    eventually _both_endpoints_agree
}

_both_endpoints_agree() {
    get pods/web
    keep whole .
    get pods/web/resize '. == (env.whole | fromjson)'
}
