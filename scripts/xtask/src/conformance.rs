//! `cargo xtask conformance`: runs Kubernetes' end-to-end suite against `quiltd dev`, and counts the results by SIG,
//! the special interest group of Kubernetes that owns a test.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::workspace::Workspace;
use crate::{nodes, runner};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The program e2e.test of a release of Kubernetes, or its directory, which has ginkgo too. Without this flag,
    /// quiltd's own tests of the behaviours added after Kubernetes 1.20 run.
    #[arg(long, value_name = "PATH")]
    suite: Option<PathBuf>,
    /// The tests whose name matches this regular expression.
    #[arg(long, default_value = r"\[Conformance\]", requires = "suite")]
    focus: String,
    /// How many tests run at a time.
    #[arg(long, default_value_t = 8, value_name = "N", requires = "suite")]
    parallel: u32,
    /// Kill the leader every so many seconds. The killed replica starts again at once.
    #[arg(long, value_name = "SECONDS", requires = "suite", value_parser = clap::value_parser!(u64).range(1..))]
    kill_leader: Option<u64>,
    /// Test this program instead of building one.
    #[arg(long, value_name = "PATH", requires = "suite")]
    quiltd: Option<PathBuf>,
    /// The mirrors from which nodes pull the suite's images, as for quiltd dev.
    #[arg(long, value_name = "FILE", requires = "suite")]
    registries_file: Option<PathBuf>,
    /// A new directory for the logs, the reports and the data of the cluster. By default a temporary one.
    #[arg(long, value_name = "DIR", requires = "suite")]
    out: Option<PathBuf>,
    /// Further flags of the suite.
    #[arg(last = true, requires = "suite")]
    flags: Vec<OsString>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let Some(suite) = &args.suite else {
        let workspace = Workspace::load()?;
        let filter = "test(/^cri::conformance::/)";
        return runner::run_serially(&workspace, "only", filter, &[(nodes::VARIABLE, nodes::ensure()?)]);
    };

    let suite = std::path::absolute(if suite.is_dir() { suite.join("e2e.test") } else { suite.clone() })?;
    for program in [&suite, &suite.with_file_name("ginkgo")] {
        let remedy = "unpack the archive kubernetes-test of a release, and name its directory bin";
        ensure!(program.is_file(), "{} is missing: {remedy}", program.display());
    }

    let quiltd = args.quiltd.clone().map_or_else(build_quiltd, Ok)?;
    let temporary = || std::env::temp_dir().join(format!("quiltd-conformance-{}", std::process::id()));
    let out = std::path::absolute(args.out.clone().unwrap_or_else(temporary))?;
    std::fs::create_dir(&out).with_context(|| format!("cannot create {}", out.display()))?;
    eprintln!("The logs are in {}", out.display());

    let cluster = Cluster::start(quiltd, &out, args.registries_file.as_deref())?;
    let (running, ended) = mpsc::channel::<()>();
    let results = std::thread::scope(|scope| {
        let cluster = &cluster;
        if let Some(interval) = args.kill_leader.map(Duration::from_secs) {
            scope.spawn(move || {
                while ended.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                    match cluster.kill_leader() {
                        Ok(report) => eprintln!("{report}"),
                        Err(error) => eprintln!("No leader was killed: {error:#}"),
                    }
                }
            });
        }
        // Dropping the sender, also on an early return, stops the thread that kills leaders.
        let _until_the_end = running;

        let focus = &args.focus;
        let serial = r"\[Serial\]|\[Disruptive\]";
        let parallel = [format!("-nodes={}", args.parallel), format!("-focus={focus}"), format!("-skip={serial}")];
        let mut results = run_phase(&suite, &out.join("parallel"), &parallel, cluster, args)?;

        let both = format!("-focus=({serial}).*({focus})|({focus}).*({serial})");
        results.extend(run_phase(&suite, &out.join("serial"), &[both], cluster, args)?);
        anyhow::Ok(results)
    })?;

    ensure!(!results.is_empty(), "no test ran: see the logs in {}", out.display());
    print!("{}", summarize(&results));
    ensure!(results.values().all(|has_passed| *has_passed), "tests failed: see the logs in {}", out.display());
    Ok(())
}

