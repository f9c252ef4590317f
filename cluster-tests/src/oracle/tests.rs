//! Tests of the oracle, which checks a *history* (the record of clients' requests and watches) for consistency. It
//! accepts correct histories, even where clients got no answers, and the right check rejects each kind of defect.
//!
//! The *replay* is the oracle's reconstruction of all changes, from a first list and from watches. An operator begins a
//! new *epoch* by recovering the control plane, which may lose writes.

use proptest::prelude::{ProptestConfig, any, prop_assert, proptest};
use quilt_test_support::Rng;

use super::falsify::{ALL, Defect, falsify};
use super::{Promise, Verdict, check, model};
use crate::history::{
    Collection, Connection, End, Epoch, EventKind, Facts, Frame, Freshness, History, Line, Micros, Object, Operation,
    Outcome, Page, Reader, Request, Revision, Seen, Start, Stream, Writers,
};

fn assert_passes(history: &History) -> Verdict {
    let verdict = check(history);
    assert!(verdict.passed(), "{verdict}");
    verdict
}

/// Every kind of defect can be planted in some histories, and the check that is meant for it detects it.
#[test]
fn each_defect_is_detected_by_its_check() {
    for (defect, by) in ALL {
        let mut done = 0;
        for seed in 0..40 {
            let mut run = model::run(seed, 120);
            if falsify(&mut run, defect, &mut Rng::new(seed)).is_none() {
                continue;
            }

            done += 1;
            let verdict = check(&run.history);
            assert!(verdict.found.contains_key(by), "{defect:?}, seed {seed}: not found by {by}, but {verdict}");
        }

        assert!(done >= 3, "{defect:?} found a place in {done} histories");
    }
}

/// The histories that `model` generates, which are correct by construction, pass.
///
/// They contain everything that matters: writes without an answer that took effect, some of them late, refusals, pages,
/// resumed watches and transactions.
#[test]
fn correct_histories_pass() {
    let mut late = 0;
    for seed in 0..30 {
        let run = model::run(seed, 150);
        let verdict = assert_passes(&run.history);
        let counts = &verdict.counts;
        assert!(counts.events > 100, "seed {seed}: {counts:?}");
        assert!(counts.lists > 10, "seed {seed}: {counts:?}");
        assert!(counts.bookmarks > 10, "seed {seed}: {counts:?}");
        assert!(counts.unjudged.is_empty(), "seed {seed}: {counts:?}");

        for operation in &run.history.operations {
            let (Outcome::Unknown { .. }, Some(value)) = (&operation.outcome, operation.request.value()) else {
                continue;
            };
            let effect = run.log.iter().find(|change| change.after.as_ref().is_some_and(|seen| seen.value == value));
            if effect.is_some_and(|effect| effect.at > operation.returned) {
                late += 1;
            }
        }
    }

    assert!(late > 20, "{late} writes took effect after their clients had given up");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    /// Any correct history passes, and fails with any single defect.
    #[test]
    fn defects_make_histories_fail(seed in any::<u64>(), which in 0..ALL.len(), requests in 40_u64..200) {
        let mut run = model::run(seed, requests);
        let verdict = check(&run.history);
        prop_assert!(verdict.passed(), "{}", verdict);
        let (defect, _) = ALL[which];
        if falsify(&mut run, defect, &mut Rng::new(seed)).is_some() {
            prop_assert!(!check(&run.history).passed(), "{:?} was not detected", defect);
        }
    }
}

