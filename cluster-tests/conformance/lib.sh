# shellcheck shell=bash
# What the behaviours share. Each runs in an empty directory, and has the namespace `$ns`.
#
# REF is `RESOURCE[/NAME[/SUBRESOURCE]][?QUERY]` in that namespace, or a path. The last answer is in the file `reply`.
# New objects are YAML. Patches, changes and conditions are jq, which sees the shell's variables as `env.NAME`.
# Helpers rely on `set -e`: call them as plain commands, or through `eventually` and `refused`.

set -Eeuo pipefail
shopt -s inherit_errexit

AGGREGATED='Accept: application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList'
IMAGE=nginx:1.21
JQ='def includes($part): . as $whole | all($part | paths(type != "object" and type != "array");
        . as $path | ($whole | getpath($path)) == ($part | getpath($path)));
    def condition($type): first(.status.conditions[]? | select(.type == $type)) // {};
    def names: [.items[]?.metadata.name] | sort;
    def count: [.items[]?] | length;'

IFS=, read -ra servers <<< "$QUILTD_ADDRESS"
server=${servers[0]}
client=(--silent --show-error --globoff --cacert "$QUILTD_CA" --header "@$work/authorization")
declare -A versions kinds scopes

# ── The run

# Once for all behaviours: the credential, and the version, kind and scope of each resource.
prepare() {
    echo "Authorization: Bearer $(< "$QUILTD_TOKEN_FILE")" > "$work/authorization"
    curl "${client[@]}" --fail --header "$AGGREGATED" "$server/api" "$server/apis" | jq -rs '
        [.[].items[] | (.metadata.name // "") as $group | .versions[] | select(.version == "v1") | .resources[] | . + {$group}]
        | group_by(.resource)[] | min_by(.group) | "[\(.resource)]" as $key
        | "versions\($key)=\(.group + "/v1" | ltrimstr("/")) kinds\($key)=\(.responseKind.kind) scopes\($key)=\(.scope)"
    ' > "$work/resources"
}

begin() {
    # shellcheck source=/dev/null
    . "$work/resources"
    # All replicas get their share, and a behaviour always gets the same.
    server=${servers[number % ${#servers[@]}]}
    trap 'where' ERR
    trap 'end' EXIT
    set -a
    mine="labelSelector=test=$ns"
    create "namespaces/$ns"
    await serviceaccounts/default true
}

# Prints the failing command and its callers.
where() {
    local frame
    for ((frame = 1; frame < ${#FUNCNAME[@]}; frame++)); do
        echo "at ${BASH_SOURCE[frame]##*/}:${BASH_LINENO[frame - 1]}:" \
            "$(sed -n "${BASH_LINENO[frame - 1]}s/^ *//p" "${BASH_SOURCE[frame]}")"
    done >&2
}

# Calls the function that `undo` names, and deletes the namespace and what was created outside of it.
end() {
    trap - ERR
    set +e
    jobs -p | xargs -r kill 2> /dev/null
    [ -z "${undo:-}" ] || ("$undo")
    tac created | xargs curl "${client[@]}" --max-time 15 --request DELETE > /dev/null
}

fail() {
    echo "$*" >&2
    return 1
}

# attempt COMMAND...: sets `failed` and `log`. A condition would switch `set -e` off in the command; a job does not.
attempt() {
    log=attempt.$BASH_SUBSHELL
    (trap - ERR; "$@") > "$log" 2>&1 &
    failed=false
    wait $! || failed=true
}

# eventually COMMAND...: repeats it at growing intervals, for `patience` seconds.
eventually() {
    local deadline=$((SECONDS + ${patience:-120})) pause=100 failed
    while :; do
        attempt "$@"
        $failed || return 0
        [ $SECONDS -lt $deadline ] || fail "still after ${patience:-120} s: $(< "$log")"
        sleep "${pause}e-3"
        pause=$((pause * 115 / 100))
    done
}

# ── Requests

# Sets `url`.
locate() {
    local resource=${1%%[/?]*} prefix=apis scope=
    url=$server$1
    [ -n "$resource" ] || return 0
    [ "${versions[$resource]}" != v1 ] || prefix=api
    [[ ${scopes[$resource]} = Cluster || -n ${everywhere:-} ]] || scope=/namespaces/$ns
    url=$server/$prefix/${versions[$resource]}$scope/$1
}

# send METHOD REF [OPTION...]: sets `code`.
send() {
    locate "$2"
    : > reply
    code=$(curl "${client[@]}" --max-time 60 --request "$1" --output reply --write-out '%{http_code}' "${@:3}" "$url")
}

# The same, and the answer must be a success.
request() {
    send "$@"
    [[ $code = 2* ]] || fail "$1 $2: $code $(< reply)"
}

# send_each METHOD REF TYPE: one request for each line of standard input, on one connection.
send_each() {
    local body options=()
    locate "$2"
    while read -r body; do
        options+=(--next "${client[@]}" --fail --request "$1" --header "Content-Type: $3" --data-raw "$body" "$url")
    done
    curl --fail-early "${options[@]:1}" > /dev/null
}

# get REF [CONDITION]
get() {
    request GET "$1"
    [ $# = 1 ] || check "$2"
}

# post REF YAML
post() { request POST "$1" --header 'Content-Type: application/yaml' --data-raw "---"$'\n'"$2"; }

# create RESOURCE/NAME[?QUERY] [FIELDS [METADATA]]: the object gets the label that `$mine` selects, and `labels`.
create() {
    local resource=${1%%/*} object=${1%%\?*}
    local metadata="name: '${object#*/}', labels: {test: ${owner:-$ns}${labels:+, $labels}}${3:+, $3}"
    locate "$object"
    [ "${scopes[$resource]}" != Cluster ] || echo "$url" >> created
    post "$resource${1#"$object"}" \
        "{apiVersion: ${versions[$resource]}, kind: ${kinds[$resource]}, metadata: {$metadata}${2:+, $2}}"
}

# patch REF OBJECT [merge|json|apply]: by default a strategic merge patch.
patch() {
    local type=${3:-strategic-merge}-patch+json
    [ "${3:-}" != apply ] || type=apply-patch+yaml
    jq -nc "$2" > body
    request PATCH "$1" --header "Content-Type: application/$type" --data-binary @body
}

# replace REF CHANGE [SOURCE]: reads, changes and puts, and does so again after a conflict.
replace() {
    for _ in {1..20}; do
        get "${3:-$1}"
        jq -c "$2" reply > body
        send PUT "$1" --header 'Content-Type: application/json' --data-binary @body
        [ "$code" = 409 ] || break
    done
    [[ $code = 2* ]] || fail "PUT $1: $code $(< reply)"
}

delete() { request DELETE "$1"; }

kubectl() { command kubectl --server "$server" --namespace "$ns" "$@"; }

# ── Assertions

# check CONDITION: it has results for the last answer, and all are `true`.
check() {
    local results
    results=$(jq -nc "$JQ input | [$1]" reply)
    [[ $results =~ ^\[true(,true)*\]$ ]] ||
        fail "$1"$'\n'"gives $results for $(jq -c 'del(.. | .managedFields?) | ({status}? // null) + .' reply)"
}

# keep VARIABLE FILTER: takes a value of the last answer, which must have it.
keep() {
    local value
    value=$(jq -nrce "$JQ input | $2" reply) || fail "no $2 in $(< reply)"
    declare -gx "$1=$value"
}

# await REF CONDITION
await() { eventually get "$@"; }

gone() { eventually _is_absent "$1"; }

_is_absent() {
    send GET "$1"
    check '.code == 404'
}

# refused CODE TEXT COMMAND...: CODE is a regular expression, and the message has TEXT.
refused() {
    rm -f reply
    attempt "${@:3}"
    $failed || fail "accepted: ${*:3}"
    wanted=$1 text=$2 check '.kind == "Status", (.code | tostring | test(env.wanted)), (.message | contains(env.text))'
}

# prints TEXT COMMAND...
prints() {
    local output
    output=$("${@:2}")
    [ "$output" = "$1" ] || fail "${*:2}"$'\n'"prints: $output"$'\n'"and not: $1"
}

# watch NAME RESOURCE?QUERY: collects the events from now on.
watch() {
    get "$2"
    keep revision .metadata.resourceVersion
    curl "${client[@]}" --no-buffer "$url&watch=true&resourceVersion=$revision" > "$1.events" &
}

# saw NAME CONDITION: the condition is about the array of the events.
saw() { eventually _has_seen "$@"; }

_has_seen() {
    jq -s . "$1.events" > reply
    check "$2"
}

# ── The operations on a resource

# discovered GROUP/VERSION RESOURCE
discovered() {
    local version=$1 resource=$2 path=/api/$1
    if [ "$1" != v1 ]; then
        path=/apis/$1
        get /apis 'any(.groups[].versions[]; .groupVersion == env.version)'
        get "/apis/${1%/*}" 'any(.versions[]; .groupVersion == env.version)'
    fi
    get "$path" '.groupVersion == env.version, any(.resources[]; .name == env.resource)'
}

# operations RESOURCE FIELDS [PATCH [UPDATE]]: all verbs. PATCH and UPDATE are parts of the object.
operations() {
    exercise "$@"
    dispose "$1"
}

# The first half. It leaves the objects `$first`, two more, and `$bystander`, which `$mine` does not select.
exercise() {
    local resource=$1 version=${versions[$1]} kind=${kinds[$1]} name called
    local patched="{metadata: {annotations: {patched: \"yes\"}}} * ${3:-"{}"}"
    local updated="{metadata: {labels: {updated: \"yes\"}}} * ${4:-"{}"}"
    read -ra called <<< "${names:-$ns-a $ns-b $ns-c $ns-d}"
    first=$1/${called[0]} bystander=$1/${called[3]}
    discovered "$version" "$1"
    watch own "$1?$mine"
    everywhere=true watch all "$1?$mine"
    owner=nobody create "$bystander" "$2"
    for name in "${called[2]}" "${called[1]}" "${called[0]}"; do create "$1/$name" "$2"; done
    keep uid .metadata.uid
    get "$first" '.metadata.uid == env.uid, .metadata.name == env.name, .kind == env.kind, .apiVersion == env.version'
    get "$1?$mine" 'count == 3'
    patch "$first" "$patched" merge
    patch "$first" '{metadata: {labels: {strategic: "yes"}}}'
    patch "$first" '[{op: "add", path: "/metadata/labels/json", value: "yes"}]' json
    patch "$first?fieldManager=test" \
        '{apiVersion: env.version, kind: env.kind, metadata: {name: env.name, labels: {applied: "yes"}}}' apply
    check "includes($patched), (.metadata.labels | .strategic == \"yes\", .json == \"yes\", .applied == \"yes\")"
    replace "$first" ". * ($updated)"
    check "includes($updated)"
    get "$first" "includes($updated)"
    for name in own all; do
        saw $name "(map(select(.type == \"ADDED\")) | length == 3),
            (map(select(.type == \"MODIFIED\").object) | any(includes($patched)), any(includes($updated)))"
    done
}

# The second half.
dispose() {
    delete "$first"
    gone "$first"
    delete_collection "$1" 2
    saw own 'map(select(.type == "DELETED")) | length == 3'
    get "$bystander" '.metadata.deletionTimestamp == null'
}

# delete_collection RESOURCE COUNT: the list of all namespaces has so many, and afterwards none.
delete_collection() {
    everywhere=true get "$1?$mine" "count == $2"
    delete "$1?$mine"
    everywhere=true await "$1?$mine" 'count == 0'
}

# write_status RESOURCE/NAME PATCH UPDATE: the answers and a watch have these parts of the object.
write_status() {
    local resource=${1%/*}
    local kind=${kinds[$resource]}
    get "$1"
    keep uid .metadata.uid
    get "$1/status" '.metadata.uid == env.uid, .kind == env.kind'
    watch status "$resource?$mine"
    patch "$1/status" "$2" merge
    check "includes($2)"
    replace "$1/status" ". * $3"
    check "includes($3)"
    saw status "map(.object) | any(includes($2)), any(includes($3))"
}

# with_condition TYPE: prints a part of an object.
with_condition() {
    echo "{status: {conditions: [{type: \"$1\", status: \"True\", reason: \"Test\", message: \"set by a client\",
        lastTransitionTime: \"2024-01-01T00:00:00Z\"}]}}"
}

write_conditions() { write_status "$1" "$(with_condition Patched)" "$(with_condition Updated)"; }

# ── Pods

# pod_spec [SCRIPT [CONTAINER [SPEC]]]: without a script, the container runs nginx. The others are further fields.
pod_spec() {
    local command=
    [ -z "${1:-}" ] || command=", command: [sh, -ec, $(jq -n --arg script "$1" '$script')]"
    echo "{terminationGracePeriodSeconds: 1, containers: [{name: main, image: '$IMAGE'$command${2:+, $2}}]${3:+, $3}}"
}

# pod NAME [SCRIPT [CONTAINER [SPEC]]]
pod() { create "pods/$1" "spec: $(pod_spec "${@:2}")" "${metadata:-}"; }

ready() { await "pods/$1" 'condition("Ready").status == "True"'; }

# run_once SCRIPT [CONTAINER [SPEC]]: runs the Pod `once` to its success, and leaves its log in `reply`.
run_once() {
    pod once "$1" "${2:-}" "restartPolicy: Never${3:+, $3}"
    await pods/once '.status.phase | IN("Succeeded", "Failed")'
    check '.status.phase == "Succeeded"'
    get pods/once/log
}

# workload RESOURCE/NAME [FIELDS]: its Pods run nginx, and have the label `app: web`.
workload() {
    local selector='{matchLabels: {app: web}}'
    [[ $1 != replicationcontrollers/* ]] || selector='{app: web}'
    create "$1" "spec: {selector: $selector, template: {metadata: {labels: {app: web, test: $ns}}, spec: $(pod_spec)}${2:+, $2}}"
}

# serve NAME DIRECTIVES [CONTAINER]: a Pod with the label `app: NAME`, whose nginx has this server. `prelude` runs before it.
serve() {
    labels="app: $1" pod "$1" "${prelude:-}
cat > /tmp/nginx.conf <<'END'
user root; daemon off; events {} http { access_log /dev/stdout; server { listen 7000; $2 } }
END
exec nginx -c /tmp/nginx.conf" \
        "startupProbe: {tcpSocket: {port: 7000}, periodSeconds: 1, timeoutSeconds: 10, failureThreshold: 120}${3:+, $3}"
}

# The same with a certificate for the Service of that name. Sets `ca`.
serve_tls() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key -out tls.crt -subj "/CN=$1" \
        -addext "subjectAltName=DNS:$1.$ns.svc" 2> /dev/null
    ca=$(base64 -w 0 tls.crt)
    prelude="echo '$(cat tls.key tls.crt)' > /tmp/tls" serve "$1" "ssl_certificate /tmp/tls; ssl_certificate_key /tmp/tls; $2"
}

# webhook FILTER: the Service `hook` answers a review with the response that jq makes of its request. Sets `hook`, a
# `clientConfig`. The images have no jq, so its Pod passes each review on to this host.
webhook() {
    local address=10.0.0.254:$((20000 + number))
    mkdir -p www/cgi-bin
    echo "{apiVersion, kind, response: (.request | {uid} + ($1))}" > www/filter
    cat > www/cgi-bin/review <<END
#!/bin/sh
printf 'Content-Type: application/json\r\n\r\n'
head -c "\$CONTENT_LENGTH" | $(command -v jq) -cf $PWD/www/filter
END
    chmod +x www/cgi-bin/review
    busybox httpd -f -p "$address" -h www &
    serve_tls hook "listen 443 ssl; location / { proxy_pass http://$address/cgi-bin/review; }"
    create services/hook 'spec: {selector: {app: hook}, ports: [{port: 443}]}'
    await endpoints/hook '.subsets[0].addresses | length == 1'
    hook="{caBundle: '$ca', service: {namespace: $ns, name: hook}}"
}

# ── Custom resources

# define SCOPE VERSIONS [FIELDS]: defines `widgets`, in a group of the behaviour's own.
define() {
    local definition=customresourcedefinitions/widgets.$ns.example.com
    create "$definition" \
        "spec: {group: $ns.example.com, names: {plural: widgets, kind: Widget}, scope: $1, versions: [$2]${3:+, $3}}"
    await "$definition" 'condition("Established").status == "True"'
    versions[widgets]=$ns.example.com/v1 kinds[widgets]=Widget scopes[widgets]=$1
    await widgets 'count == 0'
}

# define_with SCHEMA_FIELDS
define_with() { define Cluster "{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, $1}}}"; }
