//! [`Objects`]: a cache of the Pods of this node and of the objects that they refer to.
//!
//! The control plane sends *lists* with the ID and revision of each object. The agent numbers the lists, and reads each
//! version of an object once. It *resolves* a Pod by filling in its references, and does that again only when the Pod
//! or one of those objects has changed.
//!
//! ConfigMaps and Secrets may add up to many megabytes, so they are downloaded in the background, and only the
//! containers that need them wait. The other objects decide whether the node accepts a Pod, and are read with each
//! list. A *placement* is a Pod that is bound to this node.

mod downloads;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quilt_api_types::agents::{NodeObject, OBJECTS_MAX, OWN_NODE, ObjectRevision, ObjectRevisions, PlacedPod};
use quilt_values::references::{Referred, Source};
use serde_json::Value;
use tokio::task::JoinSet;

use self::downloads::{Batch, Downloads, Outcome, Pace};
use crate::control_plane::client::ApiResponse;
use crate::control_plane::session::{Session, SessionError};
use crate::pod::assignment::Assignment;

/// The limit for the total length of the IDs in the URL of one request.
const QUERY_BYTES: usize = 4 << 10;
/// The bytes that each download counts for in addition to its size. The Pods that have downloaded the fewest bytes go
/// first, so this makes a Pod lose priority even when its download fails or brings empty objects.
const REQUEST_BYTES: usize = 16 << 10;

/// A placement whose Pod cannot be read.
#[derive(Debug, Clone)]
pub(crate) struct Invalid {
    pub(crate) placement_id: String,
    pub(crate) reason: String,
    pub(crate) uid: String,
    pub(crate) terminating: bool,
}

/// The event for which [`Objects::poll`] has waited, with the resulting placements.
pub(crate) enum Update {
    /// A list has arrived. Holds `None` if the placements are the same as before.
    Listed(Option<Vec<Result<Assignment, Invalid>>>),
    /// A download of ConfigMaps or Secrets has ended.
    Downloaded(Vec<Result<Assignment, Invalid>>),
}

/// One object in the cache.
struct CachedObject {
    revision: u64,
    /// The object is at least as new as the list with this number.
    list: u64,
    content: Content,
}

enum Content {
    /// The object was deleted after the list was made. The next list will say so.
    Gone,
    /// A Pod as JSON text, which takes a fraction of the memory of a `Value`.
    Pod(String),
    /// An object that Pods refer to.
    Source(Source),
}

/// A Pod with its references resolved.
struct ResolvedPod {
    placed: PlacedPod,
    /// The IDs of the objects that the Pod refers to.
    references: BTreeSet<String>,
    assignment: Result<Assignment, Invalid>,
    /// The ID of the first missing object without which the containers cannot start.
    awaited: Option<String>,
    /// The number of the list that brought the Pod. The Pod must not start with versions of objects from before that
    /// list.
    first_list: u64,
    /// The bytes downloaded for the Pod since it last had all its objects.
    downloaded_bytes: usize,
    pace: Pace,
}

#[derive(Default)]
pub(crate) struct Objects {
    /// The ETag of `listed`.
    tag: Option<String>,
    /// The objects that the control plane has listed, by ID.
    listed: BTreeMap<String, ObjectRevision>,
    /// The ID of the key that signs service account tokens. When it changes, all Pods are resolved again.
    token_key: String,
    /// How many lists have arrived.
    lists: u64,
    /// The task that requests the next list. It keeps running when the end of a download interrupts the wait for it.
    listing: JoinSet<Result<ApiResponse<ObjectRevisions>, SessionError>>,
    held: BTreeMap<String, CachedObject>,
    downloads: Downloads,
    /// The IDs of the objects that have changed since `pods` were resolved.
    changed: BTreeSet<String>,
    pods: BTreeMap<String, ResolvedPod>,
    /// Whether a list has arrived whose placements were not returned yet. Some of its objects may be missing.
    is_pending: bool,
    /// Whether the Node object is downloaded too, in order to check that new Pods fit on the node.
    reads_node: bool,
    /// The Node object, as it was after the last new Pod had arrived.
    pub(crate) node: Option<Arc<Value>>,
}

impl Objects {
    pub(crate) fn new(reads_node: bool) -> Self {
        Self { reads_node, ..Self::default() }
    }

