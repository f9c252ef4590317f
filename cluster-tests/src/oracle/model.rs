//! Generates histories (records of clients' requests and watches) that are correct by construction, to test the
//! *oracle*, which checks them for consistency. A discrete-event simulation runs a simple store in virtual time. Its
//! clients overlap, are refused or get no answer, and its watches break and resume. The oracle must accept these
//! histories, and must reject them once they are falsified.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use quilt_test_support::Rng;

use crate::history::{
    Collection, Connection, End, EventKind, Frame, Freshness, History, Line, Micros, Object, Operation, Outcome, Page,
    Reader, Request, Revision, Seen, Selector, Start, Stream, Transaction, Writers,
};

/// The number of different objects that clients address.
const NAMES: u64 = 6;
const REPLICAS: u64 = 3;
const PAGE_SIZE: usize = 2;

/// One change in the store's log.
#[derive(Debug, Clone)]
pub(crate) struct Change {
    pub(crate) revision: Revision,
    pub(crate) at: Micros,
    /// The last revision of the transaction that the change belongs to.
    pub(crate) txn_end: Revision,
    pub(crate) name: String,
    pub(crate) before: Option<Seen>,
    pub(crate) after: Option<Seen>,
}

/// A generated history, and the log of what really happened in the store.
#[derive(Debug)]
#[cfg_attr(not(test), expect(dead_code, reason = "only the oracle's own tests use its log"))]
pub(crate) struct Run {
    pub(crate) history: History,
    pub(crate) log: Vec<Change>,
}

/// Builds a version of an object as the model returns it. Its fingerprint depends only on its content.
pub(crate) fn version(name: &str, uid: &str, revision: Revision, value: &str, group: &str) -> Seen {
    let print = format!("{name}{uid}{revision}{value}{group}")
        .bytes()
        .fold(7_u64, |print, byte| print.wrapping_mul(0x0100_0000_01b3) ^ u64::from(byte));
    Seen { name: name.into(), uid: uid.into(), revision, value: value.into(), group: group.into(), print, facts: None }
}

/// The two events of a request in the simulation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Moment {
    /// The client sends the request.
    Invoke,
    /// The store executes the request.
    Effect,
}

#[derive(Debug)]
struct SentOperation {
    operation: Operation,
    /// Whether the client gets the answer.
    answered: bool,
    /// Whether the store sheds the request: the answer is 503, and the request has no effect.
    shed: bool,
}

/// The simulated store, with the requests of its clients.
struct Store {
    rng: Rng,
    state: BTreeMap<String, Seen>,
    revision: Revision,
    /// The number of uids that have been given out.
    uids: u64,
    log: Vec<Change>,
    /// A revision that each replica has certainly applied. The replica's stale reads never go below it.
    applied: Vec<Revision>,
    transactions: Vec<Transaction>,
    /// The pending events by time, each with an index into `sent`.
    queue: BinaryHeap<Reverse<(Micros, Moment, usize)>>,
    sent: Vec<SentOperation>,
}

/// Generates a history with this many random requests.
pub(crate) fn run(seed: u64, requests: u64) -> Run {
    let mut store = Store {
        rng: Rng::new(seed),
        state: BTreeMap::new(),
        revision: 10,
        uids: 0,
        log: Vec::new(),
        applied: vec![10; usize::try_from(REPLICAS).expect("small")],
        transactions: Vec::new(),
        queue: BinaryHeap::new(),
        sent: Vec::new(),
    };

    // Each of the six watches can start from one of these lists.
    let list = Request::List { collection: 0, selector: None, freshness: Freshness::Latest, page: Page::Whole };
    for _ in 0..6 {
        store.schedule(0, list.clone(), Some(true));
    }

    for number in 0..requests {
        let request = store.random_request(number);
        let at = 2000 + number * 100 + store.rng.below(90);
        store.schedule(at, request, None);
    }

    let end = 2000 + requests * 100 + 20_000;
    for _ in 0..REPLICAS {
        store.schedule(end, list.clone(), Some(true));
    }

    store.run_events();
    let streams = store.generate_streams(end + 10_000);

    let collection = Collection { path: "/api/v1/namespaces/m/configmaps".into(), writers: Writers::Shared };
    let operations = store.sent.into_iter().map(|sent| sent.operation).collect();
    let history = History {
        seed,
        collections: vec![collection],
        operations,
        streams,
        transactions: store.transactions,
        epochs: Vec::new(),
        notes: BTreeMap::new(),
    };
    Run { history, log: store.log }
}

fn object(name: &str) -> Object {
    Object { collection: 0, name: name.to_owned() }
}

impl Store {
    fn random_name(&mut self) -> String {
        format!("o-{}", self.rng.below(NAMES))
    }

