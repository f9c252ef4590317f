//! Tests the *roster*, which is the list of all replicas that ever joined, and the tokens, CAs and keys that are stored
//! with it. The tests use a replica in memory. The *root key* encrypts sensitive data.

use std::collections::BTreeMap;

use quilt_proto::{KeyPrefix, Txn};
use quilt_raft::Consistency;

use super::*;
use crate::access::authn::credential::admin_key_record;
use crate::access::authn::secret::Digest;
use crate::access::authn::{PresentedKeys, console_token};
use crate::store::seal::RootKey;
use crate::store::{put_record, read_oldest_first, tenant_range};

const DEADLINE: Duration = Duration::from_secs(10);

async fn roster() -> Roster {
    Roster::new(Replica::memory(ReplicaId(1)).await, DEADLINE)
}

fn founder() -> BTreeMap<u64, String> {
    BTreeMap::from([(1, "cp-1:7443".to_owned())])
}

async fn standing(roster: &Roster, id: u64) -> Option<Standing> {
    let view = roster.replica.read(Consistency::Linearizable, DEADLINE).await.expect("readable");
    let entries = Roster::entries(&view).expect("readable");
    entries.into_iter().find(|entry| entry.id == id).map(|entry| entry.standing)
}

/// When five replicas join at once with a token that has two uses, exactly two succeed, each with its own id. A replica
/// that repeats its request gets the same id again.
#[tokio::test]
async fn a_token_has_a_limited_number_of_uses() {
    let roster = roster().await;
    let token = roster.create_token(600, 2, None, None).await.expect("created").secret.digest();
    let members = founder();
    let keys: Vec<(Digest, String)> =
        (0..5).map(|n| (Digest::from_plain(&format!("key {n}")), format!("cp-{n}9:7443"))).collect();

    let requests = keys.iter().map(|(key, address)| roster.join(&token, key, address, &members));
    let answers = futures::future::join_all(requests).await;

    let mut joined: Vec<u64> = answers.iter().filter_map(|answer| answer.as_ref().ok()).map(|id| id.0).collect();
    joined.sort_unstable();
    assert_eq!(joined, [2, 3]);

    for ((key, address), answer) in keys.iter().zip(&answers) {
        let again = roster.join(&token, key, address, &members).await;
        match answer {
            Ok(id) => assert_eq!(again.expect("known"), *id),
            Err(error) => {
                assert!(matches!(error, RosterError::Token), "{error}");
                assert!(matches!(again, Err(RosterError::Token)));
            }
        }
    }
    assert_eq!(standing(&roster, 2).await, Some(Standing::Joining));
}

/// The id of a removed replica is never used again, with or without a token. No two replicas have the same address.
#[tokio::test]
async fn ids_and_addresses_are_unique() {
    let roster = roster().await;
    roster.set_standing(ReplicaId(1), Standing::Removed).await.expect("set");
    let used = roster.add_member(ReplicaId(1), "cp-1:7443").await;
    assert!(matches!(used, Err(RosterError::NumberUsed { id: 1, next: 2 })), "{used:?}");

    let token = roster.create_token(600, 9, None, None).await.expect("created").secret.digest();
    let first = roster.join(&token, &Digest::from_plain("a"), "cp-2:7443", &founder()).await.expect("joined");
    assert_eq!(first, ReplicaId(2));

    let taken = roster.join(&token, &Digest::from_plain("b"), "cp-2:7443", &founder()).await;
    assert!(matches!(taken, Err(RosterError::AddressTaken { id: 2, .. })), "{taken:?}");

    roster.set_standing(first, Standing::Member).await.expect("set");
    roster.set_standing(first, Standing::Removed).await.expect("set");
    roster.set_standing(first, Standing::Member).await.expect("ignored");
    assert_eq!(standing(&roster, 2).await, Some(Standing::Removed));

    let back = roster.join(&token, &Digest::from_plain("a"), "cp-2:7443", &founder()).await;
    assert!(matches!(back, Err(RosterError::NumberUsed { id: 2, next: 3 })), "{back:?}");

    let fresh =
        roster.join(&token, &Digest::from_plain("b"), "cp-2:7443", &founder()).await.expect("its address is free");
    assert_eq!(fresh, ReplicaId(3));
}

/// A revoked token is not accepted any more, and cannot be revoked twice.
#[tokio::test]
async fn tokens_are_revoked() {
    let roster = roster().await;
    let created = roster.create_token(600, 1, None, None).await.expect("created");
    let view = roster.replica.read(Consistency::Linearizable, DEADLINE).await.expect("readable");
    assert_eq!(Roster::tokens(&view).expect("readable"), std::slice::from_ref(&created.info));

    roster.revoke_token(&created.info.token_id).await.expect("revoked");
    let again = roster.revoke_token(&created.info.token_id).await;
    assert!(matches!(again, Err(RosterError::NoToken(_))));

    let refused = roster.join(&created.secret.digest(), &Digest::from_plain("a"), "cp-2:7443", &founder()).await;
    assert!(matches!(refused, Err(RosterError::Token)));
}

#[tokio::test]
async fn tokens_are_listed_in_the_order_of_their_creation() {
    let roster = roster().await;
    let mut created = Vec::new();
    for _ in 0..10 {
        created.push(roster.create_token(600, 1, None, None).await.expect("created").info);
    }

    assert_eq!(Roster::tokens(&roster.replica.own_view()).expect("readable"), created);
}

