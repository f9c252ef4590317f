//! Tells users what has become of each add-on.
//!
//! A replica keeps the states of its own add-ons in memory ([`OwnStates`]), and raises alarms from them. It *publishes*
//! them in a record that all replicas share, so that any replica can list them, and writes an Event for each change.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quilt_api_types::add_ons::{AddOnState, AddOnStates, Outcome, ReplicaAddOns};
use quilt_host::output::{counted, printable};
use quilt_kube_api::control_plane::{Roster, RosterError};
use quilt_proto::ClusterId;
use quilt_raft::{Feature, Replica, until_next_check};
use quilt_values::event::{EventType, ObjectReference, PendingEvent, Recorder};
use tokio::time::Instant;
use tracing::{debug, warn};

/// The name of the shared record, which is a list of [`ReplicaAddOns`].
const RECORD: &str = "addonstates";
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The most states that one replica publishes. With the two limits of bytes, the record stays below the size of a
/// large object.
const LISTED_MAX: usize = 200;
const NAME_BYTES_MAX: usize = 200;
const MESSAGE_BYTES_MAX: usize = 600;
const VERSION_DIGITS: usize = 12;
/// The most add-ons that the alarm names, because every heartbeat between replicas carries it.
const NAMED_MAX: usize = 3;

/// Builds a state whose texts are single lines of limited length.
pub(super) fn describe(name: &str, state: Outcome, version: &str, message: &str) -> AddOnState {
    let shorten = |text: &str, bytes_max| {
        let line = printable(&text.replace(['\n', '\t'], " ")).into_owned();
        if line.len() <= bytes_max { line } else { format!("{}…", &line[..line.floor_char_boundary(bytes_max)]) }
    };

    AddOnState {
        name: shorten(name, NAME_BYTES_MAX),
        state,
        version: version.chars().take(VERSION_DIGITS).collect(),
        message: shorten(message, MESSAGE_BYTES_MAX),
    }
}

/// The states of this replica's add-ons.
#[derive(Default)]
pub(crate) struct OwnStates(Mutex<Sources>);

/// A *source* is the directory, or one built-in add-on.
#[derive(Default)]
struct Sources {
    expected: Vec<&'static str>,
    states: BTreeMap<&'static str, Vec<AddOnState>>,
}

impl OwnStates {
    /// Names the sources. Nothing is published until each has its states.
    pub(super) fn expect(&self, sources: Vec<&'static str>) {
        self.0.lock().expected = sources;
    }

    /// Replaces the states of a source, and logs each new failure.
    pub(super) fn set(&self, source: &'static str, states: Vec<AddOnState>) {
        let before = self.0.lock().states.get(source).cloned().unwrap_or_default();
        for failed in states.iter().filter(|it| it.state == Outcome::Failed && !before.contains(it)) {
            warn!(name = failed.name, error = failed.message, "cannot apply an add-on: retrying");
        }
        self.0.lock().states.insert(source, states);
    }

    pub(crate) fn alarm(&self) -> Option<String> {
        let sources = self.0.lock();
        let failed = sources.states.values().flatten().filter(|it| it.state == Outcome::Failed);
        let mut names: Vec<&str> = failed.map(|it| it.name.as_str()).collect();
        if names.is_empty() {
            return None;
        }

        let count = counted(names.len() as u64, "add-on", "add-ons");
        if names.len() > NAMED_MAX {
            names.truncate(NAMED_MAX);
            names.push("…");
        }
        Some(format!("{count} cannot be applied ({}): quiltd addon list says why", names.join(", ")))
    }

    fn is_settled(&self) -> bool {
        let sources = self.0.lock();
        sources.expected.iter().all(|source| sources.states.contains_key(source))
    }

    fn report(&self, replica: u64) -> ReplicaAddOns {
        let mut addons: Vec<AddOnState> = self.0.lock().states.values().flatten().cloned().collect();
        addons.sort_by_key(|add_on| add_on.state);

        let left_out = addons.len().saturating_sub(LISTED_MAX);
        addons.truncate(LISTED_MAX);
        ReplicaAddOns { replica, addons, left_out }
    }

