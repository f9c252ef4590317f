//! Tests over real connections that a replica accepts and sends data only to the authenticated peer, as client and as
//! server.
//!
//! Every connection begins with the peer's *introduction*, which names its control plane, the epoch (which changes with
//! each restore from a backup), itself, and the replica that it wants to reach.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::stream;
use openraft::type_config::TypeConfigExt;
use quilt_proto::ReplicaId;
use quilt_tls::crypto_provider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio_rustls::TlsConnector;
use tonic::Code;

use crate::base::peer::data_client::DataClient;
use crate::base::peer::snapshot_transfer_client::SnapshotTransferClient;
use crate::base::peer::{AppendRequest, AskRequest, ForwardRequest, Hello, SnapshotAsk, SnapshotPart};
use crate::base::settings::Timing;
use crate::base::types::TypeConfig;
use crate::disk::parts::Parts;
use crate::replica::{Options, Replica};
use crate::transport::TransportOptions;
use crate::transport::authority::Authority;
use crate::transport::connection::Introduce;
use crate::transport::control::introduce;
use crate::transport::sockets::purpose::Purpose;
use crate::transport::sockets::{
    Channel, Listener, PeerIdentity, PeerStream, Tls, control, data, peer_name, relay, snapshots, tls,
};

const DEADLINE: Duration = Duration::from_secs(20);

async fn in_time<T: Send>(wanted: impl Future<Output = T> + Send) -> T {
    TypeConfig::timeout(DEADLINE, wanted).await.expect("in time")
}

