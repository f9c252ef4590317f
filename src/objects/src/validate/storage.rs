//! Rules of volumes, claims and the kinds of storage drivers.

use super::rules::Module;

pub(super) const RULES: Module = Module { tables: &[], formats: &[], checks: &[], setters: &[] };
