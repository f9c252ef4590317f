//! Runs the built program, and checks its output streams, its exit codes and the options of its allocator.

use std::process::{Command, Output};

fn quiltd(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_quiltd")).args(arguments).output().expect("it starts")
}

#[test]
fn help_and_version_go_to_stdout() {
    for (arguments, expected) in [
        (["--version"].as_slice(), concat!("quiltd ", env!("CARGO_PKG_VERSION"))),
        (&["help", "dev"], "Usage: quiltd dev"),
    ] {
        let output = quiltd(arguments);
        assert!(output.status.success(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stdout).contains(expected), "{output:?}");
        assert!(output.stderr.is_empty(), "{output:?}");
    }
}

#[test]
fn an_unknown_flag_is_a_usage_error_on_stderr() {
    let output = quiltd(&["status", "--colour"]);
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("'--colour'"), "{output:?}");
    assert!(output.stdout.is_empty(), "{output:?}");
}

#[test]
fn a_flag_of_k3s_gets_its_replacement_and_no_similar_flag() {
    let output = quiltd(&["setup", "host", "--dry-run", "--server", "https://cp-1:6443"]);
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(message.contains("--join-file") && !message.contains("--service-cidr"), "{message}");
}

#[test]
fn flags_for_containers_need_their_runtime() {
    let agent = "agent --server https://cp-1 --cluster default --ca ca.crt --data-dir /dev/null/agent";
    let flags = "--cri-socket=s --registries-file=f --bridge-name=quilt0 --dns-port=1053 --egress-limit-mbit=0 \
        --force-vxlan --wireguard-port=1 --eviction-hard= --image-gc-threshold=85";

    for flag in flags.split(' ') {
        let output = quiltd(&agent.split(' ').chain([flag]).collect::<Vec<_>>());
        let message = format!("{} has no effect without --runtime cri", flag.split('=').next().expect("a name"));
        assert!(output.status.code() == Some(2), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(&message), "{output:?}");
    }
}

/// The allocator has its options whichever way the program was built, and does not complain about a subset of the CPUs.
#[test]
fn the_allocator_is_silent_on_one_cpu() {
    let status = std::fs::read_to_string("/proc/self/status").expect("readable");
    let allowed = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).expect("a list");
    let cpu = allowed.trim().rsplit([',', '-']).next().expect("a CPU");

    let stderr = |options: &str| {
        let mut command = Command::new("taskset");
        command.args(["-c", cpu, env!("CARGO_BIN_EXE_quiltd"), "version"]).env("MALLOC_CONF", options);
        let output = command.output().expect("it starts");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };

    assert_eq!(stderr(""), "");
    let confirmed = stderr("confirm_conf:true");
    assert!(confirmed.contains("percpu_arena:percpu"), "{confirmed}");
    assert!(confirmed.contains("thp:always"), "{confirmed}");
}

#[test]
fn the_keeper_of_a_container_has_no_huge_pages() {
    let exit_file = format!("{}/keeper-{}.json", env!("CARGO_TARGET_TMPDIR"), std::process::id());
    let of_the_keeper = "grep AnonHugePages /proc/$PPID/smaps_rollup >&2";
    let output = quiltd(&["container-keeper", &exit_file, "/bin/sh", "sh", "-c", of_the_keeper]);

    let printed = String::from_utf8_lossy(&output.stderr);
    assert_eq!(printed.split_whitespace().collect::<Vec<_>>(), ["AnonHugePages:", "0", "kB"], "{output:?}");

    // No small arena asks for huge pages, so only the options show that a keeper also refuses those of the kernel.
    let mut keeper = Command::new(env!("CARGO_BIN_EXE_quiltd"));
    keeper.args(["container-keeper", &exit_file, "/bin/true", "true"]).env("MALLOC_CONF", "confirm_conf:true");
    let output = keeper.output().expect("it starts");
    assert!(String::from_utf8_lossy(&output.stderr).contains("thp:never"), "{output:?}");
    std::fs::remove_file(exit_file).expect("the keeper has written it");
}
