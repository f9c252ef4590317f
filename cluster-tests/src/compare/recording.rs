//! Writes the recording of kube-apiserver's answers, and replays it against quiltd. The recording lets the ordinary
//! tests compare the two servers on a machine that has no kube-apiserver ("upstream").
//!
//! Each line describes one case (a request). It has a hash of the case, upstream's status code, and a hash of each of
//! the three parts of upstream's answer. The parts of a success are its values, its `managedFields` and its warnings.
//! Those of a refusal are the fields that it blames, its wording and its warnings. The code and these hashes are the
//! answer's *digest*. Then comes a *label* for each class of difference (such as another status code or other wording)
//! that quiltd showed at the time of the recording:
//!
//! - `known:CLASS` is an unwanted difference that the replay tolerates.
//! - `deliberate:CLASS=HASH` is a deliberate difference. The hash is that of quiltd's own answer.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::answer::{Answer, Class, Digest, Finding};
use super::exceptions::Differences;
use super::server::Server;
use super::suite::{Selection, Suite};
use super::{FILES, read};

const FILE: &str = "recording.txt";
const ADVICE: &str = "`cargo xtask compare --recorded` shows both answers, and `--record` writes a new recording";
const FAILURES_SHOWN: usize = 30;

/// Selects the cases of the recording. They are few, so that the ordinary tests stay fast.
pub const RECORDED: Selection = Selection { seed: 1, cases: 8, kinds: Vec::new() };

/// Returns the line of the recording for one case. `unwanted` has the differences between the case's two answers that
/// are not deliberate.
pub(super) fn format_line(key: u64, upstream: &Digest, ours: &Digest, unwanted: &[Finding]) -> String {
    let [first, second, third] = upstream.parts;
    let mut line = format!("{} {} {first:x} {second:x} {third:x}", format_key(key), upstream.code);

    for class in upstream.compare(ours) {
        let is_known = unwanted.iter().any(|finding| finding.class <= class);
        let [known, deliberate] = format_labels(class, ours);
        line += &format!(" {}", if is_known { known } else { deliberate });
    }

    line + "\n"
}

/// Returns the two labels that a line can have for a class: the `known:` label and the `deliberate:` label.
fn format_labels(class: Class, ours: &Digest) -> [String; 2] {
    [format!("known:{}", class.name()), format!("deliberate:{}={:x}", class.name(), ours.hash_of(class))]
}

fn format_key(key: u64) -> String {
    format!("{:010x}", key >> 24)
}

pub(super) fn write(root: &Path, lines: &str) -> Result<()> {
    let header = "# Written by `cargo xtask compare --record`; the form is described in src/compare/recording.rs.\n";
    Ok(std::fs::write(root.join(FILES).join(FILE), format!("{header}{lines}"))?)
}

/// Returns the key of a line, upstream's digest, and the line's labels.
fn parse_line(line: &str) -> Option<(&str, (Digest, Vec<&str>))> {
    let mut words = line.split(' ');
    let key = words.next()?;
    let code = words.next()?.parse().ok()?;

    let mut part = || u32::from_str_radix(words.next()?, 16).ok();
    let parts = [part()?, part()?, part()?];

    Some((key, (Digest { code, parts }, words.collect())))
}

/// Sends the recorded cases to quiltd. Fails if an answer differs from upstream's in a class that is neither
/// deliberate nor recorded as known.
pub async fn replay(root: &Path, quiltd: &Path) -> Result<()> {
    let file = read(&root.join(FILES).join(FILE))?;
    let lines = file.lines().filter(|line| !line.starts_with('#'));
    let recorded: BTreeMap<_, _> = lines.map(parse_line).collect::<Option<_>>().context("the recording is damaged")?;

    let suite = Suite::load(root, &RECORDED)?;
    let exceptions = Differences::load(root)?.api;
    let server = Server::start_quiltd(quiltd, &suite.setup).await?;

    let mut failures = Vec::new();
    for group in &suite.groups {
        for (case, reply) in group.cases.iter().zip(server.ask(group).await?) {
            let name = format!("{} {}", group.name, case.name);
            let found = recorded.get(format_key(group.key(case)).as_str());
            let (upstream, listed) = found.with_context(|| format!("{name} is not recorded: {ADVICE}"))?;

            let ours = Answer::new(&reply, group, case);
            let digest = ours.digest();

            for class in upstream.compare(&digest) {
                let [known, deliberate] = format_labels(class, &digest);
                let is_known = listed.contains(&known.as_str());
                let is_deliberate = listed.contains(&deliberate.as_str()) && exceptions.covers(&name, class);

                if !is_known && !is_deliberate {
                    let hash = digest.hash_of(class);
                    let class = class.name();
                    let code = upstream.code;
                    let ours = format!("{} {}", reply.code, ours.message);
                    failures.push(format!("{class}={hash:x}: {name}: upstream {code}, quiltd {ours}"));
                }
            }
        }
    }

    let count = failures.len();
    failures.truncate(FAILURES_SHOWN);
    ensure!(count == 0, "{count} new differences from Kubernetes. {ADVICE}.\n{}", failures.join("\n"));
    Ok(())
}
