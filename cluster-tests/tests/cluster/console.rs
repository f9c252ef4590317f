//! Tests the server side of the web console: its files, allowed origins (CORS), session tokens, `quiltd ui` and
//! `--ui-listen`. Single sign-on is tested in `logins.rs`.
//!
//! A login exchanges a key for a *session token*. `quiltd ui` serves the console on a local port and forwards its
//! requests to the replicas. `--ui-listen` gives a replica a separate port for browsers.

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use cluster_tests::cli::Cli;
use cluster_tests::client::{CONFIG_MAPS, Client, Credential};
use cluster_tests::cluster::{Cluster, Shape, Standalone, elements, free_address, text};
use cluster_tests::wait::{LIMIT, until};
use reqwest::{Method, Response, Upgraded};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::Child;
use tokio::time::timeout;

const INFO: &str = "/api/console/info";
const SESSION: &str = "/api/console/session";
const STATUS: &str = "/api/admin/status";

async fn start(replicas: u16) -> Result<Cluster> {
    let cluster = Cluster::start(Shape { replicas, agents: 0 }).await?;
    cluster.wait_for_features().await?;
    Ok(cluster)
}

async fn send(client: &Client, method: Method, path: &str, headers: &[(&str, &str)]) -> Result<Response> {
    let mut request = client.request(method, path);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    Ok(timeout(LIMIT, request.send()).await??)
}

fn header<'a>(response: &'a Response, name: &str) -> &'a str {
    response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn with(client: &Client, secret: &Value) -> Client {
    client.with(Credential::Bearer(text(secret)))
}

