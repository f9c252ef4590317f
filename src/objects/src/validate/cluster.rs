//! Rules of the kinds that configure a cluster, and what all tables share.

use super::rules::Module;

pub(super) const RULES: Module = Module { tables: &[], formats: &[], checks: &[], setters: &[] };
