//! [`Differences`]: the table of deliberate differences, and which findings it excuses.

use std::path::Path;

use anyhow::{Result, anyhow};
use serde::Deserialize;

use super::answer::{Class, Finding};
use super::{matches, read};

const TABLE: &str = "src/objects/differences.yaml";

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Differences {
    pub api: Exceptions,
    pub node: Exceptions,
    pub controllers: Exceptions,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Row {
    pub difference: String,
    pub reason: String,
    pub fields: Vec<String>,
    warning: String,
    cases: Vec<String>,
    findings: Vec<String>,
}

#[derive(Debug, Deserialize)]
pub struct Exceptions(pub Vec<Row>);

impl Differences {
    pub fn load(root: &Path) -> Result<Self> {
        serde_saphyr::from_str(&read(&root.join(TABLE))?).map_err(|error| anyhow!("{TABLE}: {error}"))
    }
}

impl Exceptions {
    fn list_rows(&self, case: &str) -> Vec<&Row> {
        self.0.iter().filter(|row| row.cases.iter().any(|pattern| matches(pattern, case))).collect()
    }

    /// The deliberate difference that a finding is.
    pub(super) fn explain(&self, case: &str, finding: &Finding) -> Option<&str> {
        let Finding { class, place, upstream, ours } = finding;
        self.explain_line(case, &format!("{} {place}: {upstream} => {ours}", class.name()))
    }

    pub(super) fn explain_line(&self, case: &str, line: &str) -> Option<&str> {
        let mut rows = self.list_rows(case).into_iter();
        rows.find(|row| row.findings.iter().any(|pattern| matches(pattern, line))).map(|row| row.difference.as_str())
    }

    /// Whether a row names this case at all, and could explain a finding of this class.
    pub(super) fn covers(&self, case: &str, class: Class) -> bool {
        let is_of_class = |pattern: &String| pattern.starts_with('*') || pattern.starts_with(class.name());
        self.list_rows(case).iter().any(|row| row.findings.iter().any(is_of_class))
    }
}
