//! [`Exchange`]: replaces the volumes of PersistentVolumeClaims (*claims*). It checks that their Pods can start again,
//! fills and verifies new volumes, and only then switches all claims in one transaction. The former volumes are kept,
//! so `quiltd undo` can switch back.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use futures::FutureExt;
use quilt_api_types::restore::{ClaimSwitch, Restore, RestoreRequest};
use quilt_api_types::volume_backups::VolumeBackup;
use quilt_host::exit::{self, Failure, Hinted};
use quilt_host::{output, signals};
use quilt_values::phase::has_ended;
use quilt_values::volumes::belongs_to_pod;
use reqwest::Method;
use serde_json::Value;

use super::catalog::describe_backup;
use super::claim::{Claim, POLL_INTERVAL, ProgressNotes};
use super::order::cancel_order;
use super::placement::{RequiredNodes, choose_nodes};
use super::requests::{VOLUMES, is_terminating, name_of};
use super::staging::{NewVolume, wait_until_filled};
use super::state::{ClusterState, has_owner, locate_directory, node_of, uses_claim};
use crate::client::session::RESTORE;
use crate::scope::TenantCluster;

/// How long the Pods that use the former data may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(600);
/// How long to wait for a claim's next Pod. It may never come, because a StatefulSet first waits until its earlier Pods
/// are ready.
const NEXT_POD_TIMEOUT: Duration = Duration::from_secs(15);

/// The data that a claim gets.
pub(super) enum Data {
    Backup(VolumeBackup),
    Empty,
    /// A PersistentVolume without a claim, whose data is on a node already. The object is created first if it does not
    /// exist.
    Volume(Value),
}

pub(super) struct Exchange<'a> {
    cluster: &'a TenantCluster,
    state: &'a ClusterState,
    data: BTreeMap<Claim, Data>,
    /// The node that gets the data of each claim.
    nodes: BTreeMap<Claim, String>,
}

impl<'a> Exchange<'a> {
    /// Checks the claims and chooses their nodes, and changes nothing. With `to_node`, all new volumes go to that node.
    pub(super) fn plan(
        cluster: &'a TenantCluster,
        state: &'a ClusterState,
        data: BTreeMap<Claim, Data>,
        to_node: Option<&str>,
    ) -> anyhow::Result<Self> {
        let mut required_nodes = RequiredNodes::new();
        for (claim, data) in &data {
            check_claim(state, claim)?;
            let required = match data {
                Data::Volume(volume) => Some(check_volume(state, volume)?),
                Data::Backup(_) | Data::Empty => to_node.map(str::to_owned),
            };
            required_nodes.insert(claim.clone(), required);
        }

        let nodes = choose_nodes(state, &required_nodes)?;
        Ok(Self { cluster, state, data, nodes })
    }

    pub(super) fn print_plan(&self) {
        for (claim, data) in &self.data {
            let verb = if self.state.find_volume(claim).is_some() { "replace" } else { "fill" };
            let what = match data {
                Data::Backup(backup) => describe_backup(backup),
                Data::Empty => "an empty volume".to_owned(),
                Data::Volume(volume) => format!("volume '{}'", name_of(volume)),
            };
            output::line(&format!("plan: {verb} {claim} with {what}, on node '{}'", self.nodes[claim]));
        }

        for pod in self.list_placed_users() {
            let rest = if has_owner(pod) { "" } else { ", which nothing creates again" };
            output::line(&format!("plan: delete Pod '{}' when the data is ready{rest}", name_of(pod)));
        }
    }

    fn list_placed_users(&self) -> impl Iterator<Item = &Value> {
        let is_user = |pod: &&Value| node_of(pod).is_some() && self.data.keys().any(|claim| uses_claim(pod, claim));
        self.state.pods.iter().filter(is_user)
    }

    pub(super) async fn run(&self) -> anyhow::Result<()> {
        let mut volumes = Vec::new();
        let mut switch = Vec::new();
        for (claim, data) in &self.data {
            let backup = if let Data::Backup(backup) = data { Some(backup) } else { None };
            let volume = if let Data::Volume(volume) = data {
                name_of(volume).to_owned()
            } else {
                let new = NewVolume::plan(self.state, claim, &self.nodes[claim], backup);
                let name = new.name().to_owned();
                volumes.push(new);
                name
            };
            switch.push(ClaimSwitch { namespace: claim.namespace.clone(), claim: claim.name.clone(), volume });
        }

        // Poll this future once to install its signal handlers. From then on, Ctrl-C completes it and no longer ends
        // the process.
        let mut interrupted = std::pin::pin!(signals::termination());
        ensure!(interrupted.as_mut().now_or_never().is_none(), "interrupted");
        self.cluster.session.persist();
        let switched = tokio::select! {
            switched = Box::pin(self.fill_and_switch(&volumes, switch)) => switched,
            () = interrupted => Err(anyhow!("interrupted")),
        };

        let rest = async {
            match switched {
                Ok(done) => self.finish(&volumes, &done).await,
                Err(error) => Err(self.discard(&volumes, error).await),
            }
        };
        tokio::select! {
            ended = Box::pin(rest) => ended,
            () = signals::termination() => Err(anyhow!("interrupted; kubectl get pvc shows which volumes the claims have")),
        }
    }

    async fn fill_and_switch(&self, volumes: &[NewVolume], switch: Vec<ClaimSwitch>) -> anyhow::Result<Restore> {
        for volume in volumes {
            volume.begin_filling(self.cluster).await?;
        }
        wait_until_filled(self.cluster, volumes).await?;

        // Filling the volumes can take hours, so check that the plan is still valid.
        if !volumes.is_empty() {
            self.check_again().await?;
        }

        for volume in volumes {
            volume.reserve(self.cluster).await?;
        }
        for data in self.data.values() {
            if let Data::Volume(volume) = data
                && !self.state.volumes.contains_key(name_of(volume))
            {
                self.cluster.write_object(&Method::POST, VOLUMES, volume).await?;
            }
        }

        let request = RestoreRequest { switch, ..RestoreRequest::default() };
        self.cluster.session.request(&Method::POST, &self.cluster.kubernetes(RESTORE), &request).await
    }

