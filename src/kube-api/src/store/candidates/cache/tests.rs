//! Tests that the cache of lists answers like the store, and stays within its pool.

use quilt_proto::{ClusterId, Op, Put, ReplicaId, Txn};
use quilt_raft::Replica;

use super::*;
use crate::store::PODS;

const LIMIT: Limit = Limit { records: 12, bytes: 1 << 20 };
const NAMESPACES: [&str; 2] = ["a", "b"];

struct Fixture {
    replica: Replica,
    pool: Arc<Pool>,
    cache: ListCache,
}

impl Fixture {
    async fn start(size: Size) -> Self {
        let pool = Pool::new(PoolSpec { size, ..LIST_CACHE });
        Self { replica: Replica::memory(ReplicaId(1)).await, cache: ListCache::new(Arc::clone(&pool)), pool }
    }

    async fn write(&self, ops: Vec<Op>) {
        self.replica.propose(Txn::new(vec![], ops), Duration::from_secs(60)).await.expect("applied");
    }

    async fn fill(&self, cluster: &str, count: usize) {
        self.write((0..count).map(|number| Op::put(&key(cluster, number), "first")).collect()).await;
    }

    /// Lists the Pods of a cluster for the first and the second time. The cluster's tenant has the same name.
    fn open(&self, cluster: &str) -> Arc<CachedResource> {
        let open = || self.cache.open(&pods(cluster), &Holder::tenant(cluster), Listing::New);
        open().or_else(open).expect("a cache")
    }
}

fn pods(cluster: &str) -> KeyPrefix {
    PODS.prefix(cluster).expect("a prefix")
}

fn key(cluster: &str, number: usize) -> Key {
    PODS.key(cluster, NAMESPACES[number % 2], &format!("p{number:04}")).expect("a key")
}

fn list(cache: &CachedResource, view: &View, prefix: &KeyPrefix) -> Vec<(Key, Record)> {
    let mut records: Vec<(Key, Record)> = Vec::new();
    loop {
        let page = cache.scan(view, prefix, records.last().map(|(key, _)| key), LIMIT).expect("readable");
        records.extend(page.records);
        if !page.more {
            return records;
        }
    }
}

fn style(shape: Shape) -> Style {
    (PODS.kind().schema, shape)
}

/// Random writes alternate with reads at the latest and at earlier revisions, in a pool with and without enough room.
#[tokio::test]
async fn reads_equal_those_of_the_store() {
    const KEYS: usize = 120;
    let small = Size { total: 40 << 10, share: 40 << 10, common: 0, reserve: 0 };

    for (mut seed, size) in [(1_u64, LIST_CACHE.size), (2, LIST_CACHE.size), (3, small)] {
        let mut random = |below: usize| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (seed >> 33) as usize % below
        };
        let fixture = Fixture::start(size).await;
        fixture.fill("c", KEYS / 2).await;
        let cache = fixture.open("c");
        let mut views = Vec::new();

        for round in 0..200_usize {
            let written = key("c", random(KEYS));
            let op = if random(3) == 0 { Op::delete(&written) } else { Op::put(&written, round.to_string()) };
            fixture.write(vec![op]).await;
            views.push(fixture.replica.own_view());

            for _ in 0..random(4) {
                let view = &views[round.saturating_sub(random(2) * random(8))];
                let namespace = KeyPrefix::namespace("c", "", "pods", NAMESPACES[random(2)]).expect("a prefix");
                let prefix = if random(2) == 0 { pods("c") } else { namespace };
                let stored = view.scan(&prefix, None, Limit { records: usize::MAX, ..LIMIT }).expect("readable");

                let read = key("c", random(KEYS));
                let cached = cache.at(view).and_then(|view| view.get(&read)).expect("readable");
                assert_eq!(cached, view.get(&read).expect("readable"), "round {round}");
                assert_eq!(list(&cache, view, &prefix), stored.records, "round {round}");
            }

            let contents = cache.contents.read();
            let bytes: usize = contents.entries.iter().map(|(key, entry)| weigh(key, &entry.record)).sum();
            assert_eq!(fixture.pool.measure().used, RESOURCE_BYTES + bytes);
        }
    }
}

