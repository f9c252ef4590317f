//! [`Exceptions`]: the deliberate differences, read from their table in the reference.

use std::path::Path;

use anyhow::{Result, ensure};

use super::answer::{Class, Finding};
use super::{matches, read};

const PAGE: &str = "docs/reference/differences.md";
const HEADER: &str = "| difference | reason | cases | findings |";

#[derive(Debug)]
struct Row {
    difference: String,
    cases: Vec<String>,
    findings: Vec<String>,
}

#[derive(Debug)]
pub(super) struct Exceptions(Vec<Row>);

impl Exceptions {
    pub(super) fn load(root: &Path) -> Result<Self> {
        let (page, mut rows) = (read(&root.join(PAGE))?, Vec::new());
        ensure!(page.contains(HEADER), "{PAGE} has no table that begins with {HEADER}");
        for line in page.lines().skip_while(|line| *line != HEADER).skip(2).take_while(|line| line.starts_with('|')) {
            let cells: Vec<&str> = line.split('|').map(str::trim).collect();
            ensure!(cells.len() == 6 && !cells[1..5].contains(&""), "a row of {PAGE} needs four cells: {line}");
            let patterns = |cell: &str| cell.split('`').skip(1).step_by(2).map(str::to_owned).collect::<Vec<_>>();
            rows.push(Row { difference: cells[1].to_owned(), cases: patterns(cells[3]), findings: patterns(cells[4]) });
        }
        Ok(Self(rows))
    }

    fn list_rows(&self, case: &str) -> Vec<&Row> {
        self.0.iter().filter(|row| row.cases.iter().any(|pattern| matches(pattern, case))).collect()
    }

    /// The deliberate difference that a finding is.
    pub(super) fn explain(&self, case: &str, finding: &Finding) -> Option<&str> {
        let Finding { class, place, upstream, ours } = finding;
        let line = format!("{} {place}: {upstream} => {ours}", class.name());
        let mut rows = self.list_rows(case).into_iter();
        rows.find(|row| row.findings.iter().any(|pattern| matches(pattern, &line))).map(|row| row.difference.as_str())
    }

    /// Whether a row names this case at all, and could explain a finding of this class.
    pub(super) fn covers(&self, case: &str, class: Class) -> bool {
        let is_of_class = |pattern: &String| pattern.starts_with('*') || pattern.starts_with(class.name());
        self.list_rows(case).iter().any(|row| row.findings.iter().any(is_of_class))
    }
}
