//! Runs the same Pods on an agent and on upstream's kubelet, and compares what a user sees: their status and Events after
//! each stage, and what their containers see. `docs/extend/tests.md` describes it.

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
/// On the hosts, below their root.
const TRACES: &str = "var/lib/traces";
const AGENT: u8 = 3;
const KUBELET: u8 = 4;
/// Pods that run at the same time.
const WIDTH: usize = 30;
/// Of the lines from inside containers that differ in the same cases.
const INSIDE_SHOWN: usize = 8;

/// For a node that nothing is expected of. A kubelet notices some things only after seconds.
const OBSERVING: Patience = Patience { quiet: Duration::from_secs(6), limit: Duration::from_secs(60) };
/// For a test, which waits for what is recorded.
const EXPECTING: Patience = Patience { quiet: wait::LIMIT, limit: wait::LIMIT };

/// Where the kubelet's side comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Peer {
    /// It runs the cases, and so many mutants of this seed.
    Kubelet {
        seed: u64,
        mutants: u64,
    },
    /// It runs the cases, and the recording is written.
    Recorder,
    Recording,
    /// The recording, and the agent gets as much time as a loaded machine needs.
    Test,
}

#[derive(Debug)]
pub struct Comparison {
    /// Of the repository.
    pub root: PathBuf,
    pub peer: Peer,
    /// Patterns of the names of cases. Without any, all run.
    pub names: Vec<String>,
}

#[derive(Debug, Default)]
pub struct Report {
    equal: usize,
    /// The cases in which each deliberate difference was found.
    deliberate: BTreeMap<String, BTreeSet<String>>,
    /// The cases in which each line differs at first.
    findings: BTreeMap<String, Vec<String>>,
    different: usize,
    compared: usize,
}

impl Comparison {
    /// Moves the calling thread into the network of the hosts.
    pub async fn run(&self) -> Result<Report> {
        let corpus = Corpus::load(&self.root)?;
        let exceptions = Differences::load(&self.root)?.node;
        let mut cases: Vec<(String, Case)> = corpus.cases.clone().into_iter().collect();
        if let Peer::Kubelet { seed, mutants } = self.peer {
            cases.extend(corpus.mutate(seed, mutants));
        }
        cases.retain(|(name, _)| self.names.is_empty() || self.names.iter().any(|pattern| matches(pattern, name)));
        // The slowest begin first.
        cases.sort_by_key(|(_, case)| (case.until.is_empty(), case.then.is_empty()));
        let has_kubelet = matches!(self.peer, Peer::Kubelet { .. } | Peer::Recorder);
        let (hosts, api) = start_cluster(has_kubelet).await?;
        let mut recording = Recording::read(&self.root)?;
        let mut report = Report::default();
        if has_kubelet {
            let kubelet = Node::prepare(&self.root, &hosts, KUBELET, &api, &corpus.objects).await?;
            let observe = async |(name, case): &(String, Case)| {
                let views = kubelet.run((name, case), &OBSERVING, |_, _| false).await?;
                anyhow::Ok((name.clone(), case.hash(), views))
            };
            recording.0.retain(|name, _| corpus.cases.contains_key(name));
            let mut observed = stream::iter(&cases).map(observe).buffer_unordered(WIDTH);
            while let Some((name, hash, views)) = observed.try_next().await? {
                match views {
                    Ok(views) => drop(recording.0.insert(name, (hash, views))),
                    Err(refusal) if corpus.cases.contains_key(&name) => {
                        report.add(&name, [(&View::from([refusal]), &View::new())].into_iter(), &exceptions);
                        recording.0.remove(&name);
                    }
                    // Many mutants are invalid.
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
            let ours = agent.run((name, case), patience, is_expected);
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

/// The lines that only one of the nodes has.
fn subtract<'a>(theirs: &'a View, ours: &'a View) -> impl Iterator<Item = String> + 'a {
    let theirs_only = theirs.difference(ours).map(|line| format!("kubelet: {line}"));
    theirs_only.chain(ours.difference(theirs).map(|line| format!("agent: {line}")))
}

/// The deliberate difference that a line is, in a stage in which the agent shows `ours`.
fn explain<'a>(exceptions: &'a Exceptions, case: &str, line: &str, ours: &View) -> Option<&'a str> {
    let at_end = || exceptions.explain_line(case, &format!("{line}/end")).filter(|_| ours.contains(view::DELETED));
    exceptions.explain_line(case, line).or_else(at_end)
}

/// Follows the manual. With the kubelet, the cluster is a tenant's.
async fn start_cluster(has_kubelet: bool) -> Result<(Hosts, Client)> {
    let hosts = Hosts::start(if has_kubelet { 6 } else { 3 }).await?;
    hosts.follow_page("docs/start/provisioning.md").await?;
    if has_kubelet {
        hosts.follow_page("docs/start/kubelets.md").await?;
        hosts.run(&format!("prepare-kubelet {KUBELET}")).await?;
    }
    hosts.start_agents(&[AGENT], "").await?;
    let [prefix, key, ca] = ["echo ${cluster:+/clusters/$cluster}", "cat $QUILTD_TOKEN_FILE", "cat cp/ca.crt"];
    let prefix = hosts.run(prefix).await?;
    let key = hosts.run(key).await?;
    let ca = hosts.run(ca).await?;
    hosts.enter_network()?;
    let api =
        Client::new(&format!("https://10.0.0.1:6443{}", prefix.trim()), &ca, Credential::Bearer(key.trim().into()))?;
    Ok((hosts, api))
}

/// The fields of a Pod's spec that no case sets, and that get no warning either.
pub fn list_missing_fields(root: &Path) -> Result<Vec<String>> {
    Corpus::load(root)?.list_missing_fields(root)
}

impl Report {
    fn add<'a>(&mut self, case: &str, stages: impl Iterator<Item = (&'a View, &'a View)>, exceptions: &Exceptions) {
        let mut known = BTreeSet::new();
        let mut is_different = false;
        for (stage, (theirs, ours)) in stages.enumerate() {
            for line in subtract(theirs, ours).filter(|line| known.insert(line.clone())) {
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

/// Lines that differ in the same cases stand together.
impl Display for Report {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        let mut groups = BTreeMap::<BTreeSet<&String>, Vec<&str>>::new();
        for (line, cases) in &self.findings {
            groups.entry(cases.iter().collect()).or_default().push(line);
        }
        for (cases, mut lines) in groups {
            // A container that runs on only one node would fill the page.
            let mut inside = 0;
            lines.retain(|line| {
                !line.contains(": in ") || {
                    inside += 1;
                    inside <= INSIDE_SHOWN
                }
            });
            let first: Vec<&str> = cases.iter().take(3).map(|case| case.as_str()).collect();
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
