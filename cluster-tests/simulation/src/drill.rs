//! Drills: simulations that repeat one fault on three replicas and measure its cost. The random simulations show that
//! nothing forbidden happens under any fault; drills show how fast the control plane recovers.
//!
//! *Cluster time* is the clock that leaders stamp on log entries. *Real time* here is the simulation's own virtual
//! time, which no fault of a clock affects.

use std::sync::Arc;
use std::time::Duration;

use quilt_proto::{Key, Op, ReplicaId, Txn};
use quilt_raft_simulated::Consistency;
use quilt_raft_simulated::model::{World, now_ns, sleep};

use crate::checker::{Checker, Violation};
use crate::disk::CrashKind;
use crate::node::{Node, run_on};
use crate::observation::{Observation, Write};
use crate::plan::Plan;
use crate::world::{CLUSTER, Simulation, status};

/// Wall clocks are set back by this much. Cluster time catches up with a wall clock that is ahead of it, which would
/// hide that cluster time fell behind real time during a change of leader.
const WALL_BEHIND_MS: i64 = 60_000;
/// A write that takes longer has failed.
const WRITTEN_WITHIN: Duration = Duration::from_secs(30);

/// What a drill measured.
#[derive(Clone, Debug, Default)]
pub struct Cost {
    /// Leaders elected during the drill.
    pub elections: u64,
    /// How long each write took, from the leader's death if it had died.
    pub writes_ms: Vec<u64>,
    /// How long each read took, from the leader's death.
    pub reads_ms: Vec<u64>,
    /// Real time and cluster time that passed.
    pub passed_ms: (u64, u64),
    /// The revision up to which history was removed.
    pub floor: u64,
    pub violation: Option<Violation>,
}

impl Cost {
    #[must_use]
    pub fn median_ms(&self) -> Option<u64> {
        let mut sorted = self.writes_ms.clone();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied()
    }
}

fn now_ms() -> u64 {
    now_ns() / 1_000_000
}

struct Drill {
    sim: Arc<Simulation>,
    cost: Cost,
}

impl Drill {
    /// Writes through a replica, and waits until the outcome is known.
    async fn write(&mut self, node: &Node, since_ms: u64) -> Option<()> {
        let (host, replica) = node.replica()?;
        let key = Key::new(CLUSTER, "", "things", "last", "word").expect("a valid key");
        let writing = async move { replica.propose(Txn::new(vec![], vec![Op::delete(&key)]), WRITTEN_WITHIN).await };
        let written = run_on(&host, writing).await;

        if !matches!(written, Some(Ok(_))) {
            self.sim.checker.fail("writes go on", format!("{written:?}"));
            return None;
        }

        self.cost.writes_ms.push(now_ms() - since_ms);
        Some(())
    }

    /// Writes one key, so that there is history to compact. The other writes of drills delete an absent key, which
    /// changes nothing.
    async fn make_history(&self) -> Option<()> {
        let (host, replica) = self.leader().await.replica()?;
        let key = Key::new(CLUSTER, "", "things", "first", "word").expect("a valid key");
        let writes = &[Write { key: key.bytes().clone(), value: Some("v".into()), expected: None }];
        self.sim.checker.observe(&Observation::Requested { request: 0, writes });

        let txn = Txn::new(vec![], vec![Op::put(&key, "v")]);
        run_on(&host, async move { replica.propose(txn, WRITTEN_WITHIN).await }).await?.ok().map(drop)
    }

    /// Starts a linearizable read on a replica. The future returns the time at which the read succeeded.
    fn read(&self, node: &Node) -> Option<impl Future<Output = Option<u64>> + use<>> {
        let (host, replica) = node.replica()?;
        let reading = host
            .spawn(async move { replica.read(Consistency::Linearizable, WRITTEN_WITHIN).await.ok().map(|_| now_ms()) });

        let checker = Arc::clone(&self.sim.checker);
        Some(async move {
            let read_at = reading.await.ok().flatten();
            if read_at.is_none() {
                checker.fail("reads go on", "a read has failed");
            }
            read_at
        })
    }

    async fn leader(&self) -> Arc<Node> {
        loop {
            if let Some(leader) = self.sim.leader() {
                return leader;
            }
            sleep(Duration::from_millis(1)).await;
        }
    }

