//! [`Client`]: a benchmark's gRPC connection to one server of quiltd or of etcd. HTTP/2, TLS, flow-control windows and
//! runtime are the same for both, so that the comparison is fair.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{Method, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::body::Body;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use tower::{Service, ServiceExt};

use super::wire::etcd::kv_client::KvClient as EtcdKv;
use super::wire::etcd::maintenance_client::MaintenanceClient;
use super::wire::etcd::watch_client::WatchClient;
use super::wire::etcd::{self, watch_request};
use super::wire::quilt::kv_client::KvClient as QuiltKv;
use super::wire::quilt::{self, watch_request::What};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Side {
    Quiltd,
    Etcd,
}

/// How to connect to the servers of quiltd, or to those of etcd.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Dial {
    pub side: Side,
    pub servers: Vec<String>,
    /// The CA certificate (PEM).
    pub ca_pem: String,
    /// The bearer token for quiltd, such as the admin key or a tenant's key. etcd needs none here.
    pub token: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Freshness {
    Linear,
    /// The local state of the server that is asked, which etcd calls serializable.
    Stale,
}

#[derive(Clone, Debug)]
pub enum Client {
    Quiltd {
        kv: Box<QuiltKv<Channel>>,
        /// The connection that `kv` uses. It also carries the requests to the HTTP API.
        channel: Channel,
        /// The `authorization` header of every request.
        bearer: MetadataValue<Ascii>,
    },
    Etcd {
        channel: Channel,
    },
}

/// The changed values of a watched key.
pub type Changes = Pin<Box<dyn Stream<Item = Result<Vec<Bytes>, Status>> + Send>>;

impl Dial {
    pub async fn connect(&self, server: usize) -> Result<Client> {
        let address = self.servers[server % self.servers.len()].clone();
        let tls = self.tls(b"h2")?;
        // With the scheme `http`, tonic adds no TLS. The connector below does that.
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?
            .connect_timeout(CONNECT_TIMEOUT)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);

        let name = ServerName::try_from("localhost").context("a plain name")?;
        let to = address.clone();
        let connector = tower::service_fn(move |_: http::Uri| {
            let to = to.clone();
            let tls = tls.clone();
            let name = name.clone();
            async move {
                let socket = TcpStream::connect(&to).await?;
                socket.set_nodelay(true)?;
                Ok::<_, io::Error>(TokioIo::new(tls.connect(name, socket).await?))
            }
        });
        let channel =
            endpoint.connect_with_connector(connector).await.with_context(|| format!("no way to {address}"))?;

        Ok(match self.side {
            Side::Quiltd => {
                let token = self.token.as_deref().context("quiltd asks for the admin key")?;
                let bearer = format!("Bearer {token}").parse()?;
                Client::Quiltd { kv: Box::new(QuiltKv::new(channel.clone())), channel, bearer }
            }
            Side::Etcd => Client::Etcd { channel },
        })
    }

    /// Returns a TLS connector that offers one protocol with ALPN.
    pub(super) fn tls(&self, protocol: &[u8]) -> Result<TlsConnector> {
        let mut roots = rustls::RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(self.ca_pem.as_bytes()) {
            roots.add(certificate?)?;
        }

        let mut config = crate::client::tls_client()?.with_root_certificates(roots).with_no_client_auth();
        config.alpn_protocols = vec![protocol.to_vec()];
        Ok(TlsConnector::from(Arc::new(config)))
    }
}

fn authorized<T>(bearer: &MetadataValue<Ascii>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", bearer.clone());
    request
}

impl Client {
    pub async fn put(&mut self, key: String, value: Bytes) -> Result<(), Status> {
        match self {
            Self::Quiltd { kv, bearer, .. } => {
                let put = quilt::PutRequest { key, value, expected_revision: None };
                kv.put(authorized(bearer, put)).await.map(drop)
            }
            Self::Etcd { channel } => {
                EtcdKv::new(channel.clone()).put(etcd::PutRequest { key: key.into(), value }).await.map(drop)
            }
        }
    }

