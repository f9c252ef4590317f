//! [`ApiAddresses`]: addresses of the API, as Endpoints and EndpointSlices. Pure data.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use quilt_values::well_known::SERVICE_NAME;
use serde_json::{Value, json};

use super::{MANAGED_BY, NAMESPACE, SERVICE};
use crate::store::{ENDPOINT_SLICES, ENDPOINTS, ResourceKind};

/// Keeps controllers from deriving EndpointSlices from the Endpoints.
pub(super) const SKIP_MIRROR: &str = "endpointslice.kubernetes.io/skip-mirror";

/// Addresses by IP family and port: one slice can only have one of each.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ApiAddresses(BTreeMap<(bool, u16), BTreeSet<IpAddr>>);

impl ApiAddresses {
    pub(super) fn add(&mut self, address: SocketAddr) {
        self.0.entry((address.is_ipv6(), address.port())).or_default().insert(address.ip());
    }

    /// The Endpoints and its slices. Usually all replicas listen on the same port: then there is one slice, with the
    /// name that it has in upstream.
    pub(super) fn objects(&self) -> Vec<(ResourceKind, String, Value)> {
        let subsets: Vec<Value> = self
            .0
            .iter()
            .map(|((_, port), addresses)| {
                let addresses: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip.to_string()})).collect();
                json!({"addresses": addresses, "ports": [{"name": "https", "port": port, "protocol": "TCP"}]})
            })
            .collect();
        let endpoints = json!({
            "metadata": {"name": SERVICE, "namespace": NAMESPACE, "labels": {SKIP_MIRROR: "true"}},
            "subsets": subsets,
        });
        let slices = self.0.iter().enumerate().map(|(index, ((is_ipv6, port), addresses))| {
            let (family, letter) = if *is_ipv6 { ("IPv6", "v6-") } else { ("IPv4", "") };
            let name = if index == 0 { SERVICE.to_owned() } else { format!("{SERVICE}-{letter}{port}") };
            let endpoints: Vec<Value> = addresses
                .iter()
                .map(|ip| json!({"addresses": [ip.to_string()], "conditions": {"ready": true}}))
                .collect();
            let document = json!({
                "metadata": {"name": name, "namespace": NAMESPACE,
                    "labels": {SERVICE_NAME: SERVICE, MANAGED_BY.0: MANAGED_BY.1}},
                "addressType": family,
                "ports": [{"name": "https", "port": port, "protocol": "TCP"}],
                "endpoints": endpoints,
            });
            (ENDPOINT_SLICES, name, document)
        });
        let endpoints = (ENDPOINTS, SERVICE.to_owned(), endpoints);
        std::iter::once(endpoints).chain(slices).filter(|_| !self.0.is_empty()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// There is one slice for each port and IP family, and the first has the name of the Service. Without addresses
    /// there are no objects.
    #[test]
    fn addresses_are_grouped() {
        let mut addresses = ApiAddresses::default();
        assert_eq!(addresses.objects(), []);
        for address in ["127.0.0.1:7002", "127.0.0.1:7001", "192.0.2.1:7001", "[::1]:7001"] {
            addresses.add(address.parse().expect("an address"));
        }
        let objects = addresses.objects();
        let names: Vec<&str> = objects.iter().map(|(_, name, _)| name.as_str()).collect();
        assert_eq!(names, ["kubernetes", "kubernetes", "kubernetes-7002", "kubernetes-v6-7001"]);
        assert_eq!(objects[0].2["subsets"].as_array().map(Vec::len), Some(3));
        assert_eq!(objects[1].2["endpoints"].as_array().map(Vec::len), Some(2));
    }
}
