# shellcheck shell=bash

SLICES_OF='endpointslices?labelSelector=kubernetes.io/service-name'

# ── Endpoints and their slices

the_service_of_the_api_has_equal_endpoints_and_slices() {
    ns=default get services/kubernetes
    ns=default get endpoints/kubernetes '.subsets[0].addresses | length > 0'
    keep wanted '[.subsets[] | (.addresses, .notReadyAddresses)[]?.ip, .ports[].port] | unique'
    ns=default get "$SLICES_OF=kubernetes" \
        '[.items[] | .endpoints[].addresses[], .ports[].port] | unique == (env.wanted | fromjson)'
}

endpoint_slices_have_all_operations() {
    operations endpointslices 'addressType: IPv4, endpoints: [{addresses: [192.0.2.1]}], ports: [{name: http, port: 80}]'
}

a_service_without_pods_has_an_empty_slice_until_it_is_deleted() {
    create services/empty 'spec: {selector: {app: none}, ports: [{port: 80}]}'
    await "$SLICES_OF=empty" 'count == 1, (.items[0] | (.endpoints | length == 0),
        .metadata.labels["endpointslice.kubernetes.io/managed-by"] == "endpointslice-controller.k8s.io")'
    delete services/empty
    await "$SLICES_OF=empty" 'count == 0'
}

a_service_without_pods_has_empty_endpoints_until_it_is_deleted() {
    create services/empty 'spec: {selector: {app: none}, ports: [{port: 80}]}'
    await endpoints/empty '.subsets | length == 0'
    delete services/empty
    gone endpoints/empty
}

# Two Pods give one name to different ports. `numbered` and `named` are what their Services must lead to.
_start_backends() {
    labels="app: web, only: a" pod a '' 'ports: [{name: web, containerPort: 3000}]'
    labels="app: web" pod b '' 'ports: [{name: web, containerPort: 3001}]'
    create services/numbered 'spec: {selector: {only: a}, ports: [{name: http, port: 80, targetPort: 3000}]}'
    create services/named 'spec: {selector: {app: web}, ports: [{name: http, port: 80, targetPort: web}]}'
    create services/unmatched 'spec: {selector: {app: web}, ports: [{name: http, port: 80, targetPort: absent}]}'
    ready a
    ready b
    get pods
    keep named '[.items[] | [.metadata.name, .status.podIP, "http", .spec.containers[0].ports[0].containerPort]] | sort'
    keep numbered 'env.named | fromjson | .[:1]'
}

slices_lead_to_the_pods_of_a_service() {
    local targets='[.items[] | .ports[]? as $port | .endpoints[]? | select(.conditions.ready)
        | [.targetRef.name, .addresses[0], $port.name, $port.port]] | sort'
    _start_backends
    await "$SLICES_OF=numbered" "$targets == (env.numbered | fromjson)"
    await "$SLICES_OF=named" "count == 2, ($targets == (env.named | fromjson))"
    await "$SLICES_OF=unmatched" "count > 0, ($targets == [])"
    delete "$SLICES_OF=named"
    await "$SLICES_OF=named" "$targets == (env.named | fromjson)"
}

endpoints_lead_to_the_pods_of_a_service() {
    local targets='[.subsets[]? | .ports[]? as $port | .addresses[]? | [.targetRef.name, .ip, $port.name, $port.port]] | sort'
    _start_backends
    await endpoints/numbered "$targets == (env.numbered | fromjson)"
    await endpoints/named "$targets == (env.named | fromjson)"
    await endpoints/unmatched "$targets == []"
    delete endpoints/named
    await endpoints/named "$targets == (env.named | fromjson)"
}

endpoints_of_a_client_are_mirrored_to_a_slice() {
    create services/manual 'spec: {ports: [{port: 80}]}'
    create endpoints/manual 'subsets: [{addresses: [{ip: 192.0.2.1}], ports: [{port: 80}]}]'
    await "$SLICES_OF=manual" '[.items[] | .ports[].port, .endpoints[].addresses] == [80, ["192.0.2.1"]]'
    replace endpoints/manual '.subsets[0].addresses[0].ip = "192.0.2.2"'
    await "$SLICES_OF=manual" '[.items[] | .ports[].port, .endpoints[].addresses] == [80, ["192.0.2.2"]]'
    delete endpoints/manual
    await "$SLICES_OF=manual" 'count == 0'
}

# _slices_lead_to POD POD: one slice leads from port 80 to 8080 of the first, and another from 81 to 8081 of the second.
_slices_lead_to() {
    local name n=0
    for name in $(printf '%s\n' "$@" | uniq); do
        serve "$name" 'listen 8080; listen 8081; return 200 "$hostname:$server_port ";'
    done
    pod client
    create services/manual 'spec: {ports: [{name: p0, port: 80}, {name: p1, port: 81}]}'
    for name; do
        ready "$name"
        keep ip .status.podIP
        labels='kubernetes.io/service-name: manual' create endpointslices/manual-$n \
            "addressType: IPv4, endpoints: [{addresses: [$ip], conditions: {ready: true}}], ports: [{name: p$n, port: 808$n}]"
        n=$((n + 1))
    done
    ready client
    eventually prints "$1:8080 $2:8081 " kubectl exec client -- curl -sS --max-time 5 http://manual:80 http://manual:81
}

