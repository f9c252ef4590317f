//! A discrete-event simulation of replicas that share one user's request *budget*, which is a number of requests in
//! each window of time. The leader grants *tokens* to the replicas, one for each request, and they report what they
//! have spent.
//!
//! Messages take random times and overtake each other. Leaders change, and the reports on their way to the former
//! leader are then lost. The tests check that the user gets exactly the limit, and is not refused before reaching it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use proptest::prelude::*;
use quilt_proto::leader_service::{BudgetGrant, BudgetReport};

use super::budgets::KEEP_MS;
use super::ledger::Ledger;
use super::share::{Limit, Share, TokenOutcome};

const REPLICAS: usize = 3;
const WINDOW_MS: u64 = 60_000;
const RENEW_MS: u64 = 500;
const ASK_TIMEOUT_MS: u64 = 500;
const RETRY_MS: u64 = 100;

#[derive(Clone, Debug)]
enum Event {
    Request(usize),
    Renewal(usize),
    AtLeader(usize, BudgetReport),
    Reply(usize, BudgetReport, BudgetGrant),
    /// The replica gives up waiting for the reply to this report.
    Timeout(usize, u64),
    Retry(usize),
    NewLeader,
}

#[derive(Default)]
struct Replica {
    share: Share,
    /// The number of requests that wait for a token.
    waiting: u32,
    /// The sequence number of the report whose reply is awaited.
    asked: Option<u64>,
}

struct Simulation {
    limit: Limit,
    now_ms: u64,
    ledger: Ledger,
    leader_since_ms: u64,
    replicas: [Replica; REPLICAS],
    events: BinaryHeap<Reverse<(u64, usize)>>,
    payloads: Vec<Event>,
    delays_ms: Vec<u64>,
    sent: usize,
    served_at_ms: Vec<u64>,
    /// The number of served requests, by the end of their window.
    by_window: BTreeMap<u64, u32>,
    refused: u32,
    /// The number of requests that may exceed the limit: those served without a leader, or before all replicas have
    /// reported to a new one.
    excess: u32,
}

impl Simulation {
    fn new(requests: u32, delays_ms: Vec<u64>) -> Self {
        let mut simulation = Self {
            limit: Limit { requests, window_ms: WINDOW_MS },
            now_ms: 0,
            ledger: Ledger::new(0),
            leader_since_ms: 0,
            replicas: Default::default(),
            events: BinaryHeap::new(),
            payloads: Vec::new(),
            delays_ms,
            sent: 0,
            served_at_ms: Vec::new(),
            by_window: BTreeMap::new(),
            refused: 0,
            excess: 0,
        };

        for replica in 0..REPLICAS {
            simulation.after(17 * replica as u64, Event::Renewal(replica));
        }
        simulation
    }

    fn after(&mut self, ms: u64, event: Event) {
        self.events.push(Reverse((self.now_ms + ms, self.payloads.len())));
        self.payloads.push(event);
    }

    fn delay_ms(&mut self) -> u64 {
        self.sent += 1;
        self.delays_ms[self.sent % self.delays_ms.len()]
    }

    fn send(&mut self, replica: usize, wants: bool) {
        let report = self.replicas[replica].share.report("u", WINDOW_MS, wants);
        if wants {
            self.replicas[replica].asked = Some(report.sequence);
            self.after(ASK_TIMEOUT_MS, Event::Timeout(replica, report.sequence));
        }

        let delay_ms = self.delay_ms();
        self.after(delay_ms, Event::AtLeader(replica, report));
    }

    fn served(&mut self, resets_in_ms: u64) {
        self.served_at_ms.push(self.now_ms);
        *self.by_window.entry(self.now_ms + resets_in_ms).or_default() += 1;
    }

    /// Serves the requests that wait at a replica, as far as it has tokens.
    fn serve(&mut self, replica: usize) {
        while self.replicas[replica].waiting > 0 {
            match self.replicas[replica].share.take(self.limit, self.now_ms) {
                TokenOutcome::Served(balance) => self.served(balance.resets_in_ms),
                TokenOutcome::Refused(_) => {
                    let recent = self.served_at_ms.iter().rev().take_while(|at| **at + WINDOW_MS > self.now_ms).count();
                    assert!(recent >= self.limit.requests as usize, "refused after {recent} at {} ms", self.now_ms);
                    self.refused += 1;
                }
                TokenOutcome::Ask => {
                    if self.replicas[replica].asked.is_none() {
                        self.send(replica, true);
                    }
                    return;
                }
            }
            self.replicas[replica].waiting -= 1;
        }
    }

