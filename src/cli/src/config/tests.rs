//! Tests the parsing of configuration files against the real flags of `quiltd server` and `quiltd agent`.

use std::path::Path;

use clap::{ArgMatches, CommandFactory};
use quilt_host::config::{check_variables, file};
use quilt_host::exit;

use super::*;

fn read(role: Role, text: &str) -> Result<String, String> {
    let mut settings = Settings::new(role, &Cli::command(), &ArgMatches::default());
    let path = Path::new("/etc/c.yaml");
    file::parse(&mut settings, path, text, &Source::File(path.into())).map_err(|error| exit::first_line(&error))?;
    let set = settings.all.iter().filter(|setting| setting.source != Source::Default);
    Ok(set.flat_map(Setting::arguments).collect::<Vec<_>>().join(" "))
}

#[test]
fn other_spellings_mean_the_same() {
    let cases: &[(&str, &[&str])] = &[
        ("", &["", "# nothing\n", "---\n", "kv-api: off", "kv-api: 'No'", "kv-api: 0", "name: []"]),
        ("--kv-api", &["kv-api: true", "kv_api: yes\r\n", "kvApi: 'TRUE'", "--kv-api: 1", "{\"KV-API\": \"on\"}"]),
        ("--name=a --name=b", &["name: [a, b]", "name: a, b", "name:\r\n  - a\r\n  - ' b '\r\n"]),
        ("--id=7", &["id: 7", "id: '7'", "id: 7 # seven", "{\"id\":7}"]),
        ("--audit-log-mode=blocking-strict", &["audit-log-mode: Blocking_Strict"]),
        ("--data-dir=/etc/a, b", &["data-dir: a, b", "data-dir: /etc/a, b"]),
        ("--log=info,quilt_raft=debug", &["log: info,quilt_raft=debug"]),
    ];

    for (expected, texts) in cases {
        for text in *texts {
            assert_eq!(read(Role::Server, text).as_deref(), Ok(*expected), "{text}");
        }
    }

    assert_eq!(read(Role::Agent, "eviction-hard: ''\nname: 'no'").as_deref(), Ok("--name=no --eviction-hard="));
}

#[test]
fn a_key_with_a_plus_appends_to_earlier_files() {
    let mut settings = Settings::new(Role::Server, &Cli::command(), &ArgMatches::default());
    let mut add_file = |name: &str, text: &str| {
        let parsed = file::parse(&mut settings, Path::new(name), text, &Source::DropIn(name.into()));
        parsed.map(|()| settings.values("name").join(" ")).map_err(|error| exit::first_line(&error))
    };

    assert_eq!(add_file("1", "name+: a\nid: 1").as_deref(), Ok("a"));
    assert_eq!(add_file("2", "name+: [b, c]").as_deref(), Ok("a b c"));
    assert_eq!(add_file("3", "name: d").as_deref(), Ok("d"));
    assert!(add_file("4", "id+: 2").is_err_and(|error| error.contains("remove the +")));
}

#[test]
fn errors_name_line_and_key() {
    for (text, expected) in [
        ("id: 1\nlistn: x", "2: unknown key 'listn'; did you mean 'listen'?"),
        ("log-level: debug", "1: unknown key 'log-level'; did you mean 'log"),
        ("config: other.yaml", "1: unknown key 'config'"),
        ("id: 1\nid: 2", "1: 'id' is set twice"),
        ("data-dir: a\n---\ndataDir: b", "3: 'data-dir' is set twice"),
        ("listen: 6443", "1: invalid value for 'listen': '6443': invalid socket address syntax; expected IP:PORT"),
        ("listen:", "1: invalid value for 'listen': it is empty"),
        ("listen: [a, b]", "1: 'listen' takes one value"),
        ("listen:\n  port: 1", "1: invalid value for 'listen': expected text"),
        ("name: no", "1: invalid value for 'name': YAML reads it as false; put it in quotes"),
        ("kv-api: maybe", "1: invalid value for 'kv-api': 'maybe': expected true or false"),
        ("audit-log-mode: fast", "1: invalid value for 'audit-log-mode': 'fast': expected batch or blocking or"),
        ("log: debgu", "1: invalid value for 'log'"),
        ("listen=0.0.0.0:1", "1: expected lines of the form `key: value`"),
    ] {
        let error = read(Role::Server, text).expect_err(text);
        assert!(error.starts_with(&format!("/etc/c.yaml:{expected}")), "{error}");
    }
}

#[test]
fn every_flag_has_a_variable_and_others_are_reported() {
    let program = Cli::command();
    for role in [Role::Server, Role::Agent] {
        let mut flags = program.find_subcommand(role.name()).expect("a command").get_arguments();
        assert!(flags.all(|flag| flag.get_env().is_some()));
    }

    let variables = ["HOME", "QUILTD_CA", "QUILTD_AGENT_RUNTIME", "QUILTD_STOP_WITH_STDIN", "QUILTD_LISTN"];
    let warnings = check_variables(&program, variables.into_iter().map(str::to_owned));
    assert_eq!(warnings, ["ignoring the unknown variable QUILTD_LISTN; did you mean QUILTD_LISTEN?"]);
}

