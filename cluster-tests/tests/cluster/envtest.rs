//! Tests `quiltd envtest`, which stands in for the etcd and kube-apiserver of controller-runtime's test package
//! envtest. The tests start it with the flags that envtest uses, and check the behaviour that operators' test suites
//! rely on.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use cluster_tests::client::{CONFIG_MAPS, Client, Credential, PODS, generate_key};
use cluster_tests::process::Process;
use cluster_tests::wait::{LIMIT, until};
use cluster_tests::{binary, loopback};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
};
use rustls_pki_types::PrivatePkcs8KeyDer;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio_rustls::TlsAcceptor;

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const SERVICES: &str = "/api/v1/namespaces/default/services";

/// A certificate authority like those that envtest makes for each start.
struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    fn new() -> Result<Self> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "envtest-environment");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Ok(Self(CertifiedIssuer::self_signed(params, generate_key()?)?))
    }

    fn issue_server(&self, host: &str) -> Result<(Certificate, KeyPair)> {
        let mut params = CertificateParams::new([host.to_owned()])?;
        let key = generate_key()?;
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        Ok((params.signed_by(&key, &self.0)?, key))
    }

    fn issue_client(&self, user: &str, group: &str) -> Result<Credential> {
        let mut params = CertificateParams::default();
        let key = generate_key()?;
        params.distinguished_name.push(DnType::CommonName, user);
        params.distinguished_name.push(DnType::OrganizationName, group);
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        Ok(Credential::Certificate(params.signed_by(&key, &self.0)?.pem() + &key.serialize_pem()))
    }
}

/// The running stand-ins for etcd and kube-apiserver, with the means to connect to them.
struct Environment {
    etcd: Process,
    apiserver: Process,
    admin: Client,
    clients: Authority,
    base: String,
    serving_ca: String,
    _dir: TempDir,
}

/// Runs `quiltd envtest`, and returns the directory of programs that it prints.
async fn print_assets(dir: &Path) -> Result<PathBuf> {
    let output = Command::new(binary::quiltd()?).arg("envtest").env("XDG_CACHE_HOME", dir).output().await?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?.trim_end().into())
}

/// Asks a program for its flags as envtest does, and then starts it.
async fn launch(program: PathBuf, flags: &str, log: PathBuf) -> Result<Process> {
    let help = Command::new(&program).arg("--help").output().await?;
    ensure!(help.status.success(), "{help:?}");
    ensure!(!String::from_utf8_lossy(&help.stdout).contains("--insecure-port"), "{help:?}");

    let mut process = Process::new(program, flags.split_whitespace().map(str::to_owned).collect(), log);
    process.start()?;
    Ok(process)
}

impl Environment {
    /// Starts both programs. `own_flags` are added for kube-apiserver, and may name the directory of certificates as
    /// `DIR`.
    async fn start(own_flags: &str) -> Result<Self> {
        let temporary = tempfile::tempdir()?;
        let dir = temporary.path();
        let [x, y] = loopback::reserve_network()?;
        let shown = dir.display();
        let host = format!("127.{x}.{y}.1");
        let assets = print_assets(dir).await?;
        ensure!(assets == print_assets(dir).await?, "the directory is used again");

        let store = format!("http://{host}:2379");
        let flags = format!(
            "--advertise-client-urls={store} --data-dir={shown} --listen-client-urls={store} \
             --listen-peer-urls=http://{host}:2380 --unsafe-no-fsync=true"
        );
        let etcd = launch(assets.join("etcd"), &flags, dir.join("etcd.log")).await?;

        let serving = Authority::new()?;
        let clients = Authority::new()?;
        let serving_ca = serving.0.pem();
        Client::new(&store, &serving_ca, Credential::None)?.wait_for("/health", 200).await?;

        let (certificate, key) = serving.issue_server(&host)?;
        std::fs::write(dir.join("apiserver.crt"), certificate.pem())?;
        std::fs::write(dir.join("apiserver.key"), key.serialize_pem())?;
        std::fs::write(dir.join("client-cert-auth-ca.crt"), clients.0.pem())?;
        std::fs::write(dir.join("tokens.csv"), "secret,ann,7,\"dev,ops\"\n")?;

        let base = format!("https://{host}:6443");
        let flags = format!(
            "--authorization-mode=RBAC --bind-address={host} --cert-dir={shown} \
             --client-ca-file={shown}/client-cert-auth-ca.crt --etcd-servers={store} --secure-port=6443 \
             --service-account-issuer={base}/ --service-account-key-file={shown}/sa-signer.crt \
             --service-account-signing-key-file={shown}/sa-signer.key --service-cluster-ip-range=10.0.0.0/24 {}",
            own_flags.replace("DIR", &shown.to_string())
        );
        let apiserver = launch(assets.join("kube-apiserver"), &flags, dir.join("apiserver.log")).await?;

        let anonymous = Client::new(&base, &serving_ca, Credential::None)?;
        anonymous.wait_for("/healthz", 200).await.with_context(|| apiserver.last_words())?;
        let admin = Client::new(&base, &serving_ca, clients.issue_client("admin", "system:masters")?)?;
        admin.get("/api/v1/namespaces/default").await?.expect(200)?;

        Ok(Self { etcd, apiserver, admin, clients, base, serving_ca, _dir: temporary })
    }

