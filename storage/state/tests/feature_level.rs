//! The *feature level*, the version of commands and formats that the replicas use, is part of the state: log entries
//! raise it, nothing lowers it, and it is there after a restart. Entries that only a later release can apply stop the
//! state machine before it writes anything.

use std::sync::Arc;

use prost::Message;
use quilt_proto::state::{MachineState, command};
use quilt_proto::{Command, Compare, Entry, FeatureLevel, Key, Op, Put, Revision, Txn};
use quilt_state::{
    ApplyError, EpochOptions, Family, Input, Machine, MemoryStore, Payload, Position, Store, feature, new_epoch, row,
};

fn input(index: u64, commands: Vec<Command>) -> Input {
    let entry = Entry { at_ms: index, wall_ms: 0, commands };
    Input { position: Position { index, term: 1, leader: 1 }, payload: Payload::Entry(entry) }
}

fn raise(level: u32) -> Command {
    let level = FeatureLevel { level, release: format!("release {level}") };
    Command { kind: Some(command::Kind::RaiseFeatureLevel(level)) }
}

fn put() -> Command {
    let key = Key::new("c", "", "things", "ns", "a").expect("valid");
    Txn::new(vec![], vec![Op::put(&key, "{}")]).into()
}

/// Data of a release without levels has level 0. A raised level is still there when the state is opened again, and
/// after it is restored as from a backup.
#[test]
fn the_level_is_part_of_the_state() {
    let store = Arc::new(MemoryStore::new());
    let mut machine = Machine::open(Arc::clone(&store)).expect("opens");
    machine.apply(&[input(1, vec![put()])]).expect("applies");

    let stored = || store.get(Family::Meta, row::MACHINE).expect("readable").expect("present");
    let decoded = MachineState::decode(stored()).expect("a machine's row");
    assert_eq!(decoded.feature_level, None, "at level 0 the row is the same as in the first release");
    assert_eq!(Machine::open(Arc::clone(&store)).expect("opens").feature_level().level, 0);

    machine.apply(&[input(2, vec![raise(1), raise(0), put()])]).expect("applies");
    let raised = FeatureLevel { level: 1, release: "release 1".into() };
    assert_eq!(machine.feature_level(), &raised);
    assert_eq!(machine.horizon().feature_level, 1);
    assert_eq!(Machine::open(Arc::clone(&store)).expect("opens").feature_level(), &raised);

    let options = EpochOptions {
        revision: Revision::new(100),
        position: Position { index: 9, term: 2, leader: 0 },
        membership: "members".into(),
        forget: &|_| false,
    };
    new_epoch(&*store, &options).expect("a new epoch");
    assert_eq!(Machine::open(store).expect("opens").feature_level(), &raised);
}

/// A command of a later release, or a level that only a later release supports, stops the machine. The error says what
/// to do, and nothing of the batch is written.
#[test]
fn entries_of_a_later_release_stop_the_machine() {
    // Field 15 of a command: a kind that this release does not know.
    let unknown = Command::decode(&[0x7a, 0x00][..]).expect("unknown fields are ignored");
    for (commands, texts) in [
        (vec![put(), unknown], ["log entry 2 has a command that this release does not know", "start the newer quiltd"]),
        (vec![put(), raise(feature::SUPPORTED + 1)], ["the control plane is at feature level 5", "or later"]),
    ] {
        let store = Arc::new(MemoryStore::new());
        let mut machine = Machine::open(Arc::clone(&store)).expect("opens");
        machine.apply(&[input(1, vec![])]).expect("applies");
        let before = store.dump();

        let error = machine.apply(&[input(2, commands)]).expect_err("from a later release");

        assert!(matches!(error, ApplyError::UnknownCommand { .. } | ApplyError::Unsupported(_)), "{error:?}");
        let text = error.to_string();
        assert!(texts.iter().all(|part| text.contains(part)), "{text}");
        assert_eq!(store.dump(), before);
    }
}

/// From level 4 on, a compare of a value holds after the put that it names, even in the same entry, and until the key gets
/// another value.
#[test]
fn values_are_compared_from_level_4_on() {
    let key = Key::new("c", "", "things", "ns", "a").expect("valid");
    let put =
        |value: &'static str| Put { key: key.bytes().clone(), value: value.into(), splice_at: 2, ..Put::default() };
    let write = |op: Op| Command::from(Txn::new(vec![], vec![op]));
    let created = || write(put("[,1]").into());

    for (level, before, holds) in [
        (4, vec![created()], true),
        (3, vec![created()], false),
        (4, vec![], false),
        (4, vec![write(put("[,2]").into())], false),
        (4, vec![created(), write(put("[,1]x").into())], false),
        (4, vec![created(), write(Op::delete(&key))], false),
    ] {
        let mut machine = Machine::open(Arc::new(MemoryStore::new())).expect("opens");
        machine.apply(&[input(1, vec![raise(level)])]).expect("applies");
        let dependent = Txn::new(vec![Compare::written_by(&put("[,1]"))], vec![put("[,3]").into()]);
        let commands = before.iter().cloned().chain([dependent.into()]).collect();

        let applied = machine.apply(&[input(2, commands)]).expect("applies");

        assert_eq!(applied.events.len(), before.len() + usize::from(holds), "at level {level} after {before:?}");
    }
}
