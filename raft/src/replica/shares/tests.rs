//! Tests that four greedy tenants, which take all that they can get of a replica's limited capacity (its *pools*) for
//! reads and writes, leave room for other tenants.

use std::pin::Pin;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use quilt_proto::{Event, Key, Op, Record, ReplicaId, Revision};
use quilt_shares::allowance::Exceeded;
use quilt_shares::{PoolSpec, PoolUsage};

use super::*;
use crate::apply::queue_pools::{BACKGROUND_WRITES, OPEN_READS, OPEN_WRITES, SENT_WRITES};
use crate::base::error::{OverBudget, ProposeError, ReadError};
use crate::state::meter::{Meter, Reservation};
use crate::state::view::Consistency;

const DEADLINE: Duration = Duration::from_secs(60);
const GREEDY: [&str; 4] = ["a", "b", "c", "d"];
static VALUE: [u8; 1 << 20] = [0; 1 << 20];

/// A meter (which attributes stored data to tenants) that finds a cluster's tenant by its name: the cluster `a-1`
/// belongs to the tenant `a`.
#[derive(Default)]
struct TenantsByName;

impl Meter for TenantsByName {
    fn reset(&self) {}
    fn count(&self, _: &Key, _: &Record, _: Option<Revision>) {}
    fn finish_count(&self) {}
    fn apply(&self, _: &Event) {}
    fn compact(&self, _: &str, _: Revision) {}
    fn drop_cluster(&self, _: &str) {}

    fn admit(&self, _: &Txn, _: &dyn Fn(&Key) -> Option<Record>) -> Result<Option<Reservation>, OverBudget> {
        Ok(None)
    }

    fn clusters_short_of_room(&self) -> Vec<String> {
        Vec::new()
    }

    fn find_tenant(&self, cluster: &str) -> Option<Arc<str>> {
        cluster.split_once('-').map(|(tenant, _)| tenant.into())
    }
}

struct RequestOf(&'static str);

impl allowance::Meter for RequestOf {
    fn holder(&self) -> Holder {
        Holder::tenant(self.0)
    }

    fn charge(&self, _: usize) -> Result<(), Exceeded> {
        Ok(())
    }

    fn note(&self, _: allowance::Event) {}
}

/// Starts a replica whose Raft thread stands still until the returned `Sender` is dropped.
async fn start_stalled() -> (Replica, mpsc::Sender<()>) {
    let replica = Replica::memory(ReplicaId(1)).await;
    replica.meter::<TenantsByName>();

    let (stall, resumed) = mpsc::channel();
    let (has_stalled, stalled) = mpsc::channel();
    drop(replica.on_runtime(async move {
        has_stalled.send(()).expect("the test waits");
        resumed.recv().expect_err("nothing is sent");
    }));
    stalled.recv().expect("the thread runs");
    (replica, stall)
}

fn make_txn(cluster: &str, bytes: usize) -> Txn {
    let key = Key::new(cluster, "", "things", "", "a").expect("valid");
    Txn::new(Vec::new(), vec![Op::put(&key, Bytes::from_static(&VALUE[..bytes]))])
}

/// Polls a call once. Returns the call if it waits, and otherwise its result.
fn begin<F: Future>(call: F) -> Result<Pin<Box<impl Future<Output = F::Output>>>, F::Output> {
    let mut call = Box::pin(tokio::task::unconstrained(call));
    call.as_mut().now_or_never().map_or(Ok(call), Err)
}

fn measure(replica: &Replica, spec: &PoolSpec) -> PoolUsage {
    replica.pools().measure().into_iter().find(|usage| usage.spec.name == spec.name).expect("the pool is open")
}

#[tokio::test]
async fn large_writes_in_many_clusters_leave_room_for_others() {
    let (replica, stall) = start_stalled().await;
    let write = |cluster: &str, bytes| begin(replica.propose(make_txn(cluster, bytes), DEADLINE));

    let mut greedy = Vec::new();
    for tenant in GREEDY {
        greedy.extend((0..70).map(|number| write(&format!("{tenant}-{number}"), VALUE.len())));
        let Some(Err(Err(ProposeError::Exceeded(Exceeded::Busy(full))))) = greedy.last() else {
            panic!("tenant {tenant} was not refused");
        };
        assert_eq!(full.pool, OPEN_WRITES.name);
    }
    assert_eq!(replica.inner.requests.open(), 3, "few large writes are ahead of the next one");

    let others = [write("quiet-1", 100 << 10), write("", 100 << 10)].map(|call| call.expect("admitted"));
    assert_eq!(replica.inner.requests.open(), 5, "writes within a share are sent at once");
    let large = write("quiet-1", VALUE.len()).expect("admitted");

    drop(greedy);
    assert!(measure(&replica, &OPEN_WRITES).used > 4 << 20, "sent writes count after their callers have left");

    drop(stall);
    for call in others.into_iter().chain([large]) {
        call.await.expect("applied");
    }
    assert_eq!([OPEN_WRITES, SENT_WRITES].map(|spec| measure(&replica, &spec).used), [0, 0]);
    replica.shutdown().await;
}

#[tokio::test]
async fn a_write_that_is_never_sent_is_not_applied() {
    let (replica, _stall) = start_stalled().await;
    let write = |deadline| replica.propose(make_txn("a-1", VALUE.len()), deadline);
    let _sent = [DEADLINE; 3].map(|deadline| begin(write(deadline)));

    assert_eq!(write(Duration::ZERO).await, Err(ProposeError::NotApplied));
}

#[tokio::test]
async fn events_do_not_wait_for_all_events_of_other_tenants() {
    let (replica, stall) = start_stalled().await;
    let leader = replica.leadership().borrow().held().expect("it leads");
    let write = |cluster: &str| begin(replica.propose_background(leader, make_txn(cluster, 60 << 10)));
    let _greedy = GREEDY.map(|tenant| Vec::from_iter((0..50).map(|number| write(&format!("{tenant}-{number}")))));
    let quiet = write("quiet-1").expect("admitted");

    drop(stall);
    quiet.await.expect("applied");
    assert!(measure(&replica, &BACKGROUND_WRITES).waiting > 150);
    replica.shutdown().await;
}

#[tokio::test]
async fn reads_count_against_their_sender() {
    let (replica, stall) = start_stalled().await;
    let read = |tenant| {
        allowance::enter(Arc::new(RequestOf(tenant)), || begin(replica.read(Consistency::Linearizable, DEADLINE)))
    };
    let admit = |tenant| replica.inner.queue_pools.admit_read(&Holder::tenant(tenant)).ok();
    let mut greedy = GREEDY.map(|tenant| Vec::from_iter(std::iter::from_fn(|| admit(tenant))));

    let Err(Err(ReadError::Exceeded(Exceeded::Busy(full)))) = read("a") else { panic!("not refused") };
    assert_eq!(full.pool, OPEN_READS.name);

    greedy[0].pop();
    drop(read("a"));
    let last = read("a");
    assert!(last.is_ok(), "a read whose caller has left makes room");

    let Ok(quiet) = read("quiet") else { panic!("refused") };
    drop(stall);
    quiet.await.expect("confirmed");
    replica.shutdown().await;
}