    /// Returns the states of all replicas, as far as this replica knows them.
    pub(crate) fn list_all(&self, replica: &Replica) -> Result<AddOnStates, RosterError> {
        let members = list_members(replica);
        let mut replicas = read_published(replica)?;
        replicas.retain(|report| members.contains(&report.replica));
        if self.is_settled() {
            replicas = merge(replicas, &self.report(replica.id().0), &members);
        }

        Ok(AddOnStates { replicas, complete: replica.is_active(Feature::ManifestStates) })
    }
}

fn read_published(replica: &Replica) -> Result<Vec<ReplicaAddOns>, RosterError> {
    Ok(Roster::setting(&replica.own_view(), RECORD)?.unwrap_or_default())
}

fn list_members(replica: &Replica) -> Vec<u64> {
    replica.status().members.iter().map(|member| member.id.0).collect()
}

/// Puts a replica's own report among those of the others. Drops empty reports, and those of removed replicas.
fn merge(mut reports: Vec<ReplicaAddOns>, own: &ReplicaAddOns, members: &[u64]) -> Vec<ReplicaAddOns> {
    reports.retain(|report| report.replica != own.replica);
    reports.push(own.clone());

    reports.retain(|report| !report.addons.is_empty() && members.contains(&report.replica));
    reports.sort_by_key(|report| report.replica);
    reports
}

/// Keeps the shared record in step with this replica's states and with the membership.
pub(super) async fn keep_publishing(replica: &Replica, own: &OwnStates) {
    replica.activation(Feature::ManifestStates).await;

    let started = Instant::now();
    let mut recorder = Recorder::new(ClusterId::built_in().as_str());
    loop {
        tokio::time::sleep(until_next_check(PUBLISH_INTERVAL)).await;
        if !own.is_settled() || !replica.has_contact() {
            continue;
        }

        match publish(replica, &own.report(replica.id().0)).await {
            Ok(events) => events.into_iter().for_each(|event| recorder.add("quiltd-addons", event)),
            Err(error) => debug!(%error, "cannot publish the states of add-ons: retrying"),
        }

        let now_ms = started.elapsed().as_millis().try_into().unwrap_or(u64::MAX);
        let batch = recorder.batch(now_ms, replica.wall_ms(), &mut || uuid::Uuid::new_v4().as_u128());
        if let Some(batch) = batch
            && let Err(error) = replica.propose(batch, WRITE_TIMEOUT).await
        {
            debug!(%error, "dropped Events about add-ons");
        }
    }
}

/// Stores the report if the record lacks it, and returns the Events for what has changed.
async fn publish(replica: &Replica, own: &ReplicaAddOns) -> Result<Vec<PendingEvent>, RosterError> {
    let published = read_published(replica)?;
    if published.is_empty() && own.addons.is_empty() {
        return Ok(Vec::new());
    }
    if merge(published.clone(), own, &list_members(replica)) == published {
        return Ok(Vec::new());
    }

    let change = |stored: Option<_>| merge(stored.unwrap_or_default(), own, &list_members(replica));
    Roster::new(replica.clone(), WRITE_TIMEOUT).change_setting(RECORD, change).await?;

    let before = published.into_iter().find(|report| report.replica == own.replica).unwrap_or_default();
    Ok(list_events(&before.addons, own))
}

fn list_events(before: &[AddOnState], now: &ReplicaAddOns) -> Vec<PendingEvent> {
    // A restart loses the warnings of an applied add-on, which is no news.
    let is_same = |old: &AddOnState, new: &AddOnState| {
        let is_same_version = old.name == new.name && old.state == new.state && old.version == new.version;
        is_same_version && (new.state == Outcome::Applied || old.message == new.message)
    };

    let changed = now.addons.iter().filter(|new| !before.iter().any(|old| is_same(old, new)));
    changed.map(|add_on| build_event(now.replica, add_on)).collect()
}