    /// Waits for the next list or the end of a download.
    ///
    /// With `may_wait`, the control plane may hold the list back for some minutes, until something changes. After an
    /// error, the next call continues with the objects that have arrived.
    pub(crate) async fn poll(&mut self, session: &Session, may_wait: bool) -> Result<Update, SessionError> {
        self.start_downloads(session);
        if self.listing.is_empty() {
            let session = session.clone();
            let tag = self.tag.clone();
            let waits = may_wait && !self.is_pending;
            self.listing.spawn(async move { session.revisions(tag.as_deref(), waits).await });
        }

        tokio::select! {
            biased;
            // Do not return for a finished download while `is_pending` is set. The cache may lack Pods then, and the
            // caller would stop every Pod that is missing from the returned placements.
            (batch, outcome) = self.downloads.wait_for_next(), if !self.is_pending => {
                self.finish_download(&batch, outcome);
                Ok(Update::Downloaded(self.resolve()))
            }
            ended = self.listing.join_next() => {
                let Some(Ok(response)) = ended else { return Ok(Update::Listed(None)) };
                self.complete_list(session, response?).await.map(Update::Listed)
            }
        }
    }

    /// Applies a list, and reads the objects that it has changed, except for ConfigMaps and Secrets.
    async fn complete_list(
        &mut self,
        session: &Session,
        response: ApiResponse<ObjectRevisions>,
    ) -> Result<Option<Vec<Result<Assignment, Invalid>>>, SessionError> {
        if response.status != 304 {
            self.tag = response.etag;
            self.list(response.body);
        }
        if !self.is_pending {
            return Ok(None);
        }

        let is_lacking = |id: &&String| !is_read_in_background(id) && self.is_older_than(id, self.lists);
        let mut lacking: BTreeSet<String> = self.listed.keys().filter(is_lacking).cloned().collect();
        while !lacking.is_empty() {
            let before = lacking.len();
            for object in session.objects(&join_ids(&take_first_ids(lacking.iter()))).await?.objects {
                let was_lacking = lacking.remove(&object.id);
                if was_lacking {
                    self.hold(object, self.lists);
                }
            }

            if lacking.len() == before {
                return Err(SessionError::Refused {
                    status: 200,
                    message: "the response has none of the objects".into(),
                });
            }
        }

        let all = self.resolve();
        if self.reads_node && (self.node.is_none() || all.iter().flatten().any(|assignment| assignment.pod.is_new)) {
            let node = session.objects(OWN_NODE).await?.objects.pop().map(|node| node.object);
            self.node = node.filter(Value::is_object).map(Arc::new);
        }

        self.is_pending = false;
        Ok(Some(all))
    }

    fn list(&mut self, sent: ObjectRevisions) {
        // An object that is still current is at least as new as the list that is being replaced.
        for (id, held) in &mut self.held {
            if self.listed.get(id).is_some_and(|listed| listed.revision == held.revision) {
                held.list = self.lists;
            }
        }

        if !sent.is_delta {
            self.listed.clear();
        }
        self.listed.extend(sent.objects);
        for id in &sent.removed {
            self.listed.remove(id);
        }

        let unlisted = self.held.extract_if(.., |id, _| !self.listed.contains_key(id));
        self.changed.extend(unlisted.map(|(id, _)| id));
        if self.token_key != sent.token_key {
            self.token_key = sent.token_key;
            self.changed.extend(self.pods.keys().cloned());
        }

        self.downloads.retain(|id| self.listed.contains_key(id));
        self.lists += 1;
        self.is_pending = true;
    }

    /// Whether a listed object is missing from the cache, or may have been outdated already when the list with this
    /// number arrived.
    fn is_older_than(&self, id: &str, list: u64) -> bool {
        let Some(listed) = self.listed.get(id) else { return false };
        self.held.get(id).is_none_or(|held| held.revision != listed.revision && held.list < list)
    }

    /// Starts downloads for the Pods that lack objects. The Pods that have received the fewest bytes go first, and
    /// among them those that lack the fewest objects.
    fn start_downloads(&mut self, session: &Session) {
        let mut pods = std::mem::take(&mut self.pods);
        let mut waiting = Vec::new();
        for (pod_id, pod) in &mut pods {
            let is_lacking = |id: &&String| is_read_in_background(id) && self.is_older_than(id, self.lists);
            let lacking: Vec<&String> = pod.references.iter().filter(is_lacking).collect();
            if lacking.is_empty() {
                pod.downloaded_bytes = 0;
                pod.pace = Pace::default();
            } else {
                waiting.push((pod.downloaded_bytes, lacking, pod_id, &*pod));
            }
        }
        waiting.sort_by_key(|(bytes, lacking, ..)| (*bytes, lacking.len()));

        for (_, mut lacking, pod_id, pod) in waiting {
            let Ok(assignment) = &pod.assignment else { continue };
            if !self.downloads.has_room_for(pod_id) {
                continue;
            }

            // The most outdated object goes first, so that an object which changes all the time cannot starve the
            // others.
            lacking.sort_by_cached_key(|id| self.held.get(*id).map(|held| held.list));
            // Pods that wait for the same objects share one download.
            let unasked = lacking.into_iter().take_while(|id| !self.downloads.is_coming(id, &pod.references));
            let batch = Batch { ids: take_first_ids(unasked.take(pod.pace.batch_size)), list: self.lists };
            if !batch.ids.is_empty() {
                self.downloads.start(session, pod_id, batch, pod.pace.clone(), assignment.pod.create_span());
            }
        }
        self.pods = pods;
    }