    fn connect(&self, credential: Credential) -> Result<Client> {
        Client::new(&self.base, &self.serving_ca, credential)
    }

    async fn stop(mut self) -> Result<()> {
        for process in [&mut self.apiserver, &mut self.etcd] {
            let status = process.stop(LIMIT).await?;
            ensure!(status.success(), "{status}: {}", process.last_words());
        }
        Ok(())
    }
}

fn pod(name: &str, mut spec: Value) -> Value {
    spec["containers"] = json!([{"name": "main", "image": "none", "securityContext": {"privileged": true}}]);
    json!({"metadata": {"name": name, "labels": {"app": "a"}}, "spec": spec})
}

/// Installs a CustomResourceDefinition, creates an object of its kind, and deletes the definition.
///
/// These steps need controllers. So once they are done, whichever controllers run have seen all earlier writes.
async fn install_and_delete_definition(admin: &Client) -> Result<()> {
    let version =
        json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let names = json!({"plural": "gears", "kind": "Gear"});
    let spec = json!({"group": "example.com", "scope": "Cluster", "names": names, "versions": [version]});
    admin.post(DEFINITIONS, &json!({"metadata": {"name": "gears.example.com"}, "spec": spec})).await?.expect(201)?;

    admin.wait_for("/apis/example.com/v1", 200).await?;
    let gear = json!({"apiVersion": "example.com/v1", "kind": "Gear", "metadata": {"name": "a"}});
    admin.post("/apis/example.com/v1/gears", &gear).await?.expect(201)?;

    let path = format!("{DEFINITIONS}/gears.example.com");
    admin.delete(&path).await?.expect(200)?;
    admin.wait_for(&path, 404).await.map(drop)
}

