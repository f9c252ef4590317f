//! [`HealthChecks`] serves the `healthCheckNodePort` of each Service, at which a load balancer asks whether this node
//! has endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use quilt_api_types::network::ClusterNetwork;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

const CONNECTIONS_MAX: usize = 64;
const REQUEST_BYTES_MAX: u64 = 16 * 1024;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after an error that affects all connections, such as too many open files.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(crate) struct HealthChecks {
    /// The port of each Service and the task that listens on it, keyed by `NAMESPACE/NAME` of the Service.
    servers: BTreeMap<String, (u16, Option<AbortHandle>)>,
    tasks: JoinSet<()>,
}

impl HealthChecks {
    /// Updates the ports of the Services with these names. [`Self::listen`] then opens the new ports.
    pub(crate) fn update<'a>(&mut self, names: impl Iterator<Item = &'a String>, cluster: &ClusterNetwork) {
        for name in names {
            let port = cluster.services.get(name).and_then(|service| service.as_ref()?.health_check_node_port);
            if self.servers.get(name).map(|(port, _)| *port) != port {
                if let Some((_, Some(task))) = self.servers.remove(name) {
                    task.abort();
                }
                if let Some(port) = port {
                    self.servers.insert(name.clone(), (port, None));
                }
            }
        }
    }

    /// Opens the ports that are not open yet.
    pub(crate) async fn listen(
        &mut self,
        node: &str,
        cluster: &watch::Sender<Arc<ClusterNetwork>>,
    ) -> Result<(), String> {
        while self.tasks.try_join_next().is_some() {}

        let mut result = Ok(());
        for (name, (port, task)) in self.servers.iter_mut().filter(|(_, (_, task))| task.is_none()) {
            match TcpListener::bind((Ipv4Addr::UNSPECIFIED, *port)).await {
                Ok(listener) => {
                    *task = Some(self.tasks.spawn(serve(listener, name.clone(), node.to_owned(), cluster.subscribe())));
                }
                Err(error) => result = Err(format!("port {port} of Service {name}: {error}")),
            }
        }

        result
    }
}

async fn serve(listener: TcpListener, service: String, node: String, cluster: watch::Receiver<Arc<ClusterNetwork>>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((client, _)) => {
                    let response = response(&service, &node, &cluster.borrow());
                    connections.spawn(timeout(REQUEST_TIMEOUT, respond(client, response)));
                }
                Err(_) => sleep(ACCEPT_RETRY_INTERVAL).await,
            },
        }
    }
}

/// Reads the header of a request and sends `response`, whatever was asked.
async fn respond(mut client: TcpStream, response: String) -> std::io::Result<()> {
    let mut lines = BufReader::new((&mut client).take(REQUEST_BYTES_MAX)).lines();
    while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
    client.write_all(response.as_bytes()).await
}

fn response(service: &str, node: &str, cluster: &ClusterNetwork) -> String {
    let endpoints = cluster.services.get(service).into_iter().flatten().flat_map(|service| &service.endpoints);
    let local = endpoints.filter(|endpoint| endpoint.ready && endpoint.node.as_deref() == Some(node));
    let count = local.map(|endpoint| endpoint.address).collect::<BTreeSet<_>>().len();

    let (namespace, name) = service.split_once('/').unwrap_or_default();
    let service = json!({ "namespace": namespace, "name": name });
    let body = format!("{:#}\n", json!({ "service": service, "localEndpoints": count, "serviceProxyHealthy": true }));
    let status = if count > 0 { "200 OK" } else { "503 Service Unavailable" };
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nX-Content-Type-Options: nosniff\r\n\
         X-Load-Balancing-Endpoint-Weight: {count}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
}

#[cfg(test)]
mod tests {
    use quilt_api_types::network::{Endpoint, Service};

    use super::*;

    #[test]
    fn only_ready_endpoints_of_the_node_count() {
        let endpoint = |last, ready, node: &str| Endpoint {
            address: Ipv4Addr::new(10, 42, 0, last),
            ports: Vec::new(),
            ready,
            node: Some(node.to_owned()),
            hostname: None,
            for_zones: Vec::new(),
            for_nodes: Vec::new(),
        };
        let endpoints = vec![endpoint(2, true, "a"), endpoint(3, true, "a"), endpoint(4, false, "b")];
        let services = [("shop/web".to_owned(), Some(Service { endpoints, ..Service::default() }))].into();
        let cluster = ClusterNetwork { services, ..ClusterNetwork::default() };

        let [a, b] = ["a", "b"].map(|node| response("shop/web", node, &cluster));
        assert!(a.starts_with("HTTP/1.1 200 "), "{a}");
        assert!(a.contains("\"localEndpoints\": 2"), "{a}");
        assert!(a.contains("\"shop\""), "{a}");
        assert!(b.starts_with("HTTP/1.1 503 "), "{b}");
        assert!(b.contains("\"localEndpoints\": 0"), "{b}");
    }
}
