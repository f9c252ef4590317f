//! [`Facts`]: what a user can see after a step, and how that of two control planes is compared.

use std::collections::{BTreeMap, BTreeSet};

/// Values by their paths, such as `status.conditions.Ready.status`.
pub(super) type Fields = BTreeMap<String, String>;

/// The subject with the answers to a step's requests, and other facts about the step itself.
pub(super) const STEP: &str = "Step";
/// The field of [`STEP`] with the number of writes that controllers have made in the run.
pub(super) const WRITES: &str = "writes";
/// The field of [`STEP`] that is set if the awaited state has not come.
pub(super) const UNTIL: &str = "until";
pub(super) const ABSENT: &str = "-";

/// quiltd may make half as many writes again as upstream, and this many more. Both numbers depend on timing.
const SPARE_WRITES: usize = 10;

/// Fields by their subject: an object such as `Pod web-0`, or something that has happened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Facts(pub BTreeMap<String, Fields>);

impl Facts {
    /// Numbers the subjects that have the same name, in the order of their fields.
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
            // An account can only be wrong for a write that upstream makes too.
            if !subject.starts_with("Writer ") || self.has_write_of(subject) {
                findings.push(format!("{subject}: {ABSENT} => present"));
            }
        }

        findings
    }

    fn may_lack(&self, subject: &str) -> bool {
        if subject.starts_with("Writer ") {
            // An update may be saved, but no object comes or goes without a review.
            return subject.starts_with("Writer UPDATE ") || self.has_write_of(subject);
        }
        subject.starts_with("Broken ")
    }

    /// Whether any account has made the write of a subject `Writer OPERATION RESOURCE ACCOUNT`.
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

/// Whether a finding says that a Pod, a claim or an endpoint exists on one side only.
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
