//! [`Recording`]: what the kubelet has shown of each case.
//!
//! A line `# NAME HASH` begins a case, and `## N` a stage. A stage has only the lines that it adds (`+`) and removes (`-`):
//! the first compared with that of the plain Pod, the others with the one before, and the last after the changes that the
//! deletion made to the plain Pod. `+in NAME: *` adds the lines of the plain Pod's container, and `-in NAME: *` removes them.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};

use super::FILES;
use super::view::View;
use crate::compare::read;

const FILE: &str = "recording.txt";
const PLAIN: &str = "plain";

/// By the name of the case, with its hash.
#[derive(Debug, Default)]
pub(super) struct Recording(pub BTreeMap<String, (String, Vec<View>)>);

/// What the next of `count` stages would be if the case were like the plain Pod.
fn predict(plain: &[View], earlier: &[View], count: usize) -> View {
    match (plain, earlier.last()) {
        ([start, ..], None) => start.clone(),
        ([start, end], Some(last)) if earlier.len() + 1 == count => &(last - &(start - end)) | &(end - start),
        (_, last) => last.cloned().unwrap_or_default(),
    }
}

/// The lines that `line` stands for.
fn expand(line: &str, plain: &[View]) -> Vec<String> {
    let Some(prefix) = line.strip_suffix(": *").filter(|prefix| !prefix.contains(':')) else {
        return vec![line.to_owned()];
    };
    plain
        .first()
        .into_iter()
        .flatten()
        .filter_map(|line| Some(format!("{prefix}{}", line.strip_prefix("in main")?)))
        .collect()
}

fn apply(view: &mut View, change: &str, plain: &[View]) {
    for line in expand(change.get(1..).unwrap_or_default(), plain) {
        let _has_changed = if change.starts_with('+') { view.insert(line) } else { view.remove(&line) };
    }
}

/// The lines of a stage.
fn list_changes(mut predicted: View, view: &View, plain: &[View]) -> Vec<String> {
    let containers = |view: &View| -> View {
        view.iter()
            .filter(|line| line.starts_with("in "))
            .filter_map(|line| Some(line.split_once(':')?.0.into()))
            .collect()
    };
    let before = containers(&predicted);
    let after = containers(view);
    let mut changes: Vec<String> = before.difference(&after).map(|name| format!("-{name}: *")).collect();
    changes.extend(after.difference(&before).filter(|_| !plain.is_empty()).map(|name| format!("+{name}: *")));
    changes.iter().for_each(|change| apply(&mut predicted, change, plain));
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
                stage.lines().skip(1).for_each(|change| apply(&mut view, change, recording.plain()));
                views.push(view);
            }
            recording.0.insert(name.to_owned(), (hash.to_owned(), views));
        }
        Ok(recording)
    }

    fn plain(&self) -> &[View] {
        self.0.get(PLAIN).map_or(&[], |(_, views)| views)
    }

    pub(super) fn write(&self, root: &Path) -> Result<()> {
        let mut lines = vec![
            "Written by `cargo xtask compare --node --record`, as src/compare/node/recording.rs describes.".to_owned(),
        ];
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
