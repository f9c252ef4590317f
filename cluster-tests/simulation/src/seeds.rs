//! Stores the random seeds whose simulated runs have once failed, one file each. These *kept* seeds serve as regression
//! tests, and run before new seeds.
//!
//! The *pace* of a run says how often requests and faults occur. Each seed has its own, which an option can override.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::campaign::Verdict;
use crate::pace::Pace;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kept {
    pub seed: u64,
    /// Virtual seconds under faults at the fastest pace. At a slower pace the run takes a multiple of this.
    pub seconds: u64,
    /// The pace at which the seed failed. `None` stands for the seed's own pace.
    pub pace: Option<Pace>,
    pub why: String,
}

/// Reads all kept seeds of a directory. Each file has the lines `seed = N`, `seconds = N`, `why = text` and optionally
/// a line such as `pace = busy`. Without that line the seed runs at its own pace.
pub fn kept(dir: &Path) -> Result<Vec<Kept>> {
    let mut names: Vec<_> = std::fs::read_dir(dir)
        .with_context(|| format!("reading {}", dir.display()))?
        .collect::<Result<Vec<_>, _>>()?
        .into_iter()
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "seed"))
        .collect();
    names.sort();
    names.iter().map(|path| read(path).with_context(|| format!("in {}", path.display()))).collect()
}

/// Writes a file for a seed that failed. `None` when it is kept already.
pub fn keep(dir: &Path, verdict: &Verdict, seconds: u64) -> Result<Option<PathBuf>> {
    let Some(violation) = &verdict.violation else { return Ok(None) };
    let Verdict { seed, pace, .. } = verdict;
    let is_same = |kept: &Kept| {
        kept.seed == *seed && kept.seconds == seconds && kept.pace.is_none_or(|kept_pace| kept_pace == *pace)
    };
    if kept(dir)?.iter().any(is_same) {
        return Ok(None);
    }

    let path = dir.join(format!("{seed:05}-{pace}-{seconds}.seed"));
    // A panic message may have several lines.
    let what: Vec<&str> = violation.what.split_whitespace().collect();
    let why = format!("{}: {}", violation.invariant, what.join(" "));
    std::fs::write(&path, format!("seed = {seed}\nseconds = {seconds}\npace = {pace}\nwhy = {why}\n"))
        .with_context(|| format!("writing {}", path.display()))?;
    Ok(Some(path))
}

fn read(path: &Path) -> Result<Kept> {
    let text = std::fs::read_to_string(path)?;
    let value = |name: &str| {
        let lines = text.lines().filter_map(|line| line.split_once('='));
        let found = lines.map(|(key, value)| (key.trim(), value.trim())).find(|(key, _)| *key == name);
        found.map(|(_, value)| value.to_owned()).with_context(|| format!("there is no {name}"))
    };

    let pace = value("pace").ok().map(|pace| pace.parse().map_err(anyhow::Error::msg)).transpose()?;
    Ok(Kept { seed: value("seed")?.parse()?, seconds: value("seconds")?.parse()?, pace, why: value("why")? })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::checker::Violation;
    use crate::tally::Tally;

    /// A failing seed is written once and reads back as it was found. A seed that passes is not kept.
    #[test]
    fn a_failing_seed_is_kept_once() {
        let dir = std::env::temp_dir().join(format!("quilt-seeds-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("a directory");
        let what = "replica 2 = 7\n  left: 3".to_owned();
        let violation = Some(Violation { invariant: "log matching", at_ms: 5, what });
        let simulated = Duration::from_secs(60);
        let verdict = Verdict {
            seed: 77,
            pace: Pace::Quiet,
            violation,
            trace_hash: 1,
            lines: 2,
            simulated,
            tally: Tally::default(),
        };

        let path = keep(&dir, &verdict, 60).expect("written").expect("it is new");
        assert_eq!(keep(&dir, &verdict, 60).expect("read"), None);
        assert_eq!(keep(&dir, &Verdict { seed: 78, violation: None, ..verdict }, 60).expect("nothing to do"), None);

        let why = "log matching: replica 2 = 7 left: 3".to_owned();
        assert_eq!(kept(&dir).expect("read"), [Kept { seed: 77, seconds: 60, pace: Some(Pace::Quiet), why }]);
        assert!(path.starts_with(&dir));
        std::fs::remove_dir_all(dir).expect("removed");
    }
}
