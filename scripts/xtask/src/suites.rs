//! Groups the tests into suites, selects the suites that a change calls for, and reports their CPU time.
//!
//! The *gate* (`./scripts/test --all`) runs all suites. The *quick form* (`./scripts/test`) runs the cheap suites, a
//! few samples, and the suites whose paths have changed. A *long form* is a variant of a test that takes too long for
//! the gate.

use std::fmt::Write as _;

use anyhow::Result;

use crate::catalogue::Test;
use crate::needs::Demand;
use crate::timing::Timing;
use crate::workspace::{fail_on, matches};

/// Tests of one program: its ID in nextest, and their names, separated by spaces. `*` matches any text.
type Tests = (&'static str, &'static str);

struct Suite {
    name: &'static str,
    /// The CPU-seconds that the suite is meant to take on an AMD EPYC of the third generation. It is only reported.
    budget: u32,
    tests: &'static [Tests],
    /// Patterns of files, separated by spaces. The quick form runs the suite if a matching file has changed.
    paths: &'static str,
}

/// The program of the *cluster tests*, which start quiltd as real processes.
pub(crate) const CLUSTER: &str = "cluster-tests::cluster";

/// The value of `Suite::paths` for the cheap suites, which `./scripts/test` runs whatever has changed.
const ALWAYS: &str = "";

/// A test belongs to the first suite that names it.
const SUITES: &[Suite] = &[
    Suite {
        name: "simulation",
        budget: 110,
        tests: &[("simulation::simulation", "*"), (CLUSTER, "documentation::page::extend_simulation")],
        paths: "proto/* raft/* storage/* cluster-tests/simulation/* cluster-tests/seeds/*",
    },
    Suite {
        name: "chaos",
        budget: 305,
        tests: &[(CLUSTER, "chaos::* failover::* oracle::* power_cut::*")],
        paths: "proto/* raft/* storage/* cluster-tests/shim/* cluster-tests/src/chaos* cluster-tests/src/fault* \
            cluster-tests/src/history/* cluster-tests/src/oracle/* cluster-tests/src/proxy* cluster-tests/src/validator/* \
            cluster-tests/src/workload/*",
    },
    Suite {
        name: "kubelet",
        budget: 120,
        tests: &[(CLUSTER, "differences::pods_* cri::a_node_has_*")],
        paths: "src/agent/* src/objects/differences.yaml cluster-tests/compare/node/* cluster-tests/src/compare/node/*",
    },
    Suite {
        name: "conformance",
        budget: 150,
        tests: &[(CLUSTER, "cri::conformance::*")],
        paths: "cluster-tests/conformance/*",
    },
    Suite {
        name: "storage",
        budget: 135,
        tests: &[(CLUSTER, "cri::volumes_of_* backups::pages::volumes::* volumes::recovery::*")],
        paths: "src/agent/src/plugins/csi/* src/agent/src/supervisor/volumes/* src/quilt-api/src/agent/* \
            src/quilt-api/src/volume_backups/* src/cli/src/operator/snapshot/* cluster-tests/examples/*",
    },
    Suite {
        name: "containers",
        budget: 250,
        tests: &[(CLUSTER, "cri::* kubelets::* documentation::containers::*"), ("quilt-agent::agent", "*::cri")],
        paths: "src/agent/* src/network/* src/streams/* src/tls/* src/values/* cluster-tests/src/hosts/*",
    },
    Suite {
        name: "first cluster",
        budget: 90,
        tests: &[(CLUSTER, "first_cluster::*")],
        paths: "src/cli/src/setup* src/cli/src/agent* src/*add_on* src/network/* scripts/install.sh docs/start/one-host.md \
            docs/start/application.md docs/start/from-k3s.md docs/start/offline.md docs/operate/add-ons.md \
            docs/operate/nodes.md docs/reference/dns.md docs/operate/ingress-certificates.md src/cli/src/migrate/*",
    },
    Suite {
        name: "browser",
        budget: 235,
        tests: &[(CLUSTER, "browser::* console::*")],
        paths: "src/server/console/* src/server/src/console/* cluster-tests/browser/*",
    },
    Suite {
        name: "benchmarks",
        budget: 40,
        tests: &[(CLUSTER, "benchmark::*")],
        paths: "cluster-tests/src/bench/* cluster-tests/examples/*",
    },
    Suite {
        name: "neighbours",
        budget: 70,
        tests: &[(CLUSTER, "neighbours::* overload::*")],
        paths: "src/shares/* src/kube-api/* src/quilt-api/* src/server/src/* cluster-tests/neighbours/* \
            cluster-tests/src/neighbours/* cluster-tests/src/overload/* docs/reference/pools.md",
    },
    Suite {
        name: "pages",
        budget: 100,
        tests: &[(CLUSTER, "documentation::*")],
        paths: "src/cli/src/* src/cli/src/dev/* cluster-tests/stand-ins/* cluster-tests/src/pages.rs \
            cluster-tests/src/reader.rs cluster-tests/src/rules.rs",
    },
    Suite {
        name: "operation",
        budget: 255,
        tests: &[(
            CLUSTER,
            "backups::* certificates::* command_line::* damage::* endpoints::* floating_address::* health::* keys::* \
            membership::* monitoring::* one_address::* public_name::* recovery::* restart::* restore::* setup::* \
            shared_names::* stored_data::* support::* time::* full_disk::*",
        )],
        paths: "proto/* raft/* storage/* src/cli/* src/host/* src/server/src/* src/quiltd/src/* \
            src/quiltd/monitoring/* src/quiltd/systemd/* cluster-tests/backups/* \
            cluster-tests/fixtures/* cluster-tests/src/bucket.rs cluster-tests/src/cluster/*",
    },
    Suite {
        name: "scripts",
        budget: 15,
        tests: &[(CLUSTER, "packages::* proxy::* scripts::* shim::*")],
        paths: ALWAYS,
    },
    Suite {
        name: "clients",
        budget: 290,
        tests: &[(CLUSTER, "*")],
        paths: "src/kube-api/* src/controllers/* src/objects/* src/quilt-api/* src/scheduler/* src/quilt-api-types/* src/values/* \
            cluster-tests/clients/* \
            cluster-tests/compare/* cluster-tests/projects/* cluster-tests/src/compare/*",
    },
    Suite { name: "crates", budget: 235, tests: &[("*", "*")], paths: ALWAYS },
];

