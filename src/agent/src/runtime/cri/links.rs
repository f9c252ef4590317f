//! The environment variables by which a container finds Services without DNS, in the format of Docker's links.

use std::net::{IpAddr, SocketAddr};

use quilt_api_types::network::{ClusterNetwork, Protocol, ServicePort};
use quilt_values::well_known::API_SERVICE;

use crate::runtime::Environment;

/// Returns the variables for the Kubernetes API at the address `api`. Adds those for the Services in `namespace`,
/// unless the Pod disables `enableServiceLinks`.
pub(super) fn variables(
    cluster: &ClusterNetwork,
    api: SocketAddr,
    namespace: &str,
    enable_service_links: Option<bool>,
) -> Environment {
    let mut variables = Environment::new();
    let https = ServicePort { name: "https".to_owned(), port: api.port(), ..ServicePort::default() };
    add_service(&mut variables, API_SERVICE.1, api.ip(), &[https]);
    if enable_service_links == Some(false) {
        return variables;
    }

    let prefix = format!("{namespace}/");
    for (key, service) in cluster.services.range(prefix.clone()..) {
        let Some(name) = key.strip_prefix(&prefix) else { break };
        if (namespace, name) != API_SERVICE
            && let Some(service) = service
            && let Some(address) = service.cluster_ip
        {
            add_service(&mut variables, name, address.into(), &service.ports);
        }
    }

    variables
}

fn add_service(variables: &mut Environment, name: &str, address: IpAddr, ports: &[ServicePort]) {
    let mut set = |suffix: &str, value: String| {
        variables.insert(format!("{name}_{suffix}").to_uppercase().replace('-', "_"), value);
    };

    for (index, ServicePort { name, protocol, port, .. }) in ports.iter().enumerate() {
        let protocol = match protocol {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
            Protocol::Sctp => "sctp",
        };
        let url = format!("{protocol}://{}", SocketAddr::new(address, *port));

        if index == 0 {
            set("SERVICE_HOST", address.to_string());
            set("SERVICE_PORT", port.to_string());
            set("PORT", url.clone());
        }
        if !name.is_empty() {
            set(&format!("SERVICE_PORT_{name}"), port.to_string());
        }

        let link = format!("PORT_{port}_{protocol}");
        set(&link, url);
        set(&format!("{link}_PROTO"), protocol.to_owned());
        set(&format!("{link}_PORT"), port.to_string());
        set(&format!("{link}_ADDR"), address.to_string());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn services_of_the_namespace_have_variables() {
        let ports = json!([{"name": "dns-udp", "protocol": "UDP", "port": 53}, {"port": 80}]);
        let service = json!({"cluster_ip": "10.96.1.2", "ports": ports});
        let services = json!({"a/my-db": service, "a/headless": {"ports": ports}, "a-b/x": service, "ab/x": service});
        let cluster: ClusterNetwork = serde_json::from_value(json!({"services": services})).expect("a network");
        let variables_with = |enabled| variables(&cluster, SocketAddr::from(([10, 96, 0, 1], 443)), "a", enabled);

        let api = variables_with(Some(false));
        assert_eq!(api.len(), 8);
        assert_eq!(api["KUBERNETES_SERVICE_HOST"], "10.96.0.1");

        let own = variables_with(None).into_iter().filter(|(name, _)| !api.contains_key(name));
        let expected = [
            "MY_DB_PORT=udp://10.96.1.2:53",
            "MY_DB_PORT_53_UDP=udp://10.96.1.2:53",
            "MY_DB_PORT_53_UDP_ADDR=10.96.1.2",
            "MY_DB_PORT_53_UDP_PORT=53",
            "MY_DB_PORT_53_UDP_PROTO=udp",
            "MY_DB_PORT_80_TCP=tcp://10.96.1.2:80",
            "MY_DB_PORT_80_TCP_ADDR=10.96.1.2",
            "MY_DB_PORT_80_TCP_PORT=80",
            "MY_DB_PORT_80_TCP_PROTO=tcp",
            "MY_DB_SERVICE_HOST=10.96.1.2",
            "MY_DB_SERVICE_PORT=53",
            "MY_DB_SERVICE_PORT_DNS_UDP=53",
        ];
        assert_eq!(own.map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>(), expected);
    }
}
