//! [`FakeControlPlane`] serves the agent's routes from several replicas that share one state. A test places Pods on it,
//! waits for the agent's reports, and gets clients for the agent's kubelet endpoint from it.
//!
//! A *placement* binds a Pod to the agent's node. The agent sends a *report* of the Pod's status for each placement.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quilt_agent::{AgentOptions, RestartBackoff};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair, SanType};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::server::{Server, server_tls};
use super::{LIMIT, State};

/// A control plane with several replicas, a CA, and a temporary directory with the files that an agent needs to join.
pub(crate) struct FakeControlPlane {
    pub(crate) directory: tempfile::TempDir,
    pub(crate) authority: CertifiedIssuer<'static, KeyPair>,
    pub(crate) servers: Vec<Server>,
    pub(crate) node_address: IpAddr,
    /// Changes the specification of each Pod that is placed.
    pub(crate) adapt: Box<dyn Fn(&mut Value) + Send + Sync>,
    state: Arc<Mutex<State>>,
    /// Is notified of every change of `state`.
    version: watch::Sender<u64>,
}

/// Creates a new CA.
pub(crate) fn authority() -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::new(Vec::<String>::new()).expect("params");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, quilt_tls::generate_key().expect("key")).expect("ca")
}

impl FakeControlPlane {
    /// Starts a control plane with `servers` replicas.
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

    /// Starts replica number `index` on `ip`. Its certificate has the address 127.0.0.1, even if `ip` is another
    /// address.
    pub(crate) async fn listen(&self, index: usize, ip: &str) -> Server {
        let mut params = CertificateParams::new(["kubernetes.default.svc".to_owned()]).expect("params");
        params.subject_alt_names.push(SanType::IpAddress("127.0.0.1".parse().expect("ip")));
        let key = quilt_tls::generate_key().expect("key");
        let certificate = params.signed_by(&key, &self.authority).expect("leaf");

        let tls = server_tls(&certificate, &key);
        Server::start(ip, tls, index, self.state.clone(), self.version.clone()).await
    }

    /// Returns the options for an agent of this control plane. `data` is its data directory, relative to `directory`.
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

    /// Runs `look` on the state, without waking long polls or [`Self::until`].
    pub(crate) fn state<T>(&self, look: impl FnOnce(&mut State) -> T) -> T {
        look(&mut self.state.lock().expect("lock"))
    }

    /// Changes the state, and wakes long polls and [`Self::until`].
    pub(crate) fn change(&self, change: impl FnOnce(&mut State)) {
        self.state(change);
        self.version.send_modify(|version| *version += 1);
    }

    /// Waits until `look` returns a value for the state. `what` describes the condition in the panic after [`LIMIT`].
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

    /// Places a Pod with one container and the restart policy `policy`. `id` is both the placement's id and the Pod's
    /// name.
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

    /// Places a Pod with this specification. `objects` has the objects that the Pod refers to, by ids such as
    /// `configmaps/default/NAME`.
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

    /// Marks a placement as terminating, as the deletion of its Pod does.
    pub(crate) fn terminate(&self, id: &str) {
        self.change(|state| {
            state.assignments.get_mut(id).expect("placed")["terminating"] = json!(true);
        });
    }

    /// Waits until a report for the placement `id` satisfies a condition, and returns that report.
    pub(crate) async fn report(&self, id: &str, what: &str, satisfies: impl Fn(&Value) -> bool) -> Value {
        self.until(&format!("{id}: {what}"), |state| {
            state.reports.get(id)?.iter().find(|report| satisfies(report)).cloned()
        })
        .await
    }

    /// Returns a client for the kubelet endpoint. Its certificate has the common name that the agent expects of its
    /// control plane, and is signed by `issuer`. Without `issuer` it has no certificate.
    pub(crate) fn log_client(&self, issuer: Option<&CertifiedIssuer<'static, KeyPair>>) -> reqwest::Client {
        Self::client_named(issuer, "quilt:cluster:c-1")
    }

    /// Returns a client for the kubelet endpoint. Its certificate has the common name `name`. Without `issuer` it has
    /// no certificate.
    pub(crate) fn client_named(issuer: Option<&CertifiedIssuer<'static, KeyPair>>, name: &str) -> reqwest::Client {
        let mut builder = reqwest::Client::builder().no_proxy().http1_only().tls_danger_accept_invalid_certs(true);

        if let Some(issuer) = issuer {
            let mut params = CertificateParams::new(Vec::<String>::new()).expect("params");
            params.distinguished_name.push(rcgen::DnType::CommonName, name);
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
            let key = quilt_tls::generate_key().expect("key");
            let certificate = params.signed_by(&key, issuer).expect("leaf");
            let pem = format!("{}{}", certificate.pem(), key.serialize_pem());
            builder = builder.identity(reqwest::Identity::from_pem(pem.as_bytes()).expect("identity"));
        }

        builder.build().expect("a client")
    }

    /// Returns the URL of the path `tail` on the kubelet endpoint. Waits for a heartbeat that has the endpoint's port.
    pub(crate) async fn log_url(&self, tail: &str) -> String {
        let port = |state: &mut State| state.heartbeats.iter().rev().find_map(|beat| beat["kubelet_port"].as_u64());
        let port = self.until("the port of the agent", port).await;
        format!("https://{}:{port}{tail}", self.node_address)
    }
}

/// Returns the PersistentVolumeClaim `c` and the PersistentVolume that it is bound to, a directory on `node`. The
/// result has the form of the `objects` of `place_spec`.
pub(crate) fn bound_claim(node: &str) -> Value {
    let csi = json!({"driver": "volumes.quilt.sh", "volumeHandle": "pvc-1", "volumeAttributes": {"node": node}});
    json!({
        "persistentvolumeclaims/default/c":
            {"metadata": {"uid": "c-1"}, "spec": {"volumeName": "pvc-1"}, "status": {"phase": "Bound"}},
        "persistentvolumes//pvc-1": {"metadata": {"name": "pvc-1"}, "spec": {"claimRef": {"uid": "c-1"}, "csi": csi}},
    })
}
