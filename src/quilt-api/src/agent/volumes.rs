//! `POST .../volumes/{v}/creation` and `.../deletion`: an agent asks before it creates or deletes the directory of a
//! PersistentVolume. The control plane grants this by writing to the PersistentVolume. So it grants nothing on an
//! outdated version of the volume, and the decision survives the loss of the node's disk.
//!
//! The *handle* of a volume is the name of its directory. Its *mark* is a string that the agent chooses and that is
//! stored in an annotation of the volume. It records that the directory was created, so that a lost directory is never
//! replaced by an empty one.

use quilt_api_types::agents::{VolumeCreation, VolumeDirectory};
use quilt_api_types::volume_backups::{FILLED, VolumeSource};
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_kube_api::store::commit::WritePlan;
use quilt_kube_api::store::{self, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, StoredObject};
use quilt_kube_api::write::admission::Part;
use quilt_kube_api::write::delete::DeleteOptions;
use quilt_proto::{Compare, Revision};
use quilt_raft::{ReadError, View};
use quilt_values::field;
use quilt_values::volumes::{BoundVolume, CREATED, Location, SOURCE, awaits_review};
use serde_json::{Map, Value};

use crate::request::call::{Agent, Call};
use crate::request::fields;
use crate::request::objects::ObjectTarget;
use crate::response::refuse::{self, clip};
use crate::response::reply::Reply;

const MARK_BYTES_MAX: usize = 64;

fn refuse_volume(name: &str, why: &str) -> Problem {
    refuse::with(Code::Conflict, format!("PersistentVolume \"{}\" {why}", clip(name)))
}

/// Returns the directory of a volume, if the agent's node keeps it.
pub(crate) fn find_directory(volume: &StoredObject, agent: &Agent) -> Option<VolumeDirectory> {
    match BoundVolume::read(&volume.value).location {
        Location::Directory { handle, node, mark } if node == agent.node.name() => {
            let source = if mark.is_none() { read_source(volume) } else { None };
            Some(VolumeDirectory { handle, mark, source })
        }
        _ => None,
    }
}

/// Finds a PersistentVolume whose directory is on the agent's node.
pub(crate) fn find(view: &View, agent: &Agent, name: &str) -> Result<(StoredObject, VolumeDirectory), Problem> {
    let volume = PERSISTENT_VOLUMES.get(view, agent.node.key.cluster(), "", name)?;
    let found = volume.and_then(|volume| find_directory(&volume, agent).map(|directory| (volume, directory)));
    found.ok_or_else(|| refuse_volume(name, "is no directory of this node"))
}

fn creation_revision(view: &View, object: &StoredObject) -> Result<Option<u64>, ReadError> {
    Ok(view.get(&object.key)?.map(|record| record.create_revision))
}

/// Stores the mark that the agent has chosen in the PersistentVolume, if the directory exists already or may be
/// created.
pub(crate) async fn record_creation(
    call: &Call<'_>,
    cluster: &str,
    node: &str,
    name: &str,
    body: &Map<String, Value>,
) -> Result<Reply, Problem> {
    call.check(|view| call.agent(view, cluster, node).map(drop)).await?;
    let VolumeCreation { mark, is_found } = fields::read(body)?;
    if !(1..=MARK_BYTES_MAX).contains(&mark.len()) || !mark.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        let expected = format!("1 to {MARK_BYTES_MAX} letters and digits");
        return Err(refuse::invalid("mark", format!("mark must have {expected}"), &[&expected], clip(&mark)));
    }

    let written = call.write(|view| {
        let agent = call.agent(view, cluster, node)?;
        let (volume, directory) = find(view, &agent, name)?;
        if let Some(source) = &directory.source {
            check_original(view, &volume, source)?;
        }

        // A volume that is filled from a backup or from another volume (`source`) counts as new if the agent's mark
        // begins with `FILLED`, which says that the agent has filled the directory.
        //
        // Otherwise, only a volume that was provisioned for its claim may get a new, empty directory: any other volume
        // refers to existing data.
        //
        // The volume must also be newer than its Node. A Node can be deleted and created again under the same name on
        // another machine, so an older volume may have its directory on the earlier machine. A missing mark does not
        // rule that out, because agents of quiltd 0.3.0 created directories without recording a mark.
        let is_provisioned =
            directory.handle == name && name.strip_prefix("pvc-") == Some(volume.text(&["spec", "claimRef", "uid"]));
        let is_new = match directory.source {
            Some(_) => mark.starts_with(FILLED),
            None => is_provisioned && creation_revision(view, &volume)? > creation_revision(view, &agent.node)?,
        };
        if directory.mark.is_some() || !(is_found || is_new) {
            return Ok(WritePlan::Unchanged(directory));
        }

        let annotate = |volume: &mut Value| {
            field::set(volume, &["metadata", "annotations", CREATED], mark.as_str());
            Ok(())
        };
        let target = ObjectTarget::new(call, agent.authorized(), PERSISTENT_VOLUMES.kind(), "", name);
        let plan = target.update(view, Part::Whole, annotate)?;
        let plan = plan.map(|_| VolumeDirectory { mark: Some(mark.clone()), source: None, ..directory });
        call.record_reply(plan, Reply::ok)
    });
    Ok(Reply::ok(&written.await?.answer))
}

