//! Tests that a *meter*, which counts what each tenant stores, knows exactly the stored versions of all records. It
//! learns of existing versions from a scan of the state, and of new ones when log entries are applied; the two may
//! interleave in any order.

use std::collections::BTreeMap;

use quilt_proto::Op;
use quilt_proto::state::{Compact, DropCluster, Expire, Put, Sweep};
use quilt_state::{Input, Machine, MemoryStore, Payload, Position};
use quilt_test_support::Rng;

use super::*;

/// The revision at which each version was replaced, keyed by the version's key and revision.
type Versions = BTreeMap<(Key, u64), Option<Revision>>;

#[derive(Default)]
struct Recorder(Mutex<Versions>);

impl Meter for Recorder {
    fn reset(&self) {
        self.0.lock().clear();
    }

    fn count(&self, key: &Key, record: &Record, replaced_at: Option<Revision>) {
        assert_eq!(self.0.lock().insert((key.clone(), record.mod_revision), replaced_at), None, "counted twice");
    }

    fn finish_count(&self) {}

    fn apply(&self, event: &Event) {
        if let Some(previous) = &event.previous {
            let known = self.0.lock().insert((event.key.clone(), previous.mod_revision), Some(event.revision));
            assert_eq!(known, Some(None), "the previous version was not known as the latest one");
        }
        if let Some(record) = &event.record {
            self.count(&event.key, record, None);
        }
    }

    fn compact(&self, cluster: &str, floor: Revision) {
        self.0.lock().retain(|(key, _), replaced| key.cluster() != cluster || replaced.is_none_or(|at| at > floor));
    }

    fn drop_cluster(&self, cluster: &str) {
        self.0.lock().retain(|(key, _), _| key.cluster() != cluster);
    }

    fn admit(&self, _: &Txn, _: &dyn Fn(&Key) -> Option<Record>) -> Result<Option<Reservation>, OverBudget> {
        Ok(None)
    }

    fn clusters_short_of_room(&self) -> Vec<String> {
        Vec::new()
    }
}

fn any_command(rng: &mut Rng, newest: Revision) -> command::Kind {
    let cluster = *rng.one(&["", "a", "ab", "b"]);
    let key = Key::new(cluster, "", "things", "", ["x", "xy", "z"][rng.index(3)]).expect("a key");
    let write = |op| command::Kind::Txn(Txn::new(Vec::new(), vec![op]));
    match rng.below(100) {
        0 => command::Kind::DropCluster(DropCluster { cluster: cluster.into() }),
        1..5 => command::Kind::Sweep(Sweep { limit: 3 }),
        5..15 => command::Kind::Expire(Expire { limit: 2 }),
        15..25 => {
            command::Kind::Compact(Compact { cluster: cluster.into(), floor: rng.below(newest.get() + 2), limit: 3 })
        }
        25..45 => write(Op::delete(&key)),
        _ => write(Op::from(Put {
            key: key.bytes().clone(),
            value: "v".into(),
            ttl_ms: rng.below(3) * 5,
            ..Put::default()
        })),
    }
}

#[test]
fn what_a_meter_keeps_equals_a_recount() {
    for seed in 0..100 {
        let mut rng = Rng::new(seed);
        let store = Arc::new(MemoryStore::new());
        let mut machine = Machine::open(Arc::clone(&store)).expect("opens");
        let metering = Metering::new();
        let kept = Arc::new(Recorder::default());
        metering.get_or_create(|| Arc::<Recorder>::clone(&kept));

        let mut compared = 0;
        for index in 1..300 {
            let newest = machine.horizon().revision;
            let commands =
                (0..rng.between(1, 3)).map(|_| quilt_proto::Command { kind: Some(any_command(&mut rng, newest)) });
            let entry = Entry { at_ms: index, wall_ms: 0, commands: commands.collect() };
            let input =
                Input { position: Position { index, term: 1, leader: 1 }, payload: Payload::Entry(entry.clone()) };

            let events = machine.apply(&[input]).expect("applies").events;
            let horizon = machine.horizon();
            metering.changing().applied([&entry].into_iter(), &events, &horizon);

            // Sometimes discard all counts and restart the scan, as happens after a snapshot or a restart.
            if rng.percent(3) {
                metering.changing().replaced();
            }

            let mut progress = metering.progress.lock();
            count_page(&*store, &horizon, &*kept, &mut progress, 1 + rng.index(200)).expect("reads");
            if matches!(*progress, Progress::Done) {
                let recount = Recorder::default();
                count_page(&*store, &horizon, &recount, &mut Progress::After(Vec::new()), usize::MAX).expect("reads");
                assert_eq!(*kept.0.lock(), recount.0.into_inner(), "seed {seed}, entry {index}");
                compared += 1;
            }
        }

        assert!(compared > 0, "seed {seed}: the scan never ended");
    }
}
