//! Writes the report of a restore: an entry for each object with its action, changed fields and notes, and the remarks
//! on the restore as a whole.
//!
//! A *restore* writes earlier versions of Kubernetes objects, from the history of a cluster or from a backup, into a
//! cluster. An *undo* is a restore that takes back a group of earlier writes. A *note* is a remark about one object.

use quilt_api_types::restore::{Action, PlannedChange, VOLUMES_ARE_EMPTY};
use quilt_objects::kinds::Kind;
use quilt_proto::Key;
use serde_json::Value;

use super::Planner;
use crate::history::restore::note::{Note, join_notes};
use crate::history::restore::rules::{self, ACCOUNTS, CLAIMS, JOBS, NODES, PODS, VOLUMES, resource_of};
use crate::history::restore::{adapt, count_of};
use crate::http::problem::Problem;
use crate::store::records;
use crate::write::field_changes;

/// Once the changed fields and the warnings in a report take this much memory, those of further objects are left out.
const DETAILS_BYTES_MAX: usize = 32 << 20;

impl Planner<'_> {
    /// Adds the remarks on the restore as a whole, once all objects are planned.
    pub(super) fn complete_report(&mut self) -> Result<(), Problem> {
        let report = &mut self.plan.report;
        let findings = std::mem::take(&mut self.findings);

        if self.creates_storage_without_data {
            report.notes.push(VOLUMES_ARE_EMPTY.into());
        }

        if self.created.iter().any(|key| resource_of(key) == ACCOUNTS && !rules::is_default_account(key)) {
            report.notes.push(
                "Unexpired tokens that this cluster has issued for the service accounts are valid again. Secrets with such \
                 tokens are not restored."
                    .into(),
            );
        }

        let count = self.task.source.count_left_out()?;
        if count > 0 {
            report
                .notes
                .push(format!("Left out, as credentials, deleted, or made by the cluster: {count} of the objects."));
        }

        report.notes.extend(findings.notes);
        report.counts.unchanged += findings.unchanged;
        report.conflicts = findings.conflicts;
        report.missed = findings.missed;
        report.incomplete = findings.incomplete;
        report.command = self.task.undo.as_ref().map(|undo| undo.found.command.clone());
        report.waiting = self.waiting.objects.iter().map(rules::describe).collect();

        Ok(())
    }

    /// Adds the entry for one object, with the notes collected about it. `versions` is the object before and after the
    /// restore, if its changed fields are to be shown.
    pub(super) fn report(&mut self, action: Action, kind: &Kind, key: &Key, versions: Option<(&Value, &Value)>) {
        *count_of(&mut self.plan.report.counts, action) += 1;

        let is_new_storage =
            matches!(action, Action::Create | Action::Replace) && matches!(resource_of(key), CLAIMS | VOLUMES);
        if is_new_storage && !self.notes.iter().any(Note::is_existing_volume) {
            self.creates_storage_without_data = true;
        }

        let has_room = self.details_bytes < DETAILS_BYTES_MAX;
        let warnings = self.task.attempts.take_warnings();
        if has_room {
            self.details_bytes += warnings.iter().map(String::len).sum::<usize>();
            self.notes.extend(warnings.into_iter().map(Note::Text));
        } else if !warnings.is_empty() {
            self.notes.push(Note::from("its warnings are not shown: the plan is too long"));
        }

        let fields = match versions {
            None => Vec::new(),
            Some(_) if !has_room => vec![field_changes::mark_omission("the plan is too long")],
            Some((old, new)) => {
                let found =
                    field_changes::between_masking(&records::sensitive(kind), old, new, !adapt::has_status(kind));
                self.details_bytes += found.bytes;
                found.changes
            }
        };

        let former_volume = self.notes.iter().find_map(|note| match note {
            Note::FormerVolume { fate } => Some(fate.clone()),
            _ => None,
        });

        self.plan.report.changes.push(PlannedChange {
            action,
            api_version: kind.api_version(),
            kind: kind.kind.to_string(),
            resource: rules::qualify(resource_of(key)),
            namespace: key.parts().namespace.to_owned(),
            name: key.parts().name.to_owned(),
            fields,
            notes: self.notes.drain(..).map(Note::into_text).collect(),
            former_volume,
        });
    }

    /// Records in the report that a skipped object is not restored.
    ///
    /// Nothing is recorded for a Job or Pod that had ended. Nor is anything recorded for an object that would have been
    /// deleted with its `missing_owner` anyway, unless the object is among the writes that an undo takes back.
    pub(super) fn judge_skip(&mut self, key: &Key, missing_owner: Option<&Key>) -> Result<(), Problem> {
        if self.notes == [Note::HasEnded] {
            return Ok(());
        }

        let why = join_notes(&self.notes);
        if self.is_undone(key) {
            self.findings.miss(format!("{}: {why}", rules::describe(key)));
            return Ok(());
        }

        let is_harmless = match missing_owner {
            Some(owner) if matches!(resource_of(owner), JOBS | NODES | PODS) => true,
            Some(owner) => self.task.source.restorable(owner)?.is_none(),
            None => false,
        };
        if !is_harmless {
            self.findings.add_incomplete(&rules::describe(key), &why);
        }
        Ok(())
    }

    /// Notes why the current object is skipped, and returns that action.
    pub(super) fn skip(&mut self, why: impl Into<Note>) -> Action {
        self.notes.push(why.into());
        Action::Skip
    }
}