/// Checks that the claim from which a volume is cloned still has its own volume. The data is copied only when the
/// clone's first Pod starts. By then the source volume may be bound to a claim of another namespace, whose data must
/// not be copied.
fn check_original(view: &View, clone: &StoredObject, source: &VolumeSource) -> Result<(), Problem> {
    let Some([name, claim]) = source.original.as_deref() else { return Ok(()) };
    let original = PERSISTENT_VOLUMES.get(view, clone.key.cluster(), "", name)?;
    if original.is_some_and(|original| original.text(&["spec", "claimRef", "uid"]) == claim) {
        return Ok(());
    }
    Err(refuse_volume(clone.name(), "is a clone, and its source has lost its volume: delete the claim"))
}

/// Checks that the PersistentVolume is still released by its claim and has the reclaim policy `Delete`, and then
/// deletes the object. From then on the volume cannot be bound, and its finalizer keeps the object until the agent has
/// deleted the directory.
pub(crate) async fn begin_deletion(call: &Call<'_>, cluster: &str, node: &str, name: &str) -> Result<Reply, Problem> {
    // The data must stay if another volume has the same handle. The write below looks for such a volume in this
    // replica's local state, which may be stale, and no precondition of the write can detect one that was just created.
    // So this linearizable read first brings the local state up to date.
    call.read(|view| call.agent(view, cluster, node).map(drop)).await?;
    let epoch = call.replica().status().epoch;

    let written = call.write(|view| {
        let agent = call.agent(view, cluster, node)?;
        let (volume, directory) = find(view, &agent, name)?;
        let released = check_released(view, &volume, epoch)?;

        let mut sharer = None;
        PERSISTENT_VOLUMES.each(view, cluster, |other| {
            let is_shared = find_directory(&other, &agent).is_some_and(|other| other.handle == directory.handle);
            if is_shared && other.key != volume.key && check_released(view, &other, epoch).is_err() {
                sharer = Some(other.name().to_owned());
            }
        })?;
        if let Some(sharer) = sharer {
            return Err(refuse_volume(
                name,
                &format!("keeps its data, since PersistentVolume \"{sharer}\" has the same handle"),
            ));
        }

        let target = ObjectTarget::new(call, agent.authorized(), PERSISTENT_VOLUMES.kind(), "", name);
        let plan = target.delete(view, &DeleteOptions::ended(volume.uid()))?.with_compares(vec![released]);
        call.record_reply(plan.map(|()| directory), Reply::ok)
    });
    Ok(Reply::ok(&written.await?.answer))
}

/// Fails unless the data of a volume is to be deleted. Returns a precondition for the transaction: that the claim to
/// which the volume was bound is unchanged, or still absent.
///
/// `epoch` is the revision at which the control plane was last restored from a backup. A volume from before that
/// revision keeps its data until it has been reviewed, because a user may have undone its deletion after the backup.
fn check_released(view: &View, volume: &StoredObject, epoch: u64) -> Result<Compare, Problem> {
    if awaits_review(&volume.value, creation_revision(view, volume)?.unwrap_or_default(), epoch) {
        return Err(refuse_volume(volume.name(), "keeps its data: its deletion is older than the last restore"));
    }

    let claim_ref = |field| volume.text(&["spec", "claimRef", field]);
    let is_deleted =
        volume.text(&["spec", "persistentVolumeReclaimPolicy"]) == "Delete" && !claim_ref("uid").is_empty();
    let kept = || refuse_volume(volume.name(), "keeps its data: it is no longer released with the policy Delete");
    let key = PERSISTENT_VOLUME_CLAIMS.key(volume.key.cluster(), claim_ref("namespace"), claim_ref("name"));
    let Some(key) = key else { return Err(kept()) };
    if !is_deleted {
        return Err(kept());
    }

    let claim = view.get(&key)?.map(|record| store::parse(&key, &record)).transpose()?;
    let has_another = |claim: &StoredObject| !["", volume.name()].contains(&claim.text(&["spec", "volumeName"]));
    if claim.as_ref().is_some_and(|claim| claim.uid() == claim_ref("uid") && !has_another(claim)) {
        return Err(kept());
    }
    Ok(Compare::at(&key, claim.map_or(Revision::new(0), |claim| claim.revision)))
}

/// Whether a name, such as a handle or the name of a cluster, a namespace or a claim, can be one segment of a path.
pub(crate) fn is_segment(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    (1..=253).contains(&name.len()) && !name.starts_with('.') && name.bytes().all(is_allowed)
}

/// Returns the backup or the volume from which a volume's directory must be filled. An invalid annotation gives an
/// empty source, which no node accepts.
pub(crate) fn read_source(volume: &StoredObject) -> Option<VolumeSource> {
    volume.annotation(SOURCE).map(|text| serde_json::from_str(text).unwrap_or_default())
}
