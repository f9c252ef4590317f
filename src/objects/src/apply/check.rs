//! Checks the configuration of a server-side apply: each item of a keyed list or a set must have a unique identity.

use std::collections::BTreeSet;
use std::fmt::Display;

use serde_json::Value;

use super::topology::{Topology, Type};

/// Maximum number of errors reported for one configuration.
const MAX_ERRORS: usize = 20;

/// Checks `value`. The error has the messages of Kubernetes, each with the path of its list.
pub(super) fn check(ty: Type<'_>, value: &Value) -> Result<(), String> {
    let mut checker = ListChecker::default();
    checker.visit(ty, value);

    match checker.errors.as_slice() {
        [] => Ok(()),
        [error] => Err(error.clone()),
        errors => Err(format!("errors:\n  {}", errors.join("\n  "))),
    }
}

/// Returns the path of the first list or map in `value` that is atomic, which means owned as a whole.
pub(super) fn find_atomic(ty: Type<'_>, value: &Value) -> Option<String> {
    match (ty.topology(value), value) {
        (Topology::Whole, Value::Object(_) | Value::Array(_)) => Some(String::new()),
        (_, Value::Object(map)) => {
            map.iter().find_map(|(key, value)| Some(format!(".{key}{}", find_atomic(ty.member(key), value)?)))
        }
        (_, Value::Array(items)) => {
            let mut items = items.iter().enumerate();
            items.find_map(|(index, item)| Some(format!("[{index}]{}", find_atomic(ty.item(), item)?)))
        }
        _ => None,
    }
}

#[derive(Default)]
struct ListChecker {
    path: String,
    errors: Vec<String>,
}

impl ListChecker {
    fn visit(&mut self, ty: Type<'_>, value: &Value) {
        match value {
            Value::Object(map) => {
                for (key, value) in map {
                    self.visit_child(ty.member(key), value, &format_args!(".{key}"));
                }
            }
            Value::Array(items) => self.visit_items(ty, items, ty.topology(value)),
            _ => {}
        }
    }

    fn visit_child(&mut self, ty: Type<'_>, value: &Value, step: &dyn Display) {
        if value.is_object() || value.is_array() {
            let length = self.path.len();
            self.path.push_str(&step.to_string());
            self.visit(ty, value);
            self.path.truncate(length);
        }
    }

    fn visit_items(&mut self, ty: Type<'_>, items: &[Value], topology: Topology<'_>) {
        let mut seen = BTreeSet::new();
        for (index, item) in items.iter().enumerate() {
            if self.errors.len() >= MAX_ERRORS {
                return;
            }
            if topology == Topology::Whole {
                self.visit_child(ty.item(), item, &format_args!("[{index}]"));
                continue;
            }

            match ty.step(topology, item) {
                Ok(step) => {
                    if seen.contains(&step) {
                        self.errors.push(format!("{}: duplicate entries for key {step}", self.path));
                    }
                    self.visit_child(ty.item(), item, &step);
                    seen.insert(step);
                }
                Err(problem) => {
                    self.errors.push(format!("{}: element {index}: {problem}", self.path));
                    return;
                }
            }
        }
    }
}