/// The flags of `k3s server` and `k3s agent`, but for `--log`, which quiltd has with another meaning.
const FLAGS_OF_K3S: &str = "advertise-address advertise-port agent-token agent-token-file alsologtostderr bind-address \
    cluster-cidr cluster-dns cluster-domain cluster-init cluster-reset cluster-reset-restore-path config \
    container-runtime-endpoint data-dir datastore-cafile datastore-certfile datastore-endpoint datastore-keyfile debug \
    default-local-storage-path default-runtime disable disable-cloud-controller disable-default-registry-endpoint \
    disable-helm-controller disable-kube-proxy disable-network-policy disable-scheduler docker egress-selector-mode \
    embedded-registry enable-pprof etcd-arg etcd-disable-snapshots etcd-expose-metrics etcd-s3 etcd-s3-access-key \
    etcd-s3-bucket etcd-s3-config-secret etcd-s3-endpoint etcd-s3-endpoint-ca etcd-s3-folder etcd-s3-insecure \
    etcd-s3-proxy etcd-s3-region etcd-s3-secret-key etcd-s3-skip-ssl-verify etcd-s3-timeout etcd-snapshot-compress \
    etcd-snapshot-dir etcd-snapshot-name etcd-snapshot-retention etcd-snapshot-schedule-cron flannel-backend \
    flannel-cni-conf flannel-conf flannel-external-ip flannel-iface flannel-ipv6-masq helm-job-image https-listen-port \
    image-credential-provider-bin-dir image-credential-provider-config image-service-endpoint kube-apiserver-arg \
    kube-cloud-controller-manager-arg kube-controller-manager-arg kube-proxy-arg kube-scheduler-arg kubelet-arg \
    lb-server-port node-external-dns node-external-ip node-internal-dns node-ip node-label node-name node-taint \
    nonroot-devices pause-image prefer-bundled-bin private-registry protect-kernel-defaults resolv-conf rootless \
    secrets-encryption secrets-encryption-provider selinux server service-cidr service-node-port-range \
    servicelb-namespace snapshotter supervisor-metrics system-default-registry tls-san tls-san-security token token-file \
    vmodule vpn-auth vpn-auth-file with-node-id write-kubeconfig write-kubeconfig-group write-kubeconfig-mode";

/// Returns the error for a command line with a flag of k3s.
fn explain(line: &str) -> Option<String> {
    let words: Vec<_> = line.split(' ').map(std::ffi::OsString::from).collect();
    let error = Cli::command().try_get_matches_from(&words).expect_err(line);
    arguments::explain_flag_of_k3s(&error, &words).map(|error| exit::text(&error))
}

#[test]
fn a_flag_of_k3s_names_its_replacement() {
    for (line, advice) in [
        ("quiltd setup host --server https://a:6443", "--join-file"),
        ("quiltd setup host --node-name a --cluster-init", "leave it out"),
        ("quiltd setup agent -t secret", "quiltd setup token"),
        ("quiltd server --etcd-s3-bucket=a", "quiltd backup schedule --to"),
        ("quiltd setup host --flannel-backend=wireguard-native", "--wireguard on"),
        ("quiltd server --node-label a=b", "a setting of the node"),
        ("quiltd agent --private-registry a.yaml", "--registries-file"),
    ] {
        assert!(explain(line).is_some_and(|text| text.contains(advice)), "{line}: {:?}", explain(line));
    }

    for line in ["quiltd status --server a", "quiltd setup host --servce-cidr a", "quiltd server token"] {
        assert_eq!(explain(line), None, "{line}");
    }
}

#[test]
fn every_key_of_k3s_is_known_or_gets_advice() {
    for role in [Role::Server, Role::Agent] {
        let defaults = Settings::new(role, &Cli::command(), &ArgMatches::default());
        for key in FLAGS_OF_K3S.split(' ') {
            let parsed = file::parse(&mut defaults.clone(), Path::new("c"), &format!("{key}: a"), &Source::Flag);
            let text = parsed.err().map(|error| exit::text(&error)).unwrap_or_default();
            assert!(!text.contains("unknown key") || text.contains("a key of k3s\nhint: "), "{text}");
        }
    }
}

/// Advice names no flag or command that is missing.
#[test]
fn the_replacements_exist() {
    let mut commands = Vec::new();
    let mut flags = vec!["--help".to_owned(), "--install".to_owned()];
    let program = Cli::command();
    let mut waiting = vec![("quiltd".to_owned(), &program)];
    while let Some((words, command)) = waiting.pop() {
        waiting.extend(command.get_subcommands().map(|inner| (format!("{words} {}", inner.get_name()), inner)));
        commands.push((words, command.is_subcommand_required_set()));
        let names = command.get_arguments().filter_map(clap::Arg::get_long_and_visible_aliases).flatten();
        flags.extend(names.map(|name| format!("--{name}")));
    }

    for advice in FLAGS_OF_K3S.split(' ').map(|key| quilt_host::config::k3s::find_advice(key).expect(key)) {
        let words = advice.split([' ', ',', ':', ';', '.']);
        for flag in words.filter(|word| word.starts_with("--")) {
            assert!(flags.iter().any(|known| known == flag), "{flag}: {advice}");
        }
        if let Some(command) = advice.strip_prefix("use ").filter(|rest| rest.starts_with("quiltd ")) {
            assert!(
                commands.iter().any(|(words, is_group)| words == command || (!is_group && command.starts_with(words))),
                "{advice}"
            );
        }
    }
}

#[test]
fn a_variable_of_k3s_gets_a_warning() {
    let warnings = check_variables(&Cli::command(), ["K3S_URL", "K3S_OWN"].into_iter().map(str::to_owned));
    assert!(matches!(&warnings[..], [one] if one.contains("--join-file")), "{warnings:?}");
}