/// A watch or a page that is refused as too old is a violation, unless an operator has begun a new epoch after the
/// requested revision and before the refusal.
#[test]
fn a_new_epoch_excuses_older_positions() {
    for defect in [Defect::EarlyExpiry, Defect::EarlyExpiryOfPages] {
        let mut tried = 0;
        for seed in 0..20 {
            let mut run = model::run(seed, 120);
            if falsify(&mut run, defect, &mut Rng::new(seed)).is_none() {
                continue;
            }
            tried += 1;

            let begun = |begun, revision| {
                let history = History { epochs: vec![Epoch { begun, revision }], ..run.history.clone() };
                check(&history)
            };

            assert!(!check(&run.history).passed(), "{defect:?} of seed {seed}");
            assert!(begun(0, Revision::MAX).passed(), "{defect:?} of seed {seed}: {}", begun(0, Revision::MAX));
            assert!(!begun(0, 1).passed(), "{defect:?} of seed {seed}: an older epoch excuses nothing");
            assert!(
                !begun(Micros::MAX, Revision::MAX).passed(),
                "{defect:?} of seed {seed}: a later epoch excuses nothing"
            );
        }

        assert!(tried > 0, "{defect:?} was never tried");
    }
}

/// Builds a history step by step: one collection from revision 10 on, and one watch of it.
struct HistoryBuilder {
    history: History,
}

impl HistoryBuilder {
    fn new(path: &str, writers: Writers) -> Self {
        let mut history =
            History { collections: vec![Collection { path: path.into(), writers }], ..History::default() };
        history.operations.push(Operation {
            id: 0,
            client: 0,
            replica: 1,
            invoked: 0,
            returned: 5,
            request: Request::List { collection: 0, selector: None, freshness: Freshness::Latest, page: Page::Whole },
            outcome: Outcome::Items { revision: 10, items: vec![], more: false },
        });
        history.streams.push(Stream {
            id: 0,
            collection: 0,
            selector: None,
            reader: Reader::Pinned,
            connections: vec![Connection {
                replica: 1,
                opened: 5,
                start: Start::AfterList(0, 10),
                frames: vec![],
                end: End::Left,
                ended: 1_000_000,
            }],
            awaited: None,
        });
        Self { history }
    }

    /// Adds a request. `when` has the times of its start and of its end.
    fn request_at(&mut self, when: (Micros, Micros), request: Request, outcome: Outcome) -> &mut Self {
        let (invoked, returned) = when;
        let id = self.history.operations.len() as u64;
        self.history.operations.push(Operation { id, client: 1, replica: 2, invoked, returned, request, outcome });
        self
    }

    fn create(&mut self, when: (Micros, Micros), name: &str, value: &str, outcome: Outcome) -> &mut Self {
        let request = Request::Create { object: object(name), value: value.into(), key: None };
        self.request_at(when, request, outcome)
    }

    fn get(&mut self, when: (Micros, Micros), name: &str, outcome: Outcome) -> &mut Self {
        self.request_at(when, Request::Get { object: object(name), freshness: Freshness::Latest }, outcome)
    }

    fn event(&mut self, at: Micros, kind: EventKind, seen: Seen) -> &mut Self {
        let line = Line::Event { kind, bytes: seen.print, seen };
        self.history.streams[0].connections[0].frames.push(Frame { at, line });
        self
    }

    /// Adds an event for an object with these `facts`, the fields that the checks of invariants read. The object's uid
    /// is its name.
    fn fact(&mut self, revision: Revision, name: &str, kind: EventKind, facts: Facts) -> &mut Self {
        let seen = Seen { facts: Some(facts), ..model::version(name, name, revision, "", "") };
        self.event(revision, kind, seen)
    }
}

fn object(name: &str) -> Object {
    Object { collection: 0, name: name.into() }
}

fn shown(name: &str, revision: Revision, value: &str) -> Seen {
    model::version(name, &format!("uid-{name}"), revision, value, "a")
}

fn unknown() -> Outcome {
    Outcome::Unknown { why: "reset".into() }
}

fn refused(code: u16) -> Outcome {
    Outcome::Refused { code, reason: String::new() }
}

const MAPS: &str = "/api/v1/namespaces/x/configmaps";

