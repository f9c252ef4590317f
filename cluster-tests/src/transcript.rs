//! Replays transcripts of kubectl. A transcript is a list of commands, each followed by the output that it must print.
//!
//! | line | meaning |
//! | --- | --- |
//! | `$ kubectl ARGUMENTS` | runs once. Arguments are separated by spaces, and `< NAME` at the end names its input |
//! | `$ until kubectl ARGUMENTS` | is repeated until it prints what follows, with columns of any width |
//! | any other | output, then errors, then the exit status of a failure. `...` stands for any text |

use anyhow::{Context, Result, ensure};

use crate::cluster::Cluster;
use crate::kubectl::Kubectl;
use crate::wait::until;

/// Lines with these words differ from run to run, and are left out.
const VARYING: [&str; 6] = ["creationTimestamp: ", "resourceVersion: ", "uid: ", "diff -", "--- /", "+++ /"];

/// Runs the commands of a transcript through the replicas, round robin. `inputs` has the text for each `< NAME`.
pub async fn replay(cluster: &Cluster, kubectl: &Kubectl, transcript: &str, inputs: &[(&str, &str)]) -> Result<()> {
    let replicas = cluster.manifest().replicas.iter().cycle();
    for (step, replica) in transcript.split("\n$ ").skip(1).zip(replicas) {
        let (line, expected) = step.split_once('\n').unwrap_or((step, ""));
        let repeated = line.strip_prefix("until ");
        let command =
            repeated.unwrap_or(line).strip_prefix("kubectl ").with_context(|| format!("not kubectl: {line}"))?;
        let (arguments, input) = match command.split_once(" < ") {
            Some((arguments, name)) => {
                let input = inputs.iter().find(|(known, _)| *known == name);
                (arguments, input.with_context(|| format!("no input is named {name}"))?.1)
            }
            None => (command, ""),
        };

        let kubectl = kubectl.through(replica);
        let arguments = arguments.split(' ').collect::<Vec<_>>();
        let check = || async {
            let printed = kubectl.prints(&arguments, input).await?;
            let lines = printed.lines().filter(|line| !VARYING.iter().any(|varying| line.contains(varying)));
            let lines: Vec<String> = lines.map(|line| line.trim_end().replace('\t', " ")).collect();
            let shown = lines.join("\n");

            let is_expected = match repeated {
                Some(_) => matches(&collapse_whitespace(&shown), &collapse_whitespace(expected)),
                None => matches(shown.trim(), expected.trim()),
            };
            ensure!(is_expected, "kubectl {command} printed:\n{printed}\ninstead of:\n{expected}");
            Ok(())
        };

        match repeated {
            Some(_) => until(line, check).await?,
            None => check().await?,
        }
    }

    Ok(())
}

fn collapse_whitespace(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn matches(text: &str, pattern: &str) -> bool {
    crate::pages::matches_text(text, pattern, "...")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dots_stand_for_any_text() {
        for pattern in ["a b c", "a...", "...c", "a...b...c", "...b...", "a b c..."] {
            assert!(matches("a b c", pattern), "{pattern}");
        }

        for pattern in ["a b", "b...", "...b", "...c...b...", "a b...b c", "...b...b..."] {
            assert!(!matches("a b c", pattern), "{pattern}");
        }
    }
}
