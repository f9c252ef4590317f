//! [`FakeControlPlane`]: implements the agent's routes with several listeners and one state, and can inject faults.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::TryFutureExt;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use quilt_agent::{AgentError, AgentOptions, RestartBackoff, RuntimeKind};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair, SanType};
use rustls::ServerConfig;
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

/// Longer than any condition of these tests takes on a slow host.
pub(crate) const LIMIT: Duration = Duration::from_secs(60);

pub(crate) const POD_SUBNET: &str = "10.42.0.0/24";

/// The behaviour of a listener.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    None,
    /// Every response has this status.
    Status(u16),
    /// Requests take effect, but the connection is closed without a response.
    LoseResponses,
    /// Connections are accepted, but there is no data on any, not even a TLS handshake.
    Silent,
}

/// The state of the control plane.
#[derive(Default, Debug)]
pub(crate) struct State {
    pub(crate) requests: Vec<(usize, Method, String)>,
    pub(crate) registrations: BTreeMap<String, Value>,
    pub(crate) names: Vec<String>,
    pub(crate) removed: bool,
    pub(crate) heartbeats: Vec<Value>,
    pub(crate) events: Vec<Value>,
    /// The status with which a proxy answers the next request with Events.
    pub(crate) events_refusal: Option<u16>,
    /// The Events of that request.
    pub(crate) refused_events: Vec<Value>,
    /// Placement id to entry.
    pub(crate) assignments: BTreeMap<String, Value>,
    /// Placement id to reports.
    pub(crate) reports: BTreeMap<String, Vec<Value>>,
    /// The ids of the objects that an agent has read, in order.
    pub(crate) fetched: Vec<String>,
    /// The queries of the requests for objects, including those that wait.
    pub(crate) object_queries: Vec<String>,
    /// The id of an object whose requests wait.
    pub(crate) withheld: Option<String>,
    /// Identifies the key that signs tokens.
    pub(crate) token_key: String,
    /// Whether it has only the routes of 0.3.0.
    pub(crate) is_outdated: bool,
    /// How often an agent has requested tokens.
    pub(crate) token_requests: usize,
    /// The CA file that the control plane has now.
    pub(crate) ca: Option<String>,
    /// The digest of the CA file that the last heartbeat has reported.
    pub(crate) reported_ca: String,
    /// The header with the replicas. Release 0.2.0 has none.
    pub(crate) replicas: Option<String>,
    /// How many probes were answered.
    pub(crate) probes: usize,
}

pub(crate) struct FakeControlPlane {
    pub(crate) directory: tempfile::TempDir,
    pub(crate) authority: CertifiedIssuer<'static, KeyPair>,
    pub(crate) servers: Vec<Server>,
    pub(crate) node_address: IpAddr,
    /// Changes the specification of each Pod that is placed.
    pub(crate) adapt: Box<dyn Fn(&mut Value) + Send + Sync>,
    state: Arc<Mutex<State>>,
    version: watch::Sender<u64>,
}

pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    fault: Arc<Mutex<Fault>>,
    task: JoinHandle<()>,
    connections: Arc<Mutex<Vec<JoinHandle<()>>>>,
}

impl Server {
    pub(crate) fn set(&self, fault: Fault) {
        *self.fault.lock().expect("lock") = fault;
    }

    /// Closes the listener and all connections, like `kill -9`.
    pub(crate) fn kill(&self) {
        self.task.abort();
        for connection in self.connections.lock().expect("lock").drain(..) {
            connection.abort();
        }
    }
}

fn tls_of(certificate: &rcgen::Certificate, key: &KeyPair) -> ServerConfig {
    let provider = Arc::new(quilt_tls::crypto_provider());
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let mut tls = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key)
        .expect("a certificate");
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    tls
}

/// A new CA.
pub(crate) fn authority() -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::new(Vec::<String>::new()).expect("params");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().expect("key")).expect("ca")
}

