//! Runs the simulation of whole control planes in virtual time. To repeat a failure, run `./scripts/chaos --simulate
//! --seeds N --pace P`.
//!
//! A *world* is the simulated run of one random seed, and its *trace* lists everything that happened in it. Its *pace*
//! (busy, usual or quiet) says how often requests and faults occur; slower worlds run longer. *Cluster time* is the
//! clock that leaders stamp on log entries.

use std::path::Path;
use std::time::Duration;

use clap::ValueEnum;
use simulation::drill::Loss;
use simulation::seeds::kept;
use simulation::{Fault, Lasting, Options, Pace, drill, mutants, run, simulate};

/// The storage test suite of openraft passes on the simulated disk as it does on RocksDB. One of its cases starts Raft
/// with a state that contradicts the log (openraft #1892).
#[test]
fn openraft_suite_on_the_modelled_disk() {
    assert_eq!(simulation::suite(), Ok(()));
}

/// Seeds that once failed still pass.
#[test]
fn kept_seeds_hold() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../seeds");
    for kept in kept(&dir).expect("the kept seeds are read") {
        let verdict = simulate(kept.seed, &Options { seconds: kept.seconds, pace: kept.pace, ..Options::default() });
        assert_eq!(verdict.violation, None, "{verdict}");
    }
}

/// The same seed gives the same trace, and another seed another one.
#[test]
fn the_same_seed_gives_the_same_trace() {
    for pace in [Pace::Busy, Pace::Usual] {
        let options = Options { seconds: 10, pace: Some(pace), ..Options::default() };
        let worlds = || (1..3).map(|seed| simulate(seed, &options)).collect::<Vec<_>>();
        let once = worlds();
        let twice = worlds();
        assert_eq!(once, twice);
        assert_ne!(once[0].trace_hash, once[1].trace_hash);
    }
}

/// For each pace: the number of nightly tests, which run in parallel, and the number of worlds in each test.
const BUSY: (u64, u64) = (2, 20);
const USUAL: (u64, u64) = (4, 8);
const QUIET: (u64, u64) = (6, 3);
/// Virtual seconds under faults at `Pace::Busy`.
const SECONDS: u64 = 60;

/// Returns the virtual seconds under faults of all worlds of a pace.
const fn total_seconds(pace: Pace, (tests, worlds): (u64, u64)) -> u64 {
    tests * worlds * SECONDS * pace.stretch()
}

const _: () = assert!(
    total_seconds(Pace::Busy, BUSY) + total_seconds(Pace::Usual, USUAL) + total_seconds(Pace::Quiet, QUIET) >= 86_400,
    "the nightly tests together must simulate a day"
);

/// Runs a fixed set of seeds: faults under load, then healing and recovery.
fn worlds_hold(pace: Pace, part: u64, counts: (u64, u64)) {
    let (tests, worlds) = counts;
    assert!(part < tests, "it is not counted");

    let options = Options { seconds: SECONDS, pace: Some(pace), ..Options::default() };
    let first = 100 + 100 * part;
    let report = run(first..first + worlds, &options, |_| {});
    assert!(report.failed.is_empty(), "{report}\n{:#?}", report.failed);

    let planned = Duration::from_secs(total_seconds(pace, (1, worlds)));
    assert!(report.all().simulated >= planned, "less than {planned:?} was simulated: {report}");

    let tally = report.all().tally;
    let least = tally.applied.min(tally.reads).min(tally.events).min(tally.faults).min(tally.elections);
    assert!(least >= worlds, "too little happened to prove anything: {report}");
}

#[test]
fn busy_worlds_hold() {
    worlds_hold(Pace::Busy, 1, (2, 10));
}

#[test]
fn usual_worlds_hold() {
    worlds_hold(Pace::Usual, 1, (2, 4));
}

#[test]
fn quiet_worlds_hold() {
    worlds_hold(Pace::Quiet, 1, (2, 2));
}

