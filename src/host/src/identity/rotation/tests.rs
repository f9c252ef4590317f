//! Simulates decades of certificate renewals and CA rotations, and checks that no TLS connection would be refused.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use quilt_proto::ReplicaId;
use rustls::RootCertStore;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::{ServerName, UnixTime};

use super::*;
use crate::http::certificates;
use crate::identity;
use crate::identity::names::Wanted;
use crate::identity::renewal::{self, Source};
use crate::tls::files::{self, ReplicaFiles};

const DAY: u64 = 24 * 60 * 60;

/// Whether a client that trusts `roots` accepts the chain of a server, and a server that trusts them that of a client.
fn accepts(roots: &str, chain: &str, name: &str, now: u64) -> Result<(), rustls::Error> {
    let mut store = RootCertStore::empty();
    for root in certificates(roots).expect("certificates") {
        store.add(root)?;
    }
    let store = Arc::new(store);
    let provider = Arc::new(quilt_tls::crypto_provider());

    let chain = certificates(chain).expect("certificates");
    let (leaf, rest) = chain.split_first().expect("a leaf");
    let now = UnixTime::since_unix_epoch(Duration::from_secs(now));
    let name = ServerName::try_from(name.to_owned()).expect("a name");

    let client = WebPkiServerVerifier::builder_with_provider(Arc::clone(&store), Arc::clone(&provider)).build();
    client.expect("roots").verify_server_cert(leaf, rest, &name, &[], now)?;
    let server = WebPkiClientVerifier::builder_with_provider(store, provider).build();
    server.expect("roots").verify_client_cert(leaf, rest, now).map(drop)
}

struct Host {
    paths: ReplicaFiles,
    id: ReplicaId,
    /// How many days after each change of the CAs this replica learns of it.
    late: u64,
}

impl Host {
    fn read(&self, file: &Path) -> String {
        files::read(file).expect("readable")
    }
}

