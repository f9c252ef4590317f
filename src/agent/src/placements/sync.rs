//! [`Sync`]: starts, updates and stops pods, so that the pods on this host match the *placements*: the Pods that the
//! control plane has bound to this node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quilt_api_types::agents::PlacementReport;
use quilt_api_types::workloads::PlacementState;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tracing::{Instrument, debug, info, warn};

use crate::control_plane::client::RetryBackoff;
use crate::control_plane::session::{Session, SessionError};
use crate::error::AgentError;
use crate::placements::admission;
use crate::placements::finished::Finished;
use crate::placements::objects::{Invalid, Objects, Update};
use crate::placements::report;
use crate::placements::tokens;
use crate::pod::assignment::Assignment;
use crate::pod::{Pod, Refusal};
use crate::supervisor::observation::Progress;
use crate::supervisor::volumes::cleaned_volume;
use crate::supervisor::{PodHandle, Pods, StopCause};

/// Limits the grace period of pods when the agent stops with them, because a service manager may be waiting.
const SHUTDOWN_GRACE_MAX: Duration = Duration::from_secs(10);
/// Limits how much the reports of stopped pods delay the shutdown.
const LAST_REPORTS_TIMEOUT: Duration = Duration::from_secs(2);
/// A refused request is likely to be refused again, so it is retried slowly.
const REFUSED_RETRY_INTERVAL: Duration = Duration::from_secs(5);
const UNMOUNT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often the agent warns that it waits for an upgrade of the control plane.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Whether the control plane learns that the containers have ended when the agent stops all pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LastReports {
    Send,
    Skip,
}

/// A supervised pod, and the task that reports its status.
struct ManagedPod {
    handle: PodHandle,
    reporter: JoinHandle<()>,
}

impl ManagedPod {
    /// Stops a pod that was deleted or moved.
    fn stop(&self, grace: Duration, finished: &Finished, node: IpAddr) {
        let _span = self.handle.assignment.borrow().pod.create_span().entered();
        if self.handle.stop.borrow().is_none() {
            let assignment = self.handle.assignment.borrow().clone();
            let seen = self.handle.observed.borrow().clone();
            if let Some(report) = report::build_final(&assignment, &seen, node) {
                finished.store(&assignment.pod.uid, &report);
            }
        }

        self.handle.stop(grace, StopCause::Removed);
    }
}

/// The result of one poll of the placements.
struct Polled {
    /// All placements. `None` if they are the same as before.
    list: Option<Vec<Result<Assignment, Invalid>>>,
    /// Whether the control plane was unavailable since the last poll.
    was_interrupted: bool,
    node: Option<Arc<Value>>,
}

pub(crate) struct Sync {
    session: Session,
    supervisor: Arc<Pods>,
    node: IpAddr,
    /// The pods on this host, by uid.
    pods: BTreeMap<String, ManagedPod>,
    /// The placements. `None` until the control plane has sent them.
    desired: Option<Vec<Assignment>>,
    /// The Node object, if the runtime enforces resources and Pods therefore have to fit on the node.
    limits: Option<Arc<Value>>,
    /// The tasks that report, or have reported, the end of a placement that has no pod on this host, by placement ID.
    reported_ended: BTreeMap<String, JoinHandle<()>>,
    finished: Finished,
    /// Receives the uids of pods that have stopped.
    stopped: mpsc::UnboundedReceiver<String>,
    stopped_sender: mpsc::UnboundedSender<String>,
}

impl Sync {
    pub(crate) fn new(session: Session, supervisor: Arc<Pods>, finished: Finished) -> Self {
        // The channel can be unbounded: the scheduler limits the pods of a node, and each pod sends at most one
        // message.
        let (stopped_sender, stopped) = mpsc::unbounded_channel();
        Self {
            session,
            node: supervisor.address,
            supervisor,
            pods: BTreeMap::new(),
            desired: None,
            limits: None,
            reported_ended: BTreeMap::new(),
            finished,
            stopped,
            stopped_sender,
        }
    }

