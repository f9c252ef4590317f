//! Tests what a leader accepts and what a follower takes, for given measurements of their disks.

use quilt_proto::{Compare, Key, Op, Revision};

use super::*;

const MIB: u64 = 1 << 20;

fn disk_with(free_mib: u64, need: Need) -> Space {
    let space = Space::default();
    space.measure(free_mib * MIB, 8_000 * MIB, DISK_RESERVE_BYTES);
    space.note_need(need);
    space
}

/// The measurement that a peer gets from a replica.
fn read_report(space: &Space) -> Measurement {
    let (code, spare_bytes) = space.report();
    Measurement { room: Room::from_code(code).expect("a known code"), spare_bytes }
}

fn creation() -> Txn {
    let key = Key::new("c", "", "things", "", "x").expect("valid");
    Txn::new(vec![Compare::absent(&key)], vec![Op::put(&key, "v")])
}

#[test]
fn a_cluster_can_be_deleted_on_a_full_disk() {
    let space = Space::default();
    space.set(Room::Out);

    let admits = |cluster: &str, deleted: &[&str]| {
        let key = |name: &str| Key::new(cluster, "quilt.sh", "records", "", name).expect("valid");
        let ops = deleted.iter().map(|name| Op::delete(&key(name))).chain([Op::put(&key("mark"), "{}")]);
        space.admits(&Txn::new(vec![], ops.collect())).is_ok()
    };

    assert!(admits("", &["entry", "name"]));
    assert!(!admits("", &["entry"]));
    assert!(!admits("c", &["entry", "name"]));
}

/// The room survives a round trip between replicas; a missing or newer value is not taken for a full disk.
#[test]
fn room_round_trips() {
    for room in [Room::Enough, Room::Low, Room::Out] {
        assert_eq!(Room::from_code(room.code()), Some(room));
    }
    assert_eq!([0, 9].map(Room::from_code), [None, None]);
}

/// A limit on writes lifts only when more space is free than when the limit took effect.
#[test]
fn limits_do_not_flap() {
    use Room::{Enough, Low, Out};

    let levels = [110, 99, 100, 105, 106, 75, 74, 78, 79, 80, 105, 106, 74];
    let mut room = Enough;
    let seen: Vec<Room> = levels
        .into_iter()
        .map(|free| {
            room = classify(room, free, 100);
            room
        })
        .collect();
    assert_eq!(seen, [Enough, Low, Low, Low, Enough, Low, Out, Out, Low, Low, Low, Enough, Out]);
}

/// Deletions are always accepted, updates while there is some room, and new objects only with enough.
#[test]
fn deletions_are_always_accepted() {
    let key = Key::new("c", "", "things", "", "x").expect("valid");
    let delete = Txn::new(vec![], vec![Op::delete(&key)]);
    let update = Txn::new(vec![Compare::at(&key, Revision::new(7))], vec![Op::put(&key, "v")]);
    let create = Txn::new(vec![Compare::absent(&key)], vec![Op::put(&key, "v")]);
    let blind = Txn::new(vec![], vec![Op::put(&key, "v")]);
    let space = Space::default();

    let expected =
        [(Room::Enough, [true; 4]), (Room::Low, [true, true, false, false]), (Room::Out, [true, false, false, false])];
    for (room, accepted) in expected {
        space.set(room);
        assert_eq!([&delete, &update, &create, &blind].map(|txn| space.admits(txn).is_ok()), accepted);
        assert_eq!(space.admits(&Txn { uses_reserve: true, ..create.clone() }), Ok(()));
    }
}

/// However fast large objects are created or changed, half of a small disk stays free for flushes and compactions.
/// This holds for the leader's own disk, and for that of a follower, whose reports are two seconds old. Small
/// updates are accepted throughout.
#[test]
fn fast_writes_stop_in_time() {
    const TOTAL: u64 = 200 << 20;
    let key = Key::new("c", "", "things", "", "x").expect("valid");
    let write = |compare, bytes| Txn::new(vec![compare], vec![Op::put(&key, vec![0; bytes])]);
    for (compare, is_follower) in [Compare::absent(&key), Compare::exists(&key)]
        .into_iter()
        .flat_map(|compare| [(compare.clone(), false), (compare, true)])
    {
        let leader = Space::default();
        let follower = Space::default();
        let large = write(compare, 240 << 10);
        let mut free = vec![TOTAL; 3];

        for second in 0..60 {
            if is_follower {
                follower.measure(free[second], TOTAL, DISK_RESERVE_BYTES);
                leader.note_others(std::iter::once(read_report(&follower)));
            } else {
                leader.measure(free[second + 2], TOTAL, DISK_RESERVE_BYTES);
            }
            leader.begin_interval();
            let accepted = (0..1_000).filter(|_| leader.admits(&large).is_ok()).count() as u64;
            free.push(free[second + 2].saturating_sub(accepted * COPIES * (240 << 10)));
        }

        let left = *free.last().expect("measured");
        assert!((TOTAL / 2 - 1..TOTAL / 3 * 2).contains(&left), "{} MiB are left", left >> 20);
        assert_eq!(leader.admits(&large), Err(DISK_RESERVE));
        assert_eq!(leader.admits(&write(Compare::exists(&key), 4 << 10)), Ok(()));
    }
}

