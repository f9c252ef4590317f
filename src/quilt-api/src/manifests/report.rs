//! [`Report`]: the changes, warnings and errors that result from applying a *manifest* (a text with Kubernetes objects)
//! to a cluster. An apply returns it, and a diff shows it without applying anything.

use quilt_api_types::manifests::{self, Action, DIFF_SHORTENED, DiffSummary, Difference, Differences, FieldChange};
use serde_json::json;

use super::issue::{Issue, Subject};

/// The maximum size of a report, which is stored so that it can be read again later.
pub(super) const REPORT_BYTES_MAX: usize = 1 << 20;
/// The maximum total size of the field changes in a report. Further changes are applied too, but are not listed.
const CHANGES_BYTES_MAX: usize = 128 << 10;
/// The maximum number of warnings, and of errors.
const ISSUES_MAX: usize = 100;

#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) warnings: Vec<Issue>,
    pub(super) errors: Vec<Issue>,
    /// What happens to each object, with its position in the manifest.
    entries: Vec<(usize, Difference)>,
    changes_bytes: usize,
}

impl Report {
    pub(super) fn add(
        &mut self,
        index: usize,
        action: Action,
        api_version: &str,
        subject: &Subject,
        changes: Vec<FieldChange>,
    ) {
        self.changes_bytes += changes.iter().map(|change| json!(change).to_string().len()).sum::<usize>();
        let changes = if self.changes_bytes <= CHANGES_BYTES_MAX { changes } else { Vec::new() };
        self.entries.push((index, Difference { object: subject.render(api_version), action, changes }));
    }

    /// Completes the report. A manifest with errors is not applied, so its report lists no changes.
    pub(super) fn finish(&mut self, strict: bool) {
        if strict {
            self.errors.append(&mut self.warnings);
        }

        if !self.errors.is_empty() {
            self.entries.clear();
        } else if self.changes_bytes > CHANGES_BYTES_MAX {
            let message = "the diff is too long: the changes of some objects are not shown".to_owned();
            let field_path = String::new();
            let hint = None;
            self.warnings.insert(0, Issue { code: DIFF_SHORTENED, field_path, message, hint });
        }

        self.entries.sort_by_key(|(index, _)| *index);
        for issues in [&mut self.warnings, &mut self.errors] {
            shorten_issues(issues, ISSUES_MAX);
        }
    }

    /// Renders the body of the response to a diff.
    pub(super) fn render(&self, cluster: &str, application: &str) -> Differences {
        let diff: Vec<Difference> = self.entries.iter().map(|(_, difference)| difference.clone()).collect();
        let count = |action: Action| diff.iter().filter(|difference| difference.action == action).count();
        let summary = DiffSummary {
            cluster_id: cluster.into(),
            application: application.into(),
            created: count(Action::Create),
            updated: count(Action::Update),
            deleted: count(Action::Delete),
            unchanged: count(Action::Unchanged),
        };

        let warnings = render(&self.warnings);
        let errors = render(&self.errors);
        Differences { cluster_id: cluster.into(), application: application.into(), summary, diff, warnings, errors }
    }
}

/// Leaves at most `most` issues, of which the last one says how many were left out.
pub(super) fn shorten_issues(issues: &mut Vec<Issue>, most: usize) {
    if issues.len() > most {
        let message = format!("and {} more", issues.len() + 1 - most);
        issues.truncate(most - 1);
        issues.push(Issue { code: "MORE", field_path: String::new(), message, hint: None });
    }
}

pub(super) fn render(issues: &[Issue]) -> Vec<manifests::Issue> {
    issues.iter().map(Issue::render).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The report of the largest possible manifest is still small enough to be stored.
    #[test]
    fn reports_are_limited() {
        let subject = Subject { line: 1, kind: "k".repeat(63), namespace: "n".repeat(63), name: "x".repeat(253) };
        let mut report = Report::default();
        let change =
            FieldChange { path: "data.a".into(), from: "a".repeat(1_000).into(), to: "b".repeat(1_000).into() };

        for index in 0..quilt_values::manifest::OBJECTS_MAX {
            let api_version = format!("{}/v1", "g".repeat(200));
            report.add(index, Action::Update, &api_version, &subject, vec![change.clone(); 3]);
            report.warnings.push(subject.issue("X", &"p".repeat(2_000), &"m".repeat(2_000)));
        }
        report.finish(false);

        let shown = json!(report.render("c", "a"));
        assert!(shown.to_string().len() < REPORT_BYTES_MAX, "{}", shown.to_string().len());
        assert_eq!(shown["warnings"][0]["code"], "DIFF_SHORTENED");
        assert_eq!(shown["warnings"][ISSUES_MAX - 1]["message"], "and 902 more");
        assert_eq!(shown["summary"]["updated"], json!(1_000));
        assert_eq!(shown["diff"][0]["changes"][0], json!(change));

        report.errors.push(subject.issue("X", "", "no"));
        report.finish(false);
        assert_eq!(report.render("c", "a").diff, []);
    }
}
