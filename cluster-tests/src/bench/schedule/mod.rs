//! Benchmarks scheduling: the CPU time and the rate of Pods from their creation until they have a node, on three
//! replicas with simulated nodes.

mod servers;

use std::path::PathBuf;

use anyhow::Result;
use serde::Serialize;

use self::servers::Part;
use super::options::Selection;
use super::report::{round, with_goals};

#[derive(Clone, Debug)]
pub struct Plan {
    /// The number of Pods that clients create one by one.
    pub created: usize,
    pub selection: Selection,
    /// The directory for the servers' data.
    pub under: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Goal {
    AtLeast(f64),
    AtMost(f64),
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Row {
    pub row: String,
    pub unit: &'static str,
    pub value: f64,
    pub goal: Option<Goal>,
}

impl Row {
    #[must_use]
    pub fn new(row: &str, unit: &'static str, value: f64, goal: Option<Goal>) -> Self {
        Self { row: row.to_owned(), unit, value, goal }
    }

    #[must_use]
    pub fn is_missed(&self) -> bool {
        match self.goal {
            Some(Goal::AtLeast(least)) => self.value < least,
            Some(Goal::AtMost(most)) => self.value > most,
            None => false,
        }
    }
}

/// Measures the requested rows of the result, and reports its progress to `say`.
pub async fn run(plan: &Plan, say: &mut dyn FnMut(&str)) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for part in [Part::NewPods, Part::ReplacedPods] {
        if plan.selection.wants(part.rows()) {
            rows.extend(servers::measure(plan, part, say).await?);
        }
    }
    Ok(rows)
}

/// Formats all rows as a table.
#[must_use]
pub fn table(rows: &[Row]) -> String {
    let cells = |row: &Row| {
        let goal = match row.goal {
            Some(Goal::AtLeast(least)) => format!("at least {}", round(least)),
            Some(Goal::AtMost(most)) => format!("at most {}", round(most)),
            None => "-".to_owned(),
        };
        ([row.row.clone(), round(row.value), goal, row.unit.to_owned()], row.is_missed())
    };
    with_goals(["row", "quiltd", "goal", "unit"], rows.iter().map(cells))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Some rows must not be below their goal, others not above.
    #[test]
    fn missed_goals_are_marked() {
        let rows = [
            Row::new("decisions", "1/s", 60_000.0, Some(Goal::AtLeast(50_000.0))),
            Row::new("bound", "1/s", 400.0, Some(Goal::AtLeast(5_000.0))),
            Row::new("ready-cpu/1000p", "us", 130.0, Some(Goal::AtMost(120.0))),
            Row::new("ready-cpu/100p", "us", 100.0, None),
        ];
        assert_eq!(rows.each_ref().map(Row::is_missed), [false, true, true, false]);

        let table = table(&rows);
        assert!(table.contains("at least 5000  1/s  MISSED"), "{table}");
        assert!(table.contains("at most 120"), "{table}");
    }
}