/// Logs in with a client's key. Returns a client with the new session token, and the session.
async fn log_in(key: &Client) -> Result<(Client, Value)> {
    until("a token", || async {
        let session = key.post(SESSION, &json!({})).await?.expect(200)?;
        ensure!(text(&session["token"]).starts_with("qc_"), "{session}");
        Ok((with(key, &session["token"]), session))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_serve_the_files_and_allow_each_other() -> Result<()> {
    let mut cluster = start(3).await?;
    let anybody = cluster.admin(2)?.with(Credential::None);

    let origins: Vec<_> =
        cluster.manifest().replicas.iter().map(|one| json!({"id": one.id, "origin": one.api})).collect();
    anybody.wait_until("all origins", INFO, |info| info["replicas"] == json!(origins) && info["replica"] == 2).await?;
    let first = cluster.replica(1)?.api.clone();

    let page = send(&anybody, Method::GET, "/ui/", &[]).await?;
    for part in ["script-src 'self';", "require-trusted-types-for", &first, &first.replace("https", "wss")] {
        ensure!(header(&page, "content-security-policy").contains(part), "{part}: {page:?}");
    }

    for (path, sent, status, name, value) in [
        ("/ui", ("accept", "*/*"), 200, "content-type", "text/html; charset=utf-8"),
        ("/", ("sec-fetch-mode", "navigate"), 200, "etag", header(&page, "etag")),
        ("/ui/", ("if-none-match", header(&page, "etag")), 304, "cache-control", "no-cache"),
        ("/ui/main.js", ("accept-encoding", "gzip"), 200, "content-encoding", "gzip"),
        ("/ui/main.js", ("accept", "*/*"), 200, "content-type", "text/javascript; charset=utf-8"),
        ("/ui/lib/missing.js", ("accept", "*/*"), 404, "etag", ""),
        ("/livez", ("accept", "*/*"), 200, "content-security-policy", "sandbox"),
        (CONFIG_MAPS, ("origin", &first), 401, "content-security-policy", "sandbox"),
        (CONFIG_MAPS, ("origin", &first), 401, "access-control-allow-origin", &first),
        (STATUS, ("origin", &first), 401, "x-quilt-replica", "2"),
        (INFO, ("origin", "https://other.test"), 200, "access-control-allow-origin", ""),
        (INFO, ("origin", "null"), 200, "access-control-allow-origin", ""),
    ] {
        let response = send(&anybody, Method::GET, path, &[sent]).await?;
        ensure!(response.status() == status, "{path} {sent:?}: {response:?}");
        ensure!(header(&response, name) == value, "{path} {sent:?}: {response:?}");
    }

    let preflight = async |client: &Client, origin: &str| {
        let asked = [("origin", origin), ("access-control-request-headers", "authorization")];
        let response = send(client, Method::OPTIONS, CONFIG_MAPS, &asked).await?;
        ensure!(response.status() == 204);
        ensure!(header(&response, "access-control-allow-headers") == "authorization");
        Ok(())
    };
    ensure!(preflight(&anybody, "https://other.test").await.is_err());
    // Ask every replica, because the two followers must also know each other's origins.
    for replica in &cluster.manifest().replicas {
        let by_name = format!("https://localhost:{}", replica.api.rsplit(':').next().context("no port")?);
        for client in cluster.tenants(&cluster.ids())? {
            until("a name of another replica", || preflight(&client, &by_name)).await?;
        }
    }

    let counted = |status: &Value| status["members"][1]["about"]["traffic"]["latency"].clone();
    let has_requests = |status: &Value| elements(&counted(status)).filter_map(Value::as_u64).sum::<u64>() >= 3;
    cluster.wait_for_status(3, "the traffic of replica 2", has_requests).await?;

    // The first response after a restart allows the origin of a replica that is down.
    cluster.kill_all(&[1, 2]).await?;
    cluster.restart(2)?;
    let origin = [("origin", first.as_str())];
    let response = until("a response", || send(&anybody, Method::GET, INFO, &origin)).await?;
    ensure!(header(&response, "access-control-allow-origin") == first, "{response:?}");

    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_stands_for_its_key() -> Result<()> {
    let cluster = start(1).await?;
    let admin = cluster.admin(1)?;
    let acme = admin.post("/api/admin/tenants", &json!({"name": "acme"})).await?.expect(201)?;
    let id = text(&acme["tenant_id"]);
    let owner = with(&admin, &acme["api_key"]);

    let (operator, session) = log_in(&admin).await?;
    ensure!(session["user"] == "quilt:admin", "{session}");
    ensure!(session["kind"] == "operator", "{session}");
    ensure!(operator.post(SESSION, &json!({})).await?.expect(200)?["token"].is_null(), "a token renews itself");

    let create_cluster = async |client: &Client, tenant: &str| {
        let request = client.request(Method::POST, "/api/clusters").header("x-quilt-tenant", tenant);
        client.send(request.json(&json!({"name": "shop", "pod_cidr": "10.50.0.0/16"}))).await
    };
    let support = Cli::of(&cluster, 1)?.run("operator keys create support --role view").await?;
    let (support, _) = log_in(&admin.with(Credential::Bearer(support))).await?;
    create_cluster(&support, &id).await?.expect(403)?;
    ensure!(send(&support, Method::GET, "/api/clusters", &[("x-quilt-tenant", &id)]).await?.status() == 200);
    create_cluster(&owner, "default").await?.expect(404)?;
    create_cluster(&operator, "nobody").await?.expect(404)?;
    create_cluster(&operator, &id).await?.expect(201)?;
    operator.get("/api/clusters").await?.expect(401)?;

    let made = owner.post("/api/keys", &json!({"role": "view", "ttl_secs": 3600})).await?.expect(201)?;
    let key = with(&admin, &made["api_key"]);
    let (viewer, session) = log_in(&key).await?;
    ensure!(session["role"] == "view", "{session}");
    ensure!(session["tenant_id"] == id, "{session}");
    ensure!(session["expires_at"].as_u64() < made["expires_at"].as_u64().map(|end| end + 600), "{session}");

    let listed = viewer.get("/api/console/clusters").await?.expect(200)?["clusters"].take();
    ensure!(elements(&listed).count() == 1, "{listed}");
    ensure!(listed[0]["tenant_name"] == "acme", "{listed}");
    let shop = format!("/clusters/{}", text(&listed[0]["id"]));
    let maps = format!("{shop}{CONFIG_MAPS}");

    let review = format!("{shop}/apis/authentication.k8s.io/v1/selfsubjectreviews");
    let who = async |client: &Client| client.post(&review, &json!({})).await?.expect(201);
    ensure!(who(&viewer).await?["status"] == who(&key).await?["status"]);
    viewer.post(&maps, &json!({"metadata": {"name": "a"}})).await?.expect(403)?;
    viewer.get(&format!("/clusters/default{CONFIG_MAPS}")).await?.expect(404)?;
    viewer.get(STATUS).await?.expect(401)?;

    // Reads with a session token have a rate limit that is separate from that of the API key used to log in.
    Cli::of(&cluster, 1)?.run("operator limits set --list 2").await?;
    Cli::of(&cluster, 1)?.run("operator limits on").await?;
    key.wait_for(&maps, 429).await?;
    for _ in 0..3 {
        viewer.get(&maps).await?.expect(200)?;
    }

    // A session token becomes invalid when the API key or the tenant's token that was used to log in is deleted.
    owner.delete(&format!("/api/keys/{}", text(&made["key_id"]))).await?.expect(200)?;
    let tokens = format!("/api/admin/tenants/{id}/tokens");
    let (of_token, _) = log_in(&with(&admin, &admin.post(&tokens, &json!({})).await?.expect(201)?["token"])).await?;
    of_token.get(&maps).await?.expect(200)?;
    admin.delete(&tokens).await?.expect(200)?;
    for ended in [&viewer, &of_token, &key, &with(&admin, &json!("qc_x"))] {
        ended.get(&maps).await?.expect(401)?;
        ended.post(SESSION, &json!({})).await?.expect(401)?;
    }

    // A key has at most 64 sessions. The 65th login with a key ends the first session of that key, and no session of
    // another key.
    let (second, _) = log_in(&admin).await?;
    for _ in 2..65 {
        log_in(&admin).await?;
    }
    for (client, status) in [(&operator, 401), (&second, 200), (&support, 200)] {
        client.get(SESSION).await?.expect(status)?;
    }

    admin.post(SESSION, &json!({"key": "x"})).await?.expect(400)?;

    cluster.passed();
    Ok(())
}

/// Calls every route that the OpenAPI document has for tenants, with an operator's key that has the role `view`.
#[tokio::test(flavor = "multi_thread")]
async fn an_operator_who_views_gets_no_secret_of_a_tenant() -> Result<()> {
    const VALUE: &str = "c3dvcmRmaXNo";
    let cluster = start(1).await?;
    let admin = cluster.admin(1)?;
    let viewer =
        admin.with(Credential::Bearer(Cli::of(&cluster, 1)?.run("operator keys create support --role view").await?));

    let ask = async |client: &Client, method: Method, path: &str, body: Value| {
        client.send(client.request(method, path).header("x-quilt-tenant", "default").json(&body)).await
    };

    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "db"}, "data": {"word": VALUE}});
    let manifest = json!({"cluster_id": "default", "manifest": secret.to_string()});
    let applied = ask(&admin, Method::POST, "/api/k8s/apply", manifest).await?.body;
    let listed =
        cluster.tenant(1)?.get("/api/k8s/resources?cluster_id=default&include_secrets=true").await?.expect(200)?;

    let document = admin.get("/openapi/quilt.json").await?.expect(200)?;
    let mut shown_to_admin = 0;
    for (template, operations) in document["paths"].as_object().context("no paths")? {
        let path = template.replace("{cluster}", "default").replace("{apply}", &text(&applied["operation_id"]));
        let path = path.replace("{resource}", &text(&listed["resources"][0]["id"]));
        for (method, operation) in operations.as_object().context("no operations")? {
            let Some(role) = operation["x-quilt-role"].as_str() else { continue };
            let method: Method = method.to_uppercase().parse()?;
            for secrets in [false, true] {
                let path = format!("{path}?cluster_id=default&include_secrets={secrets}");
                let body = json!({"cluster_id": "default", "include_secrets": secrets});
                let reply = ask(&viewer, method.clone(), &path, body.clone()).await?;
                ensure!(!reply.body.to_string().contains(VALUE), "{path}: {reply:?}");
                ensure!(role == "view" || reply.status == 403, "{path}: {reply:?}");
                if role == "view" && ask(&admin, method.clone(), &path, body).await?.body.to_string().contains(VALUE) {
                    shown_to_admin += 1;
                }
            }
        }
    }

    ensure!(shown_to_admin >= 2, "the requests do not ask for the Secret");

    cluster.passed();
    Ok(())
}

/// Starts `quiltd ui`. Returns its process, a client of it, and the body of a login with its one-time code.
async fn start_ui(cluster: &Cluster, cli: &Cli) -> Result<(Child, Client, Value)> {
    let mut ui = cli.start("ui --no-open --listen 127.0.0.1:0")?;
    let line = BufReader::new(ui.stdout.as_mut().context("no output")?).lines().next_line().await?.context("no URL")?;
    let (origin, code) = line.split_once("/ui/#code=").context("no code")?;
    Ok((ui, Client::new(origin, cluster.ca_pem(), Credential::None)?, json!({"code": code})))
}

/// Opens a watch over WebSocket as a browser does, and reads its first byte. Returns it with the ID of the replica that
/// serves it.
async fn open_watch(page: &Client, token: &Value) -> Result<(Upgraded, u16)> {
    let protocols = format!("base64url.bearer.authorization.k8s.io.{}, json", URL_SAFE_NO_PAD.encode(text(token)));
    let headers = [
        ("connection", "Upgrade"),
        ("upgrade", "websocket"),
        ("user-agent", "Mozilla/5.0"),
        ("sec-websocket-version", "13"),
        ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
        ("sec-websocket-protocol", &protocols),
    ];

    let response = send(page, Method::GET, "/api/v1/namespaces?watch=true", &headers).await?;
    ensure!(response.status() == 101, "{response:?}");

    let replica = header(&response, "x-quilt-replica").parse()?;
    let mut socket = response.upgrade().await?;
    timeout(LIMIT, socket.read_u8()).await??;
    Ok((socket, replica))
}

#[tokio::test(flavor = "multi_thread")]
async fn quiltd_ui_outlives_replicas() -> Result<()> {
    let mut cluster = start(3).await?;
    let cli = Cli::of(&cluster, 1)?.with_all_replicas(&cluster);
    let (_ui, page, code) = start_ui(&cluster, &cli).await?;

    page.get("/ui/").await?.expect(200)?;
    ensure!(page.get(INFO).await?.expect(200)?["replicas"] == json!([]));
    for foreign in [("host", "other.test"), ("origin", "http://other.test")] {
        ensure!(send(&page, Method::GET, INFO, &[foreign]).await?.status() == 403, "{foreign:?}");
    }

    page.post(SESSION, &json!({"code": "mistyped"})).await?.expect(401)?;
    let session = page.post(SESSION, &code).await?.expect(200)?;
    ensure!(session["user"] == "quilt:admin", "{session}");
    ensure!(session["token"].is_null() != session["key"].is_null(), "{session}");
    page.post(SESSION, &code).await?.expect(401)?;
    page.get(STATUS).await?.expect(401)?;

    // A hanging replica closes no connection, so `quiltd ui` has to end the watch.
    let (user, session) = log_in(&with(&page, &json!(cluster.manifest().admin_token))).await?;
    let (mut watch, hanging) = until("a watch", || open_watch(&page, &session["token"])).await?;
    cluster.pause(hanging)?;
    let _closed = timeout(LIMIT, watch.read_to_end(&mut Vec::new())).await.context("the watch stays")?;
    user.wait_for(CONFIG_MAPS, 200).await?;

    let (mut watch, next) = until("another watch", || open_watch(&page, &session["token"])).await?;
    user.delete(SESSION).await?.expect(200)?;
    let _closed = timeout(LIMIT, watch.read_to_end(&mut Vec::new())).await.context("the watch outlives the logout")?;
    user.get(CONFIG_MAPS).await?.expect(401)?;

    cluster.kill_all(&[hanging, next]).await?;
    page.wait_until("no leader", INFO, |info| info["ready"] == false).await?;
    let (_ui, page, code) = start_ui(&cluster, &cli).await?;
    let session = page.post(SESSION, &code).await?.expect(200)?;
    ensure!(session["token"].is_null(), "{session}");
    with(&page, &session["key"]).wait_until("the status", STATUS, |status| status["leader"].is_null()).await?;

    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_port_for_browsers_has_its_own_certificate() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let [chain, key] = ["ui.crt", "ui.key"].map(|name| directory.path().join(name).display().to_string());
    let renew = || {
        let made = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()])?;
        std::fs::write(&chain, made.cert.pem())?;
        std::fs::write(&key, made.signing_key.serialize_pem())?;
        anyhow::Ok(made.cert.pem())
    };

    let listen = free_address(1)?;
    let flags = ["--ui-listen", &listen, "--ui-cert", &chain, "--ui-key", &key];
    let mut replica = Standalone::start(directory.path().join("data"), &flags)?;
    ensure!(replica.expect_exit(1).await?.contains("--ui-cert"));

    let origin = format!("https://{listen}");
    let trusted = renew()?;
    let replica = replica.restart(&flags)?;
    replica.wait_ready().await?;

    let browser = Client::new(&origin, &trusted, Credential::None)?;
    browser.wait_until("its origin", INFO, |info| info["replicas"] == json!([{"id": 1, "origin": origin}])).await?;
    let admin_key = std::fs::read_to_string(replica.data_dir.join("admin.key"))?;
    log_in(&with(&browser, &json!(admin_key.trim()))).await?.0.get(CONFIG_MAPS).await?.expect(200)?;

    Client::new(&origin, &renew()?, Credential::None)?.wait_for("/ui/", 200).await?;
    Ok(())
}
