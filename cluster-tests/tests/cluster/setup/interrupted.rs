//! Tests that a join or a leave of a host may fail or be killed at any step. The control plane has one other host, which
//! loses its majority if a replica with a vote stops.

use anyhow::Result;

use super::run;

/// Sets up host 1, and defines these functions, whose `N` is the number of another host:
///
/// - `is_whole N` and `is_gone N` check that the control plane has all parts of the host, or none.
/// - `kill_at LINE N COMMAND` runs a command on the host, and kills it once it has printed a line for which the function
///   `LINE` succeeds. Setup prints a line before or after each step. `$was_killed` says whether it came to that.
///   The command may print further lines, or end, before the signal arrives. `LINE` gets those lines too.
const FIRST_HOST: &str = r#"ssh -n root@10.0.0.1 sh dist/install.sh host --node-name host-1
    ssh -n root@10.0.0.1 quiltd setup token login | quiltd login --join-file - --name admin
    join() { echo "quiltd setup host --node-name host-$1 --join-file token"; }
    give_token() { quiltd setup token host > "../hosts/$1/root/token"; }

    parts() {
        quiltd host list | tr -s ' '; quiltd operator raft list-peers | tr -s ' '
        quiltd node list; quiltd operator keys list
    }
    is_whole() {
        parts > parts; cat parts
        grep -Eqx "host-$1 10.0.0.$1 [0-9]+ \(voter\) Ready root@host-$1" parts
        [ "$(grep -c " 10.0.0.$1:7443" parts)" = 1 ]; [ "$(grep -c "root@host-$1" parts)" = 2 ]
        ssh -n root@10.0.0.$1 'quiltd host list; [ ! -e /etc/quiltd/host/journal.json ]'
    }
    is_gone() {
        parts > parts; cat parts
        [ "$(grep -Ec "host-$1|10.0.0.$1\b" parts)" = 0 ]
        [ -z "$(find ../hosts/$1 -name '*.pid' -o -name '*.service' -o -name journal.json)" ]
    }

    mkfifo lines; writes=0
    kill_at() {
        ssh -n "root@10.0.0.$2" "exec $3" &> lines & local pid=$! line code=0
        while read -r line; do
            echo "$line"
            if $1 "$line"; then kill -9 $pid || :; fi
        done < lines
        wait $pid || code=$?
        was_killed=false; [ $code = 0 ] || { [ $code = 137 ]; was_killed=true; }

        # The first host serves, and a replica has a vote only while its host has a node.
        quiltd tenant create "written-$((++writes))" --no-discovery --address https://10.0.0.1:6443 > /dev/null
        [ "$(quiltd host list | grep voter | grep -vc ' Ready')" = 0 ]
    }"#;

/// Each repetition of a command is killed at the first line that no earlier one has printed.
#[tokio::test]
#[ignore = "needs kubectl"]
async fn a_killed_join_or_leave_stops_nobody_and_is_finished_by_repeating_it() -> Result<()> {
    let script = r#"is_new() { local line=${1//[0-9]/}; ! grep -qxF -- "$line" seen && echo "$line" >> seen; }
        repeat() {
            : > seen; was_killed=true
            while $was_killed; do kill_at is_new "$@"; done
        }

        give_token 2; repeat 2 "$(join 2)"
        grep 'to get its vote' seen; is_whole 2
        repeat 2 'quiltd setup host --remove --yes'
        grep 'removed replica' seen; is_gone 2"#;
    run(&[FIRST_HOST, script]).await
}

