//! A model of a host that joins a control plane of one other voter, and leaves it. Each step consists of *writes*, to
//! the host or to the control plane. The model kills the command before every write, and again in its repetition.

use super::{JOIN, JoinStep, LEAVE, LeaveStep};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct World {
    // On the host.
    has_journal: bool,
    has_key_file: bool,
    has_data: bool,
    replica_runs: bool,
    agent_runs: bool,
    // In the control plane.
    is_token_used: bool,
    keys: u8,
    learners: u8,
    is_voter: bool,
    has_node: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Stop {
    Killed,
    Violation(&'static str),
}

/// One run of a command, which is killed after `writes_left` writes.
struct Run<'a> {
    world: &'a mut World,
    writes_left: usize,
}

impl Run<'_> {
    fn write(&mut self, change: impl FnOnce(&mut World)) -> Result<(), Stop> {
        self.writes_left = self.writes_left.checked_sub(1).ok_or(Stop::Killed)?;
        change(self.world);

        let world = &mut *self.world;
        world.has_node |= world.agent_runs;
        require(!world.is_voter || world.replica_runs, "the other voter has lost its majority")?;
        require(!world.is_voter || world.has_node, "half a host has a vote")?;
        require(world.keys <= 1 && world.learners <= 1, "a part exists twice")
    }

    fn request(&mut self, change: impl FnOnce(&mut World)) -> Result<(), Stop> {
        require(self.world.has_key_file && self.world.keys == 1, "a request has no key")?;
        self.write(change)
    }

    fn join(&mut self, step: JoinStep) -> Result<(), Stop> {
        match step {
            JoinStep::Begin => self.write(|world| world.has_journal = true),
            JoinStep::GetKey if self.world.keys == 1 => Ok(()),
            JoinStep::GetKey => {
                require(!self.world.is_token_used, "the token is used up")?;
                self.write(|world| world.has_key_file = true)?;
                self.write(|world| (world.is_token_used, world.keys) = (true, world.keys + 1))
            }
            JoinStep::AddLearner if self.world.has_data => Ok(()),
            JoinStep::AddLearner => {
                self.request(|world| world.learners = 0)?;
                self.request(|world| world.learners += 1)?;
                self.write(|world| world.has_data = true)
            }
            JoinStep::StartReplica => {
                require(self.world.has_data, "a replica without data begins another control plane")?;
                self.write(|world| world.replica_runs = true)
            }
            JoinStep::RegisterNode => self.request(|world| world.agent_runs = true),
            JoinStep::Promote => self.request(|world| (world.is_voter, world.learners) = (true, 0)),
            JoinStep::Finish => self.write(|world| world.has_journal = false),
        }
    }

    fn leave(&mut self, step: LeaveStep) -> Result<(), Stop> {
        let has_key = self.world.keys == 1;
        match step {
            LeaveStep::Begin => self.write(|world| world.has_journal = true),
            LeaveStep::RemoveReplica if has_key => self.request(|world| (world.is_voter, world.learners) = (false, 0)),
            LeaveStep::RemoveServices => {
                self.write(|world| world.agent_runs = false)?;
                self.write(|world| world.replica_runs = false)
            }
            LeaveStep::RemoveNode if has_key => self.request(|world| world.has_node = false),
            LeaveStep::DeleteNewData => {
                require(!self.world.replica_runs, "the data of a running replica is deleted")?;
                self.write(|world| world.has_data = false)
            }
            LeaveStep::RevokeKeys if has_key => self.request(|world| world.keys = 0),
            LeaveStep::RemoveReplica | LeaveStep::RemoveNode | LeaveStep::RevokeKeys => Ok(()),
            LeaveStep::Finish => {
                self.write(|world| world.has_key_file = false)?;
                self.write(|world| world.has_journal = false)
            }
        }
    }
}

fn require(holds: bool, otherwise: &'static str) -> Result<(), Stop> {
    if holds { Ok(()) } else { Err(Stop::Violation(otherwise)) }
}

/// More writes than any command makes.
const WRITES_MAX: usize = 12;

/// Runs a command from `start` three times: killed at any write, killed again at any write, and to its end. Returns all
/// worlds on the way, each with the world in which it ends.
fn explore(start: &World, command: impl Fn(&mut Run<'_>) -> Result<(), Stop>) -> Result<Vec<(World, World)>, Stop> {
    let run = |world: &World, writes_left| {
        let mut world = world.clone();
        match command(&mut Run { world: &mut world, writes_left }) {
            Ok(()) | Err(Stop::Killed) => Ok(world),
            Err(violation) => Err(violation),
        }
    };

    let mut found = Vec::new();
    for first in 0..=WRITES_MAX {
        for second in 0..=WRITES_MAX {
            let killed = run(&run(start, first)?, second)?;
            let end = run(&killed, usize::MAX)?;
            found.push((killed, end));
        }
    }
    Ok(found)
}

/// Checks that a join is finished wherever it was killed, and that a leave from there leaves nothing, wherever that is
/// killed. A failed join is taken back by the steps of a leave.
fn check(join: &[JoinStep], leave: &[LeaveStep]) -> Result<(), Stop> {
    let join = |run: &mut Run<'_>| join.iter().try_for_each(|step| run.join(*step));
    let leave = |run: &mut Run<'_>| leave.iter().try_for_each(|step| run.leave(*step));

    let mut joins = explore(&World::default(), join)?;
    joins.dedup();
    for (killed, joined) in joins {
        let is_whole = joined.is_voter && joined.has_node && joined.keys == 1;
        require(is_whole && !joined.has_journal, "the join is not finished")?;
        require([&World::default(), &joined].contains(&&killed) || killed.has_journal, "half a join is not noticed")?;

        let nothing = World { is_token_used: killed.is_token_used, ..World::default() };
        for (half, left) in explore(&killed, leave)? {
            require(left == nothing, "a part is left")?;
            require([&killed, &nothing].contains(&&half) || half.has_journal, "half a leave is not noticed")?;
        }
    }
    Ok(())
}

#[test]
fn a_kill_at_any_step_stops_nobody_and_a_repetition_finishes() {
    assert_eq!(check(&JOIN, &LEAVE), Ok(()));
}

/// The model notices a wrong order.
#[test]
fn other_orders_fail() {
    for (one, other, violation) in [(4, 5, "half a host has a vote"), (0, 1, "half a join is not noticed")] {
        let mut join = JOIN;
        join.swap(one, other);
        assert_eq!(check(&join, &LEAVE), Err(Stop::Violation(violation)), "{join:?}");
    }

    for (one, other) in [(1, 2), (2, 3), (3, 5), (5, 6)] {
        let mut leave = LEAVE;
        leave.swap(one, other);
        assert!(check(&JOIN, &leave).is_err(), "{leave:?}");
    }
}