    fn random_request(&mut self, number: u64) -> Request {
        let name = self.random_name();
        let value = format!("v{number}");
        let object = object(&name);
        match self.rng.below(12) {
            0..2 => Request::Create { object, value, key: None },
            // The precondition is set when the request is sent.
            2..4 => Request::Update { object, value, expected: Some(0) },
            4..6 => Request::Patch { object, value },
            6 => Request::Delete { object, expected: if self.rng.percent(50) { Some(0) } else { None } },
            7..9 => Request::Get { object, freshness: Freshness::Latest },
            9 => Request::Get { object, freshness: Freshness::Any },
            10 => {
                let selector = self.rng.percent(50).then(|| Selector::Group("a".into()));
                Request::List { collection: 0, selector, freshness: Freshness::Latest, page: Page::Whole }
            }
            _ => Request::List { collection: 0, selector: None, freshness: Freshness::Latest, page: Page::First },
        }
    }

    /// Schedules the events of a request. `answered` decides whether its client gets an answer; `None` leaves that to
    /// chance.
    fn schedule(&mut self, invoked: Micros, request: Request, answered: Option<bool>) {
        let took = 20 + self.rng.below(600);
        let returned = invoked + took;
        let writes = request.writes();
        let answered = answered.unwrap_or_else(|| !self.rng.percent(12));
        let shed = writes && answered && self.rng.percent(6);
        let effect = if answered {
            Some(invoked + 1 + self.rng.below(took - 2))
        } else if writes && self.rng.percent(60) {
            // A request may take effect long after its client gave up.
            Some(invoked + 1 + self.rng.below(4000))
        } else {
            None
        };

        let id = self.sent.len();
        let operation = Operation {
            id: id as u64,
            client: u16::try_from(self.rng.below(4)).expect("small"),
            replica: u16::try_from(1 + self.rng.below(REPLICAS)).expect("small"),
            invoked,
            returned,
            request,
            outcome: Outcome::Unknown { why: "no answer".into() },
        };

        self.queue.push(Reverse((invoked, Moment::Invoke, id)));
        if let Some(effect) = effect {
            self.queue.push(Reverse((effect, Moment::Effect, id)));
        }
        self.sent.push(SentOperation { operation, answered, shed });
    }

    fn run_events(&mut self) {
        while let Some(Reverse((at, moment, id))) = self.queue.pop() {
            match moment {
                Moment::Invoke => self.send(id),
                Moment::Effect => self.serve(at, id),
            }
        }
    }

    /// Sets a request's precondition to the object's present revision, which may be outdated when the request is
    /// executed.
    fn send(&mut self, id: usize) {
        let (Request::Update { object, expected, .. } | Request::Delete { object, expected }) =
            &mut self.sent[id].operation.request
        else {
            return;
        };

        if expected.is_some() {
            let known = self.state.get(&object.name).map_or(9, |seen| seen.revision);
            *expected = Some(known);
        }
    }

    /// Executes a request and records its answer. If a list has more pages, schedules the request for the next one.
    fn serve(&mut self, at: Micros, id: usize) {
        let request = self.sent[id].operation.request.clone();
        if self.sent[id].shed {
            self.sent[id].operation.outcome = Outcome::Refused { code: 503, reason: "ServiceUnavailable".into() };
            return;
        }

        let replica = usize::from(self.sent[id].operation.replica - 1);
        let outcome = self.answer(at, id, replica, &request);
        if self.sent[id].answered {
            let returned = self.sent[id].operation.returned;
            if let (
                Request::List { selector, page: Page::First | Page::After(_), .. },
                Outcome::Items { more: true, .. },
            ) = (&request, &outcome)
            {
                let page = Page::After(id as u64);
                let next =
                    Request::List { collection: 0, selector: selector.clone(), freshness: Freshness::Latest, page };
                let pause = 1 + self.rng.below(500);
                self.schedule(returned + pause, next, Some(true));
            }

            self.sent[id].operation.outcome = outcome;
        }
    }