    async fn cluster_ms(&self) -> Option<u64> {
        let (host, replica) = self.leader().await.replica()?;
        Some(status(&host, &replica).await.ok()?.cluster_time_ms)
    }
}

/// Starts three replicas on a calm network and runs `what` on them.
fn drill(seed: u64, what: impl AsyncFnOnce(&mut Drill) -> Option<()>) -> Cost {
    let plan = Plan::calm(seed, 3);
    let checker = Arc::new(Checker::new(None));
    let mut world = World::new(seed);
    let sim = Simulation::new(seed, plan, None, Arc::clone(&checker));
    let mut drill = Drill { sim: Arc::clone(&sim), cost: Cost::default() };

    world.run(async {
        sim.start_cluster().await?;
        sim.nodes().iter().filter_map(|node| node.host()).for_each(|host| host.set_wall_offset_ms(-WALL_BEHIND_MS));
        let first = drill.leader().await;
        drill.write(&first, now_ms()).await?;
        drill.cost.writes_ms.clear();

        let began = now_ms();
        let cluster = drill.cluster_ms().await?;
        let elections = checker.tally().elections;

        what(&mut drill).await?;

        drill.cost.elections = checker.tally().elections - elections;
        let (host, replica) = drill.leader().await.replica()?;
        drill.cost.floor = status(&host, &replica).await.ok()?.history.floor;
        drill.cost.passed_ms = (now_ms() - began, drill.cluster_ms().await? - cluster);
        Some(())
    });

    checker.close();
    sim.end();
    Cost { violation: checker.violation(), ..drill.cost }
}

/// Kills the leader's process `times` times, each time after `idle` without a write, and restarts it.
#[must_use]
pub fn leaders_die(seed: u64, times: u32, idle: Duration) -> Cost {
    drill(seed, async |drill| {
        drill.make_history().await?;
        for _ in 0..times {
            sleep(idle).await;
            let leader = drill.leader().await;
            let other = drill.sim.nodes().into_iter().find(|node| node.id != leader.id)?;

            let died = now_ms();
            leader.crash(CrashKind::Process, &drill.sim);
            drill.write(&other, died).await?;
            leader.start(&drill.sim);
            leader.host()?.set_wall_offset_ms(-WALL_BEHIND_MS);
        }
        Some(())
    })
}

/// Kills the leader's process `times` times, just after a write that one follower has missed: alternately the follower
/// with the lower and with the higher id. That follower then reads and writes.
#[must_use]
pub fn leaders_die_ahead_of_a_follower(seed: u64, times: usize) -> Cost {
    drill(seed, async |drill| {
        for time in 0..times {
            sleep(Duration::from_secs(2)).await;
            let leader = drill.leader().await;
            let behind = drill.sim.nodes().into_iter().filter(|node| node.id != leader.id).nth(time % 2)?;
            drill.sim.net.cut(leader.id, behind.id);
            drill.write(&leader, now_ms()).await?;
            drill.cost.writes_ms.pop();

            let died = now_ms();
            leader.crash(CrashKind::Process, &drill.sim);
            // The connection is reset before the write's log entry arrives, so the follower misses the entry.
            sleep(Duration::from_millis(1)).await;
            drill.sim.net.heal_all();

            let reading = drill.read(&behind)?;
            drill.write(&behind, died).await?;
            drill.cost.reads_ms.push(reading.await? - died);

            leader.start(&drill.sim);
            leader.host()?.set_wall_offset_ms(-WALL_BEHIND_MS);
        }
        Some(())
    })
}

/// What happens to a leader while one of its followers is loading its indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    Dies,
    /// Its process dies just after a write that only the loading follower has.
    DiesAheadOfTheLoaded,
    /// Its process dies while the other follower is loading too.
    DiesWhileAllLoad,
    /// Its host stands still, so no connection is reset.
    FallsSilent,
    /// It transfers leadership to a voter of its own choice.
    HandsOver,
    /// An operator transfers leadership to the loading follower.
    HandsOverToTheLoading,
}

