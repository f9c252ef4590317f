//! Single decisions, and a model of a control plane in which they follow each other.

use quilt_test_support::Rng;

use super::*;

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// A voter of three without any flaw.
const fn fit(id: u64) -> Voter {
    Voter {
        id,
        has_reported: true,
        linked_voters: Some(3),
        room: Room::Enough,
        disk_is_slow: false,
        sync: Some(ms(1)),
        is_loading: false,
        is_out_of_service: false,
        has_stepped_down: false,
        follows: true,
        lag_entries: 0,
    }
}

const LOW: Voter = Voter { room: Room::Low, ..fit(1) };
const SLOW: Voter = Voter { disk_is_slow: true, ..fit(1) };
const CUT_OFF: Voter = Voter { linked_voters: Some(0), ..fit(1) };
const LOADING: Voter = Voter { is_loading: true, ..fit(1) };
const BADLY_LINKED: Voter = Voter { linked_voters: Some(2), ..fit(1) };

fn report(own: Voter, others: &[Voter]) -> Reports {
    Reports {
        own,
        others: others.to_vec(),
        obstacle: None,
        faster_sync: own.disk_is_slow.then_some(ms(600)),
        has_left_slow_disk: false,
        loaded_before: others.iter().map(|voter| voter.id).collect(),
    }
}

fn find_successor(own: Voter, others: &[Voter]) -> Option<u64> {
    match decide(&report(own, others)) {
        Decision::HandOver { to, .. } => Some(to),
        Decision::Stay | Decision::StepDown(_) => None,
    }
}

#[test]
fn a_leader_with_a_flaw_hands_over_only_to_a_voter_without_it() {
    for (own, reason) in [
        (CUT_OFF, Reason::CutOff),
        (LOW, Reason::LittleRoom),
        (SLOW, Reason::SlowDisk),
        (LOADING, Reason::Loading),
        (BADLY_LINKED, Reason::FewerLinks),
    ] {
        let alike = Voter { id: 2, ..own };
        assert_eq!(decide(&report(own, &[alike, fit(3)])), Decision::HandOver { to: 3, reason });
        assert_eq!(decide(&report(own, &[alike])), Decision::Stay, "{reason:?}");
        assert_eq!(decide(&report(fit(3), &[own, fit(2)])), Decision::Stay, "{reason:?}");
    }
}

#[test]
fn only_a_leader_without_a_majority_hands_over_to_a_voter_with_less_room() {
    let low = Voter { id: 2, ..LOW };
    for own in [SLOW, LOADING, BADLY_LINKED] {
        assert_eq!(find_successor(own, &[low]), None, "{own:?}");
    }

    assert_eq!(find_successor(CUT_OFF, &[low]), Some(2));
    assert_eq!(find_successor(CUT_OFF, &[low, Voter { id: 3, ..SLOW }]), Some(3), "one with room goes first");
}

#[test]
fn a_full_leader_hands_over_to_any_voter_with_room_and_to_no_other() {
    let full = Voter { room: Room::Out, ..fit(3) };
    assert_eq!(find_successor(full, &[LOW]), None);
    for voter in [SLOW, LOADING, BADLY_LINKED] {
        assert_eq!(find_successor(full, &[voter]), Some(1), "{voter:?}");
    }
}

#[test]
fn a_leader_that_serves_hands_over_only_to_a_voter_that_can_take_over() {
    for voter in [
        Voter { follows: false, ..fit(2) },
        Voter { lag_entries: LAG_ENTRIES_MAX + 1, ..fit(2) },
        Voter { linked_voters: Some(0), ..fit(2) },
        Voter { linked_voters: None, ..fit(2) },
        Voter { is_out_of_service: true, ..fit(2) },
        Voter { has_stepped_down: true, ..fit(2) },
    ] {
        for own in [LOW, SLOW, LOADING] {
            assert_eq!(find_successor(own, &[voter]), None, "{own:?} to {voter:?}");
        }
    }
}

#[test]
fn a_slow_leader_needs_a_clearly_faster_voter_and_a_quiet_minute() {
    assert_eq!(find_successor(SLOW, &[Voter { sync: Some(ms(600)), ..fit(2) }]), Some(2));
    assert_eq!(find_successor(SLOW, &[Voter { sync: Some(ms(601)), ..fit(2) }]), None);
    assert_eq!(find_successor(SLOW, &[Voter { sync: None, ..fit(2) }]), None);

    let reports = report(SLOW, &[fit(2)]);
    assert_eq!(decide(&Reports { faster_sync: None, ..reports.clone() }), Decision::Stay, "it is not slow now");
    assert_eq!(decide(&Reports { has_left_slow_disk: true, ..reports }), Decision::Stay);
}

