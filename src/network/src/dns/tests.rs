//! Tests the DNS answers for a sample cluster and for random clusters, and the server with upstream servers that the
//! test runs.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use proptest::prelude::*;
use quilt_api_types::network::{Endpoint, Service};
use serde_json::json;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, ResourceRecord, TYPE, header_buffer};

use super::*;

fn cluster() -> ClusterNetwork {
    let endpoint = |last: u8, ready: bool, hostname: Option<&str>| json!({"address": format!("10.42.0.{last}"), "ports": [8080], "ready": ready, "hostname": hostname});
    let ports = json!([{"name": "http", "port": 80}]);
    let many: Vec<_> = (100..200).map(|last| endpoint(last, true, None)).collect();
    let services = json!({
        "shop/web": {"cluster_ip": "10.96.0.50", "ports": ports, "endpoints": [endpoint(2, true, None)]},
        "shop/db": {"ports": ports, "endpoints":
            [endpoint(2, true, Some("db-0")), endpoint(3, true, None), endpoint(4, false, Some("db-2"))]},
        "shop/empty": {"ports": ports},
        "shop/many": {"ports": ports, "endpoints": many},
        "shop/alias": {"external_name": "web.shop.svc.cluster.local."},
        "shop/circle": {"external_name": "circle.shop.svc.cluster.local"},
        "shop/outside": {"external_name": "example.com"},
    });
    let network = json!({"pod_cidr": "10.42.0.0/16", "service_cidr": "10.96.0.0/12", "services": services,
        "nodes": {"host-2": {"address": "10.0.0.2", "subnet": "10.42.1.0/24"}},
        "dns": {"hosts": {"nas.home": ["192.0.2.7"]}, "rewrites": {"files.home": "nas.home"},
            "suffix_rewrites": {"apps": "shop.svc.cluster.local"}}});
    serde_json::from_value(network).expect("a network")
}

fn query(name: &str, wanted: TYPE) -> Vec<u8> {
    let mut packet = Packet::new_query(0);
    packet.questions.push(Question::new(Name::new_unchecked(name), wanted.into(), CLASS::IN.into(), false));
    packet.build_bytes_vec().expect("a query")
}

/// Describes a response by the data of its answers, or by its code if it has none. `~` stands for the domain of the
/// namespace `shop`.
fn describe(response: &[u8]) -> String {
    if header_buffer::answers(response) == Ok(0) {
        return format!("{:?}", header_buffer::rcode(response).expect("a header"));
    }

    let packet = Packet::parse(response).expect("a response");
    let answers = packet.answers.iter().map(|record| match &record.rdata {
        RData::A(address) => Ipv4Addr::from(address.address).to_string(),
        RData::CNAME(name) => format!("alias {}", name.0),
        RData::PTR(name) => name.0.to_string(),
        RData::SRV(service) => format!("{}:{}", service.target, service.port),
        RData::TXT(text) => String::try_from(text.clone()).expect("text"),
        other => format!("{other:?}"),
    });
    answers.collect::<Vec<_>>().join(", ").replace(".shop.svc.cluster.local", "~")
}

fn ask(network: &ClusterNetwork, query: &[u8]) -> String {
    match answer(network, query, Transport::Tcp) {
        Step::Respond(response) => describe(&response),
        step => format!("{step:?}"),
    }
}

#[test]
fn an_extended_code_of_an_upstream_server_becomes_a_server_failure() {
    let asked = query("outside.shop.svc.cluster.local", TYPE::A);
    let Step::Complete(response, forwarded) = answer(&cluster(), &asked, Transport::Udp) else {
        panic!("the alias is not followed")
    };

    let mut reply = Packet::parse(&forwarded).expect("a query");
    reply.set_flags(PacketFlag::RESPONSE);
    *reply.rcode_mut() = RCODE::BADVERS;
    let completed = response.complete(Some(&reply.build_bytes_vec().expect("a response")));

    assert_eq!(header_buffer::rcode(&completed), Ok(RCODE::ServerFailure));
}

