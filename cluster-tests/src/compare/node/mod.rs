//! Runs the same Pods on quiltd's node agent and on Kubernetes' kubelet, and compares what a user sees: the Pods'
//! status and Events, and what their containers see. `docs/extend/comparisons.md` describes it.
//!
//! A *case* is a Pod with a list of patches. It goes through *stages*: its start, each patch, and its deletion. A
//! *view* is what a user sees at the end of a stage, as a set of lines. A *mutant* is a random combination of cases.
//! The *recording* is a file with the views of a real kubelet. A difference is *deliberate* if a pattern in
//! `src/objects/differences.yaml` matches its line. In this module, `theirs` is the kubelet's view and `ours` is the
//! agent's view.

mod corpus;
mod recording;
mod run;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, stream};

use self::corpus::{Case, Corpus};
use self::recording::Recording;
use self::run::{Node, Patience};
use self::view::View;
use super::{Differences, Exceptions, matches};
use crate::client::{Client, Credential};
use crate::hosts::Hosts;
use crate::wait;

/// The directory with the cases, the program of the containers, and the recording.
const FILES: &str = "cluster-tests/compare/node";
/// The directory in which the containers write what they see, relative to the root directory of a host.
const TRACES: &str = "var/lib/traces";
/// The number of the host that runs the agent.
const AGENT: u8 = 3;
/// The number of the host that runs the kubelet.
const KUBELET: u8 = 4;
/// The number of Pods that run at the same time.
const WIDTH: usize = 30;
/// The report groups the lines that differ in the same cases. Of the lines that say what a container sees, it shows
/// this many in each group.
const INSIDE_SHOWN: usize = 8;

/// The waits for a node whose views are not known in advance. A kubelet notices some changes only after seconds.
const OBSERVING: Patience = Patience { quiet: Duration::from_secs(6), limit: Duration::from_secs(60) };
/// The waits of a test, which waits until the agent shows the recorded view.
const EXPECTING: Patience = Patience { quiet: wait::LIMIT, limit: wait::LIMIT };

/// Where the kubelet's views come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peer {
    /// A real kubelet runs the cases, and `mutants` mutants that are made from `seed`.
    Kubelet { seed: u64, mutants: u64 },
    /// A real kubelet runs the cases, and its views are written to the recording.
    Recorder,
    /// The views come from the recording.
    Recording,
    /// The views come from the recording, and the agent gets as much time as it needs on a loaded machine.
    Test,
}

#[derive(Debug)]
pub struct Comparison {
    /// The root of the repository.
    pub root: PathBuf,
    pub peer: Peer,
    /// Patterns for the names of the cases to run. All cases run if the list is empty.
    pub names: Vec<String>,
}

#[derive(Debug, Default)]
pub struct Report {
    /// The number of cases without any difference.
    equal: usize,
    /// The cases in which each deliberate difference was found.
    deliberate: BTreeMap<String, BTreeSet<String>>,
    /// Maps each line whose difference is not deliberate to the cases in which it differs, as `CASE/STAGE` with the
    /// first such stage.
    findings: BTreeMap<String, Vec<String>>,
    /// The number of cases with a difference that is not deliberate.
    different: usize,
    compared: usize,
}

impl Comparison {
    /// Runs the comparison. This moves the calling thread into the network namespace of the hosts.
    pub async fn run(&self) -> Result<Report> {
        let corpus = Corpus::load(&self.root)?;
        let exceptions = Differences::load(&self.root)?.node;

        let mut cases: Vec<(String, Case)> = corpus.cases.clone().into_iter().collect();
        if let Peer::Kubelet { seed, mutants } = self.peer {
            cases.extend(corpus.mutate(seed, mutants));
        }
        cases.retain(|(name, _)| self.names.is_empty() || self.names.iter().any(|pattern| matches(pattern, name)));
        // The slowest cases begin first.
        cases.sort_by_key(|(_, case)| (case.until.is_empty(), case.then.is_empty()));

        let has_kubelet = matches!(self.peer, Peer::Kubelet { .. } | Peer::Recorder);
        let (hosts, api) = start_cluster(has_kubelet).await?;
        let mut recording = Recording::read(&self.root)?;
        let mut report = Report::default();

        if has_kubelet {
            let kubelet = Node::prepare(&self.root, &hosts, KUBELET, &api, &corpus.objects).await?;
            let observe = async |(name, case): &(String, Case)| {
                let views = kubelet.run(name, case, &OBSERVING, |_, _| false).await?;
                anyhow::Ok((name.clone(), case.hash(), views))
            };

            recording.0.retain(|name, _| corpus.cases.contains_key(name));
            let mut observed = stream::iter(&cases).map(observe).buffer_unordered(WIDTH);
            while let Some((name, hash, views)) = observed.try_next().await? {
                match views {
                    Ok(views) => {
                        recording.0.insert(name, (hash, views));
                    }
                    // The API should accept every case from the file, so its refusal is reported as a difference.
                    Err(refusal) if corpus.cases.contains_key(&name) => {
                        report.add(&name, [(&View::from([refusal]), &View::new())].into_iter(), &exceptions);
                        recording.0.remove(&name);
                    }
                    // Skip a mutant that the API refuses, since many random combinations are invalid.
                    Err(_) => {}
                }
            }

            drop(observed);
            cases.retain(|(name, _)| recording.0.contains_key(name));
        }

        if self.peer == Peer::Recorder {
            recording.write(&self.root)?;
        }

        let agent = Node::prepare(&self.root, &hosts, AGENT, &api, &corpus.objects).await?;
        let patience = if self.peer == Peer::Test { &EXPECTING } else { &OBSERVING };

        let compare = async |(name, case): &(String, Case)| {
            let recorded = recording.0.get(name).filter(|(hash, _)| *hash == case.hash());
            let advice = || format!("{name} is not recorded: run `cargo xtask compare --node --record --case {name}`");
            let (_, theirs) = recorded.with_context(advice)?;

            let is_expected = |stage: usize, ours: &View| {
                subtract(&theirs[stage], ours).all(|line| explain(&exceptions, name, &line, ours).is_some())
            };

            let ours = agent.run(name, case, patience, is_expected);
            let ours = ours.await?.map_err(|refusal| anyhow::anyhow!("the API refuses {name}: {refusal}"))?;
            anyhow::Ok((name.clone(), theirs.clone(), ours))
        };

        let mut compared = stream::iter(&cases).map(compare).buffer_unordered(WIDTH);
        while let Some((name, theirs, ours)) = compared.try_next().await? {
            report.add(&name, theirs.iter().zip(&ours), &exceptions);
        }

        Ok(report)
    }
}