impl FakeControlPlane {
    pub(crate) async fn start(servers: usize) -> Self {
        let authority = authority();
        let directory = tempfile::tempdir().expect("a directory");
        std::fs::write(directory.path().join("ca.crt"), authority.pem()).expect("writes");
        std::fs::write(directory.path().join("token"), "qj_good\n").expect("writes");
        let mut plane = Self {
            directory,
            authority,
            servers: Vec::new(),
            node_address: Ipv4Addr::LOCALHOST.into(),
            adapt: Box::new(|_| ()),
            state: Arc::default(),
            version: watch::Sender::new(1),
        };
        for index in 0..servers {
            let server = plane.listen(index, "127.0.0.1").await;
            plane.servers.push(server);
        }
        plane
    }

    /// Its certificate has the address 127.0.0.1, also if `ip` is another.
    pub(crate) async fn listen(&self, index: usize, ip: &str) -> Server {
        let mut params = CertificateParams::new(["kubernetes.default.svc".to_owned()]).expect("params");
        params.subject_alt_names.push(SanType::IpAddress("127.0.0.1".parse().expect("ip")));
        let key = KeyPair::generate().expect("key");
        let certificate = params.signed_by(&key, &self.authority).expect("leaf");
        let acceptor = TlsAcceptor::from(Arc::new(tls_of(&certificate, &key)));
        let listener = TcpListener::bind((ip, 0)).await.expect("binds");
        let address = listener.local_addr().expect("address");
        let fault = Arc::new(Mutex::new(Fault::None));
        let connections: Arc<Mutex<Vec<JoinHandle<()>>>> = Arc::default();
        let state = self.state.clone();
        let version = self.version.clone();
        let connections_of_task = connections.clone();
        let fault_of_task = fault.clone();
        let task = tokio::spawn(async move {
            loop {
                let Ok((stream, _)) = listener.accept().await else { continue };
                let acceptor = acceptor.clone();
                let state = state.clone();
                let version = version.clone();
                let fault = fault_of_task.clone();
                let connection = tokio::spawn(async move {
                    if *fault.lock().expect("lock") == Fault::Silent {
                        std::future::pending::<()>().await;
                    }
                    let Ok(stream) = acceptor.accept(stream).await else { return };
                    let (lost, losing) = oneshot::channel::<()>();
                    let lost = Arc::new(Mutex::new(Some(lost)));
                    let service = service_fn(move |request| {
                        let state = state.clone();
                        let version = version.clone();
                        let fault = fault.clone();
                        let lost = lost.clone();
                        async move {
                            let answer = answer(index, request, &state, &version, &fault).await;
                            if answer.is_none() {
                                drop(lost.lock().expect("lock").take());
                                std::future::pending::<()>().await;
                            }
                            Ok::<_, Infallible>(answer.expect("pending otherwise"))
                        }
                    });
                    let server = auto::Builder::new(TokioExecutor::new());
                    tokio::select! {
                        _ = server.serve_connection(TokioIo::new(stream), service) => {}
                        _ = losing => {}
                    }
                });
                connections_of_task.lock().expect("lock").push(connection);
            }
        });
        Server { address, fault, task, connections }
    }

    pub(crate) fn options(&self, data: &str) -> AgentOptions {
        let servers = self.servers.iter().map(|server| format!("https://{}", server.address)).collect();
        let path = self.directory.path();
        let mut options = AgentOptions::new(servers, "c-1", path.join("ca.crt"), path.join(data));
        options.join_token_file = Some(path.join("token"));
        options.name = Some("node-a".to_owned());
        options.address = Some(self.node_address);
        options.keeper = Some(vec![env!("CARGO_BIN_EXE_quilt-container-keeper").into()]);
        options.restart_backoff = RestartBackoff {
            initial: Duration::from_millis(50),
            max: Duration::from_millis(200),
            reset_after: Duration::from_secs(600),
        };
        options
    }

    pub(crate) fn state<T>(&self, look: impl FnOnce(&mut State) -> T) -> T {
        look(&mut self.state.lock().expect("lock"))
    }

    pub(crate) fn change(&self, change: impl FnOnce(&mut State)) {
        self.state(change);
        self.version.send_modify(|version| *version += 1);
    }