    fn finish_download(&mut self, batch: &Batch, outcome: Outcome) {
        // The download counts for all Pods that share it, because any of them may start the next download.
        for pod in self.pods.values_mut().filter(|pod| batch.ids.is_subset(&pod.references)) {
            pod.downloaded_bytes += REQUEST_BYTES + outcome.bytes;
            pod.pace = outcome.pace.clone();
        }

        for object in outcome.objects {
            // Store the object only if it is still needed: meanwhile it may have left the list, or have arrived in
            // another batch.
            if self.is_older_than(&object.id, batch.list) {
                self.hold(object, batch.list);
            }
        }
    }

    /// Puts an object into the cache. It is at least as new as the list with the number `list`.
    fn hold(&mut self, sent: NodeObject, list: u64) {
        let NodeObject { id, revision, object } = sent;
        let content = match self.listed.get(&id).and_then(|listed| listed.pod.as_ref()) {
            _ if object.is_null() => Content::Gone,
            Some(placed) if object["metadata"]["uid"] != *placed.uid => Content::Gone,
            Some(_) => Content::Pod(object.to_string()),
            None => Content::Source(Source::new(read_resource(&id), object)),
        };
        // Store a deleted object with the revision 0, so that a new Pod of the same name counts as changed and is read
        // once it is listed.
        let revision = if matches!(content, Content::Gone) { 0 } else { revision };

        self.changed.insert(id.clone());
        self.held.insert(id, CachedObject { revision, list, content });
    }

    /// Resolves the Pods that have changed, and returns all placements.
    fn resolve(&mut self) -> Vec<Result<Assignment, Invalid>> {
        let changed = std::mem::take(&mut self.changed);
        let mut before = std::mem::take(&mut self.pods);
        for (id, listed) in &self.listed {
            let content = self.held.get(id).map(|held| &held.content);
            let (Some(placed), Some(Content::Pod(text))) = (&listed.pod, content) else { continue };
            let is_current = |pod: &ResolvedPod| {
                pod.placed == *placed
                    && !changed.contains(id)
                    && pod.references.is_disjoint(&changed)
                    && pod.awaited == self.find_awaited(&pod.references, pod.first_list)
            };
            let pod = match before.remove(id).filter(|pod| pod.placed.uid == placed.uid) {
                Some(pod) if is_current(&pod) => pod,
                Some(ResolvedPod { first_list, downloaded_bytes, pace, .. }) => {
                    ResolvedPod { downloaded_bytes, pace, ..self.resolve_pod(placed, text, first_list) }
                }
                None => self.resolve_pod(placed, text, self.lists),
            };
            self.pods.insert(id.clone(), pod);
        }

        self.pods.values().map(|pod| pod.assignment.clone()).collect()
    }

    fn find_awaited(&self, references: &BTreeSet<String>, first_list: u64) -> Option<String> {
        references.iter().find(|id| self.is_older_than(id, first_list)).cloned()
    }

    fn resolve_pod(&self, placed: &PlacedPod, text: &str, first_list: u64) -> ResolvedPod {
        let object = serde_json::from_str::<Value>(text).unwrap_or_default();
        let mut references = BTreeSet::new();
        let namespace = object["metadata"]["namespace"].as_str().unwrap_or_default().to_owned();
        let find = |kind: Referred, name: &str| {
            let id = format!("{}/{}/{name}", kind.resource(), kind.namespace(&namespace));
            let found = self.held.get(&id);
            references.insert(id);
            if let Content::Source(source) = &found?.content { Some(source.clone()) } else { None }
        };

        let assignment = Assignment::new(placed, object, &self.token_key, find);
        let mut assignment = assignment.map_err(|error| Invalid {
            placement_id: placed.placement.clone(),
            reason: error.to_string(),
            uid: placed.uid.clone(),
            terminating: placed.terminating,
        });

        let awaited = self.find_awaited(&references, first_list);
        if let Ok(Assignment { references: Some(resolved), .. }) = &mut assignment {
            Arc::make_mut(resolved).awaited.clone_from(&awaited);
        }
        ResolvedPod {
            placed: placed.clone(),
            references,
            assignment,
            awaited,
            first_list,
            downloaded_bytes: 0,
            pace: Pace::default(),
        }
    }
}