two_slices_lead_to_two_ports_of_one_pod() { _slices_lead_to a a; }

two_slices_lead_to_two_pods() { _slices_lead_to a b; }

# ── Services

services_are_deleted_together() { operations services 'spec: {ports: [{port: 80}]}'; }

the_status_of_a_service_can_be_written() {
    watch life "services?$mine"
    create services/web 'spec: {type: LoadBalancer, loadBalancerClass: example.com/manual, ports: [{port: 80}]}'
    write_status services/web \
        '{metadata: {annotations: {patched: "yes"}}, status: {loadBalancer: {ingress: [{ip: "192.0.2.1"}]}}}' \
        "$(with_condition Updated)"
    patch services/web '{metadata: {labels: {patched: "yes"}}}'
    delete services/web
    saw life '.[0].type == "ADDED", (.[-1] | .type == "DELETED", .object.metadata.labels.patched == "yes")'
}

# _answers_over VERSIONS: HTTP/1.1 stands for TCP, and HTTP/3 for UDP.
_answers_over() {
    eventually prints "$1" kubectl exec client -- sh -c \
        'for version in --http1.1 --http3-only; do curl -sk --max-time 3 $version "https://$0" || true; done' "$ip"
}

a_service_has_one_port_for_tcp_and_udp() {
    local tcp='{name: "tcp", port: 443, protocol: "TCP"}' udp='{name: "udp", port: 443, protocol: "UDP"}'
    serve_tls web 'listen 443 ssl; listen 443 quic; return 200 "$server_protocol;";'
    pod client
    create services/web "spec: {selector: {app: web}, ports: [$tcp, $udp]}"
    keep ip .spec.clusterIP
    ready web
    ready client
    _answers_over 'HTTP/1.1;HTTP/3.0;'
    replace services/web ".spec.ports = [$tcp]"
    _answers_over 'HTTP/1.1;'
    replace services/web ".spec.ports = [$udp]"
    _answers_over 'HTTP/3.0;'
}

ip_addresses_have_all_operations() {
    names='192.0.2.201 192.0.2.202 2001:db8::201 2001:db8::202' \
        operations ipaddresses "spec: {parentRef: {group: example.com, resource: widgets, namespace: $ns, name: one}}"
}

the_range_of_services_can_be_read() {
    discovered networking.k8s.io/v1 servicecidrs
    get servicecidrs/kubernetes '.spec.cidrs | length > 0'
    keep uid .metadata.uid
    get servicecidrs/kubernetes/status '.kind == "ServiceCIDR", .apiVersion == "networking.k8s.io/v1", .metadata.uid == env.uid'
    get servicecidrs 'any(.items[]; .metadata.uid == env.uid)'
    request GET 'servicecidrs?watch=true&timeoutSeconds=2&fieldSelector=metadata.name=kubernetes'
    check '.type == "ADDED", .object.metadata.uid == env.uid'
}

# ── The proxy of the API

_start_echo() {
    serve echo 'listen 80; add_header X-Seen "$request_method $request_uri"; return 200 hello;' 'ports: [{containerPort: 80}]'
    create services/echo 'spec: {selector: {app: echo}, ports: [{port: 80}]}'
    await endpoints/echo '.subsets[0].addresses | length == 1'
    eventually get services/echo/proxy/
}

# _proxy METHOD REF CODE
_proxy() {
    local options=(--dump-header headers)
    [ "$1" != HEAD ] || options+=(--head)
    send "$1" "$2" "${options[@]}"
    [ "$code" = "$3" ] || fail "$1 $2: $code $(< reply)"
}

# _passes_on METHOD REF URI
_passes_on() {
    _proxy "$1" "$2" 200
    grep -qiF "x-seen: $1 $3"$'\r' headers || fail "$1 $2: $(< headers)"
    [ "$1" = HEAD ] || prints hello cat reply
}

the_proxy_passes_on_each_method_with_a_path() {
    _start_echo
    for target in pods services; do
        for method in DELETE GET HEAD OPTIONS PATCH POST PUT; do _passes_on $method $target/echo/proxy/a/b /a/b; done
    done
}

the_proxy_without_a_path_redirects_only_get_and_head() {
    _start_echo
    for target in pods services; do
        for method in DELETE OPTIONS PATCH POST PUT; do _passes_on $method "$target/echo/proxy?a=b" '/?a=b'; done
        for method in GET HEAD; do _proxy $method "$target/echo/proxy?a=b" 301; done
    done
}