    fn answer(&mut self, at: Micros, id: usize, replica: usize, request: &Request) -> Outcome {
        let refused = |code: u16, reason: &str| Outcome::Refused { code, reason: reason.into() };
        match request {
            Request::Create { object, value, .. } => match self.state.contains_key(&object.name) {
                true => refused(409, "AlreadyExists"),
                false => Outcome::Object(self.put(at, id, &object.name, value)),
            },
            Request::Update { object, value, expected } => match self.state.get(&object.name) {
                None => refused(404, "NotFound"),
                Some(seen) if Some(seen.revision) != *expected => refused(409, "Conflict"),
                Some(_) => Outcome::Object(self.put(at, id, &object.name, value)),
            },
            Request::Patch { object, value } => match self.state.contains_key(&object.name) {
                true => Outcome::Object(self.put(at, id, &object.name, value)),
                false => refused(404, "NotFound"),
            },
            Request::Delete { object, expected } => match self.state.get(&object.name).cloned() {
                None => refused(404, "NotFound"),
                Some(seen) if expected.is_some_and(|expected| expected != seen.revision) => refused(409, "Conflict"),
                Some(seen) => {
                    self.state.remove(&object.name);
                    self.revision += 1 + self.rng.below(2);
                    self.log_change(at, self.revision, &object.name, Some(seen.clone()), None);
                    Outcome::Done { uid: seen.uid }
                }
            },
            Request::Get { object, freshness } => {
                let view = match freshness {
                    Freshness::Any => {
                        let lag = self.rng.below(self.revision - self.applied[replica] + 1);
                        self.boundary(self.applied[replica] + lag)
                    }
                    _ => self.revision,
                };
                self.applied[replica] = self.applied[replica].max(view);
                match self.state_at(view).remove(&object.name) {
                    Some(seen) => Outcome::Object(seen),
                    None => refused(404, "NotFound"),
                }
            }
            Request::List { selector, page, .. } => {
                let (view, after) = match page {
                    Page::After(before) => self.cursor(*before),
                    Page::Whole | Page::First => (self.revision, None),
                };
                self.applied[replica] = self.applied[replica].max(view);

                let items: Vec<Seen> = self
                    .state_at(view)
                    .into_values()
                    .filter(|seen| after.as_ref().is_none_or(|after| seen.name > *after))
                    .filter(|seen| selector.as_ref().is_none_or(|selector| selector.chooses(&seen.name, &seen.group)))
                    .collect();

                let kept = if *page == Page::Whole { items.len() } else { PAGE_SIZE.min(items.len()) };
                let more = items.len() > kept;
                Outcome::Items { revision: view, items: items.into_iter().take(kept).collect(), more }
            }
            Request::IssueToken { .. } | Request::Join { .. } => refused(404, "NotFound"),
        }
    }

    /// Returns the revision and the last name of the page that operation `before` got.
    fn cursor(&self, before: u64) -> (Revision, Option<String>) {
        let index = usize::try_from(before).expect("small");
        match &self.sent[index].operation.outcome {
            Outcome::Items { revision, items, .. } => (*revision, items.last().map(|seen| seen.name.clone())),
            _ => (self.revision, None),
        }
    }

    /// Writes an object, and returns its new version.
    fn put(&mut self, at: Micros, id: usize, name: &str, value: &str) -> Seen {
        self.revision += 1 + self.rng.below(3);
        let revision = self.revision;
        let before = self.state.get(name).cloned();
        let uid = match &before {
            Some(before) => before.uid.clone(),
            None => {
                self.uids += 1;
                format!("u{}", self.uids)
            }
        };

        let group = ["a", "b"][usize::try_from(self.rng.below(2)).expect("small")];
        let after = version(name, &uid, revision, value, group);
        self.state.insert(name.to_owned(), after.clone());
        self.log_change(at, revision, name, before, Some(after.clone()));

        // Some transactions also change an object that no client writes.
        if self.rng.percent(15) {
            let before = self.state.get("sys").cloned();
            let second = version("sys", "u0", revision + 1, "", group);
            self.revision += 1;
            self.state.insert("sys".into(), second.clone());
            self.log_change(at, revision + 1, "sys", before, Some(second));
            for change in self.log.iter_mut().rev().take(2) {
                change.txn_end = revision + 1;
            }
            self.transactions.push(Transaction { operation: Some(id as u64), revisions: vec![revision, revision + 1] });
        }

        after
    }

    fn log_change(&mut self, at: Micros, revision: Revision, name: &str, before: Option<Seen>, after: Option<Seen>) {
        self.log.push(Change { revision, at, txn_end: revision, name: name.to_owned(), before, after });
    }

    /// Rounds a revision down, so that it is not in the middle of a transaction.
    fn boundary(&self, revision: Revision) -> Revision {
        let unfinished = self.log.iter().find(|change| change.revision <= revision && revision < change.txn_end);
        unfinished.map_or(revision, |change| change.revision - 1)
    }

    fn state_at(&self, revision: Revision) -> BTreeMap<String, Seen> {
        let mut state = BTreeMap::new();
        for change in self.log.iter().filter(|change| change.revision <= revision) {
            match &change.after {
                Some(seen) => drop(state.insert(change.name.clone(), seen.clone())),
                None => drop(state.remove(&change.name)),
            }
        }
        state
    }

