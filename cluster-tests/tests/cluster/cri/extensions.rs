//! Checks admission webhooks, aggregated APIs and the `proxy` subresource, all served by nginx in a container behind a
//! Service. The requests go to replica 3, whose host has no agent and therefore no route to Pods.

use anyhow::Result;
use cluster_tests::hosts::Hosts;

/// Shell functions for all scripts. The file `replica` names the replica that kubectl uses.
const PRELUDE: &str = r#"mkdir -p extensions; cd extensions; [ -e replica ] || echo 3 > replica
    kubectl() { command kubectl --context "replica-$(cat replica)" -n shop "$@"; }
    containers() { kubectl get pods -l app=web -o 'jsonpath={range .items[*]}{.spec.containers[*].name},{end}'; }
    refusal() { kubectl run bad --image forbidden 2>&1 | grep -o 'admission webhook.*' || true; }
    visitors() { kubectl get visitors -o 'jsonpath={.items[0].seen}'; }"#;

/// Starts nginx with a certificate, and registers it as two APIs and two webhooks.
const START: &str = r#"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout tls.key -out tls.crt \
    -subj /CN=server -addext subjectAltName=DNS:server.kube-system.svc
sidecar='{"name": "sidecar", "image": "nginx:1.21", "command": ["sleep", "1000"]}'
sed -i "s|\"PATCH\"|\"$(base64 -w 0 <<< '[{"op": "add", "path": "/spec/containers/-", "value": '"$sidecar}]")\"|" nginx.conf
kubectl create secret generic server -n kube-system --from-file tls.key --from-file tls.crt --from-file nginx.conf
ca=$(base64 -w 0 tls.crt)
webhook() {
    echo "{apiVersion: admissionregistration.k8s.io/v1, kind: $1WebhookConfiguration, metadata: {name: server}, webhooks: [{
        name: $2.example.com, sideEffects: None, admissionReviewVersions: [v1],
        clientConfig: {caBundle: '$ca', service: {namespace: kube-system, name: server, path: /$2}},
        namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: shop}},
        rules: [{apiGroups: [''], apiVersions: [v1], resources: [pods], operations: [CREATE]}]}]}"
}
api() {
    echo "{apiVersion: apiregistration.k8s.io/v1, kind: APIService, metadata: {name: $2.$1}, spec: {group: $1, version: $2,
        groupPriorityMinimum: 100, versionPriority: 100, caBundle: '$ca', service: {namespace: kube-system, name: server}}}"
}
kubectl apply -n kube-system -f - <<END
apiVersion: v1
kind: Pod
metadata: {name: server, labels: {app: server}}
spec:
  containers:
  - name: nginx
    image: nginx:1.21
    command: [nginx, -c, /files/nginx.conf, -g, daemon off;]
    readinessProbe: {tcpSocket: {port: 8443}, periodSeconds: 1, timeoutSeconds: 10}
    volumeMounts: [{name: files, mountPath: /files}, {name: trust, mountPath: /trust}]
  volumes:
  - {name: files, secret: {secretName: server}}
  - {name: trust, configMap: {name: extension-apiserver-authentication}}
---
apiVersion: v1
kind: Service
metadata: {name: server}
spec:
  selector: {app: server}
  ports: [{name: https, port: 443, targetPort: 8443}, {name: http, port: 80}]
---
$(api example.com v1)
---
$(api external.metrics.k8s.io v1beta1)
---
$(webhook Mutating mutate)
---
$(webhook Validating validate)
END
kubectl wait --for=condition=Available apiservice/v1.example.com apiservice/v1beta1.external.metrics.k8s.io --timeout=3m"#;

const REFUSAL: &str = r#"admission webhook "validate.example.com" denied the request: not this image"#;
/// What nginx reports about a request to the aggregated API: the user, whether the client certificate is valid, that
/// certificate's subject, and the `Authorization` header, which must be empty.
const VISITOR: &str = "quilt:admin SUCCESS CN=front-proxy-client []";

/// Scripts, each with the output that it must print.
const CHECKS: [(&str, &str); 9] = [
    (
        "kubectl create deployment web --image nginx:1.21 >&2; kubectl rollout status deployment web --timeout=3m >&2
        containers",
        "nginx sidecar,",
    ),
    ("refusal", REFUSAL),
    ("visitors", VISITOR),
    ("kubectl get --raw '/api/v1/namespaces/kube-system/services/server:http/proxy/a/b?c=d'", "/a/b?c=d []"),
    (
        "kubectl get --raw /api/v1/namespaces/kube-system/pods/server:81/proxy/mutate 2>&1 |
            sed -E 's/.*(connection refused).*/\\1/' || true",
        "connection refused",
    ),
    ("kubectl get --raw /api/v1/nodes/host-1/proxy/healthz", "ok"),
    (
        r#"leader=$(cd ..; quiltd status -o 'jsonpath={.leader}')
        ssh -n "root@10.0.0.$leader" systemctl kill --signal=KILL quiltd
        [ "$leader" != 3 ] || echo 1 > replica
        echo '{"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "web"}, "spec": {
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}, "maxReplicas": 5,
            "metrics": [{"type": "External", "external": {
                "metric": {"name": "orders"}, "target": {"type": "AverageValue", "averageValue": "10"}}}]}}' | kubectl apply -f - >&2
        kubectl wait deployment/web --for=jsonpath={.status.replicas}=2 --timeout=3m >&2
        containers"#,
        "nginx sidecar,nginx sidecar,",
    ),
    ("refusal", REFUSAL),
    ("visitors", VISITOR),
];

pub(super) async fn check(hosts: &Hosts) -> Result<()> {
    let start = format!("cat > nginx.conf <<'END'\n{}END\n{START}", include_str!("extensions.conf"));
    super::run_checks(hosts, PRELUDE, &start, &CHECKS).await
}