fn assert_lasting_faults_hold(seeds: &std::ops::Range<u64>) {
    for fault in Lasting::value_variants() {
        let options = Options { only: Some(Fault::Lasting(*fault)), ..Options::default() };
        let report = run(seeds.clone(), &options, |_| {});
        assert!(report.failed.is_empty(), "{fault:?}: {:#?}", report.failed);
    }
}

/// Each fault runs with three replicas and with five.
#[test]
fn lasting_faults_hold() {
    assert_lasting_faults_hold(&(1..3));
}

#[test]
#[ignore = "further seeds: ./scripts/test --nightly long"]
fn lasting_faults_hold_with_more_seeds() {
    assert_lasting_faults_hold(&(3..23));
}

macro_rules! worlds {
    ($($name:ident: $pace:ident, $part:literal, $worlds:ident;)*) => {
        $(
            #[test]
            #[ignore = "further seeds: ./scripts/test --nightly long"]
            fn $name() {
                worlds_hold(Pace::$pace, $part, $worlds);
            }
        )*
    };
}

worlds! {
    quiet_worlds_hold_0: Quiet, 0, QUIET;
    quiet_worlds_hold_1: Quiet, 1, QUIET;
    quiet_worlds_hold_2: Quiet, 2, QUIET;
    quiet_worlds_hold_3: Quiet, 3, QUIET;
    quiet_worlds_hold_4: Quiet, 4, QUIET;
    quiet_worlds_hold_5: Quiet, 5, QUIET;
    usual_worlds_hold_0: Usual, 0, USUAL;
    usual_worlds_hold_1: Usual, 1, USUAL;
    usual_worlds_hold_2: Usual, 2, USUAL;
    usual_worlds_hold_3: Usual, 3, USUAL;
    busy_worlds_hold_0: Busy, 0, BUSY;
    busy_worlds_hold_1: Busy, 1, BUSY;
}

/// Checks that each bug that is planted on purpose is caught by its seed. The bugs are divided into `parts`, of which
/// one is run.
fn mutants_are_caught(part: usize, parts: usize) {
    let mut survived = Vec::new();
    let part = mutants::MUTANTS.iter().skip(part).step_by(parts);
    let all = mutants::run(part, |trial| {
        if !trial.is_caught() {
            survived.push(trial.to_string());
        }
    });
    assert!(all, "{survived:#?}");
}

#[test]
fn mutants_are_caught_0() {
    mutants_are_caught(0, 2);
}

#[test]
fn mutants_are_caught_1() {
    mutants_are_caught(1, 2);
}

/// The documentation page about tests lists every invariant.
#[test]
fn the_page_has_every_rule() {
    let page = include_str!("../../../docs/extend/simulation.md");
    let mut missing = simulation::invariant::names();
    missing.retain(|name| !page.contains(&format!("| {name} |")));
    assert!(missing.is_empty(), "{missing:?}");
}

/// Fifty leaders die, each after 20 s without a write. Cluster time falls behind real time by at most 10 ms for each
/// death on average. The median write after a death takes at most 25 ms, far less than a leader's lease.
#[test]
fn cluster_time_continues_when_leaders_die() {
    let cost = drill::leaders_die(1, 50, Duration::from_secs(20));
    assert_eq!(cost.violation, None);
    assert_eq!(cost.elections, 50);

    let (passed, cluster) = cost.passed_ms;
    assert!(cluster <= passed + 10, "{cluster} ms of cluster time in {passed} ms");
    assert!(cluster + 500 >= passed, "{cluster} ms of cluster time in {passed} ms");
    assert!(cost.median_ms().is_some_and(|ms| ms <= 25), "{cost:?}");
    assert!(cost.writes_ms.iter().all(|ms| *ms < 100), "followers with equal logs have split the vote: {cost:?}");
}

