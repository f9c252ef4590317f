//! Converts Events between `events.k8s.io` and the core group, which have the same fields under different names.

use serde_json::{Map, Value};

/// The fields whose names differ: the name in `events.k8s.io`, then the name in the core group.
const NAMES: &[(&str, &str)] = &[
    ("deprecatedCount", "count"),
    ("deprecatedFirstTimestamp", "firstTimestamp"),
    ("deprecatedLastTimestamp", "lastTimestamp"),
    ("deprecatedSource", "source"),
    ("note", "message"),
    ("regarding", "involvedObject"),
    ("reportingController", "reportingComponent"),
];

pub(super) fn to_core(event: &mut Map<String, Value>) {
    for (served, stored) in NAMES {
        rename(event, served, stored);
    }
}

pub(super) fn from_core(event: &mut Map<String, Value>) {
    for (served, stored) in NAMES {
        rename(event, stored, served);
    }
}

pub(super) fn core_name(name: &str) -> &str {
    NAMES.iter().find(|(served, _)| *served == name).map_or(name, |(_, stored)| *stored)
}

fn rename(map: &mut Map<String, Value>, from: &str, to: &str) {
    if let Some(value) = map.remove(from) {
        map.insert(to.to_owned(), value);
    }
}
