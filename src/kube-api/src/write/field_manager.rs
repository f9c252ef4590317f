//! Records in `metadata.managedFields` who owns the fields that a write changes.

use quilt_objects::apply::{self, Writer};
use quilt_objects::kinds::Kind;
use serde_json::Value;

use crate::write::admission::Part;

#[derive(Clone, Copy, Debug)]
pub struct FieldManager<'a> {
    pub name: &'a str,
    /// The subresource through which it writes; empty for the object itself.
    pub subresource: &'a str,
}

/// The control plane itself, and the Quilt API.
pub const QUILT: FieldManager<'_> = FieldManager { name: "quilt", subresource: "" };

impl<'a> FieldManager<'a> {
    pub fn writer(self, now: &'a str) -> Writer<'a> {
        Writer { manager: self.name, subresource: self.subresource, now }
    }

    /// Records it as the owner of what differs between `old` and `new`.
    pub(crate) fn track(self, kind: &Kind, part: Part, old: Option<&Value>, new: &mut Value, now: &str) {
        let subresource = match part {
            // An agent reports the status of its node together with labels and annotations.
            Part::Status | Part::Whole => "status",
            Part::Main | Part::Approval | Part::EphemeralContainers | Part::Resize | Part::Subresource => {
                self.subresource
            }
        };
        apply::track(kind, old, new, FieldManager { name: self.name, subresource }.writer(now));
    }
}