/// Lets the leader be lost `times` times while a restarted follower is loading its indexes: alternately the follower
/// with the lower and with the higher id. Also returns how often a loading replica leads one second later.
#[must_use]
pub fn leaders_are_lost_during_loading(seed: u64, times: usize, loss: Loss) -> (Cost, usize) {
    let mut loading_leaders = 0;
    let cost = drill(seed, async |drill| {
        for time in 0..times {
            let leader = drill.leader().await;
            let mut followers = drill.sim.nodes();
            followers.retain(|node| node.id != leader.id);
            followers.rotate_left(time % 2);
            let [restarted, other] = followers.as_slice() else { return None };

            let _loading = restarted.loading.begin();
            let _other_loading = (loss == Loss::DiesWhileAllLoad).then(|| other.loading.begin());
            restarted.crash(CrashKind::Process, &drill.sim);
            restarted.start(&drill.sim);
            sleep(Duration::from_secs(4)).await;

            if loss == Loss::DiesAheadOfTheLoaded {
                drill.sim.net.cut(leader.id, other.id);
                drill.write(&leader, now_ms()).await?;
                drill.cost.writes_ms.pop();
            }

            let lost = now_ms();
            let (host, replica) = leader.replica()?;
            match loss {
                Loss::Dies | Loss::DiesAheadOfTheLoaded | Loss::DiesWhileAllLoad => {
                    leader.crash(CrashKind::Process, &drill.sim);
                }
                Loss::FallsSilent => host.pause(),
                Loss::HandsOver | Loss::HandsOverToTheLoading => {
                    let to = (loss == Loss::HandsOverToTheLoading).then_some(ReplicaId(restarted.id));
                    run_on(&host, async move { replica.admin().transfer_leadership(to).await }).await?.ok()?;
                }
            }
            sleep(Duration::from_millis(1)).await;
            drill.sim.net.heal_all();
            drill.write(other, lost).await?;

            sleep(Duration::from_millis((lost + 1_000).saturating_sub(now_ms()))).await;
            loading_leaders += followers.iter().filter(|node| node.leads() && node.loading.is_loading()).count();

            if loss == Loss::FallsSilent {
                host.resume();
            }
            leader.start(&drill.sim);
            sleep(Duration::from_secs(2)).await;
        }
        Some(())
    });

    (cost, loading_leaders)
}

/// Removes the leader while the messages between its followers are held up for `delay`. So the next leader is elected,
/// and is asked for the removal, before it has heard from the other follower.
#[must_use]
pub fn leader_is_removed(seed: u64, delay: Duration) -> Cost {
    drill(seed, async |drill| {
        sleep(Duration::from_secs(2)).await;
        let leader = drill.leader().await;
        let mut followers = drill.sim.nodes();
        followers.retain(|node| node.id != leader.id);
        let [first, second] = followers.as_slice() else { return None };

        drill.sim.net.cut(first.id, second.id);
        drill.sim.net.cut(second.id, first.id);
        let (host, replica) = leader.replica()?;
        let id = ReplicaId(leader.id);
        let removing = host.spawn(async move { replica.admin().remove(id).await });
        sleep(delay).await;
        drill.sim.net.heal_all();

        let removed = removing.await;
        if !matches!(removed, Ok(Ok(()))) {
            drill.sim.checker.fail("a leader can be removed", format!("{removed:?}"));
            return None;
        }
        drill.write(first, now_ms()).await
    })
}

/// Resets all connections of each replica in turn, `times` times with `pause` in between, and then writes through it.
#[must_use]
pub fn connections_are_reset(seed: u64, times: usize, pause: Duration) -> Cost {
    drill(seed, async |drill| {
        for node in drill.sim.nodes() {
            for _ in 0..times {
                drill.sim.net.reset(&node.host()?);
                sleep(pause).await;
            }
            drill.write(&node, now_ms()).await?;
            sleep(Duration::from_secs(1)).await;
        }
        Some(())
    })
}

/// Makes all replicas' threads wait for a CPU, up to `most` each time, and writes through each replica in turn
/// once a second.
#[must_use]
pub fn hosts_starve(seed: u64, most: Duration, lasts: Duration) -> Cost {
    drill(seed, async |drill| {
        let nodes = drill.sim.nodes();
        nodes.iter().filter_map(|node| node.host()).for_each(|host| host.starve(most));

        let end = now_ns() + u64::try_from(lasts.as_nanos()).ok()?;
        for node in nodes.iter().cycle() {
            if now_ns() >= end {
                break;
            }
            drill.write(node, now_ms()).await?;
            sleep(Duration::from_secs(1)).await;
        }

        nodes.iter().filter_map(|node| node.host()).for_each(|host| host.starve(Duration::ZERO));
        Some(())
    })
}