/// One test of each costly kind, which the quick form runs if that takes no large download.
const SAMPLES: &[Tests] = &[
    (
        CLUSTER,
        "documentation::containers::the_readme_serves_nginx documentation::the_readme_walk_works main_job::* \
        chaos::scenario::kill_leader \
        documentation::page::start_daily_work documentation::every_page_* documentation::quoted_messages_exist \
        browser::failover browser::unit_tests browser::every_file_* stored_data::data_of_release_0_5_is_served",
    ),
    ("simulation::simulation", "busy_worlds_hold the_page_has_every_rule"),
];

/// Pages of the manual with the tests that run their commands, where a test is not named after its page.
const PAGES: &[(&str, &str)] = &[
    ("README.md", "documentation::*the_readme_*"),
    ("docs/extend/releasing.md", "packages::*"),
    ("docs/operate/backup*", "backups::pages::*"),
    ("docs/operate/agents.md", "documentation::page::start_agents"),
    ("docs/operate/certificates.md", "documentation::page::operate_replicas"),
    ("docs/operate/damaged-data.md", "documentation::page::operate_recovery"),
    ("docs/operate/hosts.md", "setup::on_hosts::*"),
    ("docs/operate/logins.md", "documentation::page::start_another_node"),
    ("docs/operate/lost-quorum.md", "documentation::page::operate_recovery"),
    ("docs/operate/provider.md", "provider::*"),
    ("docs/operate/public-name.md", "public_name::*"),
    ("docs/operate/rehearsal.md", "backups::pages::*"),
    ("docs/operate/restore.md", "backups::pages::*"),
    ("docs/operate/total-loss.md", "backups::pages::*"),
    ("docs/operate/database.md", "backups::pages::database::*"),
    ("docs/operate/restore-volumes.md", "backups::pages::volumes::*"),
    ("docs/operate/floating-address.md", "floating_address::the_page_works"),
    ("docs/operate/keys.md", "keys::the_page_works"),
    ("docs/operate/monitoring.md", "monitoring::*"),
    ("docs/operate/bug-report.md", "support::the_page_works"),
    ("docs/operate/wireguard.md", "cri::wireguard::*"),
    ("docs/reference/compatibility.md", "differences::the_page_*"),
    ("docs/reference/alarms.md", "monitoring::*"),
    ("docs/reference/metrics.md", "monitoring::*"),
    ("docs/start/containers.md", "documentation::containers::*"),
    ("docs/start/install.md", "packages::*"),
    ("docs/start/kubelets.md", "kubelets::*"),
    ("docs/start/one-machine.md", "documentation::the_first_walk_*"),
    ("docs/operate/undo.md", "undo::the_page_*"),
];