    /// Waits until `look` returns a value.
    pub(crate) async fn until<T>(&self, what: &str, mut look: impl FnMut(&mut State) -> Option<T>) -> T {
        let mut version = self.version.subscribe();
        let waiting = async {
            loop {
                version.borrow_and_update();
                if let Some(found) = self.state(&mut look) {
                    return found;
                }
                version.changed().await.expect("the plane lives");
            }
        };
        match tokio::time::timeout(LIMIT, waiting).await {
            Ok(found) => found,
            Err(_) => panic!("not within {LIMIT:?}: {what}; state: {:#?}", self.state.lock().expect("lock")),
        }
    }

    /// Places a pod with one container.
    pub(crate) fn place(&self, id: &str, policy: &str, command: &[&str]) {
        self.place_spec(
            id,
            json!({
                "restartPolicy": policy,
                "terminationGracePeriodSeconds": 5,
                "containers": [{"name": "main", "image": "none", "command": command}],
            }),
            json!({}),
        );
    }

    /// `objects` has what the Pod refers to, by id.
    #[expect(clippy::needless_pass_by_value, reason = "callers pass what json! makes")]
    pub(crate) fn place_spec(&self, id: &str, mut spec: Value, objects: Value) {
        (self.adapt)(&mut spec);
        let entry = json!({
            "pod": {
                "apiVersion": "v1", "kind": "Pod",
                "metadata": {"namespace": "default", "name": id, "uid": format!("uid-{id}")},
                "spec": spec, "status": {"phase": "Pending"},
            },
            "objects": objects,
            "terminating": false,
        });
        self.change(|state| {
            state.assignments.insert(id.to_owned(), entry);
        });
    }

    pub(crate) fn terminate(&self, id: &str) {
        self.change(|state| {
            state.assignments.get_mut(id).expect("placed")["terminating"] = json!(true);
        });
    }

    /// Waits for a report of a placement that satisfies a condition.
    pub(crate) async fn report(&self, id: &str, what: &str, satisfies: impl Fn(&Value) -> bool) -> Value {
        self.until(&format!("{id}: {what}"), |state| {
            state.reports.get(id)?.iter().find(|report| satisfies(report)).cloned()
        })
        .await
    }

    /// A client for the kubelet endpoint, with a certificate signed by `issuer`.
    pub(crate) fn log_client(&self, issuer: Option<&CertifiedIssuer<'static, KeyPair>>) -> reqwest::Client {
        Self::client_named(issuer, "quilt:cluster:c-1")
    }

    pub(crate) fn client_named(issuer: Option<&CertifiedIssuer<'static, KeyPair>>, name: &str) -> reqwest::Client {
        let mut builder = reqwest::Client::builder().no_proxy().http1_only().danger_accept_invalid_certs(true);
        if let Some(issuer) = issuer {
            let mut params = CertificateParams::new(Vec::<String>::new()).expect("params");
            params.distinguished_name.push(rcgen::DnType::CommonName, name);
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
            let key = KeyPair::generate().expect("key");
            let certificate = params.signed_by(&key, issuer).expect("leaf");
            let pem = format!("{}{}", certificate.pem(), key.serialize_pem());
            builder = builder.identity(reqwest::Identity::from_pem(pem.as_bytes()).expect("identity"));
        }
        builder.build().expect("a client")
    }

    /// A URL of the agent's server, whose port is in the first heartbeat.
    pub(crate) async fn log_url(&self, tail: &str) -> String {
        let port = |state: &mut State| state.heartbeats.iter().rev().find_map(|beat| beat["kubelet_port"].as_u64());
        let port = self.until("the port of the agent", port).await;
        format!("https://{}:{port}{tail}", self.node_address)
    }
}

/// An agent in the process of the test.
pub(crate) struct Agent {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), AgentError>>,
}

impl Agent {
    pub(crate) fn start(options: AgentOptions) -> Self {
        let (stop, stopped) = oneshot::channel();
        let has_containers = options.runtime == RuntimeKind::Cri;
        let run = quilt_agent::run(options, async move {
            let _dropped = stopped.await;
        });
        let run = run.inspect_err(|error| tracing::error!(%error, "the agent has ended"));
        let task = if has_containers {
            // All its tasks end with it, as they do with its process. The next agent needs the ports that they hold.
            tokio::task::spawn_blocking(|| tokio::runtime::Runtime::new().expect("threads").block_on(run))
        } else {
            tokio::spawn(run)
        };
        Self { stop, task }
    }