/// The answer to a create is lost, and the same create is then refused with 409. That is correct if the first one took
/// effect, and wrong otherwise.
#[test]
fn a_retry_after_an_unknown_outcome_may_find_its_own_work() {
    let mut builder = HistoryBuilder::new(MAPS, Writers::Ours);
    builder.create((10, 20), "a", "v1", unknown()).create((30, 40), "a", "v2", refused(409));
    let without = builder.history.clone();
    builder.event(50, EventKind::Added, shown("a", 11, "v1"));

    assert_passes(&builder.history);
    assert!(check(&without).found.contains_key("Refusal"), "nothing was there");
}

/// An update with an expected revision that races with a deletion may be refused with 409 although the object no longer
/// exists, even long before the object is created again. The refusal is wrong if it came before the deletion began.
#[test]
fn a_lost_race_against_a_deletion_may_be_a_conflict() {
    let builder = |until: Micros| {
        let mut builder = HistoryBuilder::new(MAPS, Writers::Ours);
        let request = || Request::Update { object: object("a"), value: "v2".into(), expected: Some(11) };
        builder
            .create((10, 20), "a", "v1", Outcome::Object(shown("a", 11, "v1")))
            .event(20, EventKind::Added, shown("a", 11, "v1"))
            .request_at((30, until), request(), refused(409))
            .request_at(
                (40, 50),
                Request::Delete { object: object("a"), expected: None },
                Outcome::Done { uid: "uid-a".into() },
            )
            .event(50, EventKind::Deleted, shown("a", 12, "v1"))
            .create((100, 110), "a", "v3", Outcome::Object(Seen { uid: "uid-b".into(), ..shown("a", 13, "v3") }))
            .event(110, EventKind::Added, Seen { uid: "uid-b".into(), ..shown("a", 13, "v3") });
        builder.history
    };

    assert_passes(&builder(60));
    assert!(!check(&builder(35)).passed(), "the expectation held");
}

/// A watch shows an unanswered write at once, and an overlapping read still misses it. That is correct, since the time
/// at which a watch shows a change does not order requests (see etcd's issue 19998).
#[test]
fn watches_do_not_order_requests() {
    let mut builder = HistoryBuilder::new(MAPS, Writers::Ours);
    builder
        .create((10, 500), "a", "v1", unknown())
        .event(20, EventKind::Added, shown("a", 11, "v1"))
        .get((15, 300), "a", refused(404))
        .get((310, 400), "a", Outcome::Object(shown("a", 11, "v1")));

    assert_passes(&builder.history);
}

/// An update with an expected revision may be refused with 409 if a deletion came first, but not if the object had that
/// revision during the whole request. Such a refusal is one violation, and the oracle does not blame the later
/// requests.
#[test]
fn a_lost_compare_is_refused_and_a_won_one_is_not() {
    let mut builder = HistoryBuilder::new(MAPS, Writers::Ours);
    let update = || Request::Update { object: object("a"), value: "v2".into(), expected: Some(11) };
    let delete = || Request::Delete { object: object("a"), expected: None };
    builder.create((10, 20), "a", "v1", Outcome::Object(shown("a", 11, "v1"))).event(
        20,
        EventKind::Added,
        shown("a", 11, "v1"),
    );

    let mut wrong = HistoryBuilder { history: builder.history.clone() };
    builder
        .request_at((30, 40), delete(), Outcome::Done { uid: "uid-a".into() })
        .event(40, EventKind::Deleted, shown("a", 12, "v1"))
        .request_at((35, 60), update(), refused(409))
        .create((70, 80), "b", "v3", Outcome::Object(shown("b", 13, "v3")))
        .event(80, EventKind::Added, shown("b", 13, "v3"))
        .create((90, 99), "a", "v4", Outcome::Object(Seen { uid: "new".into(), ..shown("a", 14, "v4") }))
        .event(99, EventKind::Added, Seen { uid: "new".into(), ..shown("a", 14, "v4") });

    assert_passes(&builder.history);

    wrong
        .request_at((30, 40), update(), refused(409))
        .create((70, 80), "b", "v3", Outcome::Object(shown("b", 12, "v3")))
        .event(80, EventKind::Added, shown("b", 12, "v3"))
        .request_at((90, 95), delete(), Outcome::Done { uid: "uid-a".into() })
        .event(95, EventKind::Deleted, shown("a", 13, "v1"));

    let verdict = check(&wrong.history);
    assert_eq!(verdict.found, [("Refusal".to_owned(), 1)].into(), "{verdict}");
}

