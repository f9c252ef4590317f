//! `POST .../directories`: a node reports the directories in which it keeps the data of PersistentVolumes.
//!
//! The directories may disagree with the stored PersistentVolumes, as after a restore of the control plane. The Node
//! then gets an annotation that lists the *orphans*: directories without a volume, and volumes without a directory.
//! Nothing is deleted or created because of a report.

use std::collections::BTreeSet;

use quilt_api_types::volume_backups::{DirectoryReport, DirectoryVerdict, ORPHANS, ORPHANS_MAX, Orphan, Orphans};
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::{NODES, PERSISTENT_VOLUMES};
use quilt_kube_api::write::admission::Part;
use quilt_raft::View;
use quilt_values::field;
use serde_json::{Map, Value, json};

use super::volumes::{find_directory, is_segment};
use crate::request::call::{Agent, Call};
use crate::request::fields;
use crate::request::objects::ObjectTarget;
use crate::response::reply::Reply;

pub(crate) async fn record_directories(
    call: &Call<'_>,
    cluster: &str,
    node: &str,
    body: &Map<String, Value>,
) -> Result<Reply, Problem> {
    call.check(|view| call.agent(view, cluster, node).map(drop)).await?;
    let report: DirectoryReport = fields::read(body)?;

    let orphans = call.read(|view| find_orphans(view, &call.agent(view, cluster, node)?, &report)).await?;
    let text = (orphans != Orphans::default()).then(|| json!(orphans).to_string());

    let written = call.write_plain(|view| {
        let agent = call.agent(view, cluster, node)?;
        let annotate = |node: &mut Value| {
            field::set_or_remove(node, &["metadata", "annotations", ORPHANS], text.clone().map(Value::from));
            Ok(())
        };
        ObjectTarget::new(call, agent.authorized(), NODES.kind(), "", agent.node.name()).update(
            view,
            Part::Whole,
            annotate,
        )
    });
    written.await?;
    Ok(Reply::ok(&DirectoryVerdict { has_missing: !orphans.missing.is_empty() }))
}

/// Finds the directories that no PersistentVolume names, and the volumes whose directory is missing.
///
/// A volume's `handle` is the name of its directory. Its `mark` is an annotation which records that the directory was
/// created, so a volume without a mark is not reported as missing.
fn find_orphans(view: &View, agent: &Agent, report: &DirectoryReport) -> Result<Orphans, Problem> {
    let present: BTreeSet<&str> = report.handles.iter().map(String::as_str).filter(|name| is_segment(name)).collect();

    let mut unclaimed = present.clone();
    let mut missing = Vec::new();
    PERSISTENT_VOLUMES.each(view, agent.node.key.cluster(), |volume| {
        let Some(directory) = find_directory(&volume, agent) else { return };
        unclaimed.remove(directory.handle.as_str());

        if !volume.is_terminating() && directory.mark.is_some() && !present.contains(directory.handle.as_str()) {
            missing.push(volume.name().to_owned());
        }
    })?;
    missing.truncate(ORPHANS_MAX);

    let mut directories = Vec::new();
    for orphan in report.unknown.iter().take(ORPHANS_MAX) {
        let is_unclaimed = unclaimed.remove(orphan.handle.as_str());
        if !is_unclaimed {
            continue;
        }

        let is_claim = |claim: &String| claim.split_once('/').is_some_and(|(a, b)| is_segment(a) && is_segment(b));
        directories.push(Orphan { claim: orphan.claim.clone().filter(is_claim), ..orphan.clone() });
    }

    Ok(Orphans { directories, omitted: unclaimed.len(), missing })
}