    /// Restores the pods that the previous run of the agent has left running.
    pub(crate) fn restore(&mut self) -> Result<(), AgentError> {
        for handle in self.supervisor.restore()? {
            let assignment = handle.assignment.borrow().clone();
            let _span = assignment.pod.create_span().entered();
            info!(pod = %assignment.pod.name, "pod restored");
            self.manage(&assignment, handle);
        }
        Ok(())
    }

    /// Runs until the node is removed.
    pub(crate) async fn run(&mut self) -> Result<(), AgentError> {
        let (sender, mut lists) = mpsc::channel(1);
        // The Node object says how many resources Pods may request. That matters only if the runtime enforces
        // resources.
        let reads_node = self.supervisor.runtime.resource_control().is_some();
        let poll = tokio::spawn(poll(self.session.clone(), reads_node, sender));

        let result = loop {
            tokio::select! {
                list = lists.recv() => match list {
                    Some(Polled { list, was_interrupted, node }) => {
                        self.limits = node;
                        if let Some(list) = list {
                            self.set_desired(list);
                        }
                        if was_interrupted {
                            self.forget_lost_reports();
                        }
                        self.reconcile();
                    }
                    None => {
                        // The poll task also ends if it panics. Panic too in that case, because returning `NodeRemoved`
                        // would stop the Pods.
                        assert!(self.session.is_removed(), "the poll of the placements has failed");
                        break Err(AgentError::NodeRemoved { name: self.session.node_name().to_owned() });
                    }
                },
                Some(uid) = self.stopped.recv() => {
                    self.remove(&uid);
                    self.reconcile();
                }
            }
        };

        poll.abort();
        result
    }

    fn set_desired(&mut self, list: Vec<Result<Assignment, Invalid>>) {
        let mut desired = Vec::new();
        let ids = list.iter().map(|entry| entry.as_ref().map_or_else(|it| &it.placement_id, |it| &it.placement_id));
        let placements: BTreeSet<&String> = ids.collect();
        self.reported_ended.retain(|id, _| placements.contains(id));

        for entry in list {
            match entry {
                Ok(assignment) => desired.push(assignment),
                Err(Invalid { uid, terminating, reason, .. }) if self.pods.contains_key(&uid) => {
                    let last = self.pods[&uid].handle.assignment.borrow().clone();
                    warn!(pod = %last.pod.name, reason, "cannot read the new version of a pod: keeping the last one");
                    desired.push(Assignment { terminating, ..last });
                }
                Err(Invalid { placement_id, reason, .. }) => {
                    self.report_ended(placement_id, build_failure(&format!("invalid pod: {reason}")));
                }
            }
        }

        // The oldest Pods are started first, so they are the ones that run if not all fit.
        desired.sort_by(|one, other| one.pod.metadata.creation_timestamp.cmp(&other.pod.metadata.creation_timestamp));
        self.desired = Some(desired);
    }

    /// Forgets each delivered report of a pod's end that the control plane's Pod does not reflect, as after a restore
    /// from a backup. The end is then reported again.
    fn forget_lost_reports(&mut self) {
        for assignment in self.desired.iter().flatten().filter(|assignment| assignment.pod.ended_phase().is_none()) {
            if self.reported_ended.get(&assignment.placement_id).is_some_and(JoinHandle::is_finished) {
                self.reported_ended.remove(&assignment.placement_id);
            }
        }
    }

