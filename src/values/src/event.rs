//! Kubernetes Events that the control plane's components report. [`Recorder`] queues them and limits their rate with a
//! token bucket. They are written with low priority, and dropped when there are too many.

use std::borrow::Cow;
use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use quilt_proto::leader_service::PodEvent;
use quilt_proto::{Key, Op, Txn};
use serde_json::{Value, json};

use crate::timestamp::Timestamp;
use crate::{field, stored};

/// Maximum number of Events that wait to be written. Further Events are dropped.
pub const WAITING_MAX: usize = 1_000;
/// Maximum bytes of Events in one transaction, which more important writes may have to wait for.
pub const BATCH_BYTES_MAX: usize = 32 << 10;
/// The capacity of the token bucket: the bytes of Events that one recorder may write about a cluster in a burst.
const BURST_BYTES: u64 = 256 << 10;
/// The refill rate of the token bucket, about 20 Events per second.
const BYTES_PER_SECOND: u64 = 16 << 10;
/// How long a recorder writes nothing once the bucket is empty. Without this pause, each Event would be written in a
/// transaction of its own as soon as the bucket has a token.
const PAUSE_MS: u64 = 1_000;
/// Maximum number of written Events that are remembered, so that a repetition increments the count of an Event instead
/// of creating another.
const REMEMBERED_MAX: usize = 2_000;
/// Longer messages are truncated.
const MESSAGE_BYTES_MAX: usize = 1_024;
const FIELD_PATH_BYTES_MAX: usize = 128;

/// An Event to be written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingEvent {
    pub regarding: ObjectReference,
    pub kind: EventType,
    pub reason: &'static str,
    pub message: String,
}

/// Reasons that nodes use in Events about their Pods, as kubelets do.
pub const REASONS_OF_NODES: [&str; 47] = [
    "Created",
    "Started",
    "Killing",
    "BackOff",
    "Unhealthy",
    "Failed",
    "FailedPostStartHook",
    "FailedPreStopHook",
    "DeadlineExceeded",
    "Pulling",
    "Pulled",
    "ErrImageNeverPull",
    "InspectFailed",
    "FailedToRetrieveImagePullSecret",
    "FailedCreatePodSandBox",
    "FailedKillPod",
    "SandboxChanged",
    "NetworkNotReady",
    "FailedMount",
    "FailedUnMount",
    "FileSystemResizeSuccessful",
    "FileSystemResizeFailed",
    "FailedSync",
    "FailedValidation",
    "ProbeWarning",
    "Evicted",
    "ExceededGracePeriod",
    "DNSConfigForming",
    "InvalidEnvironmentVariableNames",
    "ResizeCompleted",
    "Terminated",
    // The reasons for which a node refuses to run a Pod.
    "OutOfcpu",
    "OutOfmemory",
    "OutOfpods",
    "OutOfephemeral-storage",
    "OutOfhugepages-2Mi",
    "OutOfhugepages-1Gi",
    "NodeAffinity",
    "NodePorts",
    "TaintToleration",
    "PodOSNotSupported",
    "SysctlForbidden",
    "AppArmor",
    "SupplementalGroupsPolicyNotSupported",
    // Not a kubelet's reason: the node's runtime ignores a field of the Pod.
    "Unsupported",
    // A kubelet does not use these two reasons either. They warn that the files of a PersistentVolumeClaim exceed the
    // claim's size, and that the disk with those files is almost full.
    "ClaimOverSize",
    "DiskAlmostFull",
];

/// This and the next two are the reasons of the Events that a control-plane replica derives from the heartbeats of a
/// Node.
pub const NETWORK_UNAVAILABLE: &str = "NetworkUnavailable";
pub const DUPLICATE_NODE: &str = "DuplicateNode";
pub const PEERS_UNREACHABLE: &str = "PeersUnreachable";

