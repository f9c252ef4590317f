//! Tests how a pool (a limited resource, such as memory) is divided among tenants, and the order in which it serves
//! waiting requests. Each tenant has a guaranteed *share* of the pool.

use futures::FutureExt;
use futures::future::BoxFuture;
use proptest::prelude::*;

use super::*;
use crate::spec::Size;

/// A pool with room for the shares of five tenants.
const SIZE: Size = Size { total: 154, share: 10, common: 40, reserve: 64 };
const ONLY_COMMON: Size = Size { total: 4, share: 0, common: 4, reserve: 0 };

fn open(size: Size) -> Arc<Pool> {
    Pool::new(PoolSpec { name: "test", holds: "", unit: Unit::Count, size, beyond: "" })
}

fn take(pool: &Arc<Pool>, tenant: &str, amount: usize) -> Claim {
    pool.try_take(&Holder::tenant(tenant), amount).expect("room")
}

/// Returns a request that is in the queue.
fn wait(pool: &Arc<Pool>, tenant: &str, amount: usize) -> BoxFuture<'static, Claim> {
    let pool = Arc::clone(pool);
    let holder = Holder::tenant(tenant);
    let mut waiting = async move { pool.take(&holder, amount).await }.boxed();
    assert!((&mut waiting).now_or_never().is_none(), "the pool has room");
    waiting
}

#[test]
fn a_refusal_names_the_largest_holder_only_to_the_operator() {
    let pool = open(SIZE);
    let _held = [take(&pool, "rude", SIZE.most()), take(&pool, "quiet", SIZE.share)];

    let full = pool.try_take(&Holder::tenant("quiet"), 1).expect_err("the common part is taken");

    let text = "the pool 'test' of this replica is full: your tenant holds 10 of it, and its share is 10";
    assert_eq!(full.to_string(), text);
    assert_eq!(&*pool.measure().last_shortage.expect("noted").largest_holder, "rude");
}

#[test]
fn the_reserve_outlasts_any_number_of_tenants() {
    let pool = open(SIZE);
    let _held = Vec::from_iter((0..100).map(|number| pool.try_take(&Holder::tenant(number.to_string()), 1)));
    let _beats = Vec::from_iter((0..100).map(|_| pool.try_take(&Holder::heartbeats_of("0"), 1)));

    assert!(pool.try_take(&Holder::tenant("quiet"), 1).is_err());
    assert!(pool.try_take(&Holder::heartbeats_of("quiet"), 2).is_ok());
    assert!(pool.try_take(&Holder::operators(), 32).is_ok());
}

#[test]
fn anonymous_clients_get_only_a_share() {
    let mut claim = open(SIZE).try_take(&Holder::anonymous(), SIZE.share).expect("room");

    assert!(claim.grow(1).is_err());
}

#[test]
fn an_overdraft_stops_only_those_beyond_their_share() {
    let pool = open(SIZE);
    let mut claim = take(&pool, "rude", 1);
    claim.overdraw(1_000);

    assert!(claim.grow(1).is_err());
    assert!(pool.try_take(&Holder::tenant("quiet"), SIZE.share).is_ok());
}

/// Each request is admitted by a claim, and ends in an overdraft of the same size.
#[test]
fn overdrafts_do_not_renew_the_reserve() {
    for holder in [Holder::operators(), Holder::heartbeats_of("a"), Holder::tenant("a"), Holder::anonymous()] {
        let pool = open(SIZE);
        let mut kept = pool.begin_claim(&holder);

        for _ in 0..1_000 {
            let Some(_admitted) = pool.take_if_free(&holder, 2) else { break };
            kept.overdraw(2);
        }

        assert!(pool.measure().used <= SIZE.most() + SIZE.reserve / 2, "{holder:?}: {:?}", pool.measure());
    }
}

#[test]
fn an_overdraft_of_heartbeats_leaves_the_reserve_to_other_tenants() {
    let pool = open(SIZE);
    let _held = Vec::from_iter((0..100).map(|number| pool.try_take(&Holder::tenant(number.to_string()), 1)));

    let mut claim = pool.begin_claim(&Holder::heartbeats_of("rude"));
    claim.overdraw(1_000);

    assert!(pool.try_take(&Holder::heartbeats_of("quiet"), 2).is_ok());
}

#[test]
fn a_part_that_is_split_off_stays_in_the_reserve() {
    let pool = open(SIZE);
    let operators = Holder::operators();
    let _ordinary = pool.try_take(&operators, SIZE.most()).expect("room");
    let mut reserved = pool.try_take(&operators, SIZE.reserve / 2).expect("room");

    let part = reserved.split_off(1_000);
    drop(reserved);
    assert!(!pool.has_room(&operators, 1));

    drop(part);
    assert!(pool.has_room(&operators, SIZE.reserve / 2));
}

#[test]
fn work_that_has_begun_goes_before_new_work() {
    let pool = open(ONLY_COMMON);
    let holder = Holder::tenant("a");
    let held = take(&pool, "a", 4);
    let _new = wait(&pool, "a", 4);
    let mut begun = pool.take_in_order(&holder, 4, Precedence::Begun).boxed();
    assert!((&mut begun).now_or_never().is_none());

    drop(held);

    assert!(begun.now_or_never().is_some());
}