/// Builds an Event like those of k3s: in `kube-system`, about an object of the kind `Addon`.
fn build_event(replica: u64, AddOnState { name, state, message, .. }: &AddOnState) -> PendingEvent {
    let (kind, reason, verb) = match state {
        Outcome::Applied => (EventType::Normal, "AppliedManifest", "has applied"),
        Outcome::Skipped => (EventType::Normal, "SkippedManifest", "skips"),
        Outcome::Failed => (EventType::Warning, "ApplyManifestFailed", "cannot apply"),
    };

    // An error or a warning can quote a part of a Secret, and many who may read Events may not read Secrets.
    let detail = match state {
        _ if message.is_empty() => String::new(),
        Outcome::Skipped => format!(": {message}"),
        Outcome::Applied => ", with warnings: see quiltd addon list".to_owned(),
        Outcome::Failed => ": quiltd addon list says why".to_owned(),
    };

    // The name of the Event begins with that of the object, and has to fit into the path of a URL.
    let object = name.replace(|letter: char| !letter.is_ascii_alphanumeric() && letter != '.', "-");
    let regarding = ObjectReference {
        api_version: "quilt.sh/v1".into(),
        kind: "Addon".into(),
        ..ObjectReference::pod("kube-system", object.trim_start_matches(['-', '.']), "")
    };
    PendingEvent { regarding, kind, reason, message: format!("replica {replica} {verb} {name}{detail}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(replica: u64, addons: &[AddOnState]) -> ReplicaAddOns {
        ReplicaAddOns { replica, addons: addons.to_vec(), left_out: 0 }
    }

    #[test]
    fn states_go_with_their_file_and_their_replica() {
        let files = [describe("a.yaml", Outcome::Applied, "1", ""), describe("b.yaml", Outcome::Failed, "2", "wrong")];
        let stored = vec![report(1, &files), report(2, &files), report(3, &files)];

        let without_file = merge(stored.clone(), &report(2, &files[..1]), &[1, 2, 3]);
        assert_eq!(without_file, [report(1, &files), report(2, &files[..1]), report(3, &files)]);
        assert_eq!(merge(stored, &report(2, &[]), &[1, 2]), [report(1, &files)]);
    }

    #[test]
    fn only_news_are_events_and_they_quote_no_manifest() {
        let applied = |version, message| describe("team/a.yaml", Outcome::Applied, version, message);
        let failed = |message| describe("team/a.yaml", Outcome::Failed, "1", message);

        for (before, now, expected) in [
            (vec![], applied("1", ""), Some("replica 2 has applied team/a.yaml")),
            (vec![applied("1", "a warning")], applied("1", ""), None),
            (
                vec![applied("1", "")],
                applied("2", "a warning"),
                Some("replica 2 has applied team/a.yaml, with warnings: see quiltd addon list"),
            ),
            (vec![failed("first")], failed("first"), None),
            (
                vec![failed("first")],
                failed("second"),
                Some("replica 2 cannot apply team/a.yaml: quiltd addon list says why"),
            ),
        ] {
            let events = list_events(&before, &report(2, &[now]));
            assert_eq!(events.first().map(|event| event.message.as_str()), expected);
            assert!(events.iter().all(|event| event.regarding.name == "team-a.yaml"));
        }
    }

    #[test]
    fn a_long_list_keeps_its_failures() {
        let own = OwnStates::default();
        let mut states = vec![describe("good.yaml", Outcome::Applied, "1", ""); LISTED_MAX];
        own.set("files", states.clone());
        assert_eq!(own.alarm(), None);

        states.extend(["w", "x", "y", "z"].map(|name| describe(name, Outcome::Failed, "1", &"ä\n".repeat(1_000))));
        own.set("files", states);
        assert_eq!(own.alarm().unwrap(), "4 add-ons cannot be applied (w, x, y, …): quiltd addon list says why");

        let ReplicaAddOns { addons, left_out, .. } = own.report(1);
        assert_eq!((addons.len(), left_out), (LISTED_MAX, 4));
        assert_eq!(addons[3].name, "z");
        assert!(addons[3].message.len() <= MESSAGE_BYTES_MAX + "…".len());
    }
}