/// History is compacted although no leader lasts as long as the 75 s for which history is kept.
#[test]
fn history_is_removed_when_leaders_die() {
    let cost = drill::leaders_die(1, 2, Duration::from_secs(50));
    assert!(cost.violation.is_none(), "{cost:?}");
    assert!(cost.floor > 0, "{cost:?}");
}

/// Whichever follower has the shorter log, one election replaces a killed leader, and no write or read waits for a
/// lease or a timeout.
#[test]
fn a_killed_leader_is_replaced_at_once() {
    let cost = drill::leaders_die_ahead_of_a_follower(1, 20);
    assert_eq!(cost.violation, None, "{cost:?}");
    assert_eq!(cost.elections, 20, "{cost:?}");
    assert_eq!(cost.reads_ms.len(), 20, "{cost:?}");
    assert!(cost.writes_ms.iter().chain(&cost.reads_ms).all(|ms| *ms <= 30), "{cost:?}");
}

/// A follower that has its indexes replaces the leader rather than one that is loading them. A loading follower is
/// elected with little delay if only it can win, and then hands over unless all are loading or an operator chose it.
#[test]
fn a_replica_with_its_indexes_is_preferred() {
    const TIMES: usize = 10;

    for (loss, elections, loading_leaders, write_ms_max) in [
        (Loss::Dies, 10, 0, 30),
        (Loss::DiesAheadOfTheLoaded, 20, 0, 80),
        (Loss::DiesWhileAllLoad, 10, TIMES, 30),
        (Loss::FallsSilent, 10, 0, 600),
        (Loss::HandsOver, 10, 0, 150),
        (Loss::HandsOverToTheLoading, 10, TIMES, 150),
    ] {
        let (cost, found) = drill::leaders_are_lost_during_loading(1, TIMES, loss);
        assert_eq!(cost.violation, None, "{loss:?}");
        assert_eq!(cost.writes_ms.len(), TIMES, "{loss:?}: {cost:?}");
        assert_eq!(found, loading_leaders, "{loss:?}: {cost:?}");
        assert_eq!(cost.elections, elections, "{loss:?}: {cost:?}");
        assert!(cost.writes_ms.iter().all(|ms| *ms <= write_ms_max), "{loss:?}: {cost:?}");
    }
}

/// A new leader waits for the first answer of a voter, instead of refusing a removal because that voter looks silent.
#[test]
fn a_new_leader_removes_the_former_one() {
    for delay_ms in [0, 200, 1_000] {
        let cost = drill::leader_is_removed(1, Duration::from_millis(delay_ms));
        assert_eq!(cost.violation, None, "{delay_ms} ms");
        assert_eq!(cost.writes_ms.len(), 1, "{delay_ms} ms");
    }
}

/// Resets of a living leader's connections, or of a follower's, cause no election, whether they are rare or frequent.
#[test]
fn a_reset_connection_changes_no_leader() {
    for (times, pause_ms) in [(1, 1), (5, 1_000), (10, 130), (10, 7)] {
        let cost = drill::connections_are_reset(1, times, Duration::from_millis(pause_ms));
        assert_eq!(cost.violation, None, "{times} resets, every {pause_ms} ms");
        assert_eq!(cost.elections, 0, "{times} resets, every {pause_ms} ms");
        assert_eq!(cost.writes_ms.len(), 3, "{times} resets, every {pause_ms} ms");
    }
}

/// On hosts whose threads wait up to half a second for a CPU, writes succeed. At most two elections happen in ten
/// minutes, because the replicas adapt their timeouts to the delays that they measure.
#[test]
fn starved_hosts_keep_their_leader() {
    for seed in 1..6 {
        let cost = drill::hosts_starve(seed, Duration::from_millis(500), Duration::from_secs(600));
        assert_eq!(cost.violation, None, "seed {seed}");
        assert!(cost.elections <= 2, "seed {seed}: {} elections", cost.elections);
        assert!(cost.writes_ms.len() > 100, "seed {seed}: {} writes", cost.writes_ms.len());
    }
}
