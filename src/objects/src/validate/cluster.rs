//! Rules of the kinds that configure a cluster.

use super::rules::Module;

pub(super) const RULES: Module =
    Module { tables: &[include_str!("../../kinds/rules/cluster.rules")], formats: &[], checks: &[], setters: &[] };
