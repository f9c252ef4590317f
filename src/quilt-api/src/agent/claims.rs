//! `POST .../placements/{p}/expansion` and `.../claim-usage`: a node records, on the PersistentVolumeClaim of one of
//! its Pods, that the volume was expanded, or how full it is.

use std::sync::Arc;

use quilt_api_types::storage::{BYTES_MAX, MeasuredClaim, VolumeSize};
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::{self, PERSISTENT_VOLUME_CLAIMS, StoredObject};
use quilt_kube_api::write::admission::Part;
use quilt_proto::Key;
use quilt_raft::View;
use quilt_values::quantity::{Format, Quantity};
use quilt_values::references::find_claim;
use quilt_values::volumes::{self, BoundVolume, Location, RESIZE_PENDING, USED};
use quilt_values::{condition, field};
use serde_json::{Map, Value};

use super::AgentState;
use super::assignments::find;
use super::materials::referred_key;
use crate::request::call::{Agent, Call};
use crate::request::fields;
use crate::request::objects::ObjectTarget;
use crate::response::refuse::{self, clip};
use crate::response::reply::Reply;

/// A request of a node's agent about one of the node's Pods. `placement` is the id by which the agent refers to the
/// Pod, the `{p}` of the path.
#[derive(Clone, Copy)]
pub(crate) struct PodCall<'a> {
    pub(crate) agents: &'a AgentState,
    pub(crate) call: &'a Call<'a>,
    pub(crate) cluster: &'a str,
    pub(crate) node: &'a str,
    pub(crate) placement: &'a str,
}

/// A volume of the Pod that a [`PodCall`] is about.
pub(super) struct FoundVolume {
    pub(super) agent: Agent,
    pub(super) pod: StoredObject,
    /// The entry in the Pod's `spec.volumes`.
    pub(super) source: Value,
}

impl PodCall<'_> {
    /// Checks the agent's credential. Call this before checking the request body.
    pub(super) async fn authenticate(self) -> Result<(), Problem> {
        self.call.check(|view| self.call.agent(view, self.cluster, self.node).map(drop)).await?;
        self.call.build_index(&self.agents.bound, self.cluster, self.node).await
    }

    pub(super) fn find_volume(self, view: &View, name: &str) -> Result<FoundVolume, Problem> {
        let agent = self.call.agent(view, self.cluster, self.node)?;
        let found = find(&self.agents.bound, view, self.cluster, &agent.node, self.placement)?;
        // These errors are 409 and not 404, because an agent of quiltd 0.4.0 takes a 404 to mean that the replica is
        // too old to have this route.
        let pod = found.ok_or_else(|| conflict("the node has no such placement"))?.pod;
        let source = field::items(&pod.value, &["spec", "volumes"]).iter().find(|volume| volume["name"] == name);
        let source = source.ok_or_else(|| conflict(format!("the Pod has no volume \"{}\"", clip(name))))?.clone();
        Ok(FoundVolume { agent, pod, source })
    }

    fn target(self, found: &FoundVolume, claim: &Value) -> ObjectTarget {
        let name = field::text_or_empty(claim, &["metadata", "name"]);
        ObjectTarget::new(
            self.call,
            found.agent.authorized(),
            PERSISTENT_VOLUME_CLAIMS.kind(),
            found.pod.namespace(),
            name,
        )
    }
}

pub(super) fn conflict(message: impl Into<String>) -> Problem {
    refuse::with(Code::Conflict, message)
}

impl FoundVolume {
    /// Reads the volume's claim and its PersistentVolume.
    pub(super) fn read_claim(&self, view: &View) -> Result<[Arc<Value>; 2], Problem> {
        let read = |key: Key| view.get(&key)?.map(|record| store::parse(&key, &record)).transpose();

        // The lookup closure that `find_claim` calls cannot return an error, so a read error is saved here and returned
        // afterwards.
        let mut failure = None;
        let found = find_claim(&self.pod.value, &self.source, &mut |kind, name| match read(referred_key(
            self.pod.key.cluster(),
            kind,
            self.pod.namespace(),
            name,
        )?) {
            Ok(object) => Some(Arc::new(object?.value)),
            Err(error) => {
                failure = Some(error);
                None
            }
        });
        if let Some(error) = failure {
            return Err(error.into());
        }

        found.ok_or_else(|| conflict("the volume has no claim that is bound"))
    }
}

/// Sets the capacity of a claim to the size of its PersistentVolume, unless that size has been raised again since the
/// node expanded the volume.
pub(crate) async fn record_expansion(request: PodCall<'_>, body: &Map<String, Value>) -> Result<Reply, Problem> {
    request.authenticate().await?;
    let VolumeSize { volume, bytes } = fields::read(body)?;
    fields::in_range("bytes", bytes, 0, BYTES_MAX)?;

    let written = request.call.write(|view| {
        let found = request.find_volume(view, &volume)?;
        let [claim, volume] = found.read_claim(view)?;
        let size = volumes::bytes(&volume, &["spec", "capacity", "storage"]).unwrap_or_default();
        if !condition::is_true(&claim, RESIZE_PENDING) || bytes < size {
            return Ok(WritePlan::Unchanged(()));
        }

        let finish = |claim: &mut Value| {
            field::set(claim, &["status", "capacity", "storage"], volume["spec"]["capacity"]["storage"].clone());
            field::remove(claim, &["status", "allocatedResourceStatuses"]);
            for kind in [RESIZE_PENDING, "Resizing", "ControllerResizeError", "NodeResizeError"] {
                condition::remove(claim, kind);
            }
            Ok(())
        };
        let plan = request.target(&found, &claim).update(view, Part::Status, finish)?;
        request.call.record_reply(plan.map(drop), |()| Reply::success())
    });
    written.await?;
    Ok(Reply::success())
}

/// Annotates a claim with the size, in whole MiB, of the directory on the node that has the claim's data.
pub(crate) async fn record_usage(request: PodCall<'_>, body: &Map<String, Value>) -> Result<Reply, Problem> {
    request.authenticate().await?;
    let VolumeSize { volume, bytes } = fields::read(body)?;
    fields::in_range("bytes", bytes, 0, BYTES_MAX)?;
    let used = Quantity::whole((bytes >> 20) << 20, Format::BinarySi);

    let written = request.call.write(|view| {
        let found = request.find_volume(view, &volume)?;
        let [claim, volume] = found.read_claim(view)?;
        let location = BoundVolume::read(&volume).location;
        if !matches!(location, Location::Directory { node, .. } if node == found.agent.node.name()) {
            return Err(conflict("the claim is no directory of this node"));
        }

        let annotate = |claim: &mut Value| {
            let text = (used > Quantity::ZERO).then(|| used.to_string().into());
            field::set_or_remove(claim, &["metadata", "annotations", USED], text);
            Ok(())
        };
        let measured = MeasuredClaim {
            name: field::text_or_empty(&claim, &["metadata", "name"]).to_owned(),
            capacity_bytes: volumes::bytes(&claim, &["status", "capacity", "storage"]).map_or(0, i64::unsigned_abs),
        };
        let plan = request.target(&found, &claim).update(view, Part::Whole, annotate)?;
        request.call.record_reply(plan.map(|_| measured), Reply::ok)
    });
    Ok(Reply::ok(&written.await?.answer))
}
