//! Benchmarks the Quilt API with many nodes: what heartbeats, registrations, placements and manifests cost the servers,
//! and whether any node or placement is affected when the leader is killed.
//!
//! The *Quilt API* is quiltd's own REST API. A *placement* is one replica of a workload on a node, which Kubernetes
//! calls a Pod. A *manifest* is a set of Kubernetes objects that one request applies.
//!
//! All results are CPU time and memory of the servers, and counts. They depend far less than response times on what
//! else the host does.

pub mod availability;
pub mod fleet;
mod goals;
pub(super) mod quiet;
mod side;

use std::path::{Path, PathBuf};

use anyhow::Result;
use serde::Serialize;

use self::side::Side;
use super::options::Selection;
use super::report::{round, with_goals};
use super::usage::allow_connections;

#[derive(Clone, Debug)]
pub struct Plan {
    pub nodes: usize,
    pub placements: usize,
    pub selection: Selection,
    /// The directory for the servers' data.
    pub under: PathBuf,
    /// Another build of quiltd to compare with.
    pub against: Option<PathBuf>,
}

/// A measured quantity of one build of quiltd.
#[derive(Clone, Debug, PartialEq)]
struct Value {
    row: String,
    unit: &'static str,
    value: f64,
}

/// A row of the result.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Figure {
    pub row: String,
    pub unit: &'static str,
    pub ours: f64,
    /// The value of the other build, if it has the row.
    pub other: Option<f64>,
    /// The highest value that meets the project's goal.
    pub goal: Option<f64>,
}

impl Figure {
    #[must_use]
    pub fn is_missed(&self) -> bool {
        self.goal.is_some_and(|goal| self.ours > goal)
    }
}

/// Measures this build, and then the other one, if there is one.
pub async fn run(plan: &Plan, say: &mut dyn FnMut(&str)) -> Result<Vec<Figure>> {
    allow_connections(plan.nodes)?;
    let (ours, result) = measure_build(plan, None, say).await;
    result?;

    let other = match &plan.against {
        Some(program) => {
            say(&format!("the same with {}", program.display()));
            let (values, result) = measure_build(plan, Some(program), say).await;
            if let Err(error) = result {
                say(&format!("measuring the other build failed: {error:#}"));
            }
            values
        }
        None => Vec::new(),
    };
    Ok(figures(&ours, &other))
}

/// Measures one build. Returns the values that were measured, even if an error ended the measurement early.
async fn measure_build(plan: &Plan, program: Option<&Path>, say: &mut dyn FnMut(&str)) -> (Vec<Value>, Result<()>) {
    let mut values = Vec::new();
    let result = async {
        let mut side = Side::start(plan, program, &mut values, say).await?;
        side.measure().await?;
        side.passed();
        Ok::<(), anyhow::Error>(())
    };
    let result = result.await;
    (values, result)
}

fn figures(ours: &[Value], other: &[Value]) -> Vec<Figure> {
    let figure = |value: &Value| Figure {
        row: value.row.clone(),
        unit: value.unit,
        ours: value.value,
        other: other.iter().find(|other| other.row == value.row).map(|other| other.value),
        goal: goals::most(&value.row, ours),
    };
    ours.iter().map(figure).collect()
}

/// Formats all figures as a table.
#[must_use]
pub fn table(figures: &[Figure]) -> String {
    let format_optional = |value: Option<f64>| value.map_or_else(|| "-".to_owned(), round);
    let cells = |figure: &Figure| {
        [
            figure.row.clone(),
            round(figure.ours),
            format_optional(figure.other),
            format_optional(figure.goal),
            figure.unit.to_owned(),
        ]
    };
    with_goals(
        ["row", "quiltd", "other build", "at most", "unit"],
        figures.iter().map(|figure| (cells(figure), figure.is_missed())),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The table marks a value that is above its goal, and shows a dash where the other build has no value.
    #[test]
    fn missed_goals_are_marked() {
        let value = |row: &str, value| Value { row: row.to_owned(), unit: "us", value };
        let ours = [value("read-cpu", 50.0), value("heartbeat-cpu/10000n", 60.0), value("heartbeat-cpu/1000n", 40.0)];
        let figures = figures(&ours, &[value("heartbeat-cpu/1000n", 200.0)]);
        assert_eq!(figures.iter().map(Figure::is_missed).collect::<Vec<_>>(), [false, true, false]);

        let table = table(&figures);
        let lines: Vec<&str> = table.lines().collect();
        assert!(lines[2].ends_with("MISSED"), "{table}");
        assert!(lines[2].contains('-'), "{table}");
        assert!(lines[3].contains("200"), "{table}");
        assert!(!lines[3].ends_with("MISSED"), "{table}");
    }
}