/// Ignored tests that `--long` runs only if they are named: tools, and tests that other tasks of xtask run.
const ONLY_BY_NAME: &str =
    "upgrade::* packages::* cri::systemd::* *::one_page *measure_the_move* *own_library_agrees* *record_a_golden_log*";

pub(crate) fn matches_any(patterns: &str, text: &str) -> bool {
    patterns.split_whitespace().any(|pattern| matches(pattern, text))
}

fn contains(tests: &[Tests], program: &str, name: &str) -> bool {
    tests.iter().any(|(programs, names)| matches(programs, program) && matches_any(names, name))
}

/// Returns the index of a test's suite in [`SUITES`].
fn find_suite(full_name: &str) -> Option<usize> {
    let (program, name) = full_name.split_once(' ')?;
    SUITES.iter().position(|suite| contains(suite.tests, program, name))
}

/// Returns the names of the suites that a change adds, each with a file that is the reason.
pub(crate) fn list_added(changed: &[String]) -> Vec<(&'static str, &str)> {
    let mut added = Vec::new();
    for suite in SUITES.iter().rev() {
        if let Some(file) = changed.iter().find(|file| matches_any(suite.paths, file)) {
            added.push((suite.name, file.as_str()));
        }
    }
    added
}

/// Which tests a run wants.
pub(crate) enum Selection<'a> {
    All,
    /// The quick form, with these further suites, and with the cluster tests that these patterns match.
    Change {
        suites: Vec<&'static str>,
        patterns: Vec<String>,
    },
    /// The tests whose name contains one of these, or all if there is none.
    Named(&'a [String]),
    /// The long forms whose name contains one of these, or all if there is none.
    Long(&'a [String]),
}

impl Selection<'_> {
    pub(crate) fn for_change(changed: &[String]) -> Self {
        let suites = list_added(changed).into_iter().map(|(suite, _)| suite).collect();
        let patterns = changed.iter().flat_map(|file| find_own_tests(file)).collect();
        Self::Change { suites, patterns }
    }

    /// Returns how much the test is wanted, or `None` if it is not selected.
    pub(crate) fn demand(&self, test: &Test) -> Option<Demand> {
        if test.is_long != matches!(self, Self::Long(_)) {
            return None;
        }

        let suite = &SUITES[find_suite(&test.full_name())?];
        let is_requested = match self {
            Self::All | Self::Named([]) => true,
            Self::Long([]) => !matches_any(ONLY_BY_NAME, &test.name),
            Self::Named(parts) | Self::Long(parts) => parts.iter().any(|part| test.name.contains(part)),
            Self::Change { suites, patterns } => {
                let is_own = test.program == CLUSTER && patterns.iter().any(|pattern| matches(pattern, &test.name));
                is_own || suites.contains(&suite.name)
            }
        };
        if is_requested {
            return Some(Demand::Requested);
        }

        let is_quick = suite.paths == ALWAYS || contains(SAMPLES, &test.program, &test.name);
        let is_quick_form = matches!(self, Self::Change { .. });
        if is_quick && is_quick_form { Some(Demand::IfAtHand) } else { None }
    }
}

/// Returns patterns for the cluster tests that belong to a file: those that run a page's commands, or that a source
/// file defines.
fn find_own_tests(file: &str) -> Vec<String> {
    let mut patterns = Vec::new();
    for (pages, names) in PAGES {
        if matches(pages, file) {
            patterns.push((*names).to_owned());
        }
    }

    if let Some(page) = file.strip_prefix("docs/").and_then(|page| page.strip_suffix(".md")) {
        patterns.push(format!("documentation::page::{}*", page.replace(['/', '-'], "_")));
    }

    let test_source = file.strip_prefix("cluster-tests/tests/cluster/");
    if let Some(module) = test_source.and_then(|path| path.split(['/', '.']).next()) {
        patterns.push(format!("{module}::*"));
    }

    patterns
}

/// Returns for each suite the number of its tests that have run, and their CPU-seconds.
fn add_up(tests: &[Timing]) -> Vec<(usize, f64)> {
    let mut sums = vec![(0, 0.0); SUITES.len()];
    for test in tests {
        let Some(index) = find_suite(&test.name) else { continue };
        let (count, seconds) = &mut sums[index];
        *count += 1;
        *seconds += test.cpu_seconds;
    }
    sums
}

