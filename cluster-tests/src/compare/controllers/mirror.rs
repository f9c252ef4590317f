//! [`Mirror`]: a copy of the objects of one run (a scenario that is being played), kept up to date by watches. It also
//! notes what has happened to the objects. The run's steps select objects from it, and it yields the [`Facts`] that are
//! compared between quiltd and Kubernetes ("upstream").

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::facts::{Facts, Fields, STEP, WRITES};
use super::normal::{NormalObject, Normaliser};
use super::scenario::Hold;
use super::selector::{Pick, Selector};
use super::variant::FULL_QUOTA;
use super::way::{Way, is_terminating};
use crate::cluster::text;

/// An Event with one of these in its message says that a controller has worked from a stale cache.
const STALE_MESSAGES: [&str; 3] = ["Operation cannot be fulfilled", "already exists", "informer cache is out of date"];

#[derive(Debug)]
struct MirroredObject {
    value: Value,
    /// Objects that appeared earlier have lower numbers.
    number: usize,
    /// A cache of the object's normal form, which is free of random names and times.
    normal: OnceCell<NormalObject>,
}

#[derive(Debug, Default)]
pub(super) struct Mirror {
    pub normaliser: Normaliser,
    /// The kinds and names of the objects that the scenario has created itself.
    pub created: BTreeSet<(String, String)>,
    /// The last revision (`resourceVersion`) of each object that has existed, by its UID.
    pub seen: BTreeMap<String, u64>,
    /// The revision that each object had after the run's own last write to it, by its UID.
    written: BTreeMap<String, u64>,
    /// A counter that grows with everything that may change the facts.
    pub changes: usize,
    /// The number of writes by the scenario and its kubelets.
    own_writes: usize,
    /// The writes that the admission webhook has seen, each as `OPERATION RESOURCE ACCOUNT`.
    pub writers: BTreeSet<String>,
    /// The facts about the current step itself, such as the status codes of its requests.
    pub step: Fields,
    /// The bounds on numbers of objects that must hold throughout the current step.
    pub holds: Vec<Hold>,
    /// What has happened to Pods since the objects last stopped changing after a step.
    pub way: Way,
    /// The number of writes that the watches have shown.
    writes: usize,
    /// The objects by kind and UID.
    objects: BTreeMap<String, BTreeMap<String, MirroredObject>>,
    /// The last Event for each object, type and reason.
    events: BTreeMap<String, Value>,
}

impl Mirror {
    /// Applies an event of a watch, whose type is `change`.
    pub(super) fn apply(&mut self, kind: &str, change: &str, object: Value) {
        if let Some((uid, revision)) = read_revision(&object) {
            self.seen.insert(uid, revision);
        }
        if kind == "Event" {
            self.note_event(object);
            return;
        }

        let is_noise = kind == "Pod" && change == "MODIFIED" && self.changes_only_message(&object);
        if !is_noise {
            self.changes += 1;
            self.writes += 1;
        }

        let metadata = &object["metadata"];
        if change == "ADDED" && !self.created.contains(&(kind.to_owned(), text(&metadata["name"]))) {
            self.learn_name(kind, metadata);
        }

        let uid = text(&metadata["uid"]);
        let objects = self.objects.entry(kind.to_owned()).or_default();
        let before = objects.remove(&uid);
        if kind == "Pod" {
            let others = objects.values().map(|other| &other.value);
            match &before {
                None => self.way.note_creation(&object, others),
                Some(before) if is_terminating(&before.value) => {}
                Some(_) if change == "DELETED" || is_terminating(&object) => self.way.note_deletion(&object, others),
                Some(_) => {}
            }
        } else {
            self.way.note_owner(kind, &object);
        }

        if change != "DELETED" {
            let number = before.map_or(self.changes, |before| before.number);
            objects.insert(uid, MirroredObject { value: object, number, normal: OnceCell::new() });
        }
        self.check_holds(kind);
    }

    /// Returns whether an update of a Pod changes only the message of its first condition. The message of a pending Pod
    /// counts all nodes, so the scheduler rewrites it whenever another run begins.
    fn changes_only_message(&self, pod: &Value) -> bool {
        let Some(before) = self.get("Pod", &text(&pod["metadata"]["uid"])) else { return false };
        let read_message = |pod: &Value| text(&pod["status"]["conditions"][0]["message"]);

        read_message(before) != read_message(pod)
            && self.normaliser.normalise("Pod", before).compared == self.normaliser.normalise("Pod", pod).compared
    }

    pub(super) fn note_own_write(&mut self, answer: &Value) {
        self.own_writes += 1;
        if let Some((uid, revision)) = read_revision(answer) {
            self.written.insert(uid, revision);
        }
    }

    /// Returns whether the watches have shown all of the run's own writes.
    pub(super) fn has_caught_up(&self) -> bool {
        self.written.iter().all(|(uid, written)| self.seen.get(uid).is_none_or(|seen| seen >= written))
    }

    /// Makes the normaliser replace a generated name with a placeholder from now on, and drops the cached normal forms
    /// that contain it. Watches of different kinds overtake each other, so other objects may have mentioned the name
    /// already.
    fn learn_name(&mut self, kind: &str, metadata: &Value) {
        let Some(word) = self.normaliser.learn_name(kind, metadata) else { return };

        for object in self.objects.values_mut().flat_map(BTreeMap::values_mut) {
            if object.normal.get().is_some() && object.value.to_string().contains(&word) {
                object.normal.take();
            }
        }
    }

