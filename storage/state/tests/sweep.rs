//! Tests how a dropped (deleted) cluster is swept, which removes its rows, and then forgotten, after which only its id
//! is left. The cursors that a replica keeps in memory from earlier sweeps must not change any result.

use std::sync::Arc;

use quilt_proto::state::{Compact, DropCluster, Expire, ForgetClusters, Sweep, command};
use quilt_proto::{Command, Entry, FeatureLevel, Key, Op, Put, Txn};
use quilt_state::{Family, Input, Machine, MemoryStore, Payload, Position, SweepCursors, row};

/// Two replicas. The second restarts before each entry.
struct Replicas {
    stores: [Arc<MemoryStore>; 2],
    running: Machine<MemoryStore>,
    index: u64,
    now_ms: u64,
}

impl Replicas {
    fn new() -> Self {
        let stores = [Arc::new(MemoryStore::new()), Arc::new(MemoryStore::new())];
        Self { running: Machine::open(Arc::clone(&stores[0])).expect("opens"), stores, index: 0, now_ms: 1 }
    }

    fn apply(&mut self, kind: command::Kind) {
        self.index += 1;
        let entry = Entry { at_ms: self.now_ms, wall_ms: 1, commands: vec![Command { kind: Some(kind) }] };
        let position = Position { index: self.index, term: 1, leader: 1 };
        let inputs = [Input { position, payload: Payload::Entry(entry) }];

        self.running.apply(&inputs).expect("applies");
        Machine::open(Arc::clone(&self.stores[1])).expect("opens").apply(&inputs).expect("applies");
        assert_eq!(self.stores[0].dump(), self.stores[1].dump(), "after entry {}", self.index);
    }

    fn has_rows(&self) -> bool {
        let dump = self.stores[0].dump();
        [Family::Versions, Family::Changes].iter().filter_map(|family| dump.get(family)).any(|rows| !rows.is_empty())
    }
}

#[test]
fn keys_expire_during_a_sweep() {
    for (sweeps_before, is_compacted) in (0..8).flat_map(|sweeps| [(sweeps, false), (sweeps, true)]) {
        let mut replicas = Replicas::new();
        for name in ["a", "a", "a", "b", "c", "c", "d"] {
            let key = Key::new("gone", "", "things", "", name).expect("valid").bytes().clone();
            let value = r#"{"metadata":{"resourceVersion":""}}"#.into();
            let put = Put { key, value, splice_at: 32, ttl_ms: 1_000, ..Put::default() };
            replicas.apply(command::Kind::Txn(Txn::new(vec![], vec![put.into()])));
        }
        if is_compacted {
            replicas.apply(command::Kind::Compact(Compact { cluster: "gone".into(), floor: 2, limit: 100 }));
        }
        replicas.apply(command::Kind::DropCluster(DropCluster { cluster: "gone".into() }));
        assert!(replicas.has_rows());

        let mut leader = SweepCursors::default();
        let dropped = replicas.running.horizon().dropped;
        for sweep in 0..100 {
            let limit = leader.next_limit(&*replicas.stores[0], &dropped, 1).expect("readable");
            if limit == 0 {
                break;
            }
            replicas.apply(command::Kind::Sweep(Sweep { limit }));
            if sweep == sweeps_before {
                // All keys have expired by then.
                replicas.now_ms += 10_000;
                replicas.apply(command::Kind::Expire(Expire { limit: 100 }));
            }
        }

        assert!(!replicas.has_rows(), "keys have expired after sweep {sweeps_before}");
    }
}

fn write() -> command::Kind {
    let key = Key::new("gone", "", "things", "", "a").expect("valid");
    command::Kind::Txn(Txn::new(vec![], vec![Op::put(&key, "{}")]))
}

fn compact() -> command::Kind {
    command::Kind::Compact(Compact { cluster: "gone".into(), floor: 1, limit: 100 })
}

fn forget() -> command::Kind {
    command::Kind::ForgetClusters(ForgetClusters { clusters: vec!["gone".into()] })
}

/// Returns replicas at a feature level (version of commands and formats), with a dropped cluster that has rows and a
/// floor (a recorded oldest readable revision).
fn drop_at_level(level: u32) -> Replicas {
    let mut replicas = Replicas::new();
    replicas.apply(command::Kind::RaiseFeatureLevel(FeatureLevel { level, release: String::new() }));
    replicas.apply(write());
    replicas.apply(compact());
    replicas.apply(command::Kind::DropCluster(DropCluster { cluster: "gone".into() }));
    replicas
}

#[test]
fn only_a_swept_cluster_is_forgotten_and_only_from_level_4() {
    for (level, marks) in [(3, 1), (4, 0)] {
        let mut replicas = drop_at_level(level);
        replicas.apply(forget());
        assert_eq!(replicas.running.horizon().dropped.len(), 1, "it has rows");

        replicas.apply(command::Kind::Sweep(Sweep { limit: 100 }));
        replicas.apply(forget());
        assert_eq!(replicas.running.horizon().dropped.len(), marks, "level {level}");
        assert_eq!(replicas.running.horizon().floors.len(), marks, "level {level}");
    }
}

#[test]
fn late_commands_do_not_revive_a_forgotten_cluster() {
    let mut replicas = drop_at_level(4);
    for kind in [command::Kind::Sweep(Sweep { limit: 100 }), forget(), write(), compact()] {
        replicas.apply(kind);
    }

    assert!(!replicas.has_rows());
    let left: Vec<_> = replicas.stores[0].dump()[&Family::Meta].keys().map(|key| key.to_vec()).collect();
    assert_eq!(left, [row::MACHINE, &row::swept("gone")]);
}

#[test]
fn the_leader_keeps_no_cursors_of_forgotten_clusters() {
    let mut replicas = drop_at_level(4);
    let mut cursors = SweepCursors::default();
    for kind in [command::Kind::Sweep(Sweep { limit: 100 }), forget()] {
        replicas.apply(kind);
        cursors.next_limit(&*replicas.stores[0], &replicas.running.horizon().dropped, 1).expect("readable");
    }
    assert_eq!(cursors, SweepCursors::default());
}
