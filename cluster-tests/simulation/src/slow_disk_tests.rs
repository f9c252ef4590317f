//! Tests of three replicas with slow, stalled or full disks: which replica leads then, how often that changes, and how
//! long writes take. All times are virtual, so the limits hold on any machine.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use quilt_proto::{Key, Op, ReplicaId, Txn};
use quilt_raft_simulated::model::{Host, LinkLimits, World, now_ns, sleep};
use quilt_raft_simulated::{Consistency, Replica, Status, StopReason, Timing};

use crate::checker::Checker;
use crate::disk::{CrashKind, SyncModel};
use crate::lasting::limit_links;
use crate::node::{Node, run_on};
use crate::plan::Plan;
use crate::probe::write_and_read;
use crate::world::{CLUSTER, Simulation, status};

const SEED: u64 = 1;
const IDS: [u64; 3] = [1, 2, 3];
const SECOND: Duration = Duration::from_secs(1);
const DEADLINE: Duration = Duration::from_secs(30);
/// The duration of a sync that counts as slow, but is far below an election timeout.
const SLOW: Duration = Duration::from_millis(400);
/// A leader whose disk is slow or hangs is replaced within this time.
const REPLACED_WITHIN: Duration = Duration::from_millis(3_500);

fn now() -> Duration {
    Duration::from_nanos(now_ns())
}

fn all_but(id: u64) -> Vec<u64> {
    IDS.into_iter().filter(|other| *other != id).collect()
}

/// Returns a plan without faults, in which the log is long enough to need no snapshot.
fn calm_plan() -> Plan {
    Plan { timing: Timing::relaxed(), log_keep_bytes: 256 << 20, ..Plan::calm(SEED, 3) }
}

/// Starts a control plane and runs `test` on it. No invariant of the simulation may be violated meanwhile.
fn run(plan: Plan, test: impl AsyncFnOnce(&Plane)) {
    let checker = Arc::new(Checker::new(None));
    let mut world = World::new(SEED);
    let plane = Plane { sim: Simulation::new(SEED, plan, None, Arc::clone(&checker)) };

    world.run(async {
        plane.sim.start_cluster().await.expect("a control plane is founded");
        test(&plane).await;
    });

    assert_eq!(World::panics(), Vec::<String>::new());
    checker.close();
    plane.sim.end();
    assert_eq!(checker.violation(), None);
}

struct Plane {
    sim: Arc<Simulation>,
}

impl Plane {
    fn node(&self, id: u64) -> Arc<Node> {
        self.sim.nodes().into_iter().find(|node| node.id == id).expect("a known replica")
    }

    fn replica(&self, id: u64) -> (Host, Replica) {
        self.node(id).replica().expect("the replica runs")
    }

    async fn status(&self, id: u64) -> Status {
        let (host, replica) = self.replica(id);
        status(&host, &replica).await.expect("a status")
    }

    /// Returns the replica that leads, once there is one.
    async fn leader(&self) -> u64 {
        let find = async || self.sim.leader().ok_or_else(|| "nobody leads".to_owned());
        let leader = self.sim.within("one leads", DEADLINE, find).await;
        leader.unwrap_or_else(|| panic!("{:?}", self.sim.checker.violation())).id
    }

    /// Sets the duration of the syncs that begin from now on.
    fn slow_down(&self, id: u64, sync: Duration) {
        let micros = u64::try_from(sync.as_micros()).expect("a short time");
        self.node(id).disk.set_sync_model(SyncModel { sync_us: (micros, micros), fail_next: false });
    }

    fn speed_up(&self, id: u64) {
        self.node(id).disk.set_sync_model(SyncModel { sync_us: self.sim.plan.sync_us, fail_next: false });
    }

    /// Starts a write through a replica. The future returns how long the write took.
    fn write(&self, id: u64) -> impl Future<Output = Duration> + use<> {
        let (host, replica) = self.replica(id);
        let key = Key::new(CLUSTER, "", "things", "last", "word").expect("a valid key");
        let txn = Txn::new(vec![], vec![Op::delete(&key)]);

        let begun = now();
        let writing = host.spawn(async move { replica.propose(txn, DEADLINE).await.map(|_| now() - begun) });
        async move { writing.await.expect("the host runs").expect("written") }
    }

