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