/// A read must not return an older state than the read before it, even if the write was never answered.
#[test]
fn reads_do_not_go_back() {
    let mut builder = HistoryBuilder::new(MAPS, Writers::Ours);
    builder
        .create((10, 500), "a", "v1", unknown())
        .event(20, EventKind::Added, shown("a", 11, "v1"))
        .get((30, 40), "a", Outcome::Object(shown("a", 11, "v1")))
        .get((50, 60), "a", refused(404));

    assert!(check(&builder.history).violations.contains_key(&Promise::G2));
}

/// A write without an answer may take effect long after its client gave up, but only once.
#[test]
fn a_late_effect_is_one_effect() {
    let mut builder = HistoryBuilder::new(MAPS, Writers::Ours);
    builder
        .create((10, 20), "a", "v1", unknown())
        .create((30, 40), "b", "v2", Outcome::Object(shown("b", 11, "v2")))
        .event(41, EventKind::Added, shown("b", 11, "v2"))
        .event(5000, EventKind::Added, shown("a", 12, "v1"));

    assert_passes(&builder.history);

    let mut gone = shown("a", 13, "v1");
    gone.print += 1;
    let delete = Request::Delete { object: object("a"), expected: None };
    builder
        .request_at((5100, 5200), delete, Outcome::Done { uid: "uid-a".into() })
        .event(5200, EventKind::Deleted, gone)
        .event(5300, EventKind::Added, Seen { uid: "other".into(), ..shown("a", 14, "v1") });

    assert!(check(&builder.history).found.contains_key("OneEffect"));
}

/// A DELETE is acknowledged, but the watch shows no deletion. The watch could merely be lagging, so the oracle needs
/// proof: a list that began after the DELETE has a revision that the watch has reached. It then reports a lost write.
#[test]
fn a_lost_deletion_is_detected() {
    let mut builder = HistoryBuilder::new(MAPS, Writers::Ours);
    builder.create((10, 20), "a", "v1", Outcome::Object(shown("a", 11, "v1"))).event(
        25,
        EventKind::Added,
        shown("a", 11, "v1"),
    );

    let delete = Request::Delete { object: object("a"), expected: None };
    builder.request_at((30, 40), delete, Outcome::Done { uid: "uid-a".into() });
    let list = Request::List { collection: 0, selector: None, freshness: Freshness::Latest, page: Page::Whole };
    let items = Outcome::Items { revision: 11, items: vec![shown("a", 11, "v1")], more: false };
    builder.request_at((50, 60), list, items);

    assert!(check(&builder.history).found.contains_key("Acknowledged"));
}

/// If two attempts have the same idempotency key, the second answer may return the object that the first attempt
/// created before the second began, but never another object.
#[test]
fn attempts_with_one_key_are_one_request() {
    let mut builder = HistoryBuilder::new("/clusters/c/apis/quilt.sh/v1/workloads", Writers::Shared);
    let request = || Request::Create { object: object("w"), value: "v1".into(), key: Some("k".into()) };
    let answer = |uid: &str| Outcome::Object(Seen { uid: uid.into(), ..shown("w", 0, "v1") });

    builder
        .request_at((10, 20), request(), unknown())
        .event(15, EventKind::Added, shown("w", 11, "v1"))
        .get((30, 40), "w", Outcome::Object(shown("w", 11, "v1")))
        .request_at((50, 60), request(), answer("uid-w"));

    assert_passes(&builder.history);

    builder.request_at((70, 80), request(), answer("uid-2"));
    assert!(check(&builder.history).found.contains_key("OneEffect"));
}

