//! [`ApiAddresses`]: the addresses at which the replicas serve the API. Each replica stores its address in a record.
//! Clients learn the addresses from a response header, and from the Endpoints and EndpointSlices of the Service
//! `kubernetes`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::ControlFlow;

use http::{HeaderMap, HeaderValue};
use quilt_proto::{Key, KeyPrefix};
use quilt_raft::{ReadError, Replica, View};
use quilt_values::field;
use quilt_values::well_known::{self, SERVICE_NAME};
use serde_json::{Value, json};

use crate::store::{ENDPOINT_SLICES, ENDPOINTS, ResourceKind, TENANT_RANGE_GROUP, visit};

pub(crate) const SERVICE: &str = "kubernetes";
pub(crate) const NAMESPACE: &str = "default";
/// The label that marks the EndpointSlices that are built here.
pub(crate) const MANAGED_BY: (&str, &str) = (well_known::MANAGED_BY, "apiserver.quilt.sh");
/// The resource name in the keys of the replicas' address records, which belong to no cluster.
pub(crate) const RECORDS: &str = "apiservers";

/// The label that keeps controllers from deriving EndpointSlices from the Endpoints.
pub(crate) const SKIP_MIRROR: &str = "endpointslice.kubernetes.io/skip-mirror";

/// Addresses by whether they are IPv6 and by port, because an EndpointSlice has only one IP family and one port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ApiAddresses(BTreeMap<(bool, u16), BTreeSet<IpAddr>>);

impl ApiAddresses {
    pub(crate) fn add(&mut self, address: SocketAddr) {
        self.0.entry((address.is_ipv6(), address.port())).or_default().insert(address.ip());
    }

    /// Returns the Endpoints and the EndpointSlices, each with its kind and name. Usually all replicas listen on the
    /// same port: then there is one EndpointSlice, with the name that it has in upstream Kubernetes.
    pub(crate) fn objects(&self) -> Vec<(ResourceKind, String, Value)> {
        if self.0.is_empty() {
            return Vec::new();
        }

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
        std::iter::once(endpoints).chain(slices).collect()
    }
}

/// Adds the header `X-Quilt-Replicas`, from which clients learn the other replicas:
/// `1=10.0.0.1:6443,2=,3=10.0.0.3:6443`. A replica that is down is listed without an address, and clients then keep the
/// address that they know for it. Only local state is read.
pub(crate) fn add_replicas_header(replica: &Replica, headers: &mut HeaderMap) {
    let mut addresses = BTreeMap::new();
    let read = each_record(&replica.own_view(), |key, record| {
        addresses.insert(key.parts().name.to_owned(), field::text_or_empty(record, &["address"]).to_owned());
    });

    let ids = replica.status().members.into_iter().map(|member| member.id.0.to_string());
    let entries: Vec<String> = ids.map(|id| format!("{id}={}", addresses.remove(&id).unwrap_or_default())).collect();
    if read.is_ok()
        && !entries.is_empty()
        && let Ok(value) = HeaderValue::from_str(&entries.join(","))
    {
        headers.insert("x-quilt-replicas", value);
    }
}

/// Returns the Endpoints and EndpointSlices that a new cluster starts with.
pub(crate) fn initial_objects(view: &View) -> Result<Vec<(ResourceKind, String, Value)>, ReadError> {
    Ok(recorded_addresses(view, |_| true)?.objects())
}

/// Returns the recorded addresses of the replicas whose id `filter` accepts.
pub(crate) fn recorded_addresses(view: &View, filter: impl Fn(&str) -> bool) -> Result<ApiAddresses, ReadError> {
    let mut addresses = ApiAddresses::default();
    each_record(view, |key, record| {
        if let Ok(address) = field::text_or_empty(record, &["address"]).parse::<SocketAddr>()
            && filter(key.parts().name)
        {
            addresses.add(address);
        }
    })?;
    Ok(addresses)
}

/// Calls `each` with the address record of every replica.
pub(crate) fn each_record(view: &View, mut each: impl FnMut(&Key, &Value)) -> Result<(), ReadError> {
    let Ok(prefix) = KeyPrefix::resource("", TENANT_RANGE_GROUP, RECORDS) else { return Ok(()) };
    visit(view, &prefix, |key, record| {
        let value = serde_json::from_slice(&record.value)
            .map_err(|error| ReadError::Storage(format!("{key:?} is not a record: {error}")))?;
        each(key, &value);
        Ok(ControlFlow::Continue(()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// There is one EndpointSlice for each port and IP family, and the first has the name of the Service. Without
    /// addresses there are no objects.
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
