//! [`Facts`]: all that a user can see after a step of a scenario, and the comparison of quiltd's facts with those of
//! Kubernetes ("upstream"). A *finding* is a line that describes one difference, as `UPSTREAM => QUILTD`.
//!
//! Facts are fields, grouped by their *subject*. Besides objects and Events, there are these subjects:
//!
//! - `Writer OPERATION RESOURCE ACCOUNT` says that the admission webhook has seen this account make such a write.
//! - `Broken …` says that the controllers have broken a promise, such as a Deployment's `maxSurge`.
//! - [`STEP`] describes the step itself.

use std::collections::{BTreeMap, BTreeSet};

/// Values by their paths, such as `status.conditions.Ready.status`.
pub(super) type Fields = BTreeMap<String, String>;

/// The subject with the answers to a step's requests, and other facts about the step itself.
pub(super) const STEP: &str = "Step";
/// The field of [`STEP`] with the number of writes that controllers have made since the scenario began.
pub(super) const WRITES: &str = "writes";
/// The field of [`STEP`] that is set if the state that the step waits for has not come.
pub(super) const UNTIL: &str = "until";
/// What a finding shows for a value or a subject that one side lacks.
pub(super) const ABSENT: &str = "-";

/// quiltd may make 1.5 times as many writes as upstream, plus this many. The counts of both sides depend on timing.
const SPARE_WRITES: usize = 10;

/// Fields by their subject: an object such as `Pod web-0`, or something that has happened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Facts(pub BTreeMap<String, Fields>);

impl Facts {
    /// Collects subjects. Those with the same name get the suffixes `#2`, `#3` and so on, in the order of their fields.
    pub(super) fn collect(mut subjects: Vec<(String, Fields)>) -> Self {
        subjects.sort();

        let mut facts = BTreeMap::new();
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for (subject, fields) in subjects {
            let count = counts.entry(subject.clone()).or_default();
            *count += 1;
            facts.insert(if *count == 1 { subject } else { format!("{subject}#{count}") }, fields);
        }

        Self(facts)
    }

    pub(super) fn read_step(&self, field: &str) -> Option<&str> {
        self.0.get(STEP)?.get(field).map(String::as_str)
    }

    /// Returns a line for each way in which `ours` differs from these facts of upstream.
    pub(super) fn compare(&self, ours: &Self) -> Vec<String> {
        let mut findings = Vec::new();
        for (subject, their_fields) in &self.0 {
            match ours.0.get(subject) {
                Some(our_fields) if our_fields == their_fields => {}
                Some(our_fields) => findings.extend(compare_fields(subject, their_fields, our_fields)),
                None if ours.may_lack(subject) => {}
                None => findings.push(format!("{subject}: present => {ABSENT}")),
            }
        }

        for subject in ours.0.keys().filter(|subject| !self.0.contains_key(*subject)) {
            // A write that only quiltd makes is no finding. A write that upstream makes too, but with another account,
            // is a finding.
            if !subject.starts_with("Writer ") || self.has_write_of(subject) {
                findings.push(format!("{subject}: {ABSENT} => present"));
            }
        }

        findings
    }

    /// Returns whether these facts of quiltd may lack a subject that upstream has. quiltd need not break the promises
    /// that upstream breaks.
    fn may_lack(&self, subject: &str) -> bool {
        if subject.starts_with("Writer ") {
            // quiltd may skip an update, but it may not create or delete an object without a call of the webhook.
            return subject.starts_with("Writer UPDATE ") || self.has_write_of(subject);
        }
        subject.starts_with("Broken ")
    }

    /// Returns whether any account has made the write that a subject `Writer OPERATION RESOURCE ACCOUNT` names.
    fn has_write_of(&self, writer: &str) -> bool {
        let write = writer.trim_end_matches(|letter| letter != ' ');
        self.0.keys().any(|subject| subject.starts_with(write))
    }
}

fn compare_fields(subject: &str, theirs: &Fields, ours: &Fields) -> Vec<String> {
    let mut findings = Vec::new();
    for path in theirs.keys().chain(ours.keys()).collect::<BTreeSet<_>>() {
        let their_value = theirs.get(path).map_or(ABSENT, String::as_str);
        let our_value = ours.get(path).map_or(ABSENT, String::as_str);

        let is_alike = match (their_value.parse::<usize>(), our_value.parse::<usize>()) {
            (Ok(theirs), Ok(ours)) if subject == STEP && path == WRITES => ours <= theirs + theirs / 2 + SPARE_WRITES,
            _ => their_value == our_value,
        };
        if !is_alike {
            findings.push(format!("{subject} {path}: {their_value} => {our_value}"));
        }
    }

    findings
}

/// Returns whether a finding says that a Pod, a PersistentVolumeClaim or an endpoint exists on one side only.
pub(super) fn concerns_existence(finding: &str) -> bool {
    let is_one_sided = finding.ends_with(": present => -") || finding.ends_with(": - => present");
    match finding.split(' ').next() {
        Some("Pod" | "PersistentVolumeClaim") => is_one_sided,
        Some("Endpoints" | "EndpointSlice") => {
            is_one_sided || [".ip: ", ".addresses.0: ", ".targetRef.name: "].iter().any(|path| finding.contains(path))
        }
        _ => false,
    }
}
