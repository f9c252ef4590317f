//! [`Recording`]: the stored views of a real kubelet, so that tests can compare the node agent with it on a machine
//! that has no kubelet. A *view* is the set of lines that describe a Pod at the end of a *stage* (its start, a patch,
//! or its deletion).
//!
//! In the file, a line `# NAME HASH` begins a *case* (a Pod with its patches), and `## N` begins a stage. To keep the
//! file short, a stage lists only the lines that it adds to (`+`) and removes from (`-`) a predicted view. The
//! predictions use the case `plain`, the simplest Pod:
//!
//! - The first stage is predicted to equal the plain Pod's first stage.
//! - The last stage is predicted to change the stage before it as the deletion changed the plain Pod.
//! - Any other stage is predicted to equal the stage before it.
//!
//! `+in NAME: *` adds all lines of the plain Pod's container for the container `NAME`, and `-in NAME: *` removes them.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};

use super::FILES;
use super::view::View;
use crate::compare::read;

const FILE: &str = "recording.txt";
const PLAIN: &str = "plain";

/// Maps the name of each case to the case's hash and to the view of each of its stages.
#[derive(Debug, Default)]
pub(super) struct Recording(pub BTreeMap<String, (String, Vec<View>)>);

/// Predicts the next view of a case with `count` stages, from its `earlier` views and from the views of the plain Pod.
fn predict(plain: &[View], earlier: &[View], count: usize) -> View {
    match (plain, earlier.last()) {
        ([start, ..], None) => start.clone(),
        ([start, end], Some(last)) if earlier.len() + 1 == count => {
            let removed_by_deletion = start - end;
            let added_by_deletion = end - start;
            &(last - &removed_by_deletion) | &added_by_deletion
        }
        (_, last) => last.cloned().unwrap_or_default(),
    }
}

/// Returns the lines that `line` stands for: a container's lines for `in NAME: *`, and otherwise the line itself.
fn expand(line: &str, plain: &[View]) -> Vec<String> {
    let Some(prefix) = line.strip_suffix(": *").filter(|prefix| !prefix.contains(':')) else {
        return vec![line.to_owned()];
    };

    let plain_lines = plain.first().into_iter().flatten();
    let container_lines = plain_lines.filter_map(|line| line.strip_prefix("in main"));
    container_lines.map(|rest| format!("{prefix}{rest}")).collect()
}

/// Applies one line of the file, which begins with `+` or `-`, to a view.
fn apply(view: &mut View, change: &str, plain: &[View]) {
    for line in expand(change.get(1..).unwrap_or_default(), plain) {
        if change.starts_with('+') {
            view.insert(line);
        } else {
            view.remove(&line);
        }
    }
}

/// Returns the lines of the file that turn the predicted view into the actual view.
fn list_changes(mut predicted: View, view: &View, plain: &[View]) -> Vec<String> {
    let containers = |view: &View| -> View {
        view.iter()
            .filter(|line| line.starts_with("in "))
            .filter_map(|line| Some(line.split_once(':')?.0.into()))
            .collect()
    };
    let before = containers(&predicted);
    let after = containers(view);

    // Whole containers come first, since one line stands for all lines of a container.
    let mut changes: Vec<String> = before.difference(&after).map(|name| format!("-{name}: *")).collect();
    if !plain.is_empty() {
        changes.extend(after.difference(&before).map(|name| format!("+{name}: *")));
    }
    for change in &changes {
        apply(&mut predicted, change, plain);
    }

    changes.extend(predicted.difference(view).map(|line| format!("-{line}")));
    changes.extend(view.difference(&predicted).map(|line| format!("+{line}")));
    changes
}

impl Recording {
    pub(super) fn read(root: &Path) -> Result<Self> {
        let file = read(&root.join(FILES).join(FILE))?;
        let mut recording = Self::default();

        for case in file.split("\n# ").skip(1) {
            let stages: Vec<&str> = case.split("\n## ").collect();
            let (name, hash) = stages[0].split_once(' ').context("the recording is damaged")?;

            let mut views = Vec::new();
            for stage in &stages[1..] {
                let mut view = predict(recording.plain(), &views, stages.len() - 1);
                for change in stage.lines().skip(1) {
                    apply(&mut view, change, recording.plain());
                }
                views.push(view);
            }

            recording.0.insert(name.to_owned(), (hash.to_owned(), views));
        }

        Ok(recording)
    }

    /// Returns the views of the plain Pod.
    fn plain(&self) -> &[View] {
        self.0.get(PLAIN).map_or(&[], |(_, views)| views)
    }

    pub(super) fn write(&self, root: &Path) -> Result<()> {
        let mut lines = vec![
            "Written by `cargo xtask compare --node --record`, as src/compare/node/recording.rs describes.".to_owned(),
        ];

        // The plain Pod comes first, since the reader needs it to predict the other cases.
        let others = self.0.iter().filter(|(name, _)| *name != PLAIN);
        for (name, (hash, views)) in self.0.get_key_value(PLAIN).into_iter().chain(others) {
            lines.push(format!("# {name} {hash}"));
            for (stage, view) in views.iter().enumerate() {
                let plain = if name == PLAIN { &[] } else { self.plain() };
                lines.push(format!("## {stage}"));
                lines.extend(list_changes(predict(plain, &views[..stage], views.len()), view, plain));
            }
        }

        Ok(std::fs::write(root.join(FILES).join(FILE), lines.join("\n") + "\n")?)
    }
}
