//! Tests `quiltd setup`, `quiltd login` and configuration files.
//!
//! Each test is a shell script, which runs in the same harness as the code blocks of the manual. There `ssh` and
//! `systemctl` are simulated, and the host 10.0.0.N is the directory `../hosts/N`. `packages/on_hosts.rs` tests these
//! commands under the real systemd.

mod interrupted;
pub(crate) mod on_hosts;

use anyhow::Result;
use cluster_tests::{pages, reader};

/// Defines the shell function `refused CODE TEXT COMMAND…`, which runs `COMMAND`, and expects the exit code `CODE` and
/// `TEXT` in its standard error.
const REFUSED: &str = r#"refused() {
    local code=0; "${@:3}" 2> error || code=$?
    cat error; [ $code = "$1" ]; grep -qF -- "$2" error
}"#;

/// Sets up a replica on host 1, and keeps in `$tokens` the tokens that the installer prints, with which other hosts
/// join or log in.
const FIRST_REPLICA: &str = "tokens=$(ssh -n root@10.0.0.1 sh dist/install.sh server)";

async fn run(scripts: &[&str]) -> Result<()> {
    let text: String = [REFUSED].iter().chain(scripts).map(|script| format!("```sh\n{script}\n```\n\n")).collect();
    reader::follow(&pages::read("setup.rs", &text).0).await.map(drop)
}

#[tokio::test]
#[ignore = "needs kubectl"]
async fn setup_can_be_repeated_and_refuses_what_would_do_harm() -> Result<()> {
    let script = r#"server='quiltd setup server' agent='quiltd setup agent'
        pid=$(< ../hosts/1/run/quiltd.pid)
        [ -z "$(ssh -n root@10.0.0.1 $server)" ]
        refused 0 'quiltd operator restart' ssh -n root@10.0.0.1 $server --log-keep 64MiB --kv-api
        refused 5 'its data is not in' ssh -n root@10.0.0.1 $server --data-dir elsewhere
        [ "$(< ../hosts/1/run/quiltd.pid)" = "$pid" ]
        [ "$(ssh -n root@10.0.0.1 grep -cFf /var/lib/quiltd/admin.key ../var/log/quiltd.log)" = 0 ]

        refused 5 'cannot listen on' ssh -n root@10.0.0.2 $server --listen 10.0.0.1:6443
        refused 0 'room for only 1 node' ssh -n root@10.0.0.2 $server --pod-cidr 10.42.0.0/24 --dry-run
        refused 5 'is not empty' ssh -n root@10.0.0.2 $server --data-dir dist
        refused 5 'cannot read --addon-dir' ssh -n root@10.0.0.2 $server --addon-dir /missing --dry-run
        refused 2 'begins with quiltd-server' ssh root@10.0.0.2 $server --join-file - <<< "$(grep quiltd-agent <<< "$tokens")"
        refused 2 '--join-file is required' ssh -n root@10.0.0.2 $agent
        ssh root@10.0.0.2 $server --join-file - --dry-run <<< "$tokens" | grep 'would join'
        [ -z "$(find ../hosts/2/etc ../hosts/2/var -type f)" ]

        for _ in 1 2; do ssh root@10.0.0.4 $agent --join-file - <<< "$tokens"; done
        [ "$(ssh -n root@10.0.0.1 quiltd node list -o name | wc -l)" = 1 ]
        [ -z "$(grep -r qj_ ../hosts/4/etc)" ]
        refused 1 'is already in use' ssh root@10.0.0.5 $agent --join-file - --name host-4 <<< "$tokens"

        other=$(ssh -n root@10.0.0.3 $server)
        refused 5 'belongs to control plane' ssh root@10.0.0.3 $server --join-file - <<< "$tokens"
        refused 5 'of another cluster' ssh root@10.0.0.4 $agent --join-file - <<< "$other"
        ssh -n root@10.0.0.3 "$server --remove --yes; rm -r /var/lib/quiltd; $server"
        refused 5 'does not match the token' quiltd login --join-file - <<< "$other"

        refused 5 'add --yes' ssh -n root@10.0.0.1 $server --remove
        ssh -n root@10.0.0.1 $server --remove --yes
        refused 4 'connection refused' quiltd login --join-file - <<< "$tokens"
        ssh -n root@10.0.0.1 "$server; quiltd status --wait; quiltd node list; quiltd config show" > shown
        grep host-4 shown; grep -E '^log-keep +64MiB' shown; grep -E '^kv-api +true' shown"#;
    run(&[FIRST_REPLICA, script]).await
}