/// Writes objects that controllers would normally change, and returns each path with the object as stored.
async fn write_objects(admin: &Client) -> Result<Vec<(String, Value)>> {
    let named = |spec: Value| json!({"metadata": {"name": "a"}, "spec": spec});
    let template = |policy: &str| pod("", json!({"restartPolicy": policy}));
    let set = named(json!({"selector": {"matchLabels": {"app": "a"}}, "template": template("Always")}));
    let ready = json!({"replicas": 1, "readyReplicas": 1});
    let owner = json!({"apiVersion": "v1", "kind": "Secret", "name": "gone", "uid": "made-up"});
    let balancer =
        json!({"type": "LoadBalancer", "clusterIP": "10.0.0.50", "selector": {"app": "a"}, "ports": [{"port": 80}]});
    let node = json!({"conditions": [{"type": "Ready", "status": "True"}]});

    let mut written = Vec::new();
    for (collection, object, status) in [
        ("/apis/apps/v1/namespaces/default/deployments", set.clone(), Some(ready.clone())),
        ("/apis/apps/v1/namespaces/default/statefulsets", set, Some(ready)),
        (
            "/apis/batch/v1/namespaces/default/jobs",
            named(json!({"template": template("Never")})),
            Some(json!({"active": 1, "ready": 1})),
        ),
        (CONFIG_MAPS, json!({"metadata": {"name": "a", "ownerReferences": [owner]}}), None),
        (PODS, pod("plain", json!({})), None),
        (PODS, pod("stray", json!({"serviceAccountName": "unknown", "nodeName": "unknown"})), None),
        ("/api/v1/nodes", named(json!({})), Some(node)),
        (SERVICES, named(balancer), None),
        ("/api/v1/namespaces", json!({"metadata": {"name": "old"}}), None),
        ("/api/v1/namespaces/old/configmaps", json!({"metadata": {"name": "a"}}), None),
    ] {
        let mut stored = admin.post(collection, &object).await?.expect(201)?;
        let path = format!("{collection}/{}", object["metadata"]["name"].as_str().context("a name")?);
        if let Some(status) = status {
            stored = admin.patch(&format!("{path}/status"), &json!({"status": status})).await?.expect(200)?;
        }
        if collection == "/api/v1/namespaces" {
            continue;
        }
        written.push((path, stored));
    }

    admin.delete("/api/v1/namespaces/old").await?.expect(200)?;
    Ok(written)
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_suite_writes_stays() -> Result<()> {
    let flags = "--allow-privileged=true --disable-admission-plugins=ServiceAccount --feature-gates=A=true --v 2";
    let environment = Environment::start(flags).await?;
    let admin = &environment.admin;
    let log = environment.apiserver.output()?;
    ensure!(log.contains("--feature-gates has no effect"), "{log}");
    ensure!(!log.contains("--cert-dir has no effect"), "{log}");

    let written = write_objects(admin).await?;
    // These are more writes in a minute than quiltd's default rate limit allows an ordinary user. `quiltd envtest` must
    // accept them all.
    for number in 0..120 {
        admin
            .post("/api/v1/namespaces/kube-public/secrets", &json!({"metadata": {"name": format!("s{number}")}}))
            .await?
            .expect(201)?;
    }

    install_and_delete_definition(admin).await?;

    for (path, stored) in &written {
        assert_eq!(&admin.get(path).await?.expect(200)?, stored, "{path}");
    }

    for (path, absent) in [
        ("/api/v1/namespaces/default/pods/plain", "/spec/volumes"),
        ("/api/v1/namespaces/default/pods/plain", "/spec/serviceAccountName"),
        ("/api/v1/namespaces/default/pods/plain", "/status/conditions"),
        ("/api/v1/namespaces/default/pods", "/items/2"),
        ("/api/v1/namespaces/default/services/a", "/status/loadBalancer/ingress"),
        ("/api/v1/namespaces/default/endpoints?fieldSelector=metadata.name=a", "/items/0"),
        ("/api/v1/namespaces/old/configmaps", "/items/1"),
        ("/api/v1/nodes/a", "/spec/podCIDR"),
        ("/api/v1/serviceaccounts", "/items/0"),
        ("/api/v1/events", "/items/0"),
        ("/apis/storage.k8s.io/v1/storageclasses", "/items/0"),
    ] {
        assert_eq!(admin.get(path).await?.expect(200)?.pointer(absent), None, "{path}");
    }

    assert_eq!(admin.get(&format!("{SERVICES}/kubernetes")).await?.expect(200)?["spec"]["clusterIP"], "10.0.0.1");
    let plain = format!("{PODS}/plain");
    let before = admin.get(&plain).await?.expect(200)?;
    assert_eq!(admin.put(&plain, &before).await?.expect(200)?, before, "an update without a change");
    environment.stop().await
}

#[tokio::test(flavor = "multi_thread")]
async fn flags_decide_who_logs_in_and_what_is_admitted() -> Result<()> {
    let environment = Environment::start("--token-auth-file=DIR/tokens.csv").await?;
    for (credential, user, groups) in [
        (environment.clients.issue_client("joe", "dev")?, "joe", json!(["dev", "system:authenticated"])),
        (Credential::Bearer("secret".into()), "ann", json!(["dev", "ops", "system:authenticated"])),
    ] {
        let client = environment.connect(credential)?;
        let review = client.post("/apis/authentication.k8s.io/v1/selfsubjectreviews", &json!({})).await?.expect(201)?;
        let found = &review["status"]["userInfo"];
        assert_eq!(found["username"], user);
        assert_eq!(found["groups"], groups);
        client.get(PODS).await?.expect(403)?;
    }
    for unknown in [Authority::new()?.issue_client("admin", "system:masters")?, Credential::Bearer("other".into())] {
        environment.connect(unknown)?.get(PODS).await?.expect(401)?;
    }

    let admin = &environment.admin;
    let mut plain = pod("a", json!({}));
    let refusal = admin.post(PODS, &plain).await?.expect(403)?.to_string();
    ensure!(refusal.contains("error looking up service account default/default"), "{refusal}");

    let account = json!({"metadata": {"name": "default"}});
    admin.post("/api/v1/namespaces/default/serviceaccounts", &account).await?.expect(201)?;
    let refusal = admin.post(PODS, &plain).await?.expect(422)?.to_string();
    ensure!(refusal.contains("privileged: Forbidden: disallowed by cluster policy"), "{refusal}");

    plain["spec"]["containers"][0]["securityContext"] = json!({});
    let stored = admin.post(PODS, &plain).await?.expect(201)?;
    ensure!(stored["spec"]["volumes"][0]["projected"].is_object(), "{stored}");

    environment.stop().await
}

/// Serves a webhook that refuses every object, with the first line of the HTTP request as the reason.
async fn refuse_all(port: TcpListener, acceptor: TlsAcceptor) -> Result<()> {
    loop {
        let mut stream = BufReader::new(acceptor.accept(port.accept().await?.0).await?);
        let mut head = String::new();
        while stream.read_line(&mut head).await? > "\r\n".len() {}
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).context("a length")?;
        let mut body = vec![0; length.parse()?];
        stream.read_exact(&mut body).await?;

        let uid = serde_json::from_slice::<Value>(&body)?["request"]["uid"].take();
        let response = json!({"uid": uid, "allowed": false, "status": {"code": 403, "message": head.lines().next()}});
        let body = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});

        let answer = format!("HTTP/1.1 200 OK\r\ncontent-type: application/json\r\nconnection: close\r\n\r\n{body}");
        stream.write_all(answer.as_bytes()).await?;
        stream.shutdown().await?;
    }
}