    /// Stops, updates and starts pods to match the placements.
    fn reconcile(&mut self) {
        let Some(desired) = self.desired.take() else { return };
        let desired_uids: BTreeSet<&str> = desired.iter().map(|assignment| assignment.pod.uid.as_str()).collect();

        for (uid, managed) in &self.pods {
            if !desired_uids.contains(uid.as_str()) {
                let grace = managed.handle.assignment.borrow().pod.grace();
                managed.stop(grace, &self.finished, self.node);
                managed.handle.abandon_volumes();
            }
        }

        // Pods that end or shrink make room for pods that grow, so a resize that does not fit is tried a second time.
        // New pods are started last.
        let (known, new): (Vec<_>, Vec<_>) = desired.iter().partition(|it| self.pods.contains_key(&it.pod.uid));
        let mut deferred = known;
        for _ in 0..2 {
            let mut still_deferred = Vec::new();
            for assignment in deferred {
                let is_applied = self.update(assignment);
                if !is_applied {
                    still_deferred.push(assignment);
                }
            }
            deferred = still_deferred;
        }

        for assignment in new {
            self.start(assignment);
        }
        self.desired = Some(desired);
    }

    /// Lists the Pods other than `pod` whose requests count against the node, with the resources that they were given.
    fn list_others(&self, pod: &Pod) -> Vec<Arc<Pod>> {
        let is_active = |handle: &&PodHandle| {
            let seen = handle.observed.borrow();
            handle.stop.borrow().is_none() && seen.progress == Progress::Active && seen.eviction.is_none()
        };
        let handles = self.pods.values().map(|managed| &managed.handle).filter(is_active);
        let pods = handles.map(|handle| Arc::clone(&handle.assignment.borrow().pod));
        pods.filter(|other| other.uid != pod.uid && other.ended_phase().is_none()).collect()
    }

    /// Passes the changes of a Pod on to the task that runs it. Returns `false` if a resize has to wait.
    fn update(&self, sent: &Assignment) -> bool {
        let Some(managed) = self.pods.get(&sent.pod.uid) else { return true };
        let mut assignment = sent.clone();
        let before = Arc::clone(&managed.handle.assignment.borrow().pod);

        if let Some(node) = &self.limits
            && !sent.pod.has_resources_of(&before)
        {
            let others = self.list_others(&before);
            let others: Vec<&Pod> = others.iter().map(Arc::as_ref).collect();
            assignment.pending_resize = admission::admit_resize(&sent.pod, &before, &others, node).err();
            if assignment.pending_resize.is_some() {
                assignment.pod = Arc::new(sent.pod.with_resources_of(&before));
            }
        }

        managed.handle.assignment.send_if_modified(|current| current.update(&assignment));
        if assignment.terminating {
            managed.stop(assignment.pod.grace(), &self.finished, self.node);
        }
        assignment.pending_resize.is_none()
    }

    /// Decides whether the node runs a Pod.
    ///
    /// Two kinds of Pods are checked only by the runtime, and not against the Node and its other Pods: a Pod that
    /// deletes the data of a PersistentVolume, and a Pod that has started here before. The latter arrives here when the
    /// node has lost the Pod's state on disk.
    fn admit(&self, pod: &Pod) -> Result<(), Refusal> {
        self.supervisor.runtime.admit(pod)?;

        let Some(node) = &self.limits else { return Ok(()) };
        if !pod.is_new || cleaned_volume(pod).is_some() {
            return Ok(());
        }

        let others = self.list_others(pod);
        let others: Vec<&Pod> = others.iter().map(Arc::as_ref).collect();
        admission::admit(pod, &others, node, |resource| self.supervisor.plugins.provides(resource))
    }

    fn start(&mut self, assignment: &Assignment) {
        let pod = &assignment.pod;
        let _span = pod.create_span().entered();

        if let Some(report) = self.finished.find(&pod.uid) {
            debug!(pod = %pod.name, "pod has finished before: not starting it again");
            self.report_ended(assignment.placement_id.clone(), report);
            return;
        }

        if assignment.terminating {
            let message = "the pod was not running on this node when it was deleted";
            self.report_ended(assignment.placement_id.clone(), build_failure(message));
            return;
        }

        if pod.ended_phase().is_some() {
            // The pod has run on this node, which has since lost the pod's state on disk.
            debug!(pod = %pod.name, "pod has ended before: not starting it again");
            return;
        }

        // A previous pod with the same name or placement must have stopped first.
        let waits = self.pods.values().any(|managed| {
            let other = managed.handle.assignment.borrow();
            other.placement_id == assignment.placement_id
                || (other.pod.namespace == pod.namespace && other.pod.name == pod.name)
        });
        if waits {
            debug!(pod = %pod.name, "waiting for the previous pod to stop");
            return;
        }

        match self.supervisor.start(assignment.clone(), self.admit(pod).err()) {
            Ok(handle) => {
                info!(pod = %pod.name, namespace = %pod.namespace, "pod started");
                self.manage(assignment, handle);
            }
            Err(error) => {
                warn!(pod = %pod.name, %error, "cannot start the pod");
                let message = format!("the node cannot start the pod: {error}");
                self.report_ended(assignment.placement_id.clone(), build_failure(&message));
            }
        }
    }