    /// Writes through these replicas in turn, for at least the given time. Returns the longest duration of a write.
    async fn write_for(&self, ids: &[u64], lasts: Duration) -> Duration {
        let end = now() + lasts;

        let mut longest = Duration::ZERO;
        while now() < end {
            for id in ids {
                longest = longest.max(self.write(*id).await);
            }
            sleep(Duration::from_millis(10)).await;
        }

        longest
    }

    /// Keeps several writes of 900 kB under way through a replica, for at least the given time.
    async fn overload(&self, id: u64, lasts: Duration) {
        let end = now() + lasts;
        let node = self.node(id);

        let write_until_end = async |_| {
            while now() < end {
                assert!(write_and_read(&self.sim, &node, 900_000).await, "a large write has failed");
            }
        };
        join_all((0..4).map(write_until_end)).await;
    }

    /// Checks that `leader` has led all the time since `term`.
    async fn assert_still_leads(&self, leader: u64, term: u64) {
        let status = self.status(leader).await;
        assert_eq!((status.leader, status.term), (Some(ReplicaId(leader)), term), "{status:#?}");
        assert!(self.node(leader).leads(), "{status:#?}");
    }

    /// Waits until all replicas have applied the same index, and checks that their states are equal.
    async fn assert_same_state(&self) {
        let same = async || {
            let mut marks = Vec::new();
            for id in IDS {
                let status = self.status(id).await;
                marks.push((status.applied_index, status.revision, status.state_hash));
            }
            if marks.windows(2).all(|pair| pair[0] == pair[1]) { Ok(()) } else { Err(format!("{marks:?}")) }
        };

        let agreed = self.sim.within("all replicas agree", DEADLINE, same).await;
        assert!(agreed.is_some(), "{:?}", self.sim.checker.violation());
    }
}

/// A leader whose disk becomes slow transfers leadership to a replica with a fast disk, within seconds and with one
/// election. Leadership stays there, even after the slow disk has recovered, and writes through the other replicas
/// continue all the time. The others report the slow disk.
#[test]
fn a_leader_with_a_slow_disk_hands_over_once() {
    run(calm_plan(), async |plane| {
        let slow = plane.leader().await;
        let others = all_but(slow);
        plane.write_for(&others, SECOND).await;
        let term = plane.status(slow).await.term;

        plane.slow_down(slow, SLOW);
        let begun = now();
        while plane.leader().await == slow {
            let longest = plane.write_for(&others, Duration::from_millis(10)).await;
            assert!(longest < 2 * SECOND, "{longest:?}");
            assert!(now() < begun + 10 * SECOND, "it still leads");
        }
        let next = plane.leader().await;
        assert!(now() < begun + 10 * SECOND, "{:?}", now() - begun);

        let longest = plane.write_for(&others, 5 * SECOND).await;
        assert!(longest < SECOND, "{longest:?}");
        let status = plane.status(next).await;
        assert_eq!(status.term, term + 1, "{status:#?}");
        assert_eq!(status.leader, Some(ReplicaId(next)), "{status:#?}");
        let member = status.members.iter().find(|member| member.id.0 == slow).expect("a member");
        assert_eq!(member.disk_is_slow, Some(true), "{member:?}");
        assert!(member.log_sync_us.is_some_and(|us| us >= 300_000), "{member:?}");
        assert!(status.alarms.iter().any(|alarm| alarm.contains("is slow")), "{:?}", status.alarms);

        plane.speed_up(slow);
        plane.write_for(&others, 6 * SECOND).await;
        let status = plane.status(next).await;
        assert_eq!(status.term, term + 1, "{status:#?}");
        assert_eq!(status.leader, Some(ReplicaId(next)), "{status:#?}");
        assert_eq!(status.alarms, Vec::<String>::new());
        plane.assert_same_state().await;
    });
}

