//! Differential tests against *upstream*, which is Kubernetes itself. This module sends the same requests to
//! kube-apiserver and to quiltd, and compares the answers. [`node`] compares an agent with a kubelet, and
//! [`controllers`] compares the controllers. `docs/extend/comparisons.md` describes them.
//!
//! A *case* is one request. A *finding* is one difference between two answers. It is *deliberate* if a row of the
//! [`Exceptions`] explains it, and *unwanted* otherwise.

mod answer;
pub mod controllers;
mod exceptions;
mod mutation;
pub mod node;
mod recording;
mod report;
mod server;
mod suite;
mod types;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::json;
use wildmatch::WildMatchPattern;

use self::answer::Answer;
pub use self::exceptions::{Differences, Exceptions, Row};
pub use self::recording::{RECORDED, replay};
pub use self::report::Report;
use self::server::{Reply, Server};
pub use self::suite::Selection;
use self::suite::{Group, Suite};

/// The directory with the objects and the requests that both servers get, and with the recording of upstream's answers.
const FILES: &str = "cluster-tests/compare";

#[derive(Debug)]
pub struct Comparison {
    /// The root of the repository.
    pub root: PathBuf,
    pub quiltd: PathBuf,
    /// The directory with `etcd` and `kube-apiserver`.
    pub upstream: PathBuf,
    /// A directory that caches upstream's answers. Upstream is then started only for new cases.
    pub cache: Option<PathBuf>,
    pub selection: Selection,
    pub writes_recording: bool,
}

impl Comparison {
    pub async fn run(&self) -> Result<Report> {
        let suite = Suite::load(&self.root, &self.selection)?;
        let exceptions = Differences::load(&self.root)?.api;
        let quiltd = Server::start_quiltd(&self.quiltd, &suite.setup).await?;

        let mut upstream = None;
        let mut report = Report::default();
        let mut recorded = String::new();
        for group in &suite.groups {
            let (theirs, ours) = tokio::try_join!(self.ask_upstream(&mut upstream, &suite, group), quiltd.ask(group))?;
            recorded += &format!("# {}\n", group.name);

            for (case, (their_reply, our_reply)) in group.cases.iter().zip(theirs.iter().zip(&ours)) {
                let name = format!("{} {}", group.name, case.name);
                let [theirs, ours] = [their_reply, our_reply].map(|reply| Answer::new(reply, group, case));

                let mut deliberate = BTreeSet::new();
                let mut unwanted = Vec::new();
                for finding in theirs.compare(&ours) {
                    match exceptions.explain(&name, &finding) {
                        Some(row) => {
                            deliberate.insert(row);
                        }
                        None => unwanted.push(finding),
                    }
                }

                report.add(group.kind(), &name, &unwanted, &deliberate);
                if !unwanted.is_empty() {
                    report.answers += &format!("{name}\n  request:  {}\n", json!(case));
                    for (server, reply) in [("upstream:", their_reply), ("quiltd:  ", our_reply)] {
                        let Reply { code, warnings, body } = reply;
                        report.answers += &format!("  {server} {code} {warnings:?} {}\n", body.trim_end());
                    }
                }
                if self.writes_recording {
                    recorded += &recording::format_line(group.key(case), &theirs.digest(), &ours.digest(), &unwanted);
                }
            }
        }

        if self.writes_recording {
            recording::write(&self.root, &recorded)?;
        }
        Ok(report)
    }

    /// Returns upstream's replies to a group of cases, from the cache if possible. Starts upstream when it is first
    /// needed.
    async fn ask_upstream(&self, running: &mut Option<Server>, suite: &Suite, group: &Group) -> Result<Vec<Reply>> {
        let key = hash(&json!([self.upstream, suite.setup, group.name, group.object, group.cases]).to_string());
        let file = self.cache.as_ref().map(|cache| cache.join(format!("{key:016x}.json")));
        // A file that does not parse counts as missing, since another run may just be writing it.
        let cached = file.as_ref().and_then(|file| serde_json::from_slice(&std::fs::read(file).ok()?).ok());
        if let Some(replies) = cached {
            return Ok(replies);
        }

        let server = match running.take() {
            Some(server) => server,
            None => Box::pin(Server::start_upstream(&self.upstream, &[], &suite.setup)).await?,
        };
        let replies = running.insert(server).ask(group).await?;

        if let (Some(cache), Some(file)) = (&self.cache, file) {
            std::fs::create_dir_all(cache)?;
            std::fs::write(file, serde_json::to_vec(&replies)?)?;
        }
        Ok(replies)
    }
}

fn read(file: &Path) -> Result<String> {
    std::fs::read_to_string(file).with_context(|| format!("{} cannot be read", file.display()))
}

fn hash(text: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(text.as_bytes())
}

/// Whether the whole text matches a pattern in which `*` stands for any text.
fn matches(pattern: &str, text: &str) -> bool {
    // NUL takes the place of the wildcard for one character, so that `?` is not special.
    WildMatchPattern::<'*', '\0'>::new(pattern).matches(text)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_pattern_matches_the_whole_text() {
        for (pattern, expected) in
            [("abc", true), ("ab", false), ("a*", true), ("*b", false), ("*b*c", true), ("ab*bc", false)]
        {
            assert_eq!(super::matches(pattern, "abc"), expected, "{pattern}");
        }
    }
}