#[test]
fn the_successor_is_the_fittest_voter_and_then_has_the_most_complete_log() {
    let lagging = Voter { lag_entries: 7, ..fit(2) };
    for (other, successor) in [
        (fit(3), 3),
        (Voter { sync: Some(ms(9)), ..fit(3) }, 3),
        (Voter { sync: Some(ms(300)), ..fit(3) }, 2),
        (Voter { is_loading: true, ..fit(3) }, 2),
        (Voter { linked_voters: Some(2), ..fit(3) }, 2),
    ] {
        assert_eq!(find_successor(SLOW, &[lagging, other]), Some(successor), "{other:?}");
    }
}

#[test]
fn a_leader_without_progress_steps_down_until_every_voter_has_failed_too() {
    let decide_stuck = |own, other| decide(&Reports { obstacle: Some(Obstacle::Reads), ..report(own, &[other]) });
    let failed = |id| Voter { has_stepped_down: true, ..fit(id) };
    let steps_down = Decision::StepDown(Obstacle::Reads);

    assert_eq!(decide_stuck(fit(2), LOW), steps_down);
    assert_eq!(decide_stuck(fit(2), failed(1)), steps_down);
    assert_eq!(decide_stuck(failed(2), fit(1)), steps_down);
    assert_eq!(decide_stuck(failed(2), failed(1)), Decision::Stay);
    assert_eq!(decide_stuck(fit(2), CUT_OFF), Decision::Stay);
}

/// A disk is slow from here on, if another one is three times faster.
const SLOW_SYNC: Duration = ms(60);

/// The lasting condition of a replica.
#[derive(Clone, Copy, Debug)]
struct Condition {
    runs: bool,
    room: Room,
    sync: Duration,
    is_loading: bool,
    /// What goes wrong as soon as the replica leads. Nothing shows it before.
    obstacle: Option<Obstacle>,
}

/// A control plane under conditions that never change. Each replica knows only the peers that it can dial.
#[derive(Debug)]
struct Model {
    replicas: Vec<Condition>,
    /// The pairs of replicas of which the first cannot dial the second.
    blocked: BTreeSet<(usize, usize)>,
}

/// What the replicas remember of earlier moves.
#[derive(Debug, Default)]
struct Memory {
    stepped_down: BTreeSet<usize>,
    has_left_slow_disk: bool,
    was_transferred: bool,
}

impl Model {
    fn draw(rng: &mut Rng) -> Self {
        let size = *rng.one(&[2, 3, 3, 3, 4, 5, 5, 7]);
        let percent = *rng.one(&[10, 30, 60]);

        let mut replicas = Vec::new();
        for _ in 0..size {
            let obstacle = *rng.one(&[Obstacle::Replication, Obstacle::Apply, Obstacle::Reads]);
            replicas.push(Condition {
                runs: !rng.percent(percent / 4),
                room: if rng.percent(percent) { *rng.one(&[Room::Low, Room::Out]) } else { Room::Enough },
                sync: ms(if rng.percent(percent) { *rng.one(&[30, 100, 400, 5_000]) } else { 1 }),
                is_loading: rng.percent(percent),
                obstacle: rng.percent(percent).then_some(obstacle),
            });
        }

        let blocked_percent = *rng.one(&[0, 5, 20]);
        let pairs = (0..size).flat_map(|from| (0..size).map(move |to| (from, to)));
        let blocked = pairs.filter(|(from, to)| from != to && rng.percent(blocked_percent)).collect();
        Self { replicas, blocked }
    }

    fn ids(&self) -> std::ops::Range<usize> {
        0..self.replicas.len()
    }

    fn dials(&self, from: usize, to: usize) -> bool {
        self.replicas[from].runs && self.replicas[to].runs && !self.blocked.contains(&(from, to))
    }

    fn are_linked(&self, one: usize, other: usize) -> bool {
        self.dials(one, other) && self.dials(other, one)
    }

    /// The number of replicas for which `holds` is true; 0 if they are no majority.
    fn count_majority(&self, holds: impl Fn(usize) -> bool) -> u32 {
        let count = self.ids().filter(|id| holds(*id)).count();
        if count > self.replicas.len() / 2 { u32::try_from(count).expect("a few") } else { 0 }
    }

    fn list_electable(&self) -> Vec<usize> {
        self.ids().filter(|id| self.count_majority(|to| self.dials(*id, to)) > 0).collect()
    }