    /// Starts to report a pod, and to watch for its end.
    fn manage(&mut self, assignment: &Assignment, handle: PodHandle) {
        let reports =
            report::run(self.session.clone(), handle.assignment.subscribe(), handle.observed.clone(), self.node);
        let reporter = tokio::spawn(reports.in_current_span());

        if assignment.pod.needs_tokens() {
            let renewal = tokens::run(self.session.clone(), handle.assignment.clone(), handle.observed.clone());
            tokio::spawn(renewal.in_current_span());
        }

        let uid = assignment.pod.uid.clone();
        let sender = self.stopped_sender.clone();
        let mut observed = handle.observed.clone();
        let stopped_uid = uid.clone();
        tokio::spawn(async move {
            if observed.wait_for(|seen| seen.progress == Progress::Stopped).await.is_ok() {
                let _agent_stops = sender.send(stopped_uid);
            }
        });

        self.pods.insert(uid, ManagedPod { handle, reporter });
    }

    /// Removes a pod that has stopped. Its reporter sends the last report by itself.
    fn remove(&mut self, uid: &str) {
        let Some(managed) = self.pods.remove(uid) else {
            return;
        };
        let assignment = managed.handle.assignment.borrow().clone();
        let _span = assignment.pod.create_span().entered();
        info!(pod = %assignment.pod.name, "pod stopped");

        // The control plane lists the placement until it has received the last report. This entry keeps the agent from
        // reporting meanwhile that it does not know the pod.
        self.reported_ended.insert(assignment.placement_id, managed.reporter);
        self.supervisor.delete(uid);
    }

    /// Reports the end of a placement without a pod on this host, once.
    fn report_ended(&mut self, placement_id: String, body: PlacementReport) {
        if self.reported_ended.contains_key(&placement_id) {
            return;
        }

        let session = self.session.clone();
        let id = placement_id.clone();
        let send = async move {
            let mut backoff = RetryBackoff::default();
            while let Err(SessionError::Unavailable(_)) = session.report(&placement_id, &body).await {
                backoff.wait().await;
            }
        };
        let reporter = tokio::spawn(send.in_current_span());
        self.reported_ended.insert(id, reporter);
    }

    /// Stops all pods, and waits for them.
    pub(crate) async fn stop_all(&mut self, reports: LastReports) {
        for managed in self.pods.values() {
            managed.reporter.abort();
            let grace = managed.handle.assignment.borrow().pod.grace().min(SHUTDOWN_GRACE_MAX);
            if self.session.is_removed() {
                managed.stop(grace, &self.finished, self.node);
            } else {
                managed.handle.stop(grace, StopCause::AgentShutdown);
            }
            managed.handle.abandon_volumes();
        }

        let mut last = Vec::new();
        for (uid, ManagedPod { handle, .. }) in std::mem::take(&mut self.pods) {
            let _ended = handle.task.await;
            let assignment = handle.assignment.borrow().clone();
            let seen = handle.observed.borrow().clone();

            if self.session.is_removed() {
                // If the pod has run and its policy allows no restart, record it as finished. The deletion of the
                // node's cluster may be undone later, and the pod must not run again then.
                let has_run = seen.records().any(|record| record.container_id.is_some());
                if has_run && !assignment.pod.may_restart() && self.finished.find(&uid).is_none() {
                    self.finished
                        .store(&uid, &build_failure("the Pod was stopped because its node or cluster was deleted"));
                }
                self.supervisor.delete(&uid);
            }

            let span = assignment.pod.create_span();
            if reports == LastReports::Send {
                last.push(report::send_once(&self.session, assignment, seen, self.node).instrument(span));
            }
        }

        let _control_plane_is_down = timeout(LAST_REPORTS_TIMEOUT, join_all(last)).await;
    }