    pub(crate) async fn stop(self) -> Result<(), AgentError> {
        let _gone = self.stop.send(());
        tokio::time::timeout(LIMIT, self.task).await.expect("ends").expect("no panic")
    }

    /// Waits until the agent stops by itself.
    pub(crate) async fn result(self) -> Result<(), AgentError> {
        tokio::time::timeout(LIMIT, self.task).await.expect("ends").expect("no panic")
    }
}

fn json_answer(status: u16, body: &Value) -> Option<Response<Full<Bytes>>> {
    let mut response = Response::new(Full::new(Bytes::from(body.to_string())));
    *response.status_mut() = StatusCode::from_u16(status).expect("a status");
    Some(response)
}

fn refuse(status: u16, code: &str) -> Option<Response<Full<Bytes>>> {
    let mut answer =
        json_answer(status, &json!({"error": code.to_lowercase(), "error_code": code, "request_id": "r"}))?;
    answer.headers_mut().insert("x-request-id", "r".parse().expect("a header"));
    Some(answer)
}

fn refuse_token(token: &str) -> Option<Response<Full<Bytes>>> {
    let node = json!({"control_plane": "cp-1", "cluster_id": "c-1", "node_id": "n-1", "token_sha256": sha256(token)});
    let details = json!({"field": "node", "received": node});
    json_answer(401, &json!({"error": "refused", "error_code": "UNAUTHORIZED", "request_id": "r", "details": details}))
}

async fn answer(
    index: usize,
    request: Request<Incoming>,
    state: &Mutex<State>,
    version: &watch::Sender<u64>,
    fault: &Mutex<Fault>,
) -> Option<Response<Full<Bytes>>> {
    let (parts, body) = request.into_parts();
    let bytes = body.collect().await.ok()?.to_bytes();
    let body: Value = serde_json::from_slice(&bytes).unwrap_or(Value::Null);
    let path = parts.uri.path().to_owned();
    if path != "/readyz" {
        state.lock().expect("lock").requests.push((index, parts.method.clone(), path.clone()));
    }
    version.send_modify(|version| *version += 1);
    let fault = *fault.lock().expect("lock");
    match fault {
        Fault::Status(status) => return refuse(status, "NO_LEADER"),
        Fault::Silent => std::future::pending().await,
        Fault::None | Fault::LoseResponses => {}
    }
    if path == "/readyz" {
        let mut answer = json_answer(200, &json!(index))?;
        let mut state = state.lock().expect("lock");
        state.probes += 1;
        if let Some(replicas) = &state.replicas {
            answer.headers_mut().insert("x-quilt-replicas", replicas.parse().expect("a header"));
        }
        version.send_modify(|version| *version += 1);
        return Some(answer);
    }
    if path.ends_with("/events") {
        let mut state = state.lock().expect("lock");
        if let Some(status) = state.events_refusal.take() {
            state.refused_events = body["events"].as_array().cloned().unwrap_or_default();
            version.send_modify(|version| *version += 1);
            return json_answer(status, &json!("a page of the proxy"));
        }
    }
    let header =
        |name: &str| parts.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default().to_owned();
    let query = parts.uri.query().and_then(|query| query.split("&nonce=").next());
    let mut answer = route(&path, query, &header, body, state, version).await;
    if let Some(answer) = &mut answer {
        if answer.status() == StatusCode::UNAUTHORIZED {
            *answer = refuse_token(&header("x-quilt-node-token"))?;
        } else {
            answer.headers_mut().insert("x-quilt-control-plane", "cp-1".parse().expect("a header"));
        }
    }
    version.send_modify(|version| *version += 1);
    if fault == Fault::LoseResponses { None } else { answer }
}

