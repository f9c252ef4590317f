//! [`Node`] is one simulated machine with a replica, through all its starts and crashes.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quilt_proto::ReplicaId;
use quilt_raft_simulated::model::Host;
use quilt_raft_simulated::{Listener, Loading, Options, PeerIdentity, Replica, StopReason, TransportOptions};
use quilt_test_support::Rng;

use crate::disk::{CrashKind, Disk, FAILED_SYNC, SyncModel};
use crate::world::Simulation;

/// The state of a machine while it runs.
struct RunningMachine {
    host: Host,
    replica: Option<Replica>,
    failed: bool,
}

pub(crate) struct Node {
    pub(crate) id: u64,
    pub(crate) address: String,
    pub(crate) disk: Disk,
    /// The simulation has no indexes. A drill makes the replica count as loading them.
    pub(crate) loading: Loading,
    rng: Mutex<Rng>,
    up: Mutex<Option<RunningMachine>>,
}

/// Runs `work` on a host. `None` when the host ends first.
pub(crate) async fn run_on<T: Send + 'static>(
    host: &Host,
    work: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    host.spawn(work).await.ok()
}

impl Node {
    pub(crate) fn new(id: u64, sim: &Simulation) -> Arc<Self> {
        let rng = sim.rng.child(100 + id);
        let disk = Disk::new(id, rng.child(1), Arc::clone(&sim.checker));
        disk.set_sync_model(SyncModel { sync_us: sim.plan.sync_us, fail_next: false });
        let rng = Mutex::new(rng);
        let up = Mutex::default();
        Arc::new(Self { id, address: format!("replica-{id}:1"), disk, loading: Loading::default(), rng, up })
    }

    /// Whether its replica has stopped by itself.
    pub(crate) fn has_failed(&self) -> bool {
        self.up.lock().as_ref().is_some_and(|up| up.failed)
    }

    pub(crate) fn host(&self) -> Option<Host> {
        self.up.lock().as_ref().map(|up| up.host.clone())
    }

    /// The replica, if it is open, and the host to call it on.
    pub(crate) fn replica(&self) -> Option<(Host, Replica)> {
        let up = self.up.lock();
        let up = up.as_ref().filter(|up| !up.failed)?;
        Some((up.host.clone(), up.replica.clone()?))
    }

    /// Whether its replica still runs on this host, and neither host nor disk has a fault.
    pub(crate) fn is_sound(&self, host: &Host, sim: &Simulation) -> bool {
        let runs = self.replica().is_some_and(|(now, _)| now == *host);
        runs && !host.is_paused() && !host.is_starved() && !host.is_stalled() && self.disk.is_sound(sim.plan.sync_us)
    }

    /// Whether the machine's replica considers itself the leader.
    pub(crate) fn leads(&self) -> bool {
        self.replica().is_some_and(|(_, replica)| replica.leadership().borrow().held().is_some())
    }

    /// Starts the machine with new clocks, and opens its replica from the disk. Does nothing if it already runs.
    pub(crate) fn start(self: &Arc<Self>, sim: &Arc<Simulation>) {
        let mut up = self.up.lock();
        if up.is_some() {
            return;
        }

        let host = Host::new(self.id);
        {
            let mut rng = self.rng.lock();
            let drift = i64::try_from(rng.between(0, 2 * sim.plan.drift_ppm_max)).unwrap_or(0);
            host.set_drift_ppm(drift - i64::try_from(sim.plan.drift_ppm_max).unwrap_or(0));
            host.set_wall_offset_ms(i64::try_from(rng.between(0, 4_000)).unwrap_or(0) - 2_000);
        }

        sim.checker.note(&format!("start {}", self.id));
        let parts = self.disk.boot(&host);
        *up = Some(RunningMachine { host: host.clone(), replica: None, failed: false });
        drop(up);

        let node = Arc::clone(self);
        let sim = Arc::clone(sim);
        let here = host.clone();
        drop(host.spawn(async move {
            let plan = &sim.plan;
            let options = Options {
                checks_contact: true,
                loading: node.loading.clone(),
                peers: sim.nodes().iter().map(|peer| (ReplicaId(peer.id), peer.address.clone())).collect(),
                log_keep_bytes: plan.log_keep_bytes,
                event_ring_bytes: plan.event_ring_bytes,
                timing: plan.timing,
                disk_stalled: plan.disk_stalled,
                history_window: Duration::from_secs(75),
                is_routine: |key| key.bytes().iter().map(|byte| u32::from(*byte)).sum::<u32>() % 2 == 0,
                ..Options::new(ReplicaId(node.id), "simulated")
            };
            let net = Arc::clone(&sim.net);
            let listener = Listener { net: Arc::clone(&net), address: node.address.clone() };
            let transport = TransportOptions { listener, identity: PeerIdentity { net } };

            let why = match Replica::open(options, parts, Some(transport)).await {
                Ok(replica) => {
                    if let Some(up) = node.up.lock().as_mut().filter(|up| up.host == here) {
                        up.replica = Some(replica.clone());
                    }
                    replica.wait_for_stop().await
                }
                Err(error) => {
                    sim.checker.fail("a replica starts again", format!("replica {}: {error}", node.id));
                    return;
                }
            };

            sim.checker.note(&format!("stopped {}: {why}", node.id));
            let has_disk_failed = match &why {
                StopReason::DiskStalled(_) | StopReason::ThreadStalled(_) => {
                    node.disk.is_slower_than(plan.disk_stalled)
                }
                // openraft passes the disk's error on only as text.
                StopReason::RaftFailed(cause) => cause.contains(FAILED_SYNC),
                _ => false,
            };
            if !has_disk_failed && !node.disk.was_reverted() {
                sim.checker.fail("a replica stops only when its disk fails", format!("replica {}: {why}", node.id));
            }
            if let Some(up) = node.up.lock().as_mut().filter(|up| up.host == here) {
                up.failed = true;
            }
        }));
    }

    pub(crate) fn crash(&self, end: CrashKind, sim: &Simulation) {
        let Some(up) = self.up.lock().take() else { return };
        sim.checker.count(|tally| tally.crashes += 1);
        sim.checker.note(&format!("crash {} {end:?}", self.id));

        self.disk.crash(end);
        up.host.kill();
        match end {
            CrashKind::Process => sim.net.process_ended(&up.host),
            CrashKind::Power => sim.net.machine_gone(&up.host),
        }
    }
}