fn build_quiltd() -> Result<PathBuf> {
    let workspace = Workspace::load()?;
    workspace.build(&["--bin=quiltd"])?;
    Ok(workspace.locate_built("quiltd"))
}

/// Runs the tests that the ginkgo flags in `selection` choose. Returns whether each test has passed.
fn run_phase(
    suite: &Path,
    reports: &Path,
    selection: &[String],
    cluster: &Cluster,
    args: &Args,
) -> Result<BTreeMap<String, bool>> {
    eprintln!("Running the {} tests", reports.file_name().unwrap_or_default().display());
    std::fs::create_dir(reports)?;
    let log = File::create(reports.with_extension("log"))?;

    // The suite runs kubectl, which may be in the same directory as the suite.
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path =
        std::env::join_paths(suite.parent().map(Path::to_owned).into_iter().chain(std::env::split_paths(&path)))?;

    let mut ginkgo = Command::new(suite.with_file_name("ginkgo"));
    ginkgo.env("PATH", path).args(["-noColor", "-timeout=24h"]).args(selection).arg(suite).arg("--");
    ginkgo.args([
        "--provider=skeleton",
        "--num-nodes=2",
        "--disable-log-dump",
        "--kubeconfig",
        cluster.find("kubeconfig"),
    ]);
    ginkgo.arg("--report-dir").arg(reports).arg("--e2e-output-dir").arg(reports).args(&args.flags);
    let status = ginkgo.stdout(log.try_clone()?).stderr(log).status().context("cannot run ginkgo")?;

    let mut results = BTreeMap::new();
    for entry in std::fs::read_dir(reports)? {
        let file = entry?.path();
        if file.extension().is_some_and(|ending| ending == "xml") {
            read_report(&String::from_utf8_lossy(&std::fs::read(file)?), &mut results);
        }
    }

    if !status.success() && results.values().all(|has_passed| *has_passed) {
        results.insert(format!("the suite itself, with {status}"), false);
    }

    Ok(results)
}

/// Adds the results of a report in `JUnit`'s XML. The steps before and after the suite count only if they have failed.
fn read_report(xml: &str, results: &mut BTreeMap<String, bool>) {
    for case in xml.split("<testcase name=\"").skip(1).filter(|case| !case.contains("<skipped")) {
        let name = case.split('"').next().unwrap_or_default().replace("&#39;", "'").replace("&#34;", "\"");
        let has_passed = !case.contains("<failure") && !case.contains("<error");
        if find_sig(&name).is_some() || !has_passed {
            *results.entry(name).or_insert(true) &= has_passed;
        }
    }
}

/// Returns the SIG in the name of a test. Older suites name no SIG for the tests of nodes.
fn find_sig(test: &str) -> Option<&str> {
    let named = test.split_once("[sig-").and_then(|(_, rest)| rest.split(']').next());
    named.or_else(|| test.starts_with("[k8s.io]").then_some("node"))
}

fn summarize(results: &BTreeMap<String, bool>) -> String {
    let failed = results.iter().filter(|(_, has_passed)| !**has_passed);
    let mut lines: Vec<String> = failed.map(|(name, _)| format!("FAILED {name}\n")).collect();

    let mut by_sig = BTreeMap::<&str, (u32, u32)>::new();
    let mut all = (0, 0);
    for (name, has_passed) in results {
        for counts in [by_sig.entry(find_sig(name).unwrap_or("other")).or_default(), &mut all] {
            *counts = (counts.0 + u32::from(*has_passed), counts.1 + 1);
        }
    }

    let counts = by_sig.into_iter().chain([("all", all)]);
    lines.extend(counts.map(|(sig, (passed, ran))| format!("{sig}: {passed} of {ran} passed\n")));
    lines.concat()
}

