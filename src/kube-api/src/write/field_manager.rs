//! [`FieldManager`]: the name under which a write is recorded in `metadata.managedFields` as the owner of the fields
//! that it changes.

use quilt_objects::apply::{self, Writer};
use quilt_objects::kinds::Kind;
use serde_json::Value;

use crate::write::admission::Part;

#[derive(Clone, Copy, Debug)]
pub struct FieldManager<'a> {
    pub name: &'a str,
    /// The subresource through which the manager writes; empty for the object itself.
    pub subresource: &'a str,
}

/// The field manager of the control plane itself and of the Quilt API.
pub const QUILT: FieldManager<'_> = FieldManager { name: "quilt", subresource: "" };

impl<'a> FieldManager<'a> {
    pub fn writer(self, now: &'a str) -> Writer<'a> {
        Writer { manager: self.name, subresource: self.subresource, now }
    }

    /// Records this manager in `new` as the owner of the fields that differ from `old`.
    pub(crate) fn track(self, kind: &Kind, part: Part, old: Option<&Value>, new: &mut Value, now: &str) {
        let subresource = match part {
            // `Whole`, a write of the object together with its status, counts as a write of the status: the Quilt agent
            // on a node reports the Node's status together with its labels and annotations.
            Part::Status | Part::Whole => "status",
            Part::Main | Part::Approval | Part::EphemeralContainers | Part::Resize | Part::Subresource => {
                self.subresource
            }
        };
        apply::track(kind, old, new, FieldManager { name: self.name, subresource }.writer(now));
    }
}
