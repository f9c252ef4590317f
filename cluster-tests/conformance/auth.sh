# shellcheck shell=bash

a_service_account_can_be_updated() {
    create serviceaccounts/robot 'automountServiceAccountToken: false'
    get serviceaccounts/robot '.automountServiceAccountToken == false'
    replace serviceaccounts/robot '.automountServiceAccountToken = true'
    get serviceaccounts/robot '.automountServiceAccountToken == true'
}

a_requested_token_passes_its_review() {
    create serviceaccounts/robot
    post serviceaccounts/robot/token '{apiVersion: authentication.k8s.io/v1, kind: TokenRequest, spec: {}}'
    keep token .status.token
    post tokenreviews "{apiVersion: authentication.k8s.io/v1, kind: TokenReview, spec: {token: '$token'}}"
    check '.status | .authenticated == true, (.error // "") == "", .user.username == "system:serviceaccount:\(env.ns):robot"'
}

the_root_certificate_of_a_namespace_is_restored() {
    local root=configmaps/kube-root-ca.crt
    await $root '.data["ca.crt"] | startswith("-----BEGIN CERTIFICATE-----")'
    keep data '.data | tojson'
    keep uid .metadata.uid
    delete $root
    await $root '.metadata.uid != env.uid, .data == (env.data | fromjson)'
    replace $root '.data["ca.crt"] = ""'
    await $root '.data == (env.data | fromjson)'
}

# _may_list true|false CODE
_may_list() {
    local user=system:serviceaccount:$ns:robot kind
    send GET configmaps --header "Impersonate-User: $user"
    [ "$code" = "$2" ] || fail "the list gets $code: $(< reply)"
    for kind in SubjectAccessReview LocalSubjectAccessReview; do
        post "${kind,,}s" "{apiVersion: authorization.k8s.io/v1, kind: $kind, spec: {user: '$user',
            groups: ['system:authenticated', 'system:serviceaccounts', 'system:serviceaccounts:$ns'],
            resourceAttributes: {verb: list, version: v1, resource: configmaps, namespace: $ns}}}"
        check ".status.allowed == $1"
    done
}

access_reviews_agree_with_what_an_account_may_do() {
    create serviceaccounts/robot
    _may_list false 403
    create rolebindings/robot "roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view},
        subjects: [{kind: ServiceAccount, name: robot, namespace: $ns}]"
    eventually _may_list true 200
}

_decode() {
    local text=$1
    while ((${#text} % 4)); do text+='='; done
    basenc --base64url --decode <<< "$text"
}

_hex() { _decode "$1" | basenc --base16 --wrap 0; }

# _fetch_in_pod URL: with the Pod's own token and CA.
_fetch_in_pod() {
    kubectl exec client -- sh -c 'cd /var/run/secrets/kubernetes.io/serviceaccount
        curl -sS --fail --max-time 20 --cacert ca.crt -H "Authorization: Bearer $(cat token)" "$0"' "$1" > reply
}

a_pod_verifies_its_token_by_openid_discovery() {
    local header claims signature
    create "clusterrolebindings/$ns" "subjects: [{kind: ServiceAccount, name: default, namespace: $ns}],
        roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: 'system:service-account-issuer-discovery'}"
    pod client '' 'volumeMounts: [{name: token, mountPath: /token}]' \
        'volumes: [{name: token, projected: {sources: [{serviceAccountToken: {path: token, audience: verifier}}]}}]'
    ready client
    token=$(kubectl exec client -- cat /token/token)
    IFS=. read -r header claims signature <<< "$token"
    _decode "$claims" > reply
    check '.sub == "system:serviceaccount:\(env.ns):default", [.aud] - ["verifier", ["verifier"]] == [], .exp > now'
    keep issuer .iss
    _decode "$header" > reply
    check '.alg == "ES256"'
    keep key .kid
    eventually _fetch_in_pod "$issuer/.well-known/openid-configuration"
    check '.issuer == env.issuer, any(.id_token_signing_alg_values_supported[]; . == "ES256")'
    keep keys .jwks_uri
    _fetch_in_pod "$keys"
    keep x '.keys[] | select(.kid == env.key).x'
    keep y '.keys[] | select(.kid == env.key).y'
    # openssl reads both the key and the signature as DER. The constant begins every public key on P-256.
    basenc --base16 --decode <<< "3059301306072A8648CE3D020106082A8648CE3D03010703420004$(_hex "$x")$(_hex "$y")" > key.der
    signature=$(_hex "$signature")
    printf '%s\n' asn1=SEQUENCE:pair '[pair]' "r=INTEGER:0x${signature:0:64}" "s=INTEGER:0x${signature:64}" > signature.conf
    openssl asn1parse -genconf signature.conf -noout -out signature.der
    printf %s "$header.$claims" | openssl dgst -sha256 -keyform DER -verify key.der -signature signature.der
}