/// Three replicas and two nodes with containers, which stop when this is dropped.
struct Cluster {
    quiltd: PathBuf,
    dir: PathBuf,
    dev: Child,
    /// The content of `dev.json`, in which `quiltd dev` describes the cluster.
    manifest: Value,
}

impl Cluster {
    fn start(quiltd: PathBuf, out: &Path, registries: Option<&Path>) -> Result<Self> {
        let dir = out.join("cluster");
        let log = out.join("quiltd.log");
        let mut dev = Command::new(&quiltd);
        dev.args(["dev", "--runtime=cri", "--restart", "--api-port=0", "--http-port=0", "--peer-port=0", "--dir"])
            .arg(&dir);
        if let Some(file) = registries {
            dev.arg("--registries-file").arg(std::path::absolute(file)?);
        }

        let mut dev = dev.stdout(Stdio::piped()).stderr(File::create(&log)?).spawn().context("cannot run quiltd")?;
        let mut lines =
            BufReader::new(dev.stdout.take().context("standard output is piped")?).lines().map_while(Result::ok);

        let mut cluster = Self { quiltd, dir, dev, manifest: Value::Null };
        let is_ready = lines.any(|line| line == "ready");
        ensure!(is_ready, "the cluster has not started:\n{}", std::fs::read_to_string(log)?);

        std::thread::spawn(move || lines.for_each(drop));
        cluster.manifest = serde_json::from_slice(&std::fs::read(cluster.dir.join("dev.json"))?)?;
        Ok(cluster)
    }

    fn find(&self, field: &str) -> &str {
        self.manifest[field].as_str().unwrap_or_default()
    }

    /// Kills the process of the Raft leader. Returns a message that names the replica.
    fn kill_leader(&self) -> Result<String> {
        let replicas = self.manifest["replicas"].as_array().into_iter().flatten();
        let addresses: Vec<&str> = replicas.filter_map(|replica| replica["api"].as_str()).collect();

        let mut status = Command::new(&self.quiltd);
        status
            .args(["status", "--output=json"])
            .env("QUILTD_ADDRESS", addresses.join(","))
            .env("QUILTD_CA", self.find("ca"));
        let status = status.env("QUILTD_TOKEN_FILE", self.dir.join("admin.key")).output()?;

        let leader = serde_json::from_slice::<Value>(&status.stdout).ok().and_then(|status| status["leader"].as_u64());
        let leader = leader.with_context(|| String::from_utf8_lossy(&status.stderr).into_owned())?;

        let pid = std::fs::read_to_string(self.dir.join(format!("run/replica-{leader}.pid")))?;
        runner::check(Command::new("kill").args(["-KILL", pid.trim()]))?;
        Ok(format!("Killed the leader, replica {leader}"))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let _may_have_ended = Command::new("kill").arg(self.dev.id().to_string()).status();
        let _has_cleaned_up = self.dev.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_of_both_versions_of_ginkgo_are_counted() {
        let mut results = BTreeMap::new();
        let xml = r#"<testsuite><testcase name="[SynchronizedBeforeSuite]" status="passed"></testcase>
            <testcase name="[It] [sig-apps] a"><system-err>&lt;failure</system-err></testcase>
            <testcase name="[It] [sig-apps] b&#39;s"><failure type="failed">x</failure></testcase>
            <testcase name="[sig-apps] c"><skipped></skipped></testcase><testcase name="[k8s.io] Pods d"/></testsuite>"#;

        read_report(xml, &mut results);

        let expected = "FAILED [It] [sig-apps] b's\napps: 1 of 2 passed\nnode: 1 of 1 passed\nall: 2 of 3 passed\n";
        assert_eq!(summarize(&results), expected);
    }
}