/// Each line gets a new join and a new leave, which are killed only there. Every other join that is killed is given up
/// instead of being repeated.
#[tokio::test]
#[ignore = "takes minutes; needs kubectl"]
async fn joins_and_leaves_are_killed_at_each_line_in_the_long_form() -> Result<()> {
    let functions = r#"is_due() { [ $((--left)) = 0 ]; }
        leave='quiltd setup host --remove --yes'
        wipe() { is_gone 2; rm -rf ../hosts/2/{var/lib/*,etc/quiltd,root/.config,root/.kube,root/.local}; }
        kill_both_at() {
            give_token 2
            left=$1; kill_at is_due 2 "$(join 2)"
            ssh -n root@10.0.0.2 "$(join 2)"; is_whole 2
            left=$1; kill_at is_due 2 "$leave"
            ssh -n root@10.0.0.2 "$leave"; wipe

            give_token 2
            left=$1; kill_at is_due 2 "$(join 2)"
            ssh -n root@10.0.0.2 "$leave"; wipe
        }"#;
    let rounds: Vec<_> = (1..=14).map(|line| format!("kill_both_at {line}")).collect();
    let scripts: Vec<_> = [FIRST_HOST, functions].into_iter().chain(rounds.iter().map(String::as_str)).collect();
    run(&scripts).await
}

#[tokio::test]
#[ignore = "needs kubectl"]
async fn a_failed_join_is_taken_back_and_a_leave_keeps_the_majority() -> Result<()> {
    let script = r#"on_2() { ssh -n root@10.0.0.2 "$@"; }
        give_token 2
        refused 5 'quiltd host remove host-1' on_2 quiltd setup host --node-name host-1 --join-file token
        is_gone 2

        # The leader cannot reach this address. The token is still valid, since the refusal has not used it.
        is_waiting() { [[ $1 = *'the replica to serve'* ]]; }
        kill_at is_waiting 2 "$(join 2) --peer-advertise 10.0.0.2:7000"
        on_2 'cp /etc/quiltd/host/journal.json saved; touch /var/lib/quiltd/own.quilt'
        refused 6 'the join is taken back' on_2 "$(join 2)" --wait-timeout 1s
        is_gone 2; [ "$(find ../hosts/2/var/lib -type f -printf %f)" = own.quilt ]
        refused 5 'used up' on_2 "$(join 2)"
        give_token 2; on_2 "$(join 2)"; is_whole 2

        # The join was killed just after the vote, and its repetition fails.
        on_2 'cp saved /etc/quiltd/host/journal.json; cp /var/lib/quiltd/tls/ca.crt /etc/quiltd/host/'
        refused 1 'is not taken back' on_2 quiltd setup host --node-name other
        on_2 "$(join 2)"; is_whole 2

        refused 5 'is not lost' quiltd host remove host-2 --yes
        refused 5 'which would be revoked' on_2 quiltd host remove host-2 --yes
        refused 3 'quiltd host list' quiltd host remove host-9 --yes

        give_token 3; ssh -n root@10.0.0.3 "$(join 3)"
        ssh -n root@10.0.0.3 systemctl stop quiltd
        until quiltd host list > parts && grep silent parts; do :; done
        refused 5 'majority' on_2 quiltd uninstall --yes
        is_whole 2

        # The replica of this host does not run.
        ssh -n root@10.0.0.3 quiltd uninstall --yes; is_gone 3
        ssh -n root@10.0.0.1 quiltd uninstall --yes; is_gone 1
        refused 5 'was removed from the control plane' ssh -n root@10.0.0.1 sh dist/install.sh host"#;
    run(&[FIRST_HOST, script]).await
}

/// A refusal waits for a leader that does not come, so this is a long test.
#[tokio::test]
#[ignore = "takes minutes; needs kubectl"]
async fn a_host_keeps_its_data_and_its_membership_in_the_long_form() -> Result<()> {
    let membership = r#"on_2() { ssh -n root@10.0.0.2 "$@"; }
        give_token 2; on_2 "$(join 2)"

        on_2 systemctl stop quiltd
        refused 4 'add --keep-membership' on_2 quiltd uninstall --yes
        on_2 quiltd uninstall --yes --keep-membership
        [ -z "$(find ../hosts/2 -name '*.pid' -o -name '*.service')" ]
        on_2 sh dist/install.sh host; is_whole 2

        problem='{"status": {"conditions": [{"type": "GpuUnavailable", "status": "True"}]}}'
        kubectl patch node host-2 --subresource status -p "$problem"
        quiltd host list | grep 'Ready,GpuUnavailable'

        on_2 quiltd setup server --remove --yes
        quiltd operator raft add 9 10.0.0.9:7443
        refused 0 'quiltd operator raft remove 9' quiltd host remove host-2 --dry-run
        on_2 'quiltd setup host --remove --yes; rm -r /var/lib/quiltd'; is_gone 2"#;

    // The join is killed, its key is revoked, and the replica stops. Nothing shows that the data has another copy.
    let without_key = r#"is_waiting() { [[ $1 = *'the node to join'* ]]; }
        give_token 2; kill_at is_waiting 2 "$(join 2)"
        on_2 'systemctl stop quiltd; sed -i s/joining/taking_back/ /etc/quiltd/host/journal.json'
        quiltd operator keys revoke root@host-2 --yes
        refused 5 "to keep the replica's data" on_2 "$(join 2)"
        on_2 test -e /var/lib/quiltd/log/CURRENT"#;

    let foreign = r#"on_2 'systemctl stop quiltd-agent; rm -r /var/lib/quiltd; quiltd setup server' > /dev/null
        refused 5 'not from the join' on_2 "$(join 2)"
        on_2 test -e /var/lib/quiltd/log/CURRENT"#;
    run(&[FIRST_HOST, membership, without_key, foreign]).await
}
