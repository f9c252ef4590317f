//! Fuzz targets for the DNS server of a node: the queries that Pods send, and the settings of a cluster.

use quilt_api_types::dns::DnsSettings;
use quilt_api_types::network::ClusterNetwork;
use serde_json::json;

/// Checks that a response has the id of its query, and fits into a datagram.
pub(crate) fn check(query: &[u8]) -> Option<()> {
    let endpoints = json!([{"address": "10.42.0.2", "ports": [8080], "ready": true}]);
    let services = json!({"a/web": {"ports": [{"name": "http", "port": 80}], "endpoints": endpoints},
        "a/alias": {"external_name": "web.a.svc.cluster.local"}});
    let network = serde_json::from_value(json!({"services": services})).expect("a network");

    let response = quilt_network::dns::answer_datagram(&network, query)?;
    assert!(response[..2] == query[..2]);
    assert!(response.len() <= 4096);

    // The query counts as accepted if the response code (the low four bits) is 0, which means no error.
    (response[3].trailing_zeros() >= 4).then_some(())
}

/// Checks that any DNS settings survive the JSON in which they are sent to a node's agent, and that the agent's
/// responses still have the id of their query.
pub(crate) fn check_settings(input: &[u8]) -> Option<()> {
    let (settings, warnings) = DnsSettings::read(&json!({"data": {"a.server": crate::text(input)?}}));
    let network: ClusterNetwork = serde_json::from_value(json!({"dns": settings})).expect("a network");
    assert_eq!(network.dns.as_deref(), Some(&settings));

    for query in seeds() {
        let response = quilt_network::dns::answer_datagram(&network, &query);
        assert!(response.is_none_or(|response| response[..2] == query[..2]));
    }
    warnings.is_empty().then_some(())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let names = [
        ("alias.a.svc.cluster.local.", 1),
        ("_http._tcp.web.a.svc.cluster.local.", 33),
        ("2.0.42.10.in-addr.arpa.", 12),
    ];
    let query = |(name, wanted): (&str, u8)| {
        let labels = name.split('.').flat_map(|label| [label.len() as u8].into_iter().chain(label.bytes()));
        let edns = [0, 0, 41, 16, 0, 0, 0, 0, 0, 0, 0];
        [0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 1].into_iter().chain(labels).chain([0, wanted, 0, 1]).chain(edns).collect()
    };
    names.map(query).into()
}