#[tokio::test]
async fn a_repeated_list_reads_only_its_ends_and_what_has_changed() {
    let fixture = Fixture::start(LIST_CACHE.size).await;
    fixture.fill("c", 500).await;
    let cache = fixture.open("c");
    let count_reads = || {
        let records = list(&cache, &fixture.replica.own_view(), &pods("c"));
        let entries = &cache.contents.read().entries;
        records.iter().filter(|(key, record)| entries[key].record.value.as_ptr() != record.value.as_ptr()).count()
    };

    assert_eq!(count_reads(), 500);
    assert!(count_reads() <= LIMIT.records + PAGE_RECORDS_MIN);

    fixture.write(vec![Op::put(&key("c", 200), "second")]).await;
    assert!(count_reads() <= 2 * LIMIT.records + PAGE_RECORDS_MIN);
}

#[tokio::test]
async fn the_pages_of_a_first_list_keep_nothing() {
    let fixture = Fixture::start(LIST_CACHE.size).await;
    let open = |listing| fixture.cache.open(&pods("c"), &Holder::tenant("c"), listing).is_some();

    assert!(!open(Listing::New));
    assert!(!open(Listing::Continued));
    assert!(open(Listing::New));
    assert!(open(Listing::Continued));
}

#[tokio::test]
async fn an_encoding_belongs_to_one_version_and_style() {
    let fixture = Fixture::start(LIST_CACHE.size).await;
    fixture.fill("c", 1).await;
    let cache = fixture.open("c");
    let read = || list(&cache, &fixture.replica.own_view(), &pods("c")).remove(0);
    let whole = style(Shape::Object);

    let (key, first) = read();
    let kept = cache.keep_protobuf(&key, &first, whole, b"first").expect("kept");
    assert_eq!(cache.find_protobuf(&key, &first, whole), Some(kept));
    assert_eq!(cache.find_protobuf(&key, &first, style(Shape::Metadata)), None);

    fixture.write(vec![Op::put(&key, "second")]).await;
    let (_, second) = read();
    assert_eq!(cache.find_protobuf(&key, &second, whole), None);
    assert_eq!(cache.keep_protobuf(&key, &first, whole, b"first"), None);

    cache.keep_protobuf(&key, &second, whole, b"second").expect("kept");
    assert_eq!(cache.find_protobuf(&key, &first, whole), None);
}

#[tokio::test]
async fn decrypted_and_expiring_objects_are_not_kept() {
    let fixture = Fixture::start(LIST_CACHE.size).await;
    let put = |number| Put { key: key("c", number).bytes().clone(), value: "value".into(), ..Put::default() };
    fixture
        .write(vec![Put { sealed: "sealed".into(), ..put(0) }.into(), Put { ttl_ms: 60_000, ..put(1) }.into()])
        .await;
    let cache = fixture.open("c");

    let (sealed, record) = list(&cache, &fixture.replica.own_view(), &pods("c")).remove(0);
    assert_eq!(cache.keep_protobuf(&sealed, &record, style(Shape::Object), b"plain"), None);
    assert_eq!(Vec::from_iter(cache.contents.read().entries.keys()), [&sealed]);
}

#[tokio::test]
async fn a_tenant_leaves_others_their_share() {
    let size = Size { total: 48 << 10, share: 16 << 10, common: 16 << 10, reserve: 0 };
    let fixture = Fixture::start(size).await;

    for (cluster, most) in [("first", size.most()), ("second", size.share)] {
        fixture.fill(cluster, 200).await;
        assert_eq!(list(&fixture.open(cluster), &fixture.replica.own_view(), &pods(cluster)).len(), 200);

        let held = fixture.pool.held_by(&Holder::tenant(cluster));
        assert!(held.abs_diff(most) < 1 << 10, "{cluster} holds {held}");
    }
}

#[tokio::test]
async fn records_are_deleted_when_idle_or_old_and_with_their_cluster_or_tenant() {
    let fixture = Fixture::start(LIST_CACHE.size).await;
    let clusters = ["idle", "old", "gone", "disabled", "used"];
    for cluster in clusters {
        fixture.fill(cluster, 2).await;
        list(&fixture.open(cluster), &fixture.replica.own_view(), &pods(cluster));
    }

    fixture.cache.resources.lock().get_mut(&pods("idle")).expect("listed").last_listed -= IDLE_MAX;
    fixture.cache.resources.lock().get_mut(&pods("old")).expect("listed").first_listed -= AGE_MAX;
    fixture.replica.admin().drop_cluster(ClusterId("gone".into())).await.expect("dropped");
    let view = fixture.replica.own_view();
    assert!(matches!(fixture.open("gone").at(&view), Err(ReadError::Dropped)));

    fixture.cache.delete_unused(&view, |tenant| tenant == "disabled");
    let is_kept = clusters.map(|cluster| fixture.pool.held_by(&Holder::tenant(cluster)) > 0);
    assert_eq!(is_kept, [false, false, false, false, true]);
}
