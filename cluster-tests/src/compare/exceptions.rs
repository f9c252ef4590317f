//! [`Differences`]: the table of the ways in which quiltd deliberately differs from Kubernetes. A comparison looks up
//! each of its findings (one difference between two answers) here, and reports only the findings that no row explains.
//!
//! A *case* is one named test of a comparison, such as a request or a scenario.

use std::path::Path;

use anyhow::{Result, anyhow};
use serde::Deserialize;

use super::answer::{Class, Finding};
use super::{matches, read};

const TABLE: &str = "src/objects/differences.yaml";

/// The whole table, with one section for each of the three comparisons with Kubernetes: of the API server, of the node
/// agent, and of the controllers.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Differences {
    pub api: Exceptions,
    pub node: Exceptions,
    pub controllers: Exceptions,
}

/// One deliberate difference.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Row {
    pub difference: String,
    pub reason: String,
    /// The fields of a Pod's spec that the difference concerns. A Pod that sets one of them gets a warning.
    pub fields: Vec<String>,
    warning: String,
    /// Patterns for the names of the cases in which the difference may appear.
    cases: Vec<String>,
    /// Patterns for the findings that the difference explains.
    findings: Vec<String>,
}

/// The deliberate differences of one comparison.
#[derive(Debug, Deserialize)]
pub struct Exceptions(pub Vec<Row>);

impl Differences {
    pub fn load(root: &Path) -> Result<Self> {
        serde_saphyr::from_str(&read(&root.join(TABLE))?).map_err(|error| anyhow!("{TABLE}: {error}"))
    }
}

impl Exceptions {
    /// Returns the rows that apply to a case.
    fn list_rows(&self, case: &str) -> Vec<&Row> {
        self.0.iter().filter(|row| row.cases.iter().any(|pattern| matches(pattern, case))).collect()
    }

    /// Returns the deliberate difference that explains a finding, if there is one.
    pub(super) fn explain(&self, case: &str, finding: &Finding) -> Option<&str> {
        let Finding { class, place, upstream, ours } = finding;
        self.explain_line(case, &format!("{} {place}: {upstream} => {ours}", class.name()))
    }

    /// Returns the deliberate difference that explains a finding which is given as a line of text.
    pub(super) fn explain_line(&self, case: &str, line: &str) -> Option<&str> {
        let mut rows = self.list_rows(case).into_iter();
        rows.find(|row| row.findings.iter().any(|pattern| matches(pattern, line))).map(|row| row.difference.as_str())
    }

    /// Returns whether some row applies to this case and could explain a finding of this class.
    pub(super) fn covers(&self, case: &str, class: Class) -> bool {
        let is_of_class = |pattern: &String| pattern.starts_with('*') || pattern.starts_with(class.name());
        self.list_rows(case).iter().any(|row| row.findings.iter().any(is_of_class))
    }
}