    fn step(&mut self, event: Event) {
        match event {
            Event::Request(replica) => {
                self.replicas[replica].waiting += 1;
                self.serve(replica);
            }
            Event::Renewal(replica) => {
                let own = &mut self.replicas[replica];
                if own.asked.is_none() && own.share.ended_before(KEEP_MS, self.now_ms) {
                    own.share = Share::new(self.now_ms);
                }
                if self.replicas[replica].asked.is_none() && self.replicas[replica].share.has_news(self.now_ms) {
                    self.send(replica, false);
                }
                self.after(RENEW_MS, Event::Renewal(replica));
            }
            Event::AtLeader(replica, report) => {
                let grant = self.ledger.report(replica as u64, &report, self.now_ms);
                if self.leader_since_ms > 0 && self.now_ms < self.leader_since_ms + 1_000 {
                    self.excess += grant.granted;
                }
                let delay_ms = self.delay_ms();
                self.after(delay_ms, Event::Reply(replica, report, grant));
            }
            Event::Reply(replica, report, grant) => {
                let is_awaited = self.replicas[replica].asked == Some(report.sequence);
                if report.wants && !is_awaited {
                    return;
                }

                let now_ms = self.now_ms;
                self.replicas[replica].share.settle(&report, &grant, now_ms);
                if grant.give_back && self.replicas[replica].asked.is_none() {
                    self.send(replica, false);
                }

                if report.wants && grant.wait {
                    self.after(RETRY_MS, Event::Retry(replica));
                } else if report.wants {
                    self.replicas[replica].asked = None;
                    self.serve(replica);
                }
            }
            Event::Retry(replica) => {
                self.replicas[replica].asked = None;
                self.serve(replica);
            }
            Event::Timeout(replica, sequence) => {
                if self.replicas[replica].asked == Some(sequence) {
                    self.replicas[replica].asked = None;
                    self.replicas[replica].waiting -= 1;
                    let balance = self.replicas[replica].share.pass(self.limit, self.now_ms);
                    self.served(balance.resets_in_ms);
                    self.excess += 1;
                    self.serve(replica);
                }
            }
            Event::NewLeader => {
                self.ledger = Ledger::new(self.now_ms);
                self.leader_since_ms = self.now_ms;

                // The reports that were on their way to the former leader are lost.
                for event in &mut self.payloads {
                    if let Event::AtLeader(replica, report) = event {
                        *event = Event::Timeout(*replica, report.sequence);
                    }
                }

                for replica in &mut self.replicas {
                    replica.share.report_again();
                }
            }
        }
    }

    fn run(&mut self, until_ms: u64) {
        while let Some(Reverse((at_ms, index))) = self.events.pop() {
            if at_ms > until_ms {
                return;
            }
            self.now_ms = at_ms;
            self.step(self.payloads[index].clone());
        }
    }
}

/// While a replica has tokens, requests do not wait for the leader.
#[test]
fn most_requests_do_not_ask_the_leader() {
    let mut simulation = Simulation::new(1_000, vec![5]);

    for number in 0..700 {
        simulation.after(2_000 + number, Event::Request(0));
    }
    simulation.run(10_000);

    assert_eq!(simulation.served_at_ms.len(), 700);
    assert_eq!(simulation.refused, 0);
    let asked = simulation.payloads.iter().filter(|event| matches!(event, Event::AtLeader(_, report) if report.wants));
    assert!(asked.count() <= 12);
}

/// A replica that has forgotten a user, while other replicas still serve that user, gets tokens at once.
#[test]
fn a_forgotten_user_returns() {
    let mut simulation = Simulation::new(1_000, vec![5]);
    for (at_ms, replica) in [(2_000, 0), (67_000, 1), (82_000, 0)] {
        simulation.after(at_ms, Event::Request(replica));
    }
    simulation.run(120_000);
    assert_eq!(simulation.served_at_ms, [2_010, 67_010, 82_010]);
}

/// Generates requests: the pause before each, and the replica that it goes to.
fn requests() -> impl Strategy<Value = Vec<(u64, usize)>> {
    let pause_ms = prop_oneof![8 => 0..20_u64, 2 => 0..800_u64, 1 => 0..9_000_u64];
    prop::collection::vec((pause_ms, 0..REPLICAS), 1..400)
}

proptest! {
    /// With a stable leader, no window serves more than the limit and no request is refused before the limit, whatever
    /// replicas the user sends the requests to.
    #[test]
    fn exactly_the_limit_is_served(
        limit in 1..150_u32,
        requests in requests(),
        delays_ms in prop::collection::vec(0..40_u64, 1..20),
    ) {
        let mut simulation = Simulation::new(limit, delays_ms);
        // Send the first request after 2 s, because a new leader grants only single tokens at first.
        let mut at_ms = 2_000;
        for (pause_ms, replica) in &requests {
            at_ms += pause_ms;
            simulation.after(at_ms, Event::Request(*replica));
        }

        simulation.run(at_ms + 10_000);
        for (ends_ms, served) in &simulation.by_window {
            prop_assert!(*served <= limit, "{served} requests in the window that ends at {ends_ms} ms");
        }
        let answered = simulation.served_at_ms.len() + simulation.refused as usize;
        prop_assert_eq!(answered, requests.len(), "requests without an answer");
    }

    /// When leaders change, the limit is exceeded at most by the requests that were served without a leader, or before
    /// all replicas had reported to the new one. Still nothing is refused before the limit.
    #[test]
    fn a_new_leader_goes_on_counting(
        limit in 1..150_u32,
        requests in requests(),
        delays_ms in prop::collection::vec(0..40_u64, 1..20),
        changes_ms in prop::collection::vec(2_000..100_000_u64, 1..4),
    ) {
        let mut simulation = Simulation::new(limit, delays_ms);
        let mut at_ms = 2_000;
        for (pause_ms, replica) in &requests {
            at_ms += pause_ms;
            simulation.after(at_ms, Event::Request(*replica));
        }
        for change_ms in changes_ms {
            simulation.after(change_ms, Event::NewLeader);
        }

        simulation.run(at_ms + 10_000);
        for served in simulation.by_window.values() {
            prop_assert!(*served <= limit + simulation.excess, "{served} of {limit}, excess {}", simulation.excess);
        }
        let answered = simulation.served_at_ms.len() + simulation.refused as usize;
        prop_assert_eq!(answered, requests.len(), "requests without an answer");
    }
}