/// For twenty-five years, every replica accepts every other, whichever switches to a new CA first. Every client that
/// has learned the CA within the last three years can connect. One replica is stopped for a year.
#[test]
fn no_connection_is_refused_for_decades() {
    let dir = std::env::temp_dir().join(format!("quiltd-rotation-{}", uuid::Uuid::new_v4()));
    let start = validity::now();
    let create = |name| Authority::create(name).expect("creates");
    let serving = create("quiltd serving CA");
    let peer = create("quiltd peer CA");
    let hosts: Vec<Host> = [(1, 0), (2, 9), (3, 30)]
        .map(|(id, late)| {
            let paths = ReplicaFiles::new(&dir.join(id.to_string()));
            let id = ReplicaId(id);
            identity::issue(&paths, id, &serving, &peer, &[]).expect("issues");
            identity::write_authorities(&paths, &serving, &peer).expect("writes");
            Host { paths, id, late }
        })
        .into();

    let first = Authorities { serving: serving.pair().clone(), peer: peer.pair().clone() };
    // The CAs in the replicated state, each with the time from which they were there.
    let mut states = vec![(start, first)];
    // The CA bundles that clients trust, each with the last time at which a client could learn it.
    let mut known: BTreeMap<String, u64> = BTreeMap::new();
    // Trusted CAs, presented certificates and the expected name, with the first and the last time of such a connection.
    let mut connections: BTreeMap<[String; 3], (u64, u64)> = BTreeMap::new();
    let mut connect = |roots: &str, chain: &str, name: &str, now: u64| {
        connections.entry([roots, chain, name].map(str::to_owned)).or_insert((now, now)).1 = now;
    };

    let mut changes = 0;
    for day in (0..25 * 365).step_by(15) {
        let now = start + day * DAY;
        let (_, current) = states.last().expect("a state");
        if let Some(next) = scheduled(current, now).expect("valid") {
            states.push((now, next));
            changes += 1;
        }

        for host in &hosts {
            let is_stopped = host.id == ReplicaId(3) && (2_400..2_765).contains(&day);
            let seen = states.iter().rev().find(|(since, _)| since + host.late * DAY <= now);
            if !is_stopped && let Some((_, seen)) = seen {
                renewal::renew(&host.paths, host.id, (0, &Wanted::default()), now, Some((seen, Source::Latest)))
                    .expect("renews");
                // Applying an outdated state, with the first CAs, changes nothing on this replica.
                let (_, first) = &states[0];
                renewal::renew(&host.paths, host.id, (0, &Wanted::default()), now, Some((first, Source::Local)))
                    .expect("renews");
            }
        }

        known.insert(hosts[0].read(&hosts[0].paths.serving_ca()), now);
        known.retain(|_, learned| *learned + 3 * 365 * DAY > now);
        for host in &hosts {
            if host.id == ReplicaId(3) && (2_400..2_765).contains(&day) {
                continue;
            }
            let chain = host.read(&host.paths.peer().0);
            for other in &hosts {
                connect(&other.read(&other.paths.peer_ca()), &chain, &quilt_raft::peer_name(host.id), now);
            }
            let chain = host.read(&host.paths.serving().0);
            for roots in known.keys() {
                connect(roots, &chain, "localhost", now);
            }
        }
    }

    // Check each connection only at its first and its last time. A certificate is valid for one unbroken period, so the
    // connection is then accepted at all times in between too.
    for ([roots, chain, name], (first, last)) in &connections {
        for now in [first, last] {
            assert_eq!(accepts(roots, chain, name, *now), Ok(()), "{name} on day {}", (now - start) / DAY);
        }
    }

    assert!(changes >= 5, "three new CAs, and expired ones dropped: {changes}");
    assert!(!hosts[0].paths.serving_ca_key().exists(), "the key of an earlier CA is deleted");
    let former = hosts[0].read(&hosts[0].paths.former_authorities());
    let token = identity::token::ca_hash(&serving.pair().certificate).expect("a hash");
    assert!(former.contains(&token), "the replica still recognises the token that it joined with");
    std::fs::remove_dir_all(dir).expect("removed");
}

/// Once the earlier CAs are retired, a client that trusts only them no longer accepts the replica.
#[test]
fn a_retired_authority_is_not_trusted() {
    let dir = std::env::temp_dir().join(format!("quiltd-retired-{}", uuid::Uuid::new_v4()));
    let paths = ReplicaFiles::new(&dir);
    let now = validity::now();
    let serving = Authority::create("serving").expect("creates");
    let peer = Authority::create("peer").expect("creates");
    identity::issue(&paths, ReplicaId(1), &serving, &peer, &[]).expect("issues");
    identity::write_authorities(&paths, &serving, &peer).expect("writes");

    let first = Authorities { serving: serving.pair().clone(), peer: peer.pair().clone() };
    let second = successors(&first, now).expect("valid").expect("replaced");
    let retired = alone(&second).expect("valid").expect("replaced");

    // Returns whether each of three clients accepts the replica: one trusts the first CA, one both CAs, and one only
    // the second CA.
    let accepted = || {
        let chain = files::read(&paths.serving().0).expect("readable");
        [&first, &second, &retired].map(|known| accepts(&known.serving.certificate, &chain, "localhost", now).is_ok())
    };
    let follow = |state: &Authorities| {
        assert!(
            renewal::renew(&paths, ReplicaId(1), (0, &Wanted::default()), now, Some((state, Source::Latest)))
                .expect("renews")
        );
        assert!(
            !renewal::renew(&paths, ReplicaId(1), (0, &Wanted::default()), now, Some((state, Source::Latest)))
                .expect("is current")
        );
    };

    assert_eq!(accepted(), [true, true, false]);
    follow(&second);
    assert_eq!(accepted(), [true, true, true]);
    follow(&retired);
    assert_eq!(accepted(), [false, true, true]);
    std::fs::remove_dir_all(dir).expect("removed");
}