/// A watch may resume at a revision between two changes of one transaction. It then shows only the remaining changes,
/// and the oracle accepts that.
#[test]
fn a_watch_may_begin_inside_a_transaction() {
    let run = (0..200).map(|seed| model::run(seed, 80)).find(|run| {
        let starts = run.history.streams.iter().flat_map(|stream| &stream.connections);
        let mut starts = starts.filter_map(|connection| match connection.start {
            Start::After(revision) => Some(revision),
            _ => None,
        });
        starts.any(|start| run.history.transactions.iter().any(|one| one.revisions.first() == Some(&start)))
    });

    assert_passes(&run.expect("some watch resumes inside a transaction").history);
}

/// A join token with two uses lets two of three nodes join and refuses the third. It is wrong to let three join, or to
/// refuse a node while the token has uses left.
#[test]
fn tokens_admit_as_many_as_they_say() {
    let mut builder = HistoryBuilder::new("/clusters/c/api/v1/nodes", Writers::Shared);
    let join = |node: &str| Request::Join { token: "t".into(), node: node.into() };
    let done = || Outcome::Done { uid: String::new() };
    let node =
        |subnet: &str| Facts::Node { cpu_millis: None, memory_bytes: None, pods: None, subnet: Some(subnet.into()) };
    let issue = Request::IssueToken { token: "t".into(), uses: 2, ttl_secs: None };

    builder
        .request_at((10, 20), issue, done())
        .request_at((30, 60), join("n1"), done())
        .request_at((30, 60), join("n2"), unknown())
        .fact(11, "n1", EventKind::Added, node("10.0.0.0/26"))
        .fact(12, "n2", EventKind::Added, node("10.0.0.64/26"));
    let mut early = builder.history.clone();
    builder.request_at((30, 70), join("n3"), refused(401));

    assert_passes(&builder.history);

    // In the history `early`, all other joins begin only after the refusal.
    for operation in early.operations.iter_mut().filter(|one| matches!(one.request, Request::Join { .. })) {
        operation.invoked += 100;
        operation.returned += 100;
    }
    let mut early = HistoryBuilder { history: early };
    early.request_at((30, 40), join("n3"), refused(401));
    assert!(check(&early.history).violations.contains_key(&Promise::G6), "refused too early");

    builder.request_at((80, 90), join("n4"), done()).fact(13, "n4", EventKind::Added, node("10.0.0.128/26"));
    assert!(check(&builder.history).found.contains_key("Token"), "three admitted");
}

/// A join token with a lifetime of sixty seconds lets nodes join in that time, and refuses them afterwards.
///
/// It is wrong to let a node join well after the expiry or to refuse one long before it. Near the expiry both answers
/// are correct, since the leader's clock may be 10 % too fast or too slow. While the control plane acknowledges no
/// writes, its clock may stand still, which delays the expiry.
#[test]
fn tokens_expire_on_time() {
    const SECOND: Micros = 1_000_000;
    let at = |seconds: Micros| (seconds * SECOND, seconds * SECOND + 500);
    let join = |node: &str| Request::Join { token: "t".into(), node: node.into() };
    let done = || Outcome::Done { uid: String::new() };
    let subnet = Facts::Node { cpu_millis: None, memory_bytes: None, pods: None, subnet: Some("10.0.0.0/26".into()) };

    let builder = |silent: std::ops::Range<Micros>, last: Micros, outcome: Outcome| {
        let mut builder = HistoryBuilder::new("/clusters/c/api/v1/nodes", Writers::Shared);
        let issue = Request::IssueToken { token: "t".into(), uses: 9, ttl_secs: Some(60) };
        builder.request_at(at(1), issue, done());
        // Writes are acknowledged twice a second, except during the `silent` seconds.
        for half in (2..2 * last).filter(|half| !silent.contains(&(half / 2))) {
            let issue = Request::IssueToken { token: format!("other-{half}"), uses: 1, ttl_secs: None };
            builder.request_at((half * SECOND / 2, half * SECOND / 2 + 400), issue, done());
        }
        builder.request_at(at(last), join("n1"), outcome).fact(11, "n1", EventKind::Added, subnet.clone());
        builder.history
    };

    let never = 0..0;
    let passes = |history: History| assert_passes(&history).counts;

    let admitted = passes(builder(never.clone(), 40, done()));
    assert_eq!(admitted.lent, 1, "within its time");
    assert_eq!(admitted.outlived, 0, "within its time");
    passes(builder(never.clone(), 60, done()));
    assert_eq!(passes(builder(20..60, 100, done())).outlived, 0, "its time may have stood still");

    let fails = |history: &History| {
        let verdict = check(history);
        assert!(verdict.violations.contains_key(&Promise::G15), "{verdict}");
        assert_eq!(verdict.found.get("TokenTime"), Some(&1), "{verdict}");
        verdict.counts
    };
    assert_eq!(fails(&builder(never.clone(), 80, done())).outlived, 1, "admitted after its expiry");

    let without = |mut history: History| {
        history.streams[0].connections[0].frames.clear();
        history
    };
    fails(&without(builder(never.clone(), 40, refused(401))));
    passes(without(builder(never.clone(), 50, refused(401))));
    assert_eq!(passes(without(builder(never, 80, refused(401)))).outlived, 1, "refused after its expiry");
}