/// Returns the lines that only one of the two views has, each with the name of its node.
fn subtract<'a>(theirs: &'a View, ours: &'a View) -> impl Iterator<Item = String> + 'a {
    let theirs_only = theirs.difference(ours).map(|line| format!("kubelet: {line}"));
    theirs_only.chain(ours.difference(theirs).map(|line| format!("agent: {line}")))
}

/// Returns the deliberate difference that explains a line, in a stage in which the agent shows `ours`.
///
/// A pattern in `exceptions` that ends in `/end` applies only after the agent has ended the deleted Pod.
fn explain<'a>(exceptions: &'a Exceptions, case: &str, line: &str, ours: &View) -> Option<&'a str> {
    let difference = exceptions.explain_line(case, line);
    if difference.is_none() && ours.contains(view::DELETED) {
        return exceptions.explain_line(case, &format!("{line}/end"));
    }
    difference
}

/// Sets up the hosts by running the commands of the manual, and returns them with a client of their Kubernetes API. If
/// there is a kubelet, the API is that of the tenant's cluster which `kubelets.md` creates.
async fn start_cluster(has_kubelet: bool) -> Result<(Hosts, Client)> {
    let hosts = Hosts::start(if has_kubelet { 6 } else { 3 }).await?;
    hosts.follow_page("docs/start/provisioning.md").await?;
    if has_kubelet {
        hosts.follow_page("docs/start/kubelets.md").await?;
        hosts.run(&format!("prepare-kubelet {KUBELET}")).await?;
    }
    hosts.start_agents(&[AGENT], "").await?;

    let prefix = hosts.run("echo ${cluster:+/clusters/$cluster}").await?;
    let key = hosts.run("cat $QUILTD_TOKEN_FILE").await?;
    let ca = hosts.run("cat cp/ca.crt").await?;

    hosts.enter_network()?;
    let api =
        Client::new(&format!("https://10.0.0.1:6443{}", prefix.trim()), &ca, Credential::Bearer(key.trim().into()))?;
    Ok((hosts, api))
}

/// Returns the fields of a Pod's spec that no case sets, and for which quiltd gives no warning that it treats them
/// differently.
pub fn list_missing_fields(root: &Path) -> Result<Vec<String>> {
    Corpus::load(root)?.list_missing_fields(root)
}

impl Report {
    /// Adds a case, from the kubelet's and the agent's view of each stage. A line counts only in the first stage in
    /// which it differs.
    fn add<'a>(&mut self, case: &str, stages: impl Iterator<Item = (&'a View, &'a View)>, exceptions: &Exceptions) {
        let mut known = BTreeSet::new();
        let mut is_different = false;

        for (stage, (theirs, ours)) in stages.enumerate() {
            for line in subtract(theirs, ours) {
                let is_new = known.insert(line.clone());
                if !is_new {
                    continue;
                }

                if let Some(row) = explain(exceptions, case, &line, ours) {
                    self.deliberate.entry(row.to_owned()).or_default().insert(case.to_owned());
                } else {
                    self.findings.entry(line).or_default().push(format!("{case}/{stage}"));
                    is_different = true;
                }
            }
        }

        self.compared += 1;
        self.equal += usize::from(known.is_empty());
        self.different += usize::from(is_different);
    }

    #[must_use]
    pub fn has_unwanted_differences(&self) -> bool {
        self.different > 0
    }
}

/// Lists the differences. Lines that differ in the same cases are shown together.
impl Display for Report {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        let mut groups = BTreeMap::<BTreeSet<&String>, Vec<&str>>::new();
        for (line, cases) in &self.findings {
            groups.entry(cases.iter().collect()).or_default().push(line);
        }

        for (cases, lines) in groups {
            let first: Vec<&str> = cases.iter().take(3).map(|case| case.as_str()).collect();
            let lines = limit_inside_lines(lines);
            writeln!(formatter, "# {} of {}\n{}", first.join(", "), cases.len(), lines.join("\n"))?;
        }

        for (difference, cases) in &self.deliberate {
            writeln!(formatter, "{:4}  {difference}", cases.len())?;
        }

        let Self { compared, equal, different, .. } = self;
        let deliberate = compared - equal - different;
        writeln!(formatter, "{compared} Pods: {equal} equal, {deliberate} differ only deliberately, {different} differ")
    }
}

/// Drops the lines from inside containers after the first [`INSIDE_SHOWN`]. A container that runs on only one node
/// would otherwise fill the page.
fn limit_inside_lines(lines: Vec<&str>) -> Vec<&str> {
    let mut kept = Vec::new();
    let mut inside_count = 0;

    for line in lines {
        let is_inside = line.contains(": in ");
        inside_count += usize::from(is_inside);
        if !is_inside || inside_count <= INSIDE_SHOWN {
            kept.push(line);
        }
    }
    kept
}