    /// Generates six watches of different kinds over the finished log.
    fn generate_streams(&mut self, end: Micros) -> Vec<Stream> {
        let group = || Some(Selector::Group("a".into()));
        // The selector, the kind of reader, and whether the watch asks for initial events.
        let plans = [
            (None, Reader::Pinned, false),
            (None, Reader::Roaming, false),
            (group(), Reader::Roaming, false),
            (Some(Selector::Name("o-1".into())), Reader::Roaming, false),
            (None, Reader::Roaming, true),
            (group(), Reader::Slow, true),
        ];
        let plans = (0_u32..).zip(plans);
        plans
            .map(|(id, (selector, reader, initial))| self.generate_stream(id, selector, reader, initial, end))
            .collect()
    }

    /// Generates a watch that reconnects until it has reached the last revision.
    fn generate_stream(
        &mut self,
        id: u32,
        selector: Option<Selector>,
        reader: Reader,
        initial: bool,
        end: Micros,
    ) -> Stream {
        let last = self.revision;
        let mut connections: Vec<Connection> = Vec::new();
        let list = id as usize;
        let listed = match &self.sent[list].operation.outcome {
            Outcome::Items { revision, .. } => *revision,
            _ => 10,
        };
        let mut start = if initial { Start::InitialEvents } else { Start::AfterList(list as u64, listed) };
        if !initial && selector.is_some() {
            // The list has no selector, so this watch does not follow it, and only starts at its revision.
            start = Start::After(listed);
        }

        let mut now = 1500;
        loop {
            let next = self.generate_connection(selector.as_ref(), start, now, reader == Reader::Pinned);
            let upto = super::replay::claim(&next).map_or(0, |(_, upto)| upto);
            now = next.ended;
            connections.push(next);
            if upto >= last || now > end * 3 {
                break;
            }
            start = match start {
                Start::InitialEvents => Start::InitialEvents,
                Start::After(from) | Start::AfterList(_, from) => Start::After(upto.max(from)),
            };
        }

        Stream { id, collection: 0, selector, reader, connections, awaited: None }
    }

    /// Generates one connection of a watch. Unless it is `whole`, it ends after a few events.
    fn generate_connection(
        &mut self,
        selector: Option<&Selector>,
        start: Start,
        opened: Micros,
        whole: bool,
    ) -> Connection {
        let is_selected = |seen: &Option<Seen>| {
            seen.as_ref().is_some_and(|seen| selector.is_none_or(|selector| selector.chooses(&seen.name, &seen.group)))
        };

        let mut frames: Vec<Frame> = Vec::new();
        let mut at = opened;
        let from = match start {
            Start::After(revision) | Start::AfterList(_, revision) => revision,
            Start::InitialEvents => {
                let happened = self.log.iter().filter(|change| change.at < opened).map(|change| change.txn_end).max();
                let view = happened.unwrap_or(10);
                for seen in self.state_at(view).into_values() {
                    if is_selected(&Some(seen.clone())) {
                        frames.push(Frame { at, line: event(EventKind::Added, seen) });
                    }
                }
                frames.push(Frame { at, line: Line::Bookmark { revision: view, initial_end: true } });
                view
            }
        };

        let limit = if whole { usize::MAX } else { 1 + usize::try_from(self.rng.below(12)).expect("small") };
        let mut shown = 0;
        let mut end = End::Left;
        let changes: Vec<Change> = self.log.iter().filter(|change| change.revision > from).cloned().collect();
        for (index, change) in changes.iter().enumerate() {
            at = at.max(change.at) + self.rng.below(50);
            let kind = match (is_selected(&change.before), is_selected(&change.after)) {
                (false, true) => Some((EventKind::Added, change.after.clone())),
                (true, true) => Some((EventKind::Modified, change.after.clone())),
                (true, false) => {
                    let gone = change
                        .before
                        .as_ref()
                        .map(|seen| version(&seen.name, &seen.uid, change.revision, &seen.value, &seen.group));
                    Some((EventKind::Deleted, gone))
                }
                (false, false) => None,
            };
            if let Some((kind, Some(seen))) = kind {
                frames.push(Frame { at, line: event(kind, seen) });
                shown += 1;
            }

            let is_within_transaction = change.revision < change.txn_end;
            let last = index + 1 == changes.len();
            if !is_within_transaction && (last || self.rng.percent(20)) {
                frames.push(Frame { at, line: Line::Bookmark { revision: change.revision, initial_end: false } });
            }

            if shown >= limit {
                // Only a broken connection ends within a transaction.
                end = if is_within_transaction || self.rng.percent(50) {
                    End::Broken("reset".into())
                } else {
                    End::Closed
                };
                break;
            }
        }

        let replica = u16::try_from(1 + self.rng.below(REPLICAS)).expect("small");
        Connection { replica, opened, start, frames, end, ended: at + 10 }
    }
}

fn event(kind: EventKind, seen: Seen) -> Line {
    let bytes = seen.print;
    Line::Event { kind, seen, bytes }
}