fn pod(node: Option<&str>, cpu_millis: u64) -> Facts {
    Facts::Pod {
        node: node.map(str::to_owned),
        cpu_millis,
        memory_bytes: 0,
        finished: false,
        terminating: false,
        owner: Some("set".into()),
        replaces: None,
    }
}

fn node(cpu_millis: u64, subnet: &str) -> Facts {
    Facts::Node { cpu_millis: Some(cpu_millis), memory_bytes: None, pods: None, subnet: Some(subnet.into()) }
}

/// It is correct to bind a Pod once to a node with capacity, and wrong to bind it again, to exceed the capacity, or to
/// give two nodes overlapping subnets.
#[test]
fn pods_and_nodes_keep_their_invariants() {
    let base = || {
        let mut builder = HistoryBuilder::new("/api/v1/things", Writers::Shared);
        builder
            .fact(11, "n1", EventKind::Added, node(100, "10.0.0.0/24"))
            .fact(12, "n2", EventKind::Added, node(100, "10.0.1.0/24"))
            .fact(13, "p1", EventKind::Added, pod(None, 60))
            .fact(14, "p2", EventKind::Added, pod(None, 60))
            .fact(15, "p1", EventKind::Modified, pod(Some("n1"), 60))
            .fact(16, "p2", EventKind::Modified, pod(Some("n2"), 60));
        builder
    };

    assert_passes(&base().history);

    let mut moved = base();
    moved.fact(17, "p1", EventKind::Modified, pod(Some("n2"), 60));
    assert!(check(&moved.history).found.contains_key("BoundOnce"));

    let mut full = base();
    full.fact(17, "p3", EventKind::Added, pod(None, 60)).fact(18, "p3", EventKind::Modified, pod(Some("n1"), 60));
    assert!(check(&full.history).found.contains_key("Capacity"));

    let mut replaced = base();
    let taking = match pod(None, 60) {
        Facts::Pod { node, cpu_millis, memory_bytes, finished, terminating, owner, .. } => {
            let replaces = Some("p1".into());
            Facts::Pod { node, cpu_millis, memory_bytes, finished, terminating, owner, replaces }
        }
        other => other,
    };
    replaced.fact(17, "p4", EventKind::Added, taking).fact(18, "p4", EventKind::Modified, pod(Some("n1"), 60));
    assert_passes(&replaced.history);

    let mut overlap = base();
    overlap.fact(17, "n3", EventKind::Added, node(100, "10.0.0.128/25"));
    assert!(check(&overlap.history).found.contains_key("Subnets"));
}