#[test]
fn a_queue_is_too_slow_by_the_pace_that_it_has_shown() {
    let seconds = Duration::from_secs;
    let pool = open(ONLY_COMMON);
    let holder = Holder::tenant("a");
    let mut held = take(&pool, "a", 4);
    let join = |_| pool.take_in_order(&holder, 1, Precedence::New { now: Duration::ZERO }).boxed();
    let mut waiting = Vec::from_iter((0..8).map(join));
    assert!(waiting.iter_mut().all(|request| request.now_or_never().is_none()));
    assert!(!pool.is_too_slow(&holder, seconds(60), seconds(5)), "a queue that stands still has no pace");

    // Two units were served, and ten are held or waited for.
    held.shrink_to(2);

    assert!(pool.is_too_slow(&holder, seconds(2), seconds(8)));
    assert!(!pool.is_too_slow(&holder, seconds(2), seconds(9)), "the pace was measured too briefly");
    assert!(!pool.is_too_slow(&Holder::tenant("b"), seconds(2), seconds(8)));

    held.shrink_to(0);
    assert!(!pool.is_too_slow(&holder, seconds(2), seconds(8)), "the pace is good enough");
}

#[test]
fn with_headroom_only_a_single_tenant_gets_the_whole_common_part() {
    let pool = Pools::default().open_with_headroom(*open(SIZE).spec());
    let mut first = take(&pool, "first", SIZE.most());
    first.shrink_to(SIZE.share + 20);

    let mut second = take(&pool, "second", SIZE.share + 10);

    assert!(!first.grow_if_free(1));
    assert!(!second.grow_if_free(1));
    assert!(pool.try_take(&Holder::tenant("quiet"), SIZE.share).is_ok());
}

#[test]
fn the_tenant_with_least_is_served_next() {
    let pool = open(ONLY_COMMON);
    let mut held = take(&pool, "rude", 4);
    let _flood = Vec::from_iter((0..100).map(|_| wait(&pool, "rude", 1)));
    let quiet = wait(&pool, "quiet", 1);

    held.shrink_to(3);

    assert!(quiet.now_or_never().is_some());
}

#[test]
fn tenants_with_the_same_take_turns() {
    let pool = open(ONLY_COMMON);
    let held = take(&pool, "a", 4);
    let first = wait(&pool, "a", 4);
    let _second = wait(&pool, "a", 4);
    let other = wait(&pool, "b", 4);

    drop(held);

    assert!(first.now_or_never().is_some());
    assert!(other.now_or_never().is_some());
}

#[test]
fn small_requests_do_not_starve_a_large_one() {
    let pool = open(ONLY_COMMON);
    let held = take(&pool, "small", 1);
    let large = wait(&pool, "large", 4);
    let _small = wait(&pool, "small", 1);

    drop(held);

    assert!(large.now_or_never().is_some());
}

#[test]
fn a_timeout_is_a_refusal() {
    let pool = open(ONLY_COMMON);
    let _held = take(&pool, "a", 4);

    let taken = pool.take_until(&Holder::tenant("b"), 1, async {}).now_or_never();

    assert!(matches!(taken, Some(Err(_))));
    assert_eq!(pool.measure().refusals, 1);
    assert_eq!(pool.measure().waiting, 0);
}

proptest! {
    /// Four tenants take units, wait for units, stop waiting and return units, in any order.
    #[test]
    fn no_tenant_keeps_another_from_its_share(
        steps in prop::collection::vec((0..5_u8, 0..4_u8, any::<bool>(), 1..60_usize), 0..80),
    ) {
        let pool = open(SIZE);
        let mut claims = Vec::new();
        let mut requests = Vec::new();

        for (action, tenant, is_heartbeat, amount) in steps {
            let tenant = tenant.to_string();
            let holder = if is_heartbeat { Holder::heartbeats_of(tenant) } else { Holder::tenant(tenant) };
            match action {
                0 | 1 => {
                    let amount = if action == 0 { amount } else { 1 };
                    if let Ok(claim) = pool.try_take(&holder, amount) {
                        claims.push(claim);
                    }
                }
                2 => {
                    let pool = Arc::clone(&pool);
                    let mut request = async move { pool.take(&holder, amount).await }.boxed();
                    if let Some(claim) = (&mut request).now_or_never() {
                        claims.push(claim);
                    }
                    requests.push(request);
                }
                3 if !claims.is_empty() => drop(claims.swap_remove(amount % claims.len())),
                4 if !requests.is_empty() => drop(requests.swap_remove(amount % requests.len())),
                _ => {}
            }

            let quiet = pool.take(&Holder::tenant("quiet"), SIZE.share).now_or_never();
            prop_assert!(quiet.is_some());
            prop_assert!(pool.measure().used <= SIZE.total);
        }

        drop(claims);
        drop(requests);
        prop_assert_eq!(pool.measure().used, 0);
        prop_assert!(pool.measure().holders.is_empty());
    }
}