/// Starts replica 1 of three. The other two do not run: their address belongs to the returned listener, which never
/// accepts.
async fn one_of_three(authority: &Authority) -> (Replica, String, Listener) {
    let listener = Listener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    let id = ReplicaId(1);
    let options = Options { timing: Timing::relaxed(), epoch: 5, ..Options::new(id, "here") };
    let transport = TransportOptions { listener, identity: authority.identity(id) };
    let replica = Replica::open(options, Parts::memory(), Some(transport)).await.expect("opens");

    let silent = Listener::bind("127.0.0.1:0").expect("a free port");
    let nowhere = silent.local_addr().expect("bound").to_string();
    let members =
        BTreeMap::from([(id, address.clone()), (ReplicaId(2), nowhere.clone()), (ReplicaId(3), nowhere.clone())]);
    replica.admin().initialize(members).await.expect("initialized");
    in_time(async {
        while replica.status().members.len() < 3 {
            TypeConfig::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;

    (replica, address, silent)
}

/// The other replicas from which the replica believes to have received a message.
fn received_from(replica: &Replica) -> Vec<u64> {
    let members = replica.status().members;
    members.into_iter().filter(|member| member.last_heard_ms.is_some()).map(|member| member.id.0).collect()
}

/// Opens a control connection and sends the introduction `hello`.
async fn connect_control(tls: &Tls, address: &str, hello: &Hello) -> io::Result<()> {
    let stream = control(tls, address, 1).await?;
    introduce(stream, hello).await.map(drop)
}

/// Sends every kind of request on the connections for data and snapshots, and returns the results.
async fn request_all(data: &Channel, snapshots: &Channel, hello: &Hello) -> [(&'static str, Result<(), Code>); 5] {
    let introduce = Introduce::new(hello).expect("plain ASCII");
    let mut data = DataClient::with_interceptor(data.clone(), introduce.clone());
    let mut snapshots = SnapshotTransferClient::with_interceptor(snapshots.clone(), introduce);
    let code = |status: tonic::Status| status.code();
    [
        ("append", data.append(stream::empty::<AppendRequest>()).await.map(drop).map_err(code)),
        ("forward", data.forward(ForwardRequest::default()).await.map(drop).map_err(code)),
        ("ask", data.ask(AskRequest::default()).await.map(drop).map_err(code)),
        ("fetch", snapshots.fetch(stream::empty::<SnapshotAsk>()).await.map(drop).map_err(code)),
        ("install", snapshots.install(stream::empty::<SnapshotPart>()).await.map(drop).map_err(code)),
    ]
}

/// Replica 2 has a valid certificate. If any field of its introduction is wrong, every connection refuses it, no
/// request is carried out, and its messages do not count as received. If all are right, every connection accepts it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_connection_checks_the_introduction() {
    let authority = Authority::new();
    let (replica, address, _silent) = one_of_three(&authority).await;
    let tls = Arc::new(Tls::new(ReplicaId(2), authority.identity(ReplicaId(2))).expect("its own"));
    let data = data(1, &address, Arc::clone(&tls), Default::default(), Arc::default()).expect("an address");
    let snapshots = snapshots(1, &address, Arc::clone(&tls), &Handle::current()).expect("an address");

    let right = Hello { cluster: "here".into(), epoch: 5, from: 2, to: 1 };
    let wrong = [
        (Hello { cluster: "there".into(), ..right.clone() }, "control plane here, not there"),
        (Hello { epoch: 4, ..right.clone() }, "epoch 5, not 4"),
        (Hello { epoch: 6, ..right.clone() }, "epoch 5, not 6"),
        (Hello { to: 3, ..right.clone() }, "replica 1, not 3"),
        (Hello { from: 3, ..right.clone() }, "does not belong to replica 3"),
    ];
    for (hello, why) in wrong {
        let refused = in_time(connect_control(&tls, &address, &hello)).await.expect_err("refused");
        assert!(refused.to_string().contains(why), "{hello:?}: {refused}");
        for (what, result) in in_time(request_all(&data, &snapshots, &hello)).await {
            assert_eq!(result, Err(Code::PermissionDenied), "{what} of {hello:?}");
        }
        assert_eq!(received_from(&replica), Vec::<u64>::new(), "{hello:?}");
    }

    in_time(connect_control(&tls, &address, &right)).await.expect("accepted");
    assert_eq!(received_from(&replica), [2]);
    for (what, result) in in_time(request_all(&data, &snapshots, &right)).await {
        assert_eq!(result, Ok(()), "{what}");
    }
    replica.shutdown().await;
}

/// Opens a control connection with any certificate, or none, and sends the introduction `hello`.
async fn connect_with(
    root: CertificateDer<'static>,
    certificate: Option<(CertificateDer<'static>, PrivateKeyDer<'static>)>,
    address: &str,
    hello: &Hello,
) -> io::Result<()> {
    let mut roots = RootCertStore::empty();
    roots.add(root).expect("a root");
    let config = ClientConfig::builder_with_provider(Arc::new(crypto_provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring speaks it")
        .with_root_certificates(roots);
    let mut config = match certificate {
        Some((certificate, key)) => config.with_client_auth_cert(vec![certificate], key).expect("they fit"),
        None => config.with_no_client_auth(),
    };
    config.alpn_protocols = vec![tls::CONTROL.to_vec()];

    let mut socket = TcpStream::connect(address).await?;
    socket.write_all(&[Purpose::Control.byte()]).await?;
    let stream = TlsConnector::from(Arc::new(config)).connect(tls::server_name(1), socket).await?;

    // This client also offers P-384, as the last release does, but sends no key for it.
    let handshake = stream.get_ref().1.handshake_kind();
    assert_eq!(handshake, Some(rustls::HandshakeKind::Full), "the replica has asked for another key exchange");

    introduce(PeerStream::new(stream, 1), hello).await.map(drop)
}

/// A peer is refused, whatever its introduction says, if its certificate names no replica or another one, comes from
/// another authority, or is missing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_certificate_is_refused() {
    let authority = Authority::new();
    let other = Authority::new();
    let (replica, address, _silent) = one_of_three(&authority).await;
    let hello = Hello { cluster: "here".into(), epoch: 5, from: 2, to: 1 };
    let name = |id| peer_name(ReplicaId(id));
    let wrong = [
        ("of no replica", Some(authority.certify("quiltd.example".into()))),
        ("of an invalid number", Some(authority.certify("replica-two".into()))),
        ("of replica 3", Some(authority.certify(name(3)))),
        ("of replica 1 itself", Some(authority.certify(name(1)))),
        ("of another authority", Some(other.certify(name(2)))),
        ("none", None),
    ];

    for (whose, certificate) in wrong {
        let result = in_time(connect_with(authority.root(), certificate, &address, &hello)).await;
        assert!(result.is_err(), "a certificate {whose}");
        assert_eq!(received_from(&replica), Vec::<u64>::new(), "a certificate {whose}");
    }

    let own = Some(authority.certify(name(2)));
    in_time(connect_with(authority.root(), own, &address, &hello)).await.expect("accepted");
    assert_eq!(received_from(&replica), [2]);
    replica.shutdown().await;
}

/// New connections use a renewed identity. During a change of authority, peers of both authorities are accepted. Another
/// replica's certificate is refused, and the identity in use stays.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewed_identity_is_used_for_new_connections() {
    let old = Authority::new();
    let new = Authority::new();
    let (replica, address, _silent) = one_of_three(&old).await;
    let hello = Hello { cluster: "here".into(), epoch: 5, from: 2, to: 1 };
    let peer_of = |authority: &Authority| Some(authority.certify(peer_name(ReplicaId(2))));
    in_time(connect_with(old.root(), peer_of(&new), &address, &hello)).await.expect_err("an unknown authority");

    let identity = PeerIdentity { roots: vec![old.root(), new.root()], ..new.identity(ReplicaId(1)) };
    replica.renew_identity(identity).expect("renewed");
    for authority in [&old, &new] {
        in_time(connect_with(new.root(), peer_of(authority), &address, &hello)).await.expect("accepted");
    }

    let refused = replica.renew_identity(old.identity(ReplicaId(2))).expect_err("another replica's certificate");
    assert!(refused.to_string().contains("does not carry the name replica-1"), "{refused}");
    in_time(connect_with(new.root(), peer_of(&new), &address, &hello)).await.expect("the identity is unchanged");
    replica.shutdown().await;
}

/// If another replica answers at a peer's address, the client notices before it sends any request, on every connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_checks_the_identity_of_the_server() {
    let authority = Authority::new();
    let (replica, address, _silent) = one_of_three(&authority).await;
    let tls = Arc::new(Tls::new(ReplicaId(2), authority.identity(ReplicaId(2))).expect("its own"));
    let refused = in_time(control(&tls, &address, 3)).await.err();
    assert!(refused.as_ref().is_some_and(|error| error.to_string().contains("not valid for name")), "{refused:?}");

    // The introduction is right, so that only the server's name can prevent the requests.
    let hello = Hello { cluster: "here".into(), epoch: 5, from: 2, to: 1 };
    let data = data(3, &address, Arc::clone(&tls), Default::default(), Arc::default()).expect("an address");
    let snapshots = snapshots(3, &address, Arc::clone(&tls), &Handle::current()).expect("an address");
    for (what, result) in in_time(request_all(&data, &snapshots, &hello)).await {
        assert!(result.is_err(), "{what}");
    }
    assert_eq!(received_from(&replica), Vec::<u64>::new());
    replica.shutdown().await;
}

/// A removed replica still has a valid certificate, as replica 4 has here.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_members_get_relay_connections() {
    let authority = Authority::new();
    let (replica, address, _silent) = one_of_three(&authority).await;
    replica.serve_relays(Handle::current(), |mut stream| async move {
        stream.write_u8(7).await.expect("written");
        stream.shutdown().await.expect("closed");
    });
    let read_as = async |identity, id| {
        let tls = Tls::new(ReplicaId(id), identity).expect("its own");
        in_time(async { relay::dial(&tls, &address, 1).await?.read_u8().await }).await.ok()
    };

    let other = Authority::new();
    let foreign = PeerIdentity { roots: vec![authority.root(), other.root()], ..other.identity(ReplicaId(2)) };
    assert_eq!(read_as(foreign, 2).await, None);
    assert_eq!(read_as(authority.identity(ReplicaId(4)), 4).await, None);
    assert_eq!(read_as(authority.identity(ReplicaId(2)), 2).await, Some(7));
    replica.shutdown().await;
}

/// Tenants cause relay connections, whose handshakes wait for the runtime of the API.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_relay_connections_keep_no_peer_out() {
    let authority = Authority::new();
    let (replica, address, _silent) = one_of_three(&authority).await;
    let stalled = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    replica.serve_relays(stalled.handle().clone(), |_stream| async {});

    let mut waiting = Vec::new();
    for _ in 0..100 {
        let mut socket = in_time(TcpStream::connect(&address)).await.expect("connected");
        socket.write_u8(Purpose::Relay.byte()).await.expect("written");
        waiting.push(socket);
    }

    let tls = Tls::new(ReplicaId(2), authority.identity(ReplicaId(2))).expect("its own");
    let hello = Hello { cluster: "here".into(), epoch: 5, from: 2, to: 1 };
    in_time(connect_control(&tls, &address, &hello)).await.expect("accepted");
    replica.shutdown().await;
    stalled.shutdown_background();
}

/// A replica does not start with another replica's certificate.
#[tokio::test]
async fn a_replica_needs_its_own_certificate() {
    let authority = Authority::new();
    let listener = Listener::bind("127.0.0.1:0").expect("a free port");
    let transport = TransportOptions { listener, identity: authority.identity(ReplicaId(3)) };
    let opened = Replica::open(Options::new(ReplicaId(2), "here"), Parts::memory(), Some(transport)).await;
    let refused = opened.expect_err("refused").to_string();
    assert!(refused.contains("does not carry the name replica-2"), "{refused}");
}