    fn is_fit(&self, id: usize) -> bool {
        let Condition { runs, room, sync, is_loading, obstacle } = self.replicas[id];
        let reaches_all = self.ids().all(|other| self.are_linked(id, other) || !self.replicas[other].runs);
        runs && reaches_all && room == Room::Enough && sync < SLOW_SYNC && !is_loading && obstacle.is_none()
    }

    /// What `observer` knows about a replica, while `leader` leads.
    fn describe(&self, id: usize, observer: usize, leader: Option<usize>, memory: &Memory) -> Voter {
        if !self.dials(observer, id) {
            let silent = Voter { has_reported: false, linked_voters: None, sync: None, ..fit(id as u64) };
            return Voter { follows: false, is_loading: true, lag_entries: u64::MAX, ..silent };
        }

        let Condition { room, sync, is_loading, .. } = self.replicas[id];
        let has_faster_peer = self.ids().any(|peer| self.dials(id, peer) && self.replicas[peer].sync * 3 <= sync);
        let is_served_by = |leader| self.are_linked(id, leader) && self.replicas[leader].obstacle.is_none();
        Voter {
            linked_voters: Some(self.count_majority(|other| self.are_linked(id, other))),
            room,
            disk_is_slow: sync >= SLOW_SYNC && has_faster_peer,
            sync: Some(sync),
            is_loading,
            is_out_of_service: !leader.is_none_or(is_served_by),
            has_stepped_down: memory.stepped_down.contains(&id),
            ..fit(id as u64)
        }
    }

    fn collect(&self, id: usize, leader: Option<usize>, memory: &Memory) -> Reports {
        let peers = self.ids().filter(|peer| *peer != id);
        let others: Vec<Voter> = peers.map(|peer| self.describe(peer, id, leader, memory)).collect();
        let loaded = others.iter().filter(|voter| voter.could_lead_at_once() && !memory.was_transferred);
        let Condition { sync, obstacle, .. } = self.replicas[id];

        Reports {
            own: self.describe(id, id, leader, memory),
            obstacle,
            faster_sync: (sync >= SLOW_SYNC).then_some(sync / 3),
            has_left_slow_disk: memory.has_left_slow_disk,
            loaded_before: loaded.map(|voter| voter.id).collect(),
            others,
        }
    }

    /// Any replica may win that does not let the others go first.
    fn elect(&self, memory: &Memory, rng: &mut Rng) -> usize {
        let mut candidates = self.list_electable();
        candidates.retain(|id| {
            let reports = self.collect(*id, None, memory);
            !campaigns_last(&reports.own, &reports.others)
        });
        *rng.pick(&candidates).unwrap_or_else(|| panic!("all let the others go first: {self:#?}, {memory:?}"))
    }

    /// Carries out decisions until a leader stays, and returns all leaders.
    fn settle(&self, first: usize, rng: &mut Rng) -> Vec<usize> {
        let mut memory = Memory::default();
        let mut leaders = vec![first];
        let mut leader = first;

        loop {
            match decide(&self.collect(leader, Some(leader), &memory)) {
                Decision::Stay => return leaders,
                Decision::HandOver { to, reason } => {
                    memory.has_left_slow_disk |= reason == Reason::SlowDisk;
                    memory.was_transferred = true;
                    leader = usize::try_from(to).expect("a small id");
                }
                Decision::StepDown(_) => {
                    memory.stepped_down.insert(leader);
                    memory.was_transferred = false;
                    leader = self.elect(&memory, rng);
                }
            }

            leaders.push(leader);
            assert!(leaders.len() <= 2 * self.replicas.len() + 1, "it does not settle: {leaders:?} in {self:#?}");
        }
    }
}

/// Under any lasting conditions and from any first leader, leadership moves at most twice as often as there are voters.
/// It then rests on a fit replica if there is one, and a fit replica never gives it away.
#[test]
fn leadership_settles() {
    let mut long_ways = 0;
    for seed in 0..20_000 {
        let mut rng = Rng::new(seed);
        let model = Model::draw(&mut rng);
        let has_fit_replica = model.ids().any(|id| model.is_fit(id));

        for first in model.list_electable() {
            let leaders = model.settle(first, &mut rng);
            let (last, former) = leaders.split_last().expect("the first one at least");

            assert_eq!(model.is_fit(*last), has_fit_replica, "seed {seed}: {leaders:?} in {model:#?}");
            assert!(!former.iter().any(|id| model.is_fit(*id)), "seed {seed}: {leaders:?} in {model:#?}");
            long_ways += u32::from(former.len() >= 3);
        }
    }

    assert!(long_ways > 1_000, "too little has moved to prove anything: {long_ways}");
}
