//! [`Objects`]: the Pods of this node and the objects that they refer to. The control plane lists their revisions, and each
//! version is read once. A Pod is resolved again only when it has changed, or something that it refers to.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quilt_api_types::agents::{NodeObject, OBJECTS_MAX, OWN_NODE, ObjectRevision, ObjectRevisions, PlacedPod};
use quilt_values::references::{Referred, Source};
use serde_json::Value;

use crate::assignment::Assignment;
use crate::session::{Session, SessionError};

/// For the ids in the URL of one request.
const QUERY_BYTES: usize = 4 << 10;

/// A placement whose Pod cannot be read.
#[derive(Debug, Clone)]
pub(crate) struct Invalid {
    pub(crate) placement_id: String,
    pub(crate) reason: String,
}

enum Held {
    /// As JSON, which takes a fraction of the memory of a value.
    Pod(String),
    Source(Source),
}

/// A Pod with its references resolved.
struct ResolvedPod {
    placed: PlacedPod,
    /// The ids of what it refers to.
    references: BTreeSet<String>,
    assignment: Result<Assignment, Invalid>,
}

#[derive(Default)]
pub(crate) struct Objects {
    /// Of `listed`.
    tag: Option<String>,
    listed: BTreeMap<String, ObjectRevision>,
    token_key: String,
    /// With the revision of each.
    held: BTreeMap<String, (u64, Held)>,
    /// The ids whose objects have changed since `pods` were resolved.
    changed: BTreeSet<String>,
    pods: BTreeMap<String, ResolvedPod>,
    /// Whether a list has arrived that was not returned yet. Its objects may be incomplete.
    is_pending: bool,
    /// Whether the Node is read for the admission of Pods.
    reads_node: bool,
    /// As it was after the last Pod had arrived.
    pub(crate) node: Option<Arc<Value>>,
}

impl Objects {
    pub(crate) fn new(reads_node: bool) -> Self {
        Self { reads_node, ..Self::default() }
    }

    /// Waits for a change, and returns all placements. `None` if there was none for some minutes. After an error the next
    /// call goes on with what has arrived.
    pub(crate) async fn poll(
        &mut self,
        session: &Session,
        may_wait: bool,
    ) -> Result<Option<Vec<Result<Assignment, Invalid>>>, SessionError> {
        let response = session.revisions(self.tag.as_deref(), may_wait && !self.is_pending).await?;
        if response.status != 304 {
            self.tag = response.etag;
            self.list(response.body);
        }
        if !self.is_pending {
            return Ok(None);
        }
        let is_lacking =
            |(id, listed): &(&String, &ObjectRevision)| self.held.get(*id).is_none_or(|it| it.0 != listed.revision);
        let mut lacking: BTreeSet<String> = self.listed.iter().filter(is_lacking).map(|(id, _)| id.clone()).collect();
        while !lacking.is_empty() {
            let before = lacking.len();
            for object in session.objects(&first_ids(&lacking)).await?.objects {
                if lacking.remove(&object.id) {
                    self.hold(object);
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
        if !sent.is_delta {
            self.listed.clear();
        }
        self.listed.extend(sent.objects);
        sent.removed.iter().for_each(|id| drop(self.listed.remove(id)));
        let unlisted = self.held.extract_if(.., |id, _| !self.listed.contains_key(id));
        self.changed.extend(unlisted.map(|(id, _)| id));
        if self.token_key != sent.token_key {
            self.token_key = sent.token_key;
            self.pods.clear();
        }
        self.is_pending = true;
    }

    fn hold(&mut self, NodeObject { id, revision, object }: NodeObject) {
        self.changed.insert(id.clone());
        let held = match self.listed.get(&id).and_then(|listed| listed.pod.as_ref()) {
            // It is gone since the list was made, which the next list says.
            _ if object.is_null() => None,
            Some(placed) => (object["metadata"]["uid"] == *placed.uid).then(|| Held::Pod(object.to_string())),
            None => Some(Held::Source(Source::new(id.split('/').next().unwrap_or_default(), object))),
        };
        match held {
            Some(held) => drop(self.held.insert(id, (revision, held))),
            None => drop(self.held.remove(&id)),
        }
    }

    fn resolve(&mut self) -> Vec<Result<Assignment, Invalid>> {
        let (changed, mut before) = (std::mem::take(&mut self.changed), std::mem::take(&mut self.pods));
        for (id, listed) in &self.listed {
            let (Some(placed), Some((_, Held::Pod(text)))) = (&listed.pod, self.held.get(id)) else { continue };
            let is_current = |pod: &ResolvedPod| {
                pod.placed == *placed && !changed.contains(id) && pod.references.is_disjoint(&changed)
            };
            let pod = before.remove(id).filter(is_current).unwrap_or_else(|| self.resolve_pod(placed, text));
            self.pods.insert(id.clone(), pod);
        }
        self.pods.values().map(|pod| pod.assignment.clone()).collect()
    }

    fn resolve_pod(&self, placed: &PlacedPod, text: &str) -> ResolvedPod {
        let (object, mut references) = (serde_json::from_str::<Value>(text).unwrap_or_default(), BTreeSet::new());
        let namespace = object["metadata"]["namespace"].as_str().unwrap_or_default().to_owned();
        let find = |kind: Referred, name: &str| {
            let id = format!("{}/{}/{name}", kind.resource(), kind.namespace(&namespace));
            let found = self.held.get(&id);
            references.insert(id);
            if let (_, Held::Source(source)) = found? { Some(source.clone()) } else { None }
        };
        let assignment = Assignment::new(placed, object, &self.token_key, find);
        let assignment =
            assignment.map_err(|error| Invalid { placement_id: placed.placement.clone(), reason: error.to_string() });
        ResolvedPod { placed: placed.clone(), references, assignment }
    }
}

/// As many as fit into one request, separated by commas.
fn first_ids(ids: &BTreeSet<String>) -> String {
    let mut query = String::new();
    for id in ids.iter().take(OBJECTS_MAX) {
        query.extend([if query.is_empty() { "" } else { "," }, id]);
        if query.len() >= QUERY_BYTES {
            break;
        }
    }
    query
}
