//! Plans the deletions of a restore, and names the objects that would be deleted as a consequence.
//!
//! The *source* of a restore is the earlier state that it brings back. An *undo* is a restore that takes back one
//! *command*, such as one run of kubectl. A *note* is a remark in the report of the restore.

use quilt_api_types::restore::{Action, STAYS};
use quilt_proto::Key;
use quilt_values::field;
use serde_json::{Value, json};

use super::Planner;
use crate::history::restore::note::Note;
use crate::history::restore::rules::{self, CLAIMS, FINALIZERS, UID, VOLUMES, resource_of};
use crate::history::restore::select::list_contents;
use crate::history::restore::sets;
use crate::history::restore::staged::{Step, fingerprint};
use crate::http::problem::Problem;
use crate::write::ObjectWrite;

/// The most objects that one note names as deleted with another object.
const CONTENTS_MAX: usize = 20;

impl Planner<'_> {
    /// Plans an object that exists now but not in the restore's source. It is deleted if the request has the option
    /// `prune`, and otherwise kept.
    #[expect(clippy::needless_pass_by_value, reason = "the signature of a `Visitor`")]
    pub(super) fn prune(&mut self, write: &ObjectWrite<'_>, key: &Key, current: Value) -> Result<(), Problem> {
        if !self.task.prune {
            self.report(Action::Keep, write.kind, key, None);
            return Ok(());
        }

        self.allow("delete", write)?;
        self.plan.draft.delete(write, field::text_or_empty(&current, &UID))?;

        self.note_contents(key)?;
        let finalizers: Vec<&str> = field::items(&current, &FINALIZERS).iter().filter_map(Value::as_str).collect();
        if !finalizers.is_empty() {
            self.notes.push(Note::Text(format!("{STAYS}: {:.500}", finalizers.join(", "))));
        }

        let version = fingerprint(write.kind, &current);
        self.digest(key, "delete", &version);
        let object = json!({"apiVersion": current["apiVersion"]});
        self.plan.steps.push(Step::new(key, Some(Action::Delete), Some(version), &object, false));
        self.report(Action::Delete, write.kind, key, None);
        Ok(())
    }

    /// Notes which objects and data are deleted together with an object. For an undo, each such object that the command
    /// has not created is a *conflict*: the undo is refused unless it is forced.
    pub(super) fn note_contents(&mut self, key: &Key) -> Result<(), Problem> {
        if matches!(resource_of(key), CLAIMS | VOLUMES) {
            self.notes.push(Note::from("its data may be deleted with it"));
        }

        let contents = list_contents(&self.present, self.reader.view, &self.dependents, &self.surplus, key)?;
        // If the command has only added an owner reference to an object, the undo removes that reference, and the
        // object stays.
        let stays = |content: &Key| self.is_undone(content) && !rules::parents(content).any(|parent| parent == *key);
        let names = self.name_readable(contents.iter().filter(|content| !stays(content)))?;

        if self.task.undo.is_some() {
            let conflict =
                |name| format!("{name}: it was created since, and would be deleted with {}", rules::describe(key));
            self.findings.add_conflicts(names.iter().map(conflict));
        }
        self.note_deletions(key, names);
        Ok(())
    }

    /// Notes the PersistentVolumeClaims that a StatefulSet deletes once the restore has scaled it down from `old` to
    /// `new`.
    pub(super) fn note_scaled_claims(&mut self, key: &Key, old: &Value, new: &Value) -> Result<(), Problem> {
        let claims = sets::find_scaled_claims(&self.present, key, old, new)?;
        let names = self.name_readable(claims.iter())?;
        self.note_deletions(key, names);
        Ok(())
    }

    /// Names existing objects for a note, but hides the names of those that the caller may not list.
    fn name_readable<'k>(&self, keys: impl Iterator<Item = &'k Key>) -> Result<Vec<String>, Problem> {
        let mut names = Vec::new();
        for key in keys {
            if self.reader.may_read(key, false, None)? {
                names.push(rules::describe(key));
            } else {
                names.push("an object that you may not list".to_owned());
            }
        }

        names.dedup();
        Ok(names)
    }

    fn note_deletions(&mut self, key: &Key, mut names: Vec<String>) {
        if names.is_empty() {
            return;
        }

        self.digest(key, "contents", &names.concat());
        if names.len() > CONTENTS_MAX {
            let rest = names.drain(CONTENTS_MAX..).count();
            names.push(format!("{rest} more"));
        }
        self.notes.push(Note::Text(format!("this also deletes {}", names.join(", "))));
    }
}