async fn route(
    path: &str,
    query: Option<&str>,
    header: &(dyn Fn(&str) -> String + Send + Sync),
    body: Value,
    state: &Mutex<State>,
    version: &watch::Sender<u64>,
) -> Option<Response<Full<Bytes>>> {
    if path == "/api/admin/ca" {
        let ca = state.lock().expect("lock").ca.clone()?;
        return Some(Response::new(Full::new(Bytes::from(ca))));
    }
    let Some(tail) = path.strip_prefix("/api/agent/clusters/c-1/nodes/") else {
        return refuse(404, "NOT_FOUND");
    };
    if tail == "register" {
        let key = header("idempotency-key");
        let mut state = state.lock().expect("lock");
        if let Some(recorded) = state.registrations.get(&key) {
            return json_answer(201, recorded);
        }
        if header("x-quilt-join-token") != "qj_good" {
            return refuse(401, "UNAUTHORIZED");
        }
        let name = body["name"].as_str().expect("a name").to_owned();
        if state.names.contains(&name) {
            return refuse(409, "NAME_TAKEN");
        }
        state.names.push(name.clone());
        state.removed = false;
        let answer = json!({
            "node": {"id": "n-1", "name": name, "state": "registered"},
            "allocation": {"node_id": "n-1", "pod_cidr": POD_SUBNET},
            "node_token": format!("qn_{}", state.names.len()),
        });
        state.registrations.insert(key, answer.clone());
        return json_answer(201, &answer);
    }
    let token = header("x-quilt-node-token");
    let admitted = {
        let state = state.lock().expect("lock");
        !state.removed && token == format!("qn_{}", state.names.len())
    };
    if !admitted {
        return refuse(401, "UNAUTHORIZED");
    }
    match tail.strip_prefix("n-1/")? {
        "allocation" => json_answer(200, &json!({"node_id": "n-1", "pod_cidr": POD_SUBNET})),
        "heartbeat" => {
            let mut state = state.lock().expect("lock");
            state.heartbeats.push(body);
            state.reported_ca = header("x-quilt-ca-sha256");
            let mut answer = json_answer(200, &json!({"success": true}))?;
            if let Some(ca) = &state.ca {
                answer.headers_mut().insert("x-quilt-ca-sha256", sha256(ca).parse().expect("a header"));
            }
            Some(answer)
        }
        "events" => {
            let events = body["events"].as_array().cloned().unwrap_or_default();
            state.lock().expect("lock").events.extend(events);
            json_answer(200, &json!({"success": true}))
        }
        "revisions" | "objects" if state.lock().expect("lock").is_outdated => refuse(404, "NOT_FOUND"),
        "revisions" => long_poll(revisions, query, &header("if-none-match"), state, version).await,
        "objects" => {
            // Like release 0.4.0, it ignores the limit that follows the ids.
            let query = query.and_then(|query| query.split("&max_bytes=").next());
            state.lock().expect("lock").object_queries.extend(query.map(str::to_owned));
            version.send_modify(|_| ());

            let mut changes = version.subscribe();
            let is_asked = |id: &String| query.is_some_and(|query| query.contains(id));
            while state.lock().expect("lock").withheld.as_ref().is_some_and(is_asked) {
                changes.changed().await.ok()?;
            }

            let mut state = state.lock().expect("lock");
            let all = objects(&state);
            let ids = query?.strip_prefix("ids=")?.split(',');
            state.fetched.extend(ids.clone().map(str::to_owned));
            let found = |id| json!({"id": id, "revision": all.get(id).map_or(0, revision), "object": all.get(id)});
            json_answer(200, &json!({"objects": ids.map(found).collect::<Vec<_>>()}))
        }
        other if other.ends_with("/creation") => {
            json_answer(200, &json!({"handle": other.split('/').nth(1), "mark": body["mark"]}))
        }
        "network" => long_poll(network, query, &header("if-none-match"), state, version).await,
        other if other.ends_with("/tokens") => {
            let mut state = state.lock().expect("lock");
            state.token_requests += 1;
            let token = format!("token {}", state.token_requests);
            let token = json!({"volume": "access", "path": "token", "token": token, "ttl_secs": 3600});
            json_answer(200, &json!({"tokens": [token]}))
        }
        other => {
            let Some(id) = other.strip_prefix("placements/").and_then(|rest| rest.strip_suffix("/report")) else {
                return refuse(404, "NOT_FOUND");
            };
            let id = id.to_owned();
            let mut state = state.lock().expect("lock");
            let Some(entry) = state.assignments.get(&id) else {
                return refuse(404, "NOT_FOUND");
            };
            let over = matches!(body["state"].as_str(), Some("stopped" | "failed"));
            if entry["terminating"] == json!(true) && over {
                state.assignments.remove(&id);
            }
            state.reports.entry(id).or_default().push(body);
            json_answer(200, &json!({"success": true}))
        }
    }
}