#[test]
fn only_a_follower_that_is_needed_limits_the_leader() {
    for free_mib in [0, 600, 900] {
        for (need, is_refused) in [(Need::Dispensable, false), (Need::Needed, true)] {
            let follower = disk_with(free_mib, need);
            let leader = disk_with(7_000, Need::Needed);
            leader.note_others(std::iter::once(read_report(&follower)));

            assert_eq!(leader.admits(&creation()).is_err(), is_refused, "{need:?} with {free_mib} MiB");
            assert_eq!(leader.is_short(), is_refused);
            assert_eq!(read_report(&follower).room, follower.room(), "its alarm stays");
        }
    }
}

/// Release 0.5.0 knows the codes 1 to 3, and lets every voter that sends one of them limit the writes.
#[test]
fn an_earlier_leader_ignores_only_a_replica_that_is_aside() {
    let disks = [(600, Need::Dispensable), (600, Need::Needed), (900, Need::Dispensable), (7_000, Need::Dispensable)];
    assert_eq!(disks.map(|(free_mib, need)| disk_with(free_mib, need).report().0), [4, 3, 2, 1]);
}

#[test]
fn a_dispensable_leader_accepts_writes_down_to_its_floor() {
    let admits = |free_mib| disk_with(free_mib, Need::Dispensable).admits(&creation()).is_ok();
    assert_eq!([900, 600, 65, 64, 0].map(admits), [true, true, true, false, false]);
}

#[test]
fn a_follower_takes_what_it_can_hold() {
    use Entries::{Backlog, Newest};
    use Need::{Dispensable, Needed};

    for (free_mib, need, entries, takes) in [
        (7_000, Dispensable, Backlog, true),
        (900, Dispensable, Newest, true),
        (600, Dispensable, Newest, false),
        (600, Needed, Backlog, true),
        (65, Needed, Backlog, false),
        (0, Needed, Newest, true),
    ] {
        let follower = disk_with(free_mib, need);
        assert_eq!(follower.takes_entries(MIB, entries), takes, "{entries:?} for {need:?} with {free_mib} MiB");
        assert_eq!(follower.is_aside(), !takes);
    }
}

/// However fast the entries come, the floor stays free.
#[test]
fn a_flood_of_entries_leaves_the_floor() {
    for (need, entries) in [(Need::Dispensable, Entries::Newest), (Need::Needed, Entries::Backlog)] {
        let follower = disk_with(2_000, need);
        let mut free = 2_000 * MIB;
        for _second in 0..60 {
            follower.measure(free, 8_000 * MIB, DISK_RESERVE_BYTES);
            follower.begin_interval();
            free -= (0..5_000).filter(|_| follower.takes_entries(MIB, entries)).count() as u64 * COPIES * MIB;
        }

        assert!((64..70).contains(&(free / MIB)), "{} MiB are left", free / MIB);
        assert!(follower.is_aside());
    }
}

/// The disk has its reserve, but the state of the others has outgrown it.
#[test]
fn a_disk_counts_as_full_while_a_snapshot_does_not_fit() {
    let follower = disk_with(2_000, Need::Dispensable);
    assert!(!follower.takes_snapshot(3_000 * MIB));
    for _ in 0..60 {
        follower.begin_interval();
    }
    assert_eq!(read_report(&follower), Measurement { room: Room::Out, spare_bytes: NO_LIMIT });

    follower.measure(5_000 * MIB, 8_000 * MIB, DISK_RESERVE_BYTES);
    follower.begin_interval();
    assert_eq!(follower.room(), Room::Enough);
    assert!(follower.takes_snapshot(3_000 * MIB));
}

#[test]
fn a_shortage_names_the_fullest_disk_and_lasts_until_there_is_room() {
    let leader = disk_with(800, Need::Needed);
    leader.note_others(std::iter::once(read_report(&disk_with(164, Need::Needed))));
    let first = leader.shortage();
    assert_eq!(first.left_bytes, 100 * MIB);

    leader.note_others(std::iter::empty());
    leader.begin_interval();
    assert_eq!(leader.shortage(), DiskShortage { left_bytes: 736 * MIB, ..first });

    leader.measure(7_000 * MIB, 8_000 * MIB, DISK_RESERVE_BYTES);
    leader.begin_interval();
    assert_ne!(leader.shortage().episode, first.episode);
}