    /// Checks that the claims still have the volumes of the plan, and that their Pods still fit on the chosen nodes.
    async fn check_again(&self) -> anyhow::Result<()> {
        let now = ClusterState::read(self.cluster).await?;
        for claim in self.data.keys() {
            let before = self.state.find_volume(claim).map(name_of);
            let is_same = before.is_none() || now.find_volume(claim).map(name_of) == before;
            ensure!(is_same, Failure::Refused(format!("{claim} was deleted or has got another volume meanwhile")));
        }

        let required_nodes = self.nodes.iter().map(|(claim, node)| (claim.clone(), Some(node.clone()))).collect();
        choose_nodes(&now, &required_nodes).map(drop)
    }

    /// Removes the new volumes, and adds to the error what has become of the claims.
    async fn discard(&self, volumes: &[NewVolume], error: anyhow::Error) -> anyhow::Error {
        let mut outcome =
            if volumes.is_empty() { "" } else { "\nnote: each claim still has its data, and no Pod was stopped" }
                .to_owned();
        for volume in volumes {
            match volume.discard(self.cluster).await {
                Ok(false) => {}
                Ok(true) => "\nnote: the claims have got their new volumes all the same".clone_into(&mut outcome),
                Err(cause) => {
                    outcome = format!(
                        "\nnote: volume '{}' may be left ({}); kubectl get pvc shows which volumes the claims have",
                        volume.name(),
                        exit::first_line(&cause)
                    );
                }
            }
        }
        exit::reworded(error, |text| format!("{text}{outcome}"))
    }

    /// Reports the switch, and waits until the Pods have the new data.
    async fn finish(&self, volumes: &[NewVolume], done: &Restore) -> anyhow::Result<()> {
        for change in &done.changes {
            if let Some(fate) = &change.former_volume {
                let claim = Claim::new(&change.namespace, &change.name);
                output::note(&format!("note: {claim}: {fate}"));
            }
        }

        for volume in volumes {
            if let Err(error) = volume.finish(self.cluster).await {
                output::note(&format!("warning: volume '{}': {}", volume.name(), exit::first_line(&error)));
            }
        }

        for (claim, data) in &self.data {
            if self.state.find_volume(claim).is_none() {
                cancel_order(self.cluster, claim).await?;
            }
            self.wait_for_pods(claim).await?;

            let node = &self.nodes[claim];
            output::line(&match data {
                Data::Backup(backup) => {
                    format!("restored {claim} from backup {} on node '{node}'", super::shorten(backup))
                }
                Data::Empty => format!("gave {claim} an empty volume on node '{node}'"),
                Data::Volume(volume) => format!("gave {claim} the volume '{}' on node '{node}'", name_of(volume)),
            });
        }
        Ok(())
    }

    /// Waits until no Pod has the former data, so that a `kubectl wait` after this command sees the new Pod.
    async fn wait_for_pods(&self, claim: &Claim) -> anyhow::Result<()> {
        let comes_back = self.state.is_wanted_by_set(claim) || self.state.list_users(claim).any(has_owner);
        let mut notes = ProgressNotes::default();
        let start = Instant::now();
        let mut stopped_at = None;
        loop {
            let mut users = self.cluster.list_objects(&claim.collection("pods")).await?;
            users.retain(|pod| uses_claim(pod, claim) && (is_terminating(pod) || !has_ended(pod)));

            if let Some(stopping) = users.iter().find(|pod| is_terminating(pod)) {
                if start.elapsed() > STOP_TIMEOUT {
                    let error = format!("{claim} has its new data, but Pod '{}' has not stopped", name_of(stopping));
                    return Err(Failure::TimedOut(error)).hint("look at its finalizers and its node");
                }
                notes.show(&format!("waiting until Pod '{}' has stopped", name_of(stopping)));
            } else if !comes_back || users.iter().any(|pod| node_of(pod).is_some()) {
                return Ok(());
            } else if stopped_at.get_or_insert_with(Instant::now).elapsed() > NEXT_POD_TIMEOUT {
                output::note(&format!("warning: no Pod of {claim} has a node yet; kubectl describe may say why"));
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL.max(self.cluster.session.pause())).await;
        }
    }
}

fn check_claim(state: &ClusterState, claim: &Claim) -> anyhow::Result<()> {
    let namespace = state.namespaces.iter().find(|namespace| name_of(namespace) == claim.namespace);
    if namespace.is_none_or(is_terminating) {
        let error = format!("the namespace of {claim} does not exist, or is being deleted");
        return Err(Failure::NotFound(error)).hint("create it, or bring it back with quiltd undo");
    }
    if state.claims.get(claim).is_some_and(belongs_to_pod) {
        let error = format!("{claim} belongs to a Pod, and would be deleted with it");
        return Err(Failure::Refused(error)).hint("name another claim with --to");
    }
    Ok(())
}

/// Checks that a claim can get this volume, and returns the volume's node.
fn check_volume(state: &ClusterState, volume: &Value) -> anyhow::Result<String> {
    let name = name_of(volume);
    let (node, _) = locate_directory(volume).ok_or_else(|| anyhow!("volume '{name}' is no directory of an agent"))?;

    let missing = || Failure::Refused(format!("node '{node}' no longer has the directory of volume '{name}'"));
    ensure!(!state.lacks_directory(volume), missing());
    Ok(node)
}