/// The claim `c`, bound to a directory of `node`.
pub(crate) fn bound_claim(node: &str) -> Value {
    let csi = json!({"driver": "volumes.quilt.sh", "volumeHandle": "pvc-1", "volumeAttributes": {"node": node}});
    json!({
        "persistentvolumeclaims/default/c":
            {"metadata": {"uid": "c-1"}, "spec": {"volumeName": "pvc-1"}, "status": {"phase": "Bound"}},
        "persistentvolumes//pvc-1": {"metadata": {"name": "pvc-1"}, "spec": {"claimRef": {"uid": "c-1"}, "csi": csi}},
    })
}

fn pod_id(entry: &Value) -> String {
    format!("pods/default/{}", entry["pod"]["metadata"]["name"].as_str().expect("a name"))
}

fn objects(state: &State) -> BTreeMap<String, Value> {
    let referred =
        state.assignments.values().flat_map(|entry| entry["objects"].as_object().cloned().unwrap_or_default());
    referred.chain(state.assignments.values().map(|entry| (pod_id(entry), entry["pod"].clone()))).collect()
}

fn revision(object: &Value) -> u64 {
    hash(&object.to_string())
}

fn revisions(state: &State) -> Value {
    let mut listed: Value = objects(state).iter().map(|(id, it)| (id, json!({"revision": revision(it)}))).collect();
    for (placement, entry) in &state.assignments {
        let uid = &entry["pod"]["metadata"]["uid"];
        let terminating = &entry["terminating"];
        listed[pod_id(entry)]["pod"] = json!({"uid": uid, "placement": placement, "terminating": terminating});
    }
    json!({"objects": listed, "token_key": state.token_key})
}

/// Without Services, policies and other nodes.
fn network(state: &State) -> Value {
    let uids = state.assignments.values().filter_map(|entry| entry["pod"]["metadata"]["uid"].as_str());
    let pods: BTreeMap<&str, Value> = uids.map(|uid| (uid, json!({}))).collect();
    json!({"pod_cidr": "10.42.0.0/16", "service_cidr": "10.96.0.0/12", "pods": pods})
}

async fn long_poll(
    read: fn(&State) -> Value,
    query: Option<&str>,
    etag: &str,
    state: &Mutex<State>,
    version: &watch::Sender<u64>,
) -> Option<Response<Full<Bytes>>> {
    let waits = query.is_some_and(|query| query.contains("wait_secs=30"));
    let mut changes = version.subscribe();
    let deadline = tokio::time::Instant::now() + Duration::from_secs(30);
    loop {
        changes.borrow_and_update();
        let (body, now) = {
            let state = state.lock().expect("lock");
            if state.removed {
                return refuse(401, "UNAUTHORIZED");
            }
            let body = read(&state);
            let now = format!("\"{:x}\"", hash(&body.to_string()));
            (body, now)
        };
        if now != etag {
            let mut answer = json_answer(200, &body)?;
            answer.headers_mut().insert("etag", now.parse().expect("a header"));
            return Some(answer);
        }
        if !waits || tokio::time::timeout_at(deadline, changes.changed()).await.is_err() {
            return json_answer(304, &Value::Null);
        }
    }
}

pub(crate) fn sha256(bytes: &(impl AsRef<[u8]> + ?Sized)) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, bytes.as_ref()))
}

fn hash(text: &str) -> u64 {
    let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    u64::from_be_bytes(digest.as_ref()[..8].try_into().expect("eight bytes"))
}

/// Waits until a process has written a line to the file.
pub(crate) async fn content(path: &std::path::Path) -> String {
    let deadline = tokio::time::Instant::now() + LIMIT;
    loop {
        if let Ok(text) = std::fs::read_to_string(path)
            && text.ends_with('\n')
        {
            return text;
        }
        assert!(tokio::time::Instant::now() < deadline, "{} stays empty", path.display());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