/// Binding a Pod and terminating the Pod that it replaces are one transaction. No list or bookmark may fall between
/// them.
#[test]
fn a_bind_is_one_transaction() {
    let with = |terminating, node: Option<&str>, replaces: Option<&str>| Facts::Pod {
        node: node.map(str::to_owned),
        cpu_millis: 1,
        memory_bytes: 1,
        finished: false,
        terminating,
        owner: None,
        replaces: replaces.map(str::to_owned),
    };

    let base = || {
        let mut builder = HistoryBuilder::new("/clusters/c/api/v1/pods", Writers::Shared);
        builder
            .fact(11, "old", EventKind::Added, with(false, Some("n1"), None))
            .fact(12, "new", EventKind::Added, with(false, None, Some("old")))
            .fact(13, "new", EventKind::Modified, with(false, Some("n1"), None));
        builder
    };

    let mut whole = base();
    whole.fact(14, "old", EventKind::Modified, with(true, Some("n1"), None));
    assert_passes(&whole.history);

    let mut split = base();
    let line = Line::Bookmark { revision: 13, initial_end: false };
    split.history.streams[0].connections[0].frames.push(Frame { at: 13, line });
    split.fact(14, "old", EventKind::Modified, with(true, Some("n1"), None));
    let verdict = check(&split.history);
    assert!(verdict.found.contains_key("Atomic"), "{verdict}");
    assert!(verdict.found.contains_key("Bookmarkable"), "{verdict}");
}

/// With two replicas and a surge of one, a Deployment's ReplicaSets may together ask for three Pods, but not for four.
/// Right after a scale-down the old, higher limit still applies. A ReplicaSet with two replicas may have two Pods, but
/// not three.
#[test]
fn deployments_stay_within_desired_and_surge() {
    let set = |replicas| Facts::ReplicaSet { owner: Some("roll".into()), replicas };
    let base = |replicas| {
        let mut builder = HistoryBuilder::new("/apis/apps/v1/things", Writers::Shared);
        builder
            .fact(11, "roll", EventKind::Added, Facts::Deployment { replicas, surge: 1 })
            .fact(12, "old", EventKind::Added, set(2))
            .fact(13, "new", EventKind::Added, set(1));
        builder
    };

    assert_passes(&base(2).history);

    let mut more = base(2);
    more.fact(14, "new", EventKind::Modified, set(2));
    assert!(check(&more.history).found.contains_key("CreatedWithinDesired"));

    let mut down = base(5);
    down.fact(14, "roll", EventKind::Modified, Facts::Deployment { replicas: 1, surge: 1 }).fact(
        15,
        "new",
        EventKind::Modified,
        set(2),
    );
    assert_passes(&down.history);

    let mut pods = HistoryBuilder::new("/apis/apps/v1/things", Writers::Shared);
    pods.fact(11, "set", EventKind::Added, set(2)).fact(12, "p1", EventKind::Added, pod(None, 1)).fact(
        13,
        "p2",
        EventKind::Added,
        pod(None, 1),
    );
    assert_passes(&pods.history);

    pods.fact(14, "p3", EventKind::Added, pod(None, 1));
    assert!(check(&pods.history).found.contains_key("CreatedWithinDesired"));
}

/// A violation names the requests that it is about.
#[test]
fn a_violation_names_what_it_is_about() {
    let mut named = 0;
    for seed in 0..20 {
        let mut run = model::run(seed, 120);
        if falsify(&mut run, Defect::StaleRead, &mut Rng::new(seed)).is_some() {
            let verdict = check(&run.history);
            let stale = verdict.violations.values().flatten().find(|one| one.check == "StaleRead");
            let stale = stale.expect("detected");
            assert_eq!(stale.promise, Promise::G2);
            assert_eq!(stale.operations.len(), 2, "{stale:?}");
            assert!(stale.replica.is_some(), "{stale:?}");
            assert!(stale.revision.is_some(), "{stale:?}");
            named += 1;
        }
    }

    assert!(named > 3);
}