/// When all disks are slow, leadership stays where it is. When a leader dies, a replica with a fast disk replaces it.
#[test]
fn leadership_stays_when_all_disks_are_slow() {
    run(calm_plan(), async |plane| {
        let leader = plane.leader().await;
        let term = plane.status(leader).await.term;

        for id in IDS {
            plane.slow_down(id, SLOW);
        }
        plane.write_for(&IDS, 6 * SECOND).await;
        let status = plane.status(leader).await;
        assert_eq!(status.term, term);
        assert_eq!(status.leader, Some(ReplicaId(leader)));
        assert_eq!(status.alarms, Vec::<String>::new());

        // One follower stays slow: it must not replace the leader that is killed.
        let followers = all_but(leader);
        let slow = followers[0];
        let fast = followers[1];
        plane.speed_up(leader);
        plane.speed_up(fast);
        let begun = now();
        while plane.status(slow).await.alarms.is_empty() {
            plane.write_for(&[leader, fast], Duration::from_millis(200)).await;
            assert!(now() < begun + DEADLINE, "{:?}", plane.status(slow).await);
        }

        plane.node(leader).crash(CrashKind::Process, &plane.sim);
        assert_eq!(plane.leader().await, fast);
    });
}

/// The disk that all replicas share stands still for three seconds, again and again, and each time at another moment
/// between two reports.
#[test]
fn leadership_stays_when_a_shared_disk_stalls() {
    run(calm_plan(), async |plane| {
        let leader = plane.leader().await;
        let term = plane.status(leader).await.term;

        for round in 0..10 {
            plane.write_for(&[leader], 3 * SECOND + SECOND / 10 * round).await;

            IDS.into_iter().for_each(|id| plane.slow_down(id, 3 * SECOND));
            let writing = plane.write(leader);
            sleep(SECOND).await;
            IDS.into_iter().for_each(|id| plane.speed_up(id));
            writing.await;

            plane.assert_still_leads(leader, term).await;
        }
    });
}

/// Under large writes, the leader's syncs take three and a half times as long as those of its followers, because each
/// has more to write. The same syncs are too slow for small writes.
#[test]
fn a_leader_with_more_to_write_keeps_leading() {
    run(calm_plan(), async |plane| {
        let leader = plane.leader().await;
        let term = plane.status(leader).await.term;

        for id in IDS {
            plane.slow_down(id, Duration::from_millis(if id == leader { 420 } else { 120 }));
        }
        plane.overload(leader, 4 * SECOND).await;
        plane.assert_still_leads(leader, term).await;
        assert_eq!(plane.status(leader).await.alarms, Vec::<String>::new());

        plane.write_for(&all_but(leader), 5 * SECOND).await;
        assert_ne!(plane.leader().await, leader);
    });
}

/// Large writes do not hide that the leader's disk alone is slow, or hangs.
#[test]
fn a_leader_with_a_slow_disk_hands_over_under_load() {
    for sync in [SLOW, 20 * SECOND] {
        run(calm_plan(), async |plane| {
            let slow = plane.leader().await;
            let others = all_but(slow);
            plane.write_for(&others, 2 * SECOND).await;

            others.iter().for_each(|id| plane.slow_down(*id, Duration::from_millis(20)));
            plane.slow_down(slow, sync);
            let node = plane.node(others[0]);
            let end = now() + REPLACED_WITHIN;
            while plane.leader().await == slow {
                assert!(now() < end, "it still leads with syncs of {sync:?}");
                join(write_and_read(&plane.sim, &node, 900_000), sleep(SECOND / 10)).await;
            }
        });
    }
}

/// A full leader hands over to the one voter that has room, and leadership stays there.
#[test]
fn a_full_leader_hands_over_to_a_voter_with_room() {
    for roomy in 0..2 {
        run(calm_plan(), async |plane| {
            let full = plane.leader().await;
            let term = plane.status(full).await.term;
            let roomy = all_but(full)[roomy];

            all_but(roomy).into_iter().for_each(|id| plane.node(id).disk.set_full(true));
            sleep(7 * SECOND).await;
            plane.assert_still_leads(roomy, term + 1).await;

            sleep(DEADLINE).await;
            plane.assert_still_leads(roomy, term + 1).await;
        });
    }
}