/// Formats a table of the suites that have run, with their CPU times and budgets.
pub(crate) fn report(tests: &[Timing]) -> String {
    let mut text = "\n   tests    CPU s   budget  suite\n".to_owned();
    for (suite, (count, seconds)) in SUITES.iter().zip(add_up(tests)) {
        if count > 0 {
            let _infallible = writeln!(text, "{count:8} {seconds:8.1} {:8}  {}", suite.budget, suite.name);
        }
    }
    text
}

/// Checks that every pattern of test names in `SUITES`, `SAMPLES` and `PAGES` matches a test of the gate.
pub(crate) fn check_names(tests: &[Test]) -> Result<()> {
    let tests: Vec<String> = tests.iter().filter(|test| !test.is_long).map(Test::full_name).collect();

    let mut errors = Vec::new();
    let pages = PAGES.iter().map(|(_, names)| (CLUSTER, *names));
    for (program, names) in SUITES.iter().flat_map(|suite| suite.tests).chain(SAMPLES).copied().chain(pages) {
        let is_found = |name: &&str| tests.iter().any(|test| matches(&format!("{program} {name}"), test));
        let unknown = names.split_whitespace().filter(|name| !is_found(name));
        errors.extend(unknown.map(|name| format!("scripts/xtask/src/suites.rs names {name}, which is no test")));
    }

    fail_on(errors)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::workspace::Workspace;

    #[test]
    fn changes_add_their_suites() {
        for (file, suites) in [
            ("raft/src/request/read.rs", &["operation", "chaos", "simulation"][..]),
            ("src/agent/src/control_plane/gateway.rs", &["containers", "kubelet"]),
            ("src/server/console/lib/yaml.js", &["browser"]),
            ("docs/operate/access.md", &[]),
        ] {
            let names: Vec<_> = list_added(&[file.to_owned()]).into_iter().map(|(suite, _)| suite).collect();
            assert_eq!(names, suites, "{file}");
        }

        assert_eq!(find_own_tests("docs/operate/pod-security.md"), ["documentation::page::operate_pod_security*"]);
        assert_eq!(find_own_tests("docs/operate/undo.md")[0], "undo::the_page_*");
        assert_eq!(find_own_tests("cluster-tests/tests/cluster/cri/life.rs"), ["cri::*"]);
    }

    #[test]
    fn only_a_change_or_a_name_causes_downloads() {
        let test = |name: &str| Test { program: CLUSTER.into(), name: name.into(), ..Test::default() };
        let untouched = Selection::for_change(&[]);
        let changed = Selection::for_change(&["src/server/console/lib/yaml.js".to_owned()]);

        assert_eq!(untouched.demand(&test("browser::failover")), Some(Demand::IfAtHand));
        assert_eq!(untouched.demand(&test("browser::roles")), None);
        assert_eq!(changed.demand(&test("browser::failover")), Some(Demand::Requested));
        assert_eq!(Selection::Named(&["roles".into()]).demand(&test("browser::roles")), Some(Demand::Requested));
        assert_eq!(Selection::Named(&["roles".into()]).demand(&test("browser::failover")), None);
    }

    #[test]
    fn long_forms_are_not_in_the_gate() {
        let test = |name: &str| Test { program: CLUSTER.into(), name: name.into(), is_long: true, ..Test::default() };

        assert_eq!(Selection::All.demand(&test("cri::long_form")), None);
        assert_eq!(Selection::Long(&[]).demand(&test("cri::long_form")), Some(Demand::Requested));
        assert_eq!(Selection::Long(&[]).demand(&test("documentation::one_page")), None);
    }

    /// A pattern whose files have moved would silently select no tests.
    #[test]
    fn every_path_exists() {
        let files = Workspace::load_from(Path::new(env!("CARGO_MANIFEST_DIR"))).unwrap().files().unwrap();
        let patterns = SUITES.iter().flat_map(|suite| suite.paths.split_whitespace());
        for pattern in patterns.chain(PAGES.iter().map(|(pages, _)| *pages)) {
            assert!(files.iter().any(|file| matches(pattern, file)), "no file matches {pattern}");
        }
    }

    #[test]
    fn the_report_has_the_time_and_the_budget_of_each_suite_that_ran() {
        let timing =
            |name: &str, cpu_seconds| Timing { name: format!("{CLUSTER} {name}"), wall_seconds: 1.0, cpu_seconds };
        let budget = SUITES.iter().find(|suite| suite.name == "chaos").unwrap().budget;

        let text = report(&[timing("chaos::a", 9_000.0), timing("failover::b", 0.5)]);

        let rows: Vec<&str> = text.trim().lines().skip(1).collect();
        assert_eq!(rows, [format!("       2   9000.5 {budget:8}  chaos")]);
    }
}