/// If the answer to a write has no revision, and the write began before the first list, later writes may have replaced
/// it before that list. So the oracle does not report it as lost. A write that began after the list, and that no watch
/// shows, is lost.
#[test]
fn a_write_from_before_the_first_list_is_not_lost() {
    let unknown = |name: &str, value: &str| Outcome::Object(Seen { revision: 0, ..shown(name, 1, value) });
    let mut builder = HistoryBuilder::new("/api/v1/namespaces/m/configmaps", Writers::Ours);
    builder.create((1, 4), "early", "v", unknown("early", "v"));
    let list = Request::List { collection: 0, selector: None, freshness: Freshness::Latest, page: Page::Whole };
    builder.request_at((50, 60), list, Outcome::Items { revision: 10, items: vec![], more: false });

    let counts = assert_passes(&builder.history).counts;
    assert_eq!(counts.unjudged.len(), 1, "{counts:?}");

    let gone = |uid: &str| Outcome::Done { uid: uid.into() };
    builder.request_at((2, 4), Request::Delete { object: object("before"), expected: None }, gone("uid-before"));
    assert_eq!(assert_passes(&builder.history).counts.unjudged.len(), 2);

    builder.create((20, 30), "late", "w", unknown("late", "w"));
    let verdict = check(&builder.history);
    assert_eq!(verdict.found.get("Acknowledged"), Some(&1), "{verdict}");
}

/// A request that began before the first list may have found an object, or a version of it, that was gone by the time
/// of that list. The same answer is a violation if the request began after the list.
#[test]
fn a_request_from_before_the_first_list_may_have_found_what_it_lacks() {
    let builder = |when: (Micros, Micros)| {
        let mut builder = HistoryBuilder::new(MAPS, Writers::Ours);
        builder.history.operations[0].invoked = 40;
        builder.history.operations[0].returned = 50;
        builder.history.streams[0].connections[0].opened = 50;

        let delete = Request::Delete { object: object("a"), expected: None };
        builder
            .create(when, "a", "v1", refused(409))
            .get(when, "a", Outcome::Object(Seen { revision: 0, ..shown("a", 1, "v0") }))
            .request_at((30, 35), delete, Outcome::Done { uid: "uid-before".into() })
            .create((80, 90), "a", "v2", Outcome::Object(shown("a", 11, "v2")))
            .event(90, EventKind::Added, shown("a", 11, "v2"));
        builder.history
    };

    assert_passes(&builder((10, 20)));

    let verdict = check(&builder((60, 70)));
    assert!(verdict.found.contains_key("Refusal"), "{verdict}");
    assert!(verdict.found.contains_key("StaleRead"), "{verdict}");
}

/// A watch may notice the end of its epoch only after the next epoch has begun. The replay of the next epoch still
/// begins with a list from that next epoch.
#[test]
fn a_watch_that_outlives_its_epoch_does_not_begin_the_next_replay() {
    let mut builder = HistoryBuilder::new(MAPS, Writers::Ours);
    builder.history.epochs = vec![Epoch { begun: 100, revision: 1_000 }];
    builder.history.streams[0].connections[0].ended = 110;

    let list = Request::List { collection: 0, selector: None, freshness: Freshness::Latest, page: Page::Whole };
    builder.create((10, 20), "a", "v1", Outcome::Object(shown("a", 11, "v1")));
    let items = vec![shown("a", 11, "v1")];
    builder.request_at((120, 130), list, Outcome::Items { revision: 1_000, items, more: false });

    let next = Connection {
        opened: 130,
        start: Start::AfterList(2, 1_000),
        ..builder.history.streams[0].connections[0].clone()
    };
    builder.history.streams[0].connections.push(Connection { ended: 1_000, ..next });

    let update = Request::Update { object: object("a"), value: "v2".into(), expected: Some(11) };
    builder.request_at((140, 150), update, Outcome::Object(shown("a", 1_001, "v2")));
    let seen = shown("a", 1_001, "v2");
    let line = Line::Event { kind: EventKind::Modified, bytes: seen.print, seen };
    builder.history.streams[0].connections[1].frames.push(Frame { at: 150, line });

    assert_passes(&builder.history);
}