#[test]
fn names_follow_the_specification() {
    for (name, wanted, expected) in [
        ("web~", TYPE::A, "10.96.0.50"),
        ("WEB.Shop.svc.CLUSTER.local", TYPE::A, "10.96.0.50"),
        ("web~", TYPE::AAAA, "NoError"),
        ("web~", TYPE::Unknown(60_000), "NoError"),
        ("example.com~", TYPE::Unknown(60_000), "NameError"),
        ("web~", TYPE::SRV, "web~:80"),
        ("_http._tcp.web~", TYPE::SRV, "web~:80"),
        ("_http._udp.web~", TYPE::SRV, "NameError"),
        ("_tcp.web~", TYPE::SRV, "NoError"),
        ("10-42-0-2.web~", TYPE::A, "10.42.0.2"),
        ("db~", TYPE::A, "10.42.0.2, 10.42.0.3"),
        ("db-0.db~", TYPE::A, "10.42.0.2"),
        ("db-2.db~", TYPE::A, "NameError"),
        ("_http._tcp.db~", TYPE::SRV, "10-42-0-3.db~:8080, db-0.db~:8080"),
        ("empty~", TYPE::A, "NameError"),
        ("alias~", TYPE::A, "alias web~, 10.96.0.50"),
        ("alias~", TYPE::CNAME, "alias web~"),
        ("circle~", TYPE::A, "ServerFailure"),
        ("example.com~", TYPE::A, "NameError"),
        ("shop.svc.cluster.local", TYPE::A, "NoError"),
        ("sho.svc.cluster.local", TYPE::A, "NameError"),
        ("10-42-0-9.shop.pod.cluster.local", TYPE::A, "10.42.0.9"),
        ("kube-dns.kube-system.svc.cluster.local", TYPE::A, "10.96.0.10"),
        ("dns-version.cluster.local", TYPE::TXT, "1.1.0"),
        ("50.0.96.10.in-addr.arpa", TYPE::PTR, "web~"),
        ("2.0.42.10.in-addr.arpa", TYPE::PTR, "db-0.db~"),
        ("3.0.42.10.in-addr.arpa", TYPE::PTR, "10-42-0-3.db~"),
        ("4.0.42.10.in-addr.arpa", TYPE::PTR, "NameError"),
        ("1.2.0.192.in-addr.arpa", TYPE::PTR, "Forward"),
        ("1.4.100.10.in-addr.arpa", TYPE::PTR, "Forward"),
        ("host-2", TYPE::A, "10.0.0.2"),
        ("nas.home", TYPE::AAAA, "NoError"),
        ("nas.home", TYPE::MX, "Forward"),
        ("files.home", TYPE::A, "alias nas.home, 192.0.2.7"),
        ("web.apps", TYPE::A, "alias web~, 10.96.0.50"),
        ("notcluster.local", TYPE::A, "Forward"),
        ("example.com", TYPE::Unknown(60_000), "Forward"),
    ] {
        let query = query(&name.replace('~', ".shop.svc.cluster.local"), wanted);
        assert_eq!(ask(&cluster(), &query), expected, "{name} {wanted:?}");
    }
}

#[test]
fn a_long_response_is_truncated_to_what_the_client_takes() {
    let plain = query("many.shop.svc.cluster.local", TYPE::A);
    let mut extended = [&plain[..], &[0, 0, 41, 16, 0, 0, 0, 0, 0, 0, 0]].concat();
    extended[11] = 1;

    for (query, transport, is_whole) in
        [(&plain, Transport::Udp, false), (&extended, Transport::Udp, true), (&plain, Transport::Tcp, true)]
    {
        let Step::Respond(response) = answer(&cluster(), query, transport) else { panic!("no response") };
        let packet = Packet::parse(&response).expect("a response");
        assert_eq!(packet.answers.len() == 100, is_whole);
        assert_eq!(packet.has_flags(PacketFlag::TRUNCATION), !is_whole);
        if !is_whole {
            assert!(response.len() <= 512);
            assert!(packet.answers.len() > 20);
        }
    }
}

#[test]
fn a_name_that_points_to_itself_is_refused() {
    assert_eq!(ask(&cluster(), &[0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0xc0, 12, 0, 1, 0, 1]), "FormatError");
}

#[test]
fn resolv_conf_is_read_as_the_c_library_does() {
    let text =
        "# made\nnameserver 127.0.0.53 # stub\r\nnameserver x\ndomain a\nsearch example.com. .\noptions edns0 ndots:2";
    let searches = vec!["example.com".into()];
    let options = vec!["edns0".into(), "ndots:2".into()];
    assert_eq!(ResolvConf::parse(text), ResolvConf { servers: vec![[127, 0, 0, 53].into()], searches, options });
}

#[tokio::test]
async fn foreign_names_are_forwarded_to_a_server_that_responds() -> io::Result<()> {
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let silent = UdpSocket::bind(any).await?;
    let outside = UdpSocket::bind(any).await?;
    let server = Server::bind(any, Some("/dev/null".into())).await?;
    let mut network = cluster();
    network
        .dns
        .get_or_insert_default()
        .stub_domains
        .insert("com".into(), vec![silent.local_addr()?, outside.local_addr()?]);
    let udp = server.udp.local_addr()?;
    let tcp = server.tcp.local_addr()?;
    tokio::spawn(server.serve(watch::channel(Arc::new(network)).1));

    let client = UdpSocket::bind(any).await?;
    let mut buffer = [0; 512];
    for (name, expected) in
        [("example.com", "192.0.2.1"), ("outside.shop.svc.cluster.local", "alias example.com, 192.0.2.1")]
    {
        client.send_to(&query(name, TYPE::A), udp).await?;
        silent.recv(&mut buffer).await?;
        let (length, from) = outside.recv_from(&mut buffer).await?;
        let mut reply = Packet::parse(&buffer[..length]).expect("a query").into_reply();
        let asked = reply.questions[0].qname.clone();
        assert_eq!(asked.to_string(), "example.com");
        reply.answers.push(ResourceRecord::new(asked, CLASS::IN, 60, RData::A(Ipv4Addr::new(192, 0, 2, 1).into())));
        reply.set_flags(PacketFlag::TRUNCATION);
        outside.send_to(&reply.build_bytes_vec().expect("a response"), from).await?;
        let length = client.recv(&mut buffer).await?;
        assert_eq!(describe(&buffer[..length]), expected);
        assert!(Packet::parse(&buffer[..length]).expect("a response").has_flags(PacketFlag::TRUNCATION));
    }

    let mut stream = TcpStream::connect(tcp).await?;
    for _ in 0..2 {
        write_message(&mut stream, &query("web.shop.svc.cluster.local", TYPE::A)).await?;
        assert_eq!(describe(&read_message(&mut stream).await?), "10.96.0.50");
    }
    Ok(())
}

