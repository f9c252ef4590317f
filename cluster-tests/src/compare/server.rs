//! [`Server`]: one side of the comparison of APIs. It is either *upstream* (kube-apiserver with etcd), or quiltd in the
//! place of both. The two sides are started with the same flags and without controllers.
//!
//! A *case* is one request, and a *group* is a list of cases about one object.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer};
use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::mutation::set;
use super::suite::{Base, Case, Group};
use crate::client::{Client, Credential, generate_key};
use crate::cluster::free_address;
use crate::process::Process;
use crate::wait::{LIMIT, until};

/// A *late condition*: a status condition that a server itself sets on an object soon after the object is created.
struct LateCondition {
    kind: &'static str,
    name: &'static str,
    set_by_quiltd: bool,
    set_by_upstream: bool,
}

const LATE_CONDITIONS: [LateCondition; 4] = [
    LateCondition { kind: "CustomResourceDefinition", name: "Established", set_by_quiltd: true, set_by_upstream: true },
    LateCondition { kind: "APIService", name: "Available", set_by_quiltd: false, set_by_upstream: true },
    LateCondition { kind: "FlowSchema", name: "Dangling", set_by_quiltd: false, set_by_upstream: true },
    LateCondition { kind: "ServiceCIDR", name: "Ready", set_by_quiltd: true, set_by_upstream: false },
];

/// The time that upstream's caches get to see a write. Upstream's admission plugins read these caches, and a client
/// cannot tell when they are up to date.
const CACHE_DELAY: Duration = Duration::from_millis(300);

/// Upstream's programs collect garbage when their heaps have grown by this percentage, which trades memory for CPU
/// time.
const GO_HEAP_GROWTH: &str = "300";

/// The programs of upstream that get a client certificate.
const COMPONENTS: [&str; 2] = ["kube-controller-manager", "kube-scheduler"];

/// The status code that is recorded for a request whose handler has panicked, and which therefore got no answer.
const NO_ANSWER: u16 = 599;

/// An answer as it was received.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Reply {
    pub code: u16,
    pub warnings: Vec<String>,
    pub body: String,
}

/// A running API server. Its processes are killed when it is dropped.
#[derive(Debug)]
pub(super) struct Server {
    pub client: Client,
    address: String,
    is_upstream: bool,
    processes: Vec<Process>,
    pub directory: TempDir,
}

impl Server {
    /// Starts `etcd` and `kube-apiserver` from the directory `programs`, and creates the objects of `setup`.
    pub(super) async fn start_upstream(
        programs: &Path,
        more_flags: &[&str],
        setup: &[(String, Value)],
    ) -> Result<Self> {
        let directory = tempfile::tempdir()?;

        let url = format!("http://{}", free_address(1)?);
        let flags = vec![
            format!("--data-dir={}", directory.path().join("etcd").display()),
            format!("--listen-client-urls={url}"),
            format!("--advertise-client-urls={url}"),
            format!("--listen-peer-urls=http://{}", free_address(1)?),
        ];
        let mut etcd = Process::new(programs.join("etcd"), flags, directory.path().join("etcd.log"));
        etcd.start()?;

        let mut flags = vec![
            format!("--etcd-servers={url}"),
            // kube-apiserver refuses to advertise a loopback address, and a host may have no other. Nothing connects to
            // this address.
            "--advertise-address=192.0.2.1".to_owned(),
            "--endpoint-reconciler-type=none".to_owned(),
            "--feature-gates=StrictIPCIDRValidation=true".to_owned(),
        ];
        flags.extend(more_flags.iter().map(|flag| (*flag).to_owned()));
        Self::start(&programs.join("kube-apiserver"), flags, directory, Some(etcd), setup).await
    }

