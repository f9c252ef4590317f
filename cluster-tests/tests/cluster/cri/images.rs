//! Checks how an agent gets images: from a registry with logins and a private CA, with back-off after failed pulls, by
//! import, and as the built-in demonstration image.

use anyhow::{Result, ensure};
use cluster_tests::hosts::Hosts;

/// Serves the images of the hosts' registry on two more ports, with TLS and a login.
const REGISTRY: &str = r#"mkdir -p /var/lib/private; cd /var/lib/private
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=registry \
        -addext subjectAltName=IP:10.0.0.254 -keyout registry.key -out registry.crt 2> /dev/null
    echo 'me:{PLAIN}right-password' > logins
    sed "s|listen 5000;|listen 5443 ssl; listen 5444 ssl; ssl_certificate registry.crt; ssl_certificate_key registry.key; \
        auth_basic registry; auth_basic_user_file logins;|" /var/lib/registry/nginx.conf > nginx.conf
    nginx -c "$PWD/nginx.conf" -g "pid $PWD/pid;"
    for n in 1 2; do scp registry.crt root@10.0.0.$n:/etc/; done"#;

/// The agents' settings for the two ports. Only port 5444 has a login here; port 5443 needs a pull secret. Port 5444 is
/// also the mirror of a registry that does not exist, whose images it has under other names.
const CONFIGS: &str = r#"  renamed.invalid: {endpoint: ["https://10.0.0.254:5444"], rewrite: {"^team/web-(.*)": "library/$1"}}
configs:
  "10.0.0.254:5443": {tls: {ca_file: /etc/registry.crt}}
  "https://10.0.0.254:5444/v2": {tls: {ca_file: /etc/registry.crt}, auth: {username: me, password: right-password}}
"#;

/// Shell functions for all scripts. All Pods run on host-1.
const PRELUDE: &str = r#"kubectl() { command kubectl -n images "$@"; }
    image() { ssh root@10.0.0.1 quiltd image "$@"; }
    run() { kubectl run "$1" --image "$2" --overrides "{\"spec\": {\"nodeName\": \"host-1\"${3:-}}}" > /dev/null; }
    login() { kubectl create secret docker-registry "$1" --docker-server "$2" --docker-username me --docker-password "$3" > /dev/null; }
    ready() { kubectl wait --for=condition=Ready --timeout=2m "${@/#/pod/}" > /dev/null; }
    delayed() { kubectl wait "pod/$1" --for='jsonpath={.status.containerStatuses[0].state.waiting.reason}=ImagePullBackOff' --timeout=2m > /dev/null; }
    events() { kubectl get events --field-selector "involvedObject.name=$1" -o 'jsonpath={range .items[*]}{.reason}: {.message}{"\n"}{end}'; }
    event() { until [[ $(events "$1") = *"$2"* ]]; do sleep 0.2; done; }"#;

/// Scripts, each with the output that it must print.
const CHECKS: [(&str, &str); 8] = [
    (
        r#"kubectl create namespace images > /dev/null; login wrong 10.0.0.254:5443 wrong-password
        run secret 10.0.0.254:5443/library/nginx:1.21 ', "imagePullSecrets": [{"name": "wrong"}, {"name": "right"}]'
        run file 10.0.0.254:5444/library/nginx:1.21; run demo demo:2; run imported app:1
        delayed secret; event secret 'Unable to retrieve some image pull secrets (right)'; event secret '401 Unauthorized'
        event secret 'BackOff: Back-off pulling image "10.0.0.254:5443/library/nginx:1.21"'"#,
        "",
    ),
    (
        "login right https://10.0.0.254:5443/v2/ right-password; ready secret file; event secret 'Successfully pulled'
        { events secret; kubectl get pods -o json; ssh -n root@10.0.0.1 'cat /var/log/*.log /var/lib/*/containerd/*.log'; } |
            grep -c -e -password || true",
        "0",
    ),
    (
        r#"run renamed renamed.invalid/team/web-nginx:1.22; ready renamed; image list | mawk '/invalid/ {print $1}'
        name=$(kubectl get pod renamed -o 'jsonpath={.status.containerStatuses[0].imageID}'); echo "${name%@*}"
        run again "$name" ', "containers": [{"name": "a", "image": "'"$name"'", "imagePullPolicy": "Always"}]'; ready again"#,
        "renamed.invalid/team/web-nginx:1.22\nrenamed.invalid/team/web-nginx",
    ),
    (
        "delayed demo; image demo; ready demo; kubectl exec demo -- curl -sS --retry 9 --retry-all-errors localhost localhost:8080",
        "Imported demo:1 and demo:2\nHello from demo\nHello from demo",
    ),
    (
        "ssh -n root@10.0.0.1 'ctr -a /var/lib/quilt-agent/containerd/cri.sock -n k8s.io images export app.tar docker.io/library/demo:1
            cat app.tar' > app.tar
        delayed imported; busybox gzip -1 < app.tar | image import - --name app:1; ready imported",
        "Imported docker.io/library/demo:1\nImported docker.io/library/app:1",
    ),
    (
        "image list | mawk '/library.(app|demo)/ {print $1, $4, $5}'",
        "docker.io/library/app:1 yes yes\ndocker.io/library/demo:1 yes yes\ndocker.io/library/demo:2 yes yes",
    ),
    (
        "image remove app:1 2>&1 || head -c 9000 app.tar | image import - 2>&1 || true",
        "error: a container uses the image app:1\nhint: delete its Pod first\n\
         error: cannot use standard input: it is not a complete archive from docker save, nor one in the OCI format",
    ),
    (
        "kubectl delete pod demo imported > /dev/null; until image remove app:1 2> /dev/null; do sleep 0.2; done
        image remove demo:1 2>&1 || echo $?",
        "Removed app:1\nerror: image \"demo:1\" not found\n3",
    ),
];

/// Starts the private registry, and returns its entries for the agents' registries file.
pub(super) async fn prepare(hosts: &Hosts) -> Result<String> {
    hosts.run(REGISTRY).await.map(|_| CONFIGS.to_owned())
}

pub(super) async fn check(hosts: &Hosts) -> Result<()> {
    for (script, expected) in CHECKS {
        let printed = hosts.run(&format!("{PRELUDE}\n{script}")).await?;
        ensure!(printed.trim() == expected, "{script}\n── expected:\n{expected}\n── printed:\n{printed}");
    }
    Ok(())
}
