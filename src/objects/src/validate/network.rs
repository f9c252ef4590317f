//! Rules of Services, endpoints and the other kinds of the network.

use super::rules::Module;

pub(super) const RULES: Module = Module { tables: &[], formats: &[], checks: &[], setters: &[] };