    /// Starts quiltd, and creates the objects of `setup`. Under the name `kube-apiserver`, quiltd takes that program's
    /// flags.
    pub(super) async fn start_quiltd(quiltd: &Path, setup: &[(String, Value)]) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let link = directory.path().join("kube-apiserver");
        std::os::unix::fs::symlink(std::path::absolute(quiltd)?, &link)?;
        Self::start(&link, Vec::new(), directory, None, setup).await
    }

    /// Starts `program` with `flags` and the flags that both sides share, waits until it is ready, and creates the
    /// objects of `setup`.
    async fn start(
        program: &Path,
        mut flags: Vec<String>,
        directory: TempDir,
        etcd: Option<Process>,
        setup: &[(String, Value)],
    ) -> Result<Self> {
        let address = free_address(1)?;
        let files = directory.path().display();
        let port = address.rsplit(':').next().unwrap_or_default();
        let (ca, admin) = write_certificates(directory.path())?;

        flags.extend([
            "--bind-address=127.0.0.1".to_owned(),
            format!("--secure-port={port}"),
            format!("--cert-dir={files}"),
            format!("--client-ca-file={files}/ca.crt"),
            "--authorization-mode=RBAC".to_owned(),
            "--service-cluster-ip-range=10.96.0.0/16".to_owned(),
            "--allow-privileged=true".to_owned(),
            "--service-account-issuer=https://kubernetes.default.svc".to_owned(),
            format!("--service-account-key-file={files}/accounts.key"),
            format!("--service-account-signing-key-file={files}/accounts.key"),
        ]);

        let mut process = Process::new(program.to_owned(), flags, directory.path().join("apiserver.log"));
        process.environment.insert("GOGC".to_owned(), GO_HEAP_GROWTH.into());
        process.start()?;

        let client = Client::new(&format!("https://{address}"), &ca, Credential::Certificate(admin))?;
        // A process that has ended also ends the wait, and is reported below.
        for path in ["/readyz", "/api/v1/namespaces/default"] {
            until(path, || async {
                if process.is_alive() { client.get(path).await?.expect(200) } else { Ok(Value::Null) }
            })
            .await?;
        }
        ensure!(process.is_alive(), "{} has ended: {}", program.display(), process.last_words());

        for (collection, object) in setup {
            client.post(collection, object).await?.expect(201)?;
        }

        let is_upstream = etcd.is_some();
        let processes = [process].into_iter().chain(etcd).collect();
        let server = Self { client, address, is_upstream, processes, directory };
        server.wait_for_caches().await;
        Ok(server)
    }

    /// Starts one of [`COMPONENTS`] under its usual user name. `FILES` in a flag stands for the server's directory.
    pub(super) fn start_component(&mut self, programs: &Path, name: &str, flags: &str) -> Result<()> {
        let directory = self.directory.path();
        let cluster = json!({"server": format!("https://{}", self.address), "certificate-authority": "ca.crt"});
        let user = json!({"client-certificate": format!("{name}.crt"), "client-key": format!("{name}.key")});
        let kubeconfig = json!({"apiVersion": "v1", "kind": "Config", "current-context": name,
            "clusters": [{"name": name, "cluster": cluster}], "users": [{"name": name, "user": user}],
            "contexts": [{"name": name, "context": {"cluster": name, "user": name}}]});
        std::fs::write(directory.join(format!("{name}.conf")), kubeconfig.to_string())?;

        let flags = format!("--kubeconfig=FILES/{name}.conf {flags}");
        let flags = flags.split_whitespace().map(|flag| flag.replace("FILES", &directory.to_string_lossy())).collect();
        let mut process = Process::new(programs.join(name), flags, directory.join(format!("{name}.log")));
        process.environment.insert("GOGC".to_owned(), GO_HEAP_GROWTH.into());
        process.start()?;
        self.processes.push(process);
        Ok(())
    }

    /// Fails if a process has ended.
    pub(super) fn check_processes(&self) -> Result<()> {
        for process in &self.processes {
            ensure!(process.is_alive(), "{} has ended: {}", process.program.display(), process.last_words());
        }
        Ok(())
    }

    /// Sends the cases of a group in their order, in a new namespace. Returns a reply for each case.
    pub(super) async fn ask(&self, group: &Group) -> Result<Vec<Reply>> {
        let named = |name: &str| json!({"metadata": {"name": name}});
        self.client.post("/api/v1/namespaces", &named(&group.namespace)).await?.expect(201)?;
        let accounts = format!("/api/v1/namespaces/{}/serviceaccounts", group.namespace);
        self.client.post(&accounts, &named("default")).await?.expect(201)?;

        let mut object = group.object.clone();
        set(&mut object, "/status", &Value::Null);
        let mut stored = object.clone();

        let mut replies = Vec::new();
        for case in &group.cases {
            let base = case.from.map(|base| if base == Base::Stored { &stored } else { &object });
            let reply = self.send(case, base).await.with_context(|| format!("{} {}", group.name, case.name))?;

            if case.is_write() && group.object.is_null() {
                self.wait_for_caches().await;
            } else if case.is_write() && reply.code < 300 {
                stored = self.read_stored(group).await?;
            }

            replies.push(reply);
        }

        Ok(replies)
    }

    /// Gives upstream's caches time to see the latest write.
    async fn wait_for_caches(&self) {
        if self.is_upstream {
            tokio::time::sleep(CACHE_DELAY).await;
        }
    }

    /// Returns the group's object as the server has stored it, once the server has set the object's late condition.
    async fn read_stored(&self, group: &Group) -> Result<Value> {
        let awaited = LATE_CONDITIONS.iter().find(|condition| {
            let is_set = if self.is_upstream { condition.set_by_upstream } else { condition.set_by_quiltd };
            condition.kind == group.kind() && is_set
        });

        until(&group.name, || async {
            let reply = self.client.get(&group.path).await?;

            let mut conditions = reply.body["status"]["conditions"].as_array().into_iter().flatten();
            let is_settled = awaited.is_none_or(|awaited| {
                conditions.any(|condition| condition["type"] == awaited.name && condition["reason"] != "Installing")
            });
            ensure!(is_settled || !reply.status.is_success(), "a condition is missing: {}", reply.body["status"]);
            Ok(reply.body)
        })
        .await
    }

    /// Sends the request of one case. Its body is `base`, or else the case's own body, with the case's changes applied.
    async fn send(&self, case: &Case, base: Option<&Value>) -> Result<Reply> {
        let (method, path) = case.send.split_once(' ').context("`send` is a method and a path")?;
        let mut request = self.client.request(Method::from_bytes(method.as_bytes())?, path);

        for (name, value) in &case.headers {
            request = request.header(name.as_str(), value.as_str());
        }
        if !case.headers.contains_key("accept") {
            request = request.header("accept", "application/json");
        }

        if let Some(mut body) = base.or(case.body.as_ref()).cloned() {
            for (pointer, value) in &case.set {
                set(&mut body, pointer, value);
            }
            if !case.headers.contains_key("content-type") {
                let media = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
                request = request.header("content-type", media);
            }
            request = request.body(body.as_str().map_or_else(|| body.to_string(), str::to_owned));
        }

        let response = match request.header("user-agent", "compare").timeout(LIMIT).send().await {
            Ok(response) => response,
            Err(error) if error.is_connect() || error.is_timeout() => return Err(error.into()),
            Err(_reset) => return Ok(Reply { code: NO_ANSWER, warnings: Vec::new(), body: "no answer".to_owned() }),
        };

        let warnings = response.headers().get_all("warning").iter();
        let warnings = warnings.map(|warning| String::from_utf8_lossy(warning.as_bytes()).into_owned()).collect();
        let code = response.status().as_u16();
        Ok(Reply { code, warnings, body: String::from_utf8_lossy(&response.bytes().await?).into_owned() })
    }
}