    fn note_event(&mut self, event: Value) {
        let message = text(&event["message"]);
        // Ignore Events that depend on timing. Upstream sends `RegisteredNode` whenever its controller manager first
        // sees a node, also after a restart.
        if event["reason"] == "RegisteredNode" || STALE_MESSAGES.iter().any(|stale| message.contains(stale)) {
            return;
        }

        let object = &event["involvedObject"];
        let key =
            [&object["kind"], &object["name"], &object["uid"], &event["type"], &event["reason"]].map(text).join(" ");
        let is_new = self.events.insert(key, event).is_none();
        if is_new {
            self.changes += 1;
        }
    }

    /// Notes each bound on the objects of this kind that does not hold now.
    fn check_holds(&mut self, kind: &str) {
        for hold in self.holds.iter().filter(|hold| hold.select.kind == kind) {
            let count = self.select(&hold.select).len();
            if hold.at_most.is_some_and(|most| count > most) || hold.at_least.is_some_and(|least| count < least) {
                self.way.broken.insert(format!("hold of {}", hold.select.text));
            }
        }
    }

    /// Begins a step of the scenario: keeps the objects, and forgets what was noted about the previous step.
    pub(super) fn begin_step(&mut self) {
        let mut way = Way::begin(self.list("Pod"));
        for kind in self.objects.keys() {
            for object in self.list(kind) {
                way.note_owner(kind, object);
            }
        }

        self.way = way;
        self.written.clear();
        self.step.clear();
        self.holds.clear();
    }

    pub(super) fn list(&self, kind: &str) -> impl Iterator<Item = &Value> {
        self.objects.get(kind).into_iter().flat_map(BTreeMap::values).map(|object| &object.value)
    }

    pub(super) fn get(&self, kind: &str, uid: &str) -> Option<&Value> {
        Some(&self.objects.get(kind)?.get(uid)?.value)
    }

    fn normalise<'a>(&self, kind: &str, object: &'a MirroredObject) -> &'a NormalObject {
        object.normal.get_or_init(|| self.normaliser.normalise(kind, &object.value))
    }

    /// Returns the objects that a selector selects, in an order that is the same on both control planes.
    pub(super) fn select(&self, selector: &Selector) -> Vec<&Value> {
        let mut found = Vec::new();
        for object in self.objects.get(&selector.kind).into_iter().flat_map(BTreeMap::values) {
            let normal = self.normalise(&selector.kind, object);
            if selector.accepts(&normal.name, &normal.fields) {
                // Sort by affinity too: the Pods of a DaemonSet are created at once, and only that tells them apart.
                let affinity = object.value["spec"]["affinity"].to_string();
                found.push(((&normal.name, affinity, object.number), &object.value));
            }
        }
        found.sort_by(|left, right| left.0.cmp(&right.0));

        let mut found: Vec<&Value> = found.into_iter().map(|(_, object)| object).collect();
        if selector.kind == "Event" {
            found.extend(self.events.values().filter(|event| {
                let normal = self.normaliser.normalise("Event", event);
                selector.accepts(&normal.name, &normal.fields)
            }));
        }

        if selector.pick == Pick::Last {
            found.reverse();
        }
        if selector.pick != Pick::All {
            found.sort_by_key(|object| is_terminating(object));
            found.truncate(1);
        }
        found
    }

    pub(super) fn collect_facts(&self) -> Facts {
        let mut subjects = self.way.list_facts(&self.normaliser);
        for (kind, objects) in &self.objects {
            for normal in objects.values().map(|object| self.normalise(kind, object)) {
                if normal.name != FULL_QUOTA {
                    subjects.push((format!("{kind} {}", normal.name), normal.compared.clone()));
                }
            }
        }

        let mut happened: BTreeSet<String> =
            self.events.values().filter_map(|event| self.describe_event(event)).collect();
        happened.extend(self.writers.iter().map(|writer| format!("Writer {writer}")));
        subjects.extend(happened.into_iter().map(|subject| (subject, Fields::new())));

        let mut step = self.step.clone();
        step.insert(WRITES.to_owned(), self.writes.saturating_sub(self.own_writes).to_string());
        subjects.push((STEP.to_owned(), step));

        Facts::collect(subjects)
    }

    /// Returns the name under which an Event is listed in the facts. Returns `None` for an Event of the scheduler about
    /// a state that has passed, since another scheduler may never have seen that state.
    fn describe_event(&self, event: &Value) -> Option<String> {
        let object = &event["involvedObject"];
        let reason = text(&event["reason"]);
        if matches!(reason.as_str(), "Scheduled" | "FailedScheduling") {
            let is_bound = self.get("Pod", &text(&object["uid"]))?["spec"]["nodeName"].is_string();
            if is_bound != (reason == "Scheduled") {
                return None;
            }
        }

        let kind = text(&object["kind"]);
        Some(format!(
            "Event {kind} {} {} {reason}",
            self.normaliser.normalise_name(&kind, object),
            text(&event["type"])
        ))
    }
}

/// Returns the UID and the revision of an object.
fn read_revision(object: &Value) -> Option<(String, u64)> {
    let metadata = &object["metadata"];
    Some((text(&metadata["uid"]), metadata["resourceVersion"].as_str()?.parse().ok()?))
}