/// `store_authorities` does not replace CAs that are already stored, and only the right root key decrypts them.
#[tokio::test]
async fn authorities_are_stored_encrypted() {
    let roster = roster().await;
    let pair = |name: &str| PemPair { certificate: format!("{name} certificate"), key: format!("{name} key") };
    let root = RootKey::new([7; 32]);
    let first = Authorities { serving: pair("serving"), peer: pair("peer") };

    roster.store_authorities(&root, &first).await.expect("stored");
    let second = Authorities { serving: pair("other"), peer: pair("other") };
    roster.store_authorities(&root, &second).await.expect("left alone");

    let view = roster.replica.read(Consistency::Linearizable, DEADLINE).await.expect("readable");
    let kept = Roster::authorities(&view, &root).expect("decrypted").expect("stored");
    assert_eq!(kept.serving.key, "serving key");
    assert_eq!(kept.peer.certificate, "peer certificate");
    assert!(Roster::authorities(&view, &RootKey::new([8; 32])).is_err());
}

/// A wrong root key is recognised because it does not decrypt the CAs, and by the stored fingerprint once there is one.
/// The fingerprint of a wrong key cannot be stored.
#[tokio::test]
async fn the_state_names_its_root_key() {
    let roster = roster().await;
    let own = RootKey::new([1; 32]);
    let other = RootKey::new([2; 32]);
    let matches = || [&own, &other].map(|key| Roster::match_root_key(&roster.replica.own_view(), key).expect("read"));

    roster.store_fingerprint(&other).await.expect("nothing to do");
    assert_eq!(matches(), [KeyMatch::Unknown, KeyMatch::Unknown]);

    let pair = PemPair { certificate: "certificate".into(), key: "key".into() };
    roster.store_authorities(&own, &Authorities { serving: pair.clone(), peer: pair }).await.expect("stored");
    roster.store_fingerprint(&other).await.expect("nothing to do");
    assert_eq!(matches(), [KeyMatch::Same, KeyMatch::Other(None)]);

    roster.store_fingerprint(&own).await.expect("stored");
    assert_eq!(matches(), [KeyMatch::Same, KeyMatch::Other(Some(crate::store::seal::fingerprint(&own)))]);
}

/// The initial host names that all replicas share are stored only once: a name that was removed does not come back.
#[tokio::test]
async fn shared_names_are_stored() {
    let roster = roster().await;
    let first = ["api.example".to_owned()].into();
    let set = |shared: &mut SharedNames| shared.endpoint = Some(("fd00::1".into(), 443));

    let shared = roster.change_shared_names(&first, set).await.expect("stored");
    assert_eq!(shared.names, first);
    assert_eq!(shared.url().as_deref(), Some("https://[fd00::1]:443"));

    roster.change_shared_names(&first, |shared| shared.names.clear()).await.expect("stored");
    assert!(roster.change_shared_names(&first, |_| ()).await.expect("unchanged").names.is_empty());
}

/// Moves the wall-time expiry of all records of a resource into the past. Their other expiry, by the clock of the
/// replicated state, stays as it is.
async fn let_wall_time_pass(roster: &Roster, resource: &str) {
    let prefix = KeyPrefix::resource("", "quilt.sh", resource).expect("valid");
    for (key, stored) in read_oldest_first(&roster.replica.own_view(), &prefix).expect("readable") {
        let mut record: serde_json::Value = serde_json::from_slice(&stored.value).expect("JSON");
        record["expires_at"] = 1.into();
        roster.replica.propose(Txn::new(vec![], vec![put_record(&key, &record)]), DEADLINE).await.expect("written");
    }
}

#[tokio::test]
async fn a_replica_token_ends_at_its_printed_expiry() {
    let roster = roster().await;
    let token = roster.create_token(600, 1, None, None).await.expect("created").secret.digest();
    let_wall_time_pass(&roster, "replicatokens").await;

    assert!(!Roster::knows_token(&roster.replica.own_view(), &token).expect("readable"));
    let joined = roster.join(&token, &Digest::from_plain("key"), "cp-2:7443", &founder()).await;
    assert!(matches!(joined, Err(RosterError::Token)), "{joined:?}");
}

#[tokio::test]
async fn credentials_of_operators_end_at_their_printed_expiry() {
    let roster = roster().await;
    let replica = &roster.replica;
    let find =
        |text: &str| PresentedKeys::from_text(text, 0).authenticate(&replica.own_view(), |_| true).expect("readable");
    let key = tenant_range("credentials", "", Digest::from_plain("qa_first").as_str()).expect("a key");
    replica
        .propose(Txn::new(vec![], vec![put_record(&key, &admin_key_record("k", 0))]), DEADLINE)
        .await
        .expect("written");

    let login =
        roster.create_login_token(&PresentedKeys::from_text("qa_first", 0), 600, None, None).await.expect("created");
    let_wall_time_pass(&roster, "logintokens").await;
    assert!(matches!(roster.log_in(&Digest::from_plain(&login.token), "ada").await, Err(RosterError::LoginToken)));

    let principal = find("qa_first").expect("valid").principal;
    let parent = console_token::Parent::from_credential("qa_first", &principal).expect("a key");
    let (ops, token, _) = console_token::plan(replica, &replica.own_view(), &parent, &principal).expect("readable");
    replica.propose(Txn::new(vec![], ops), DEADLINE).await.expect("written");
    assert!(find(&token).is_some());
    let_wall_time_pass(&roster, "consoletokens").await;
    assert!(find(&token).is_none());

    let_wall_time_pass(&roster, "credentials").await;
    assert!(find("qa_first").is_none());
}