impl PendingEvent {
    /// Converts a warning about a Node that a control-plane replica has sent to the Raft leader. The warning arrives as
    /// a `PodEvent` with an empty namespace. Returns `None` for an unknown reason.
    #[must_use]
    pub fn about_node(event: &PodEvent) -> Option<Self> {
        let PodEvent { message, name, namespace, reason, uid, .. } = event;
        let reason =
            [NETWORK_UNAVAILABLE, DUPLICATE_NODE, PEERS_UNREACHABLE].into_iter().find(|known| known == reason)?;
        let regarding = ObjectReference { kind: "Node".into(), ..ObjectReference::pod(namespace, name, uid) };
        Some(Self { regarding, kind: EventType::Warning, reason, message: message.clone() })
    }

    /// Converts an Event that a node reports about a Pod.
    ///
    /// # Errors
    /// The name of a field that is empty, or has a value that nodes do not report.
    pub fn of_node(event: &PodEvent) -> Result<Self, &'static str> {
        let PodEvent { field_path, message, name, namespace, reason, r#type, uid } = event;
        if field_path.len() > FIELD_PATH_BYTES_MAX {
            return Err("field_path");
        }
        let texts = [("namespace", namespace), ("name", name), ("uid", uid), ("message", message)];
        if let Some((field, _)) = texts.into_iter().find(|(_, text)| text.is_empty()) {
            return Err(field);
        }

        Ok(Self {
            regarding: ObjectReference { field_path: field_path.clone(), ..ObjectReference::pod(namespace, name, uid) },
            kind: match r#type.as_str() {
                "Normal" => EventType::Normal,
                "Warning" => EventType::Warning,
                _ => return Err("type"),
            },
            reason: REASONS_OF_NODES.into_iter().find(|known| known == reason).ok_or("reason")?,
            message: message.clone(),
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventType {
    Normal,
    Warning,
}

impl EventType {
    const fn name(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectReference {
    /// Group and version, such as `apps/v1`.
    pub api_version: Cow<'static, str>,
    pub kind: Cow<'static, str>,
    /// Empty for cluster-scoped objects.
    pub namespace: String,
    pub name: String,
    pub uid: String,
    /// Empty unless the Event is about a part of the object, such as a container.
    pub field_path: String,
}

impl ObjectReference {
    #[must_use]
    pub fn from_object(api_version: &'static str, kind: &'static str, value: &Value) -> Self {
        let metadata = |field| field::text_or_empty(value, &["metadata", field]).to_owned();
        Self {
            api_version: api_version.into(),
            kind: kind.into(),
            namespace: metadata("namespace"),
            name: metadata("name"),
            uid: metadata("uid"),
            field_path: String::new(),
        }
    }

    #[must_use]
    pub fn pod(namespace: &str, name: &str, uid: &str) -> Self {
        let namespace = namespace.to_owned();
        let name = name.to_owned();
        let uid = uid.to_owned();
        Self { api_version: "v1".into(), kind: "Pod".into(), namespace, name, uid, field_path: String::new() }
    }
}

/// An Event that was written.
#[derive(Clone, Debug)]
struct Recorded {
    key: Key,
    uid: String,
    first_timestamp: String,
    count: u64,
}

/// A queue of Events about the objects of one cluster.
#[derive(Debug)]
pub struct Recorder {
    cluster: String,
    /// The queued Events, each with the component that reports it.
    waiting: VecDeque<(&'static str, PendingEvent)>,
    /// The written Events, keyed by the object's uid plus field path, the reason and the message.
    recorded: HashMap<(String, &'static str, String), Recorded>,
    /// The token bucket: bytes that may be written, as of `counted_ms`. Negative after an Event that was larger than
    /// what was left in the bucket.
    allowance: i64,
    counted_ms: Option<u64>,
    paused_until_ms: u64,
    dropped: u64,
    /// The timestamp, in nanoseconds, in the name of the last Event.
    named_ns: u64,
}

impl Recorder {
    #[must_use]
    pub fn new(cluster: &str) -> Self {
        Self {
            cluster: cluster.to_owned(),
            waiting: VecDeque::new(),
            recorded: HashMap::new(),
            allowance: i64::try_from(BURST_BYTES).unwrap_or(i64::MAX),
            counted_ms: None,
            paused_until_ms: 0,
            dropped: 0,
            named_ns: 0,
        }
    }

    /// Queues `event`, or drops it if too many wait. `component` is the name in `reportingComponent`.
    pub fn add(&mut self, component: &'static str, mut event: PendingEvent) {
        if self.waiting.len() >= WAITING_MAX {
            self.dropped = self.dropped.saturating_add(1);
            return;
        }

        let end = event.message.floor_char_boundary(MESSAGE_BYTES_MAX);
        event.message.truncate(end);
        self.waiting.push_back((component, event));
    }

    /// Number of Events dropped so far.
    #[must_use]
    pub const fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Returns when to call [`Recorder::batch`], or `None` if no Event waits. Every `now_ms` must come from the same
    /// monotonic clock.
    pub fn due_ms(&mut self, now_ms: u64) -> Option<u64> {
        if self.waiting.is_empty() {
            return None;
        }

        self.refill(now_ms);
        let owed = u64::try_from(1_i64.saturating_sub(self.allowance)).unwrap_or(0);
        let wait_ms = owed.saturating_mul(1_000).div_ceil(BYTES_PER_SECOND);
        Some(now_ms.saturating_add(wait_ms).max(self.paused_until_ms))
    }

    fn refill(&mut self, now_ms: u64) {
        let earned = now_ms.saturating_sub(self.counted_ms.unwrap_or(now_ms)).saturating_mul(BYTES_PER_SECOND) / 1_000;
        // If too little time has passed to add one byte to the bucket, `counted_ms` stays, so that this time is not
        // lost.
        if earned > 0 || self.counted_ms.is_none() {
            self.counted_ms = Some(now_ms);
            let burst = i64::try_from(BURST_BYTES).unwrap_or(i64::MAX);
            self.allowance = self.allowance.saturating_add_unsigned(earned).min(burst);
        }
    }

    /// Returns the next Events as one transaction, if any are due. `wall_ms` is the time in the Events; `draw` returns
    /// 128 random bits.
    pub fn batch(&mut self, now_ms: u64, wall_ms: u64, draw: &mut dyn FnMut() -> u128) -> Option<Txn> {
        if self.due_ms(now_ms)? > now_ms {
            return None;
        }

        let now = Timestamp(wall_ms).rfc3339();
        // As in Kubernetes, names end with the time in nanoseconds, so that kubectl shows the Events of one second in
        // order. The random part keeps the names of two recorders apart.
        let part_of_ms = u64::try_from(draw() % 1_000_000).unwrap_or(0);
        self.named_ns = self.named_ns.max(wall_ms.saturating_mul(1_000_000).saturating_add(part_of_ms));

        let mut ops = Vec::new();
        let mut bytes = 0_usize;
        while self.allowance > 0
            && bytes < BATCH_BYTES_MAX
            && let Some((component, event)) = self.waiting.pop_front()
        {
            let Some((op, size)) = self.record(component, &event, &now, draw) else { continue };
            bytes = bytes.saturating_add(size);
            self.allowance = self.allowance.saturating_sub(i64::try_from(size).unwrap_or(i64::MAX));
            ops.push(op);
        }

        if self.allowance <= 0 {
            self.paused_until_ms = now_ms.saturating_add(PAUSE_MS);
        }

        if ops.is_empty() {
            return None;
        }
        Some(Txn::new(Vec::new(), ops))
    }

    /// Returns the write of `event` and its size in bytes. A repetition overwrites the earlier Event with a higher
    /// count.
    fn record(
        &mut self,
        component: &str,
        event: &PendingEvent,
        now: &str,
        draw: &mut dyn FnMut() -> u128,
    ) -> Option<(Op, usize)> {
        let namespace = match event.regarding.namespace.as_str() {
            "" => "default",
            namespace => namespace,
        };

        if self.recorded.len() >= REMEMBERED_MAX {
            self.recorded.clear();
        }

        let identity = (event.regarding.uid.clone() + &event.regarding.field_path, event.reason, event.message.clone());
        let recorded = match self.recorded.get_mut(&identity) {
            Some(recorded) => {
                recorded.count = recorded.count.saturating_add(1);
                recorded.clone()
            }
            None => {
                self.named_ns = self.named_ns.saturating_add(1);
                let name = format!("{}.{:016x}", event.regarding.name, self.named_ns);
                let key = Key::new(&self.cluster, "", "events", namespace, &name).ok()?;
                let recorded = Recorded { key, uid: uid(draw()), first_timestamp: now.to_owned(), count: 1 };
                self.recorded.insert(identity, recorded.clone());
                recorded
            }
        };

        let put =
            stored::put_built_in(&recorded.key, &object(event, namespace, &recorded, now, component), Bytes::new());
        let size = put.value.len();
        Some((Op::from(put), size))
    }
}

/// Builds the Event object that is stored.
fn object(event: &PendingEvent, namespace: &str, recorded: &Recorded, now: &str, component: &str) -> Value {
    let regarding = &event.regarding;
    let mut object = json!({
        "metadata": {
            "name": recorded.key.parts().name, "namespace": namespace, "uid": recorded.uid,
            "creationTimestamp": recorded.first_timestamp,
        },
        "involvedObject": {
            "apiVersion": regarding.api_version, "kind": regarding.kind, "name": regarding.name,
            "namespace": regarding.namespace, "uid": regarding.uid,
        },
        "reason": event.reason, "message": event.message, "type": event.kind.name(), "count": recorded.count,
        "firstTimestamp": recorded.first_timestamp, "lastTimestamp": now, "eventTime": null,
        "source": { "component": component }, "reportingComponent": component, "reportingInstance": "",
    });

    if !regarding.field_path.is_empty() {
        field::set(&mut object, &["involvedObject", "fieldPath"], regarding.field_path.as_str());
    }
    object
}

/// Formats random bits as a version 4 UUID.
fn uid(bits: u128) -> String {
    let part = |shift: u32, mask: u128| (bits >> shift) & mask;
    format!(
        "{:08x}-{:04x}-4{:03x}-{:04x}-{:012x}",
        part(96, 0xffff_ffff),
        part(80, 0xffff),
        part(64, 0xfff),
        part(48, 0x3fff) | 0x8000,
        part(0, 0xffff_ffff_ffff)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_767_866_400_000;

    fn pending(pod: &str, message: &str) -> PendingEvent {
        let regarding = ObjectReference::pod("", pod, "u-1");
        PendingEvent { regarding, kind: EventType::Warning, reason: "FailedScheduling", message: message.to_owned() }
    }

    fn values(txn: &Txn) -> Vec<Value> {
        let values = txn.ops.iter().map(|op| match &op.kind {
            Some(quilt_proto::op::Kind::Put(put)) => serde_json::from_slice(&put.value).expect("json"),
            _ => panic!("an Event is put"),
        });
        values.collect()
    }

    /// A repetition increments the count of the same Event; another message creates another Event.
    #[test]
    fn repetitions_are_counted() {
        let mut recorder = Recorder::new("c");
        let mut bits = 0_u128;
        let mut draw = || {
            bits += 1;
            bits << 64 | bits
        };

        for message in ["no node", "no node", "too small"] {
            recorder.add("default-scheduler", pending("a", message));
        }

        assert_eq!(recorder.due_ms(5), Some(5));
        let events = values(&recorder.batch(5, NOW, &mut draw).expect("due"));

        assert_eq!(events.len(), 3);
        assert_eq!(events[0]["metadata"]["name"], events[1]["metadata"]["name"]);
        assert_eq!(events[0]["count"], 1);
        assert_eq!(events[1]["count"], 2);
        assert_eq!(events[2]["count"], 1);
        assert_ne!(events[0]["metadata"]["name"], events[2]["metadata"]["name"]);
        assert_eq!(events[2]["metadata"]["namespace"], "default");
        assert_eq!(events[2]["lastTimestamp"], "2026-01-08T10:00:00Z");
        let uid = events[0]["metadata"]["uid"].as_str().expect("text");
        assert_eq!(uid.len(), 36, "{uid}");
        assert_eq!(uid.split('-').count(), 5, "{uid}");
        assert_eq!(recorder.due_ms(5), None);
    }

    /// Names sort in the order of the Events, also if the clock is set back.
    #[test]
    fn names_keep_the_order() {
        let mut recorder = Recorder::new("c");
        let mut names = Vec::new();
        let mut bits = u128::MAX;
        let mut draw = || {
            bits /= 3;
            bits
        };

        for (batch, wall_ms) in [NOW, NOW, NOW + 1, NOW - 5_000].into_iter().enumerate() {
            for event in 0..3 {
                recorder.add("job-controller", pending("a", &format!("{batch} {event}")));
            }
            let events = values(&recorder.batch(5, wall_ms, &mut draw).expect("due"));
            names.extend(events.iter().map(|event| event["metadata"]["name"].to_string()));
        }

        assert_eq!(names.len(), 12, "{names:?}");
        assert!(names.is_sorted_by(|earlier, later| earlier < later), "{names:?}");
    }

    /// An Event of a node is refused if a field is empty, or has a value that nodes do not report.
    #[test]
    fn nodes_tell_of_pods() {
        let event =
            json!({"namespace": "d", "name": "p", "uid": "u", "type": "Warning", "reason": "BackOff", "message": "m"});
        let read = |event: &Value| serde_json::from_value::<PodEvent>(event.clone()).expect("all fields are texts");

        let pending = PendingEvent::of_node(&read(&event)).expect("valid");
        assert_eq!(pending.regarding, ObjectReference::pod("d", "p", "u"));
        assert_eq!(pending.kind, EventType::Warning);
        assert_eq!(pending.reason, "BackOff");

        for (field, value) in [("uid", ""), ("name", ""), ("type", "Bad"), ("reason", "Scheduled"), ("message", "")] {
            let mut wrong = event.clone();
            wrong[field] = json!(value);
            assert_eq!(PendingEvent::of_node(&read(&wrong)), Err(field));
        }
    }

    /// Events beyond the rate limit are delayed, each transaction stays small, and Events that do not fit into the
    /// queue are dropped and counted.
    #[test]
    fn too_many_events_are_delayed_and_then_dropped() {
        let mut recorder = Recorder::new("c");
        let mut draw = || 7;
        for at in 0..WAITING_MAX + 3 {
            recorder.add("default-scheduler", pending(&format!("p{at}"), &"é".repeat(2_000)));
        }
        assert_eq!(recorder.dropped(), 3);

        let mut written = 0;
        while let Some(txn) = recorder.batch(5, NOW, &mut draw) {
            let bytes: usize = values(&txn).iter().map(|value| value.to_string().len()).sum();
            assert!(bytes < BATCH_BYTES_MAX + 2 * MESSAGE_BYTES_MAX, "{bytes}");
            written += bytes as u64;
        }
        assert!((BURST_BYTES - 1..BURST_BYTES + 4_096).contains(&written), "{written}");

        let due = recorder.due_ms(5).expect("much waits");
        assert_eq!(due, 5 + PAUSE_MS);
        assert!(recorder.batch(due - 1, NOW, &mut draw).is_none());
        assert!(recorder.batch(due, NOW, &mut draw).is_some_and(|txn| txn.ops.len() > 5), "they are written together");
    }
}