/// Writes the certificates and keys that a server and its components need. Returns the CA's certificate, and the
/// certificate and key of an administrator, all as PEM.
fn write_certificates(directory: &Path) -> Result<(String, String)> {
    let describe = |name: &str, hosts: Vec<String>| -> Result<CertificateParams> {
        let mut params = CertificateParams::new(hosts)?;
        params.distinguished_name.push(DnType::CommonName, name);
        Ok(params)
    };

    let mut authority = describe("compare", Vec::new())?;
    let ca_key = generate_key()?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = authority.self_signed(&ca_key)?.pem();
    std::fs::write(directory.join("ca.key"), ca_key.serialize_pem())?;
    let issuer = Issuer::new(authority, ca_key);

    let server_key = generate_key()?;
    let admin_key = generate_key()?;
    let server = describe("server", vec!["127.0.0.1".to_owned()])?.signed_by(&server_key, &issuer)?;
    let mut admin = describe("admin", Vec::new())?;
    admin.distinguished_name.push(DnType::OrganizationName, "system:masters");

    for (name, content) in
        [("ca.crt", ca.clone()), ("apiserver.crt", server.pem()), ("apiserver.key", server_key.serialize_pem())]
    {
        std::fs::write(directory.join(name), content)?;
    }

    for name in COMPONENTS {
        let key = generate_key()?;
        let certificate = describe(&format!("system:{name}"), Vec::new())?.signed_by(&key, &issuer)?;
        std::fs::write(directory.join(format!("{name}.crt")), certificate.pem())?;
        std::fs::write(directory.join(format!("{name}.key")), key.serialize_pem())?;
    }

    // The file has both the private and the public key for the service accounts' tokens, since upstream cannot derive
    // the public key from this form of the private key.
    let accounts = generate_key()?;
    std::fs::write(directory.join("accounts.key"), accounts.serialize_pem() + &accounts.public_key_pem())?;

    Ok((ca, admin.signed_by(&admin_key, &issuer)?.pem() + &admin_key.serialize_pem()))
}