#[tokio::test]
#[ignore = "needs kubectl"]
async fn a_login_loses_no_credential() -> Result<()> {
    let script = r#"mkdir ~/.kube; ln -s "$PWD/own" ~/.kube/config
        printf '%s\r\n' "$tokens" | iconv -t UTF-16 > tokens.txt
        echo 'users: [' > own
        refused 1 'own:' quiltd login --join-file tokens.txt
        echo 'users: [{name: quilt, user: {token: kept}}]' > own
        refused 5 'has other credentials' quiltd login --join-file tokens.txt
        quiltd login --join-file tokens.txt --context prod
        refused 5 'used up' quiltd login --join-file tokens.txt
        grep kept own; [ -L ~/.kube/config ]
        [ -z "$(find own ~/.config/quiltd/contexts/prod/key -perm /077)" ]
        kubectl get namespace default
        quiltd workload create web -- sleep 1
        refused 3 "context 'other' not found" env QUILTD_CONTEXT=other quiltd status
        refused 1 'a valid admin key is required' quiltd status --address 10.0.0.1 --ca ~/.config/quiltd/contexts/prod/ca.crt"#;
    run(&[FIRST_REPLICA, script]).await
}

#[tokio::test]
#[ignore = "needs kubectl"]
async fn a_login_outlives_the_replica_of_its_token() -> Result<()> {
    run(&["ssh -n root@10.0.0.1 systemctl stop quiltd; rm -r ~/.local/state
        kubectl get namespace shop; quiltd node list | grep host-4"])
    .await
}

#[tokio::test]
#[ignore = "needs kubectl"]
async fn later_sources_override_earlier_ones() -> Result<()> {
    run(&[r#"mkdir c.d
        printf '\xef\xbb\xbfid: 1\r\nname: [a, b]\r\nlog_keep: 1 MiB\r\nkvApi: Yes\r\n' > c.yaml
        printf 'id: 2\nname: c\n' | iconv -t UTF-16 > c.d/1.yml
        printf 'id: 3\ndata-dir: data' > c.d/2.yaml
        QUILTD_LOG_KEEP=2MiB quiltd config show --config c.yaml | tr -s ' ' > shown
        for row in 'id 3 c.d/2.yaml' 'name c c.d/1.yml' 'log-keep 2MiB QUILTD_LOG_KEEP' 'kv-api true c.yaml'; do
            grep -x "$row" shown
        done
        refused 0 'did you mean QUILTD_LISTEN?' env QUILTD_LISTN=x quiltd config show --config c.yaml
        printf 'id:\xc2\xa01\nlog: info\n' > pasted.yaml
        refused 2 'no-break space in line 1' quiltd config show --config pasted.yaml
        export QUILTD_CHECK_CONFIG=1
        refused 2 'has no data' quiltd server --config c.yaml
        echo 'audit-policy-file: missing' >> c.yaml
        refused 2 missing quiltd server --config c.yaml
        refused 2 from-flag quiltd server --config c.yaml --audit-policy-file from-flag
        refused 2 "'none.yaml' not found" quiltd server --config none.yaml
        echo 'server: cp-1' > a.yaml
        refused 2 '--ca FILE is required' quiltd agent --config a.yaml --cluster default
        refused 1 none.yaml quiltd agent --config a.yaml --cluster default --ca ca --runtime cri --registries-file none.yaml"#])
    .await
}

#[tokio::test]
#[ignore = "needs kubectl"]
async fn a_reload_applies_the_log_level_and_survives_a_wrong_file() -> Result<()> {
    let script = r#"reload() {
            ssh root@10.0.0.1 'cat > /etc/quiltd/config.yaml; systemctl reload quiltd' <<< "$1"
            until grep -qF "$2" ../hosts/1/var/log/quiltd.log; do ssh -n root@10.0.0.1 quiltd status > /dev/null; done
        }
        reload 'log: debgu' 'keeping the present configuration'
        reload 'memory-limit: 9GiB' 'change at the next restart: memory-limit'
        [ "$(grep -c DEBUG ../hosts/1/var/log/quiltd.log)" = 0 ]
        reload 'log: debug' DEBUG"#;
    run(&[FIRST_REPLICA, script]).await
}

/// Commands that root runs must not leave files that belong to root, since the service's user could not open them.
#[tokio::test]
#[ignore = "needs root, kubectl"]
async fn commands_of_root_leave_the_data_to_its_owner() -> Result<()> {
    anyhow::ensure!(rustix::process::geteuid().is_root(), "this test changes the owner of files, which needs root");
    let script = r#"ssh -n root@10.0.0.1 'systemctl stop quiltd
            chown -R 999:999 /var/lib/quiltd; unset QUILTD_DATA_DIR; quiltd operator recover collect'
        [ "$(ssh -n root@10.0.0.1 'find /var/lib/quiltd -printf "%U\n"' | sort -u)" = 999 ]"#;
    run(&[FIRST_REPLICA, script]).await
}