/// The leader notices that a shared disk is full before the others have reported that.
#[test]
fn leadership_stays_when_all_disks_fill_up() {
    run(calm_plan(), async |plane| {
        let leader = plane.leader().await;
        let term = plane.status(leader).await.term;
        sleep(3 * SECOND).await;

        plane.node(leader).disk.set_full(true);
        sleep(SECOND).await;
        all_but(leader).into_iter().for_each(|id| plane.node(id).disk.set_full(true));

        sleep(DEADLINE).await;
        plane.assert_still_leads(leader, term).await;
    });
}

/// One follower is full, and the links of the other one drop large packets. No other leader would do better.
#[test]
fn a_full_follower_does_not_make_the_leader_blame_its_links() {
    run(calm_plan(), async |plane| {
        let leader = plane.leader().await;
        let term = plane.status(leader).await.term;
        let followers = all_but(leader);

        plane.node(followers[0]).disk.set_full(true);
        sleep(5 * SECOND).await;
        plane.write(leader).await;

        let wrong_mtu = LinkLimits { delay: Duration::ZERO, bits_per_second: None, packet_bytes_max: Some(8_000) };
        limit_links(&plane.sim, &plane.node(followers[1]), wrong_mtu);
        write_and_read(&plane.sim, &plane.node(leader), 100_000).await;
        sleep(10 * SECOND).await;
        plane.assert_still_leads(leader, term).await;
    });
}

/// While the disks of both followers are stalled, no write finishes, but everything else works: the leader is still
/// followed, reads are confirmed, and no replica starts an election. Heartbeats do not wait for disks.
#[test]
fn followers_with_stalled_disks_still_follow() {
    const STALL: Duration = Duration::from_millis(4_500);

    run(calm_plan(), async |plane| {
        let leader = plane.leader().await;
        let term = plane.status(leader).await.term;
        plane.write(leader).await;
        plane.assert_same_state().await;

        for id in all_but(leader) {
            plane.slow_down(id, STALL);
        }
        let begun = now();
        let writing = plane.write(leader);

        while now() < begun + 4 * SECOND {
            for id in IDS {
                let (host, replica) = plane.replica(id);
                let reading = async move { replica.read(Consistency::Linearizable, 2 * SECOND).await.map(drop) };
                assert_eq!(run_on(&host, reading).await, Some(Ok(())), "replica {id}");
            }
            sleep(Duration::from_millis(20)).await;
        }
        assert!(now() < begun + STALL, "a read has waited for the disks");

        for id in all_but(leader) {
            plane.speed_up(id);
        }
        assert!(writing.await >= STALL, "the write ended before a follower had stored it");
        assert_eq!(plane.status(leader).await.term, term);
    });
}

/// A stalled disk stops the leader, with the reason, and writes through the others continue.
#[test]
fn a_stalled_disk_stops_its_leader() {
    run(Plan { disk_stalled: 4 * SECOND, ..calm_plan() }, async |plane| {
        let stalled = plane.leader().await;
        let others = all_but(stalled);
        let (host, replica) = plane.replica(stalled);

        plane.slow_down(stalled, 3_600 * SECOND);
        let longest = plane.write_for(&others, 4 * SECOND).await;
        assert!(longest < 3 * SECOND, "{longest:?}");
        assert_ne!(plane.leader().await, stalled);

        let has_stopped = async || plane.node(stalled).has_failed().then_some(()).ok_or_else(|| "it runs".to_owned());
        let stopped = plane.sim.within("a stalled replica stops", DEADLINE, has_stopped).await;
        assert!(stopped.is_some(), "{:?}", plane.sim.checker.violation());
        let why = run_on(&host, async move { replica.wait_for_stop().await }).await.expect("the host runs");
        assert!(matches!(why, StopReason::DiskStalled(_)), "{why}");

        plane.node(stalled).crash(CrashKind::Process, &plane.sim);
        plane.write_for(&others, SECOND / 2).await;
    });
}
