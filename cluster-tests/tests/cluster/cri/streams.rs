//! Checks the commands of kubectl that connect to a real container, such as `logs`, `attach`, `exec`, `cp` and
//! `port-forward`.

use anyhow::Result;
use cluster_tests::hosts::Hosts;

const PRELUDE: &str = r#"mkdir -p streams; cd streams; kubectl() { command kubectl -n streams "$@"; }"#;

/// Creates the Pod `web`. It has a server on its loopback address, and echoes each line of its standard input, which
/// stays open when a client detaches.
const START: &str = r#"kubectl create namespace streams
    kubectl run web --image nginx:1.21 --stdin --leave-stdin-open -o name --attach=false -- sh -c 'echo private > /tmp/index.html
        httpd -p 127.0.0.1:81 -h /tmp; echo up; while read -r line; do echo "got $line"; done'
    kubectl wait --for=condition=Ready pod/web --timeout=3m
    head -c 3000000 /dev/urandom > sent"#;

/// Scripts, each with the output that it must print.
const CHECKS: [(&str, &str); 9] = [
    // The script keeps the input of `kubectl attach` open until the Pod's answer is in the log, because containerd
    // never detaches a client whose input ends before its output is set up.
    (
        "exec 3< <(exec kubectl -n streams logs -f web) 4>&1; read -r first <&3
        { echo hello; read -r second <&3; echo $first, $second >&4; } | kubectl attach -qi web > /dev/null; kill $!",
        "up, got hello",
    ),
    ("kubectl exec -i web -- sh -c 'wc -c; exit 3' < sent || echo $?", "3000000\n3"),
    ("kubectl exec web -- missing 2>&1 | grep -o 'executable file not found' || true", "executable file not found"),
    ("kubectl cp sent web:/tmp/copy; kubectl cp web:tmp/copy received; busybox cmp sent received && echo same", "same"),
    (
        r#"exec 3< <(exec kubectl -n streams port-forward web :81); read -r _ _ address _ <&3
        curl -fsS "$address"; kill $!"#,
        "private",
    ),
    (
        "kubectl debug -q web -c debug --profile general --image nginx:1.21 --target web -- sh -c 'pidof httpd | wc -w'
        kubectl wait pod/web --for=jsonpath={.status.ephemeralContainerStatuses[0].state.terminated} --timeout=3m >&2
        kubectl logs web -c debug",
        "1",
    ),
    (
        "kubectl run -qi --rm once --image nginx:1.21 --restart Never -- sh -c 'wc -c; exit 4' < sent || echo $?",
        "3000000\n4",
    ),
    ("until kubectl top pod web --no-headers > top; do sleep 0.5; done; cut -d ' ' -f 1 top", "web"),
    ("kubectl get pod web -o jsonpath={.status.containerStatuses[0].restartCount}", "0"),
];

pub(super) async fn check(hosts: &Hosts) -> Result<()> {
    super::run_checks(hosts, PRELUDE, START, &CHECKS).await
}