/// The webhook is configured as envtest does it: on a port that is chosen after the start, with two slashes in its URL,
/// and with the server's certificate as `caBundle` instead of its CA's.
#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_of_the_suite_is_called() -> Result<()> {
    let environment = Environment::start("").await?;
    let (certificate, key) = Authority::new()?.issue_server("127.0.0.1")?;
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    let config = rustls::ServerConfig::builder_with_provider(cluster_tests::client::crypto_provider().into());
    let config = config.with_safe_default_protocol_versions()?.with_no_client_auth();
    let config = config.with_single_cert(vec![certificate.der().clone()], key.into())?;

    let port = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("https://{}//validate-x", port.local_addr()?);
    let server = tokio::spawn(refuse_all(port, TlsAcceptor::from(Arc::new(config))));

    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["configmaps"]});
    let hook = json!({
        "name": "x.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None", "rules": [rule],
        "clientConfig": {"url": url, "caBundle": STANDARD.encode(certificate.pem())},
    });
    let admin = &environment.admin;
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    admin.post(path, &json!({"metadata": {"name": "x"}, "webhooks": [hook]})).await?.expect(201)?;

    let map = json!({"metadata": {"generateName": "a"}});
    let refusal = until("the webhook refuses", || async { admin.post(CONFIG_MAPS, &map).await?.expect(403) }).await?;
    let expected = "admission webhook \"x.example.com\" denied the request: POST /validate-x?timeout=10s HTTP/1.1";
    assert_eq!(refusal["message"], expected);

    server.abort();
    environment.stop().await
}

#[tokio::test]
async fn real_programs_are_not_replaced() -> Result<()> {
    let dir = tempfile::tempdir()?;
    std::fs::write(dir.path().join("etcd"), "real")?;

    let output = Command::new(binary::quiltd()?).args(["envtest", "--dir"]).arg(dir.path()).output().await?;

    ensure!(output.status.code() == Some(5), "{output:?}");
    assert_eq!(std::fs::read_to_string(dir.path().join("etcd"))?, "real");
    Ok(())
}