fn read_resource(id: &str) -> &str {
    id.split('/').next().unwrap_or_default()
}

fn is_read_in_background(id: &str) -> bool {
    [Referred::ConfigMap.resource(), Referred::Secret.resource()].contains(&read_resource(id))
}

/// Takes as many IDs as fit into one request.
fn take_first_ids<'a>(ids: impl Iterator<Item = &'a String>) -> BTreeSet<String> {
    let mut first = BTreeSet::new();
    let mut bytes = 0;
    for id in ids.take(OBJECTS_MAX) {
        first.insert(id.clone());
        bytes += id.len() + 1;
        if bytes > QUERY_BYTES {
            break;
        }
    }
    first
}

fn join_ids(ids: &BTreeSet<String>) -> String {
    ids.iter().map(String::as_str).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const MAP: &str = "configmaps/n/m";

    /// Lists Pods with an optional ConfigMap, which exists if it has a revision.
    fn list_pods(objects: &mut Objects, names: &[&str], revision: Option<u64>) {
        let mut sent = ObjectRevisions::default();
        if let Some(revision) = revision {
            sent.objects.insert(MAP.to_owned(), ObjectRevision { revision, pod: None });
        }
        for name in names {
            let pod = Some(PlacedPod { uid: (*name).to_owned(), ..PlacedPod::default() });
            sent.objects.insert(format!("pods/n/{name}"), ObjectRevision { revision: 1, pod });
        }
        objects.list(sent);

        let container = json!({"name": "c", "envFrom": [{"configMapRef": {"name": "m", "optional": true}}]});
        for name in names {
            let id = format!("pods/n/{name}");
            let metadata = json!({"namespace": "n", "name": name, "uid": name});
            let object = json!({"metadata": metadata, "spec": {"containers": [container]}});
            if !objects.held.contains_key(&id) {
                objects.hold(NodeObject { id, revision: 1, object }, objects.lists);
            }
        }
        objects.resolve();
    }

    fn receive_map(objects: &mut Objects, revision: u64, list: u64) {
        let batch = Batch { ids: [MAP.to_owned()].into(), list };
        let map = NodeObject { id: MAP.to_owned(), revision, object: json!({}) };
        objects.finish_download(&batch, Outcome { objects: vec![map], ..Outcome::default() });
    }

    fn name_waiting(objects: &mut Objects) -> String {
        let all = objects.resolve().into_iter().map(Result::unwrap);
        all.filter(|it| it.references.as_ref().unwrap().awaited.is_some()).map(|it| it.pod.name.clone()).collect()
    }

    #[test]
    fn a_late_batch_does_not_replace_a_newer_version() {
        let mut objects = Objects::default();
        list_pods(&mut objects, &["a"], Some(10));
        list_pods(&mut objects, &["a", "b"], Some(11));

        receive_map(&mut objects, 11, 2);
        receive_map(&mut objects, 10, 1);
        assert_eq!(objects.held[MAP].revision, 11);
    }

    #[test]
    fn only_a_new_pod_waits_for_a_new_version() {
        let mut objects = Objects::default();
        list_pods(&mut objects, &["a"], Some(10));
        receive_map(&mut objects, 10, 1);
        list_pods(&mut objects, &["a", "b"], Some(10));

        list_pods(&mut objects, &["a", "b", "c"], Some(11));
        assert_eq!(name_waiting(&mut objects), "c");
    }

    #[test]
    fn a_pod_starts_although_its_object_changes_during_each_download() {
        let mut objects = Objects::default();
        list_pods(&mut objects, &["a"], Some(10));
        list_pods(&mut objects, &["a"], Some(11));

        receive_map(&mut objects, 10, 1);
        assert_eq!(name_waiting(&mut objects), "");
        assert!(objects.is_older_than(MAP, objects.lists), "the newer version is still to be read");
    }

    #[test]
    fn a_pod_waits_for_an_optional_object_while_it_exists() {
        let mut objects = Objects::default();
        list_pods(&mut objects, &["a"], Some(10));
        assert_eq!(name_waiting(&mut objects), "a");

        list_pods(&mut objects, &["a"], None);
        assert_eq!(name_waiting(&mut objects), "");
    }
}