#[tokio::test]
async fn a_burst_of_datagrams_waits_for_its_turn() {
    let mut tasks = Tasks::default();
    let (finished, mut count) = watch::channel(0);
    let running = Arc::new(Semaphore::new(TASKS_EACH_MAX));
    let burst = TASKS_EACH_MAX * BACKLOG;
    let spawn = |_: &usize| {
        let running = Arc::clone(&running);
        let finished = finished.clone();
        tasks.spawn([10, 0, 0, 2].into(), Transport::Udp, async move {
            let has_socket = running.try_acquire();
            tokio::task::yield_now().await;
            finished.send_modify(|count| *count += usize::from(has_socket.is_ok()));
        })
    };

    assert_eq!((0..2 * burst).filter(spawn).count(), burst);
    while tasks.running.join_next().await.is_some() {}
    assert_eq!(*count.borrow_and_update(), burst);
}

#[tokio::test]
async fn one_client_does_not_take_all_tasks() {
    let mut tasks = Tasks::default();
    let mut spawn = |last: u8| tasks.spawn([10, 42, 0, last].into(), Transport::Tcp, std::future::pending::<()>());
    assert_eq!((0..TASKS_MAX).filter(|_| spawn(2)).count(), TASKS_EACH_MAX);
    assert!(spawn(3));
}

proptest! {
    /// A Service's name resolves to its cluster IP, or else to exactly its ready endpoints. The reverse name of each
    /// ready endpoint resolves back to its address.
    #[test]
    fn names_and_addresses_agree(is_headless: bool, hosts in prop::collection::btree_map(1_u8..20, any::<(bool, bool)>(), 0..6)) {
        let address = |last: &u8| Ipv4Addr::new(10, 42, 1, *last);
        let endpoints = hosts.iter().map(|(last, &(ready, is_named))| {
            let hostname = is_named.then(|| format!("host-{last}"));
            Endpoint { address: address(last), ports: Vec::new(), ready, node: None, hostname, for_zones: Vec::new(), for_nodes: Vec::new() }
        });
        let cluster_ip = (!is_headless).then_some(Ipv4Addr::new(10, 96, 1, 1));
        let mut network = cluster();
        network.services.insert("shop/new".into(), Some(Service { cluster_ip, endpoints: endpoints.collect(), ..Service::default() }));
        let ready = hosts.iter().filter(|(_, (ready, _))| *ready).map(|(last, _)| address(last));
        let expected: BTreeSet<_> = cluster_ip.map_or_else(|| ready.collect(), |address| [address].into());
        let answered = ask(&network, &query("new.shop.svc.cluster.local", TYPE::A));
        prop_assert_eq!(answered.split(", ").filter_map(|word| word.parse().ok()).collect::<BTreeSet<Ipv4Addr>>(), expected);
        for (last, (ready, _)) in &hosts {
            let name = ask(&network, &query(&format!("{last}.1.42.10.in-addr.arpa"), TYPE::PTR));
            prop_assert_eq!(name.ends_with(".new~"), *ready);
            if *ready {
                let again = ask(&network, &query(&name.replace('~', ".shop.svc.cluster.local"), TYPE::A));
                prop_assert_eq!(again, address(last).to_string());
            }
        }
    }

    /// Whatever is changed in a query, a response has its id and fits into a datagram.
    #[test]
    fn damaged_queries_get_a_response_or_none(changes in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 0..4), cut in 0_usize..90) {
        let mut query = query("_http._tcp.many.shop.svc.cluster.local", TYPE::SRV);
        for (index, byte) in changes {
            *index.get_mut(&mut query) = byte;
        }
        query.truncate(cut);
        if let Some(response) = answer_datagram(&cluster(), &query) {
            prop_assert!(response[..2] == query[..2]);
            prop_assert!(message::is_response(&response));
            prop_assert!(response.len() <= 512);
        }
    }
}