    /// Ends all pods for good within `period`, so that they are replaced on other nodes. Critical pods stop last, and
    /// get the last third of the period.
    ///
    /// Pods that delete the data of a PersistentVolume are left out.
    pub(crate) async fn terminate_all(&self, period: Duration) {
        let mut states = self.supervisor.all();
        states.retain(|state| {
            state.seen().borrow().progress == Progress::Active && cleaned_volume(&state.pod()).is_none()
        });
        let (critical, others): (Vec<_>, Vec<_>) = states.iter().partition(|state| state.pod().is_critical());
        let first = if critical.is_empty() { period } else { period - period / 3 };

        for (group, grace) in [(others, first), (critical, period / 3)] {
            let ends = group.into_iter().map(|state| async move {
                state.terminate(grace);
                let _agent_stops = state.seen().wait_for(|seen| seen.progress != Progress::Active).await.is_err();
                // Wait until the pod's CSI volumes are unmounted, because CSI drivers are critical pods and stop next.
                // A volume that stays in use cannot be attached elsewhere for six minutes.
                while self.supervisor.csi.list_pods().contains(&state.pod().uid) {
                    tokio::time::sleep(UNMOUNT_POLL_INTERVAL).await;
                }
            });
            let _are_killed = timeout(grace, join_all(ends)).await;
        }
    }

    /// Leaves all pods running for the next run of the agent.
    pub(crate) fn leave_all(&mut self) {
        for managed in std::mem::take(&mut self.pods).into_values() {
            managed.reporter.abort();
            managed.handle.task.abort();
        }
    }
}

/// The report of a placement that has failed.
fn build_failure(message: &str) -> PlacementReport {
    let state = PlacementState::Failed.to_string();
    let message = Some(message.to_owned());
    PlacementReport { state, message, ..PlacementReport::default() }
}

/// Sends each new list of placements, and returns when the node is removed.
async fn poll(session: Session, reads_node: bool, lists: mpsc::Sender<Polled>) {
    let mut objects = Objects::new(reads_node);
    let mut warned_at: Option<Instant> = None;
    let mut backoff = RetryBackoff::default();
    let mut interruptions = session.interruptions();

    loop {
        match objects.poll(&session, interruptions == session.interruptions()).await {
            Ok(Update::Downloaded(list)) => {
                let polled = Polled { list: Some(list), was_interrupted: false, node: objects.node.clone() };
                if lists.send(polled).await.is_err() {
                    return;
                }
            }
            Ok(Update::Listed(list)) => {
                backoff.reset();
                let now = session.interruptions();
                let was_interrupted = now != interruptions;
                interruptions = now;
                if list.is_none() && !was_interrupted {
                    continue;
                }

                let polled = Polled { list, was_interrupted, node: objects.node.clone() };
                if lists.send(polled).await.is_err() {
                    return;
                }
            }
            Err(SessionError::Removed) => return,
            Err(SessionError::Refused { status, message }) => {
                warn!(status, %message, "the control plane refused to send the placements");
                tokio::time::sleep(REFUSED_RETRY_INTERVAL).await;
            }
            Err(SessionError::Unavailable(reason)) => {
                debug!(%reason, "cannot get the placements yet: retrying");
                if reason.is_outdated && warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                    warned_at = Some(Instant::now());
                    warn!(%reason, "waiting until a replica is upgraded: Pods keep running, but none is started or stopped");
                }
                backoff.wait().await;
            }
        }
    }
}