    /// Reads a key, and returns the length of its value if there is one.
    pub async fn get(&mut self, key: String, freshness: Freshness) -> Result<Option<usize>, Status> {
        match self {
            Self::Quiltd { kv, bearer, .. } => {
                let consistency = match freshness {
                    Freshness::Linear => quilt::Consistency::Linearizable,
                    Freshness::Stale => quilt::Consistency::Stale,
                };
                let get = quilt::GetRequest { key, consistency: consistency.into(), revision: 0 };
                let reply = kv.get(authorized(bearer, get)).await?.into_inner();
                Ok(reply.item.map(|item| item.value.len()))
            }
            Self::Etcd { channel } => {
                let range = etcd::RangeRequest { key: key.into(), serializable: freshness == Freshness::Stale };
                let reply = EtcdKv::new(channel.clone()).range(range).await?.into_inner();
                Ok(reply.kvs.first().map(|item| item.value.len()))
            }
        }
    }

    /// Sends a request to the HTTP API of quiltd. Returns as soon as the response begins.
    pub async fn http(&mut self, method: Method, path: &str, body: Bytes) -> Result<http::Response<Body>> {
        let Self::Quiltd { channel, bearer, .. } = self else { bail!("etcd has no such API") };

        let request = http::Request::builder()
            .method(method)
            .uri(path)
            .header(AUTHORIZATION, bearer.as_encoded_bytes())
            .header(CONTENT_TYPE, "application/json")
            .body(Body::new(Full::new(body)))?;
        Ok(channel.ready().await?.call(request).await?)
    }

    /// Sends a request like [`Client::http`] and reads the whole response. Returns its status and its length.
    pub async fn exchange(&mut self, method: Method, path: &str, body: Bytes) -> Result<(StatusCode, usize)> {
        let response = self.http(method, path, body).await?;
        let status = response.status();

        let mut body = response.into_body();
        let mut length = 0;
        while let Some(frame) = body.frame().await {
            length += frame?.data_ref().map_or(0, Bytes::len);
        }
        Ok((status, length))
    }

    /// Watches a key. Returns once the server has confirmed the watch.
    pub async fn watch(&mut self, key: String) -> Result<Changes, Status> {
        let ended = || Status::unavailable("the watch ended before it began");
        match self {
            Self::Quiltd { kv, bearer, .. } => {
                let watch = quilt::WatchRequest { what: Some(What::Key(key)), after_revision: 0 };
                let mut replies = kv.watch(authorized(bearer, watch)).await?.into_inner();
                replies.message().await?.ok_or_else(ended)?;
                Ok(replies
                    .map(|reply| Ok(reply?.events.into_iter().filter_map(|event| Some(event.item?.value)).collect()))
                    .boxed())
            }
            Self::Etcd { channel } => {
                let create = etcd::WatchCreateRequest { key: key.into() };
                let union = Some(watch_request::RequestUnion::CreateRequest(create));
                // The watch lives as long as this stream of requests.
                let requests = futures::stream::iter([etcd::WatchRequest { request_union: union }]);
                let requests = requests.chain(futures::stream::pending());

                let mut replies = WatchClient::new(channel.clone()).watch(requests).await?.into_inner();
                let created = replies.message().await?.ok_or_else(ended)?;
                if !created.created {
                    return Err(ended());
                }
                Ok(replies
                    .map(|reply| Ok(reply?.events.into_iter().filter_map(|event| Some(event.kv?.value)).collect()))
                    .boxed())
            }
        }
    }

    /// Returns the status of an etcd member. Fails for quiltd.
    pub async fn etcd_status(&mut self) -> Result<EtcdStatus, Status> {
        let mut maintenance = self.etcd_maintenance()?;
        let status = maintenance.status(etcd::StatusRequest {}).await?.into_inner();
        let id = status.header.map_or(0, |header| header.member_id);
        Ok(EtcdStatus { id, leads: status.leader != 0 && status.leader == id, term: status.raft_term })
    }

    /// Asks the leader of etcd to hand over to the member `to`. Fails for quiltd.
    pub async fn etcd_move_leader(&mut self, to: u64) -> Result<(), Status> {
        let mut maintenance = self.etcd_maintenance()?;
        maintenance.move_leader(etcd::MoveLeaderRequest { target_id: to }).await.map(drop)
    }

    fn etcd_maintenance(&self) -> Result<MaintenanceClient<Channel>, Status> {
        match self {
            Self::Quiltd { .. } => Err(Status::unimplemented("quiltd has an operator's API of its own")),
            Self::Etcd { channel } => Ok(MaintenanceClient::new(channel.clone())),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct EtcdStatus {
    pub id: u64,
    pub leads: bool,
    pub term: u64,
}
