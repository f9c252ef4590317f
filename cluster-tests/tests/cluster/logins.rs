//! Tests single sign-on: kubectl and the console log in with the ID tokens of a real OpenID Connect provider.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Result, ensure};
use cluster_tests::client::{CONFIG_MAPS, Client, Credential};
use cluster_tests::cluster::{Cluster, Plan, text};
use cluster_tests::kubectl::Kubectl;
use cluster_tests::programs::Programs;
use cluster_tests::wait::until;
use serde_json::{Value, json};

const SESSION: &str = "/api/console/session";

/// An OpenID Connect provider, and the tenant whose clusters its users may reach.
#[derive(Clone, Copy)]
struct Issuer<'a> {
    url: &'a str,
    certificate: &'a str,
    tenant: &'a str,
}

/// Builds the AuthenticationConfiguration, which names the issuer and maps its users and groups to local names.
fn configuration(issuer: Option<Issuer<'_>>) -> String {
    let mut entries = Vec::new();
    if let Some(Issuer { url, certificate, tenant }) = issuer {
        entries.push(json!({
            "issuer": {"url": url, "certificateAuthority": certificate, "audiences": ["kubernetes", "kubernetes-ec"],
                "audienceMatchPolicy": "MatchAny"},
            "claimMappings": {"username": {"claim": "sub", "prefix": "company:"},
                "groups": {"expression": "claims.groups.map(group, 'company:' + group)"}},
            "userValidationRules": [{"expression": "user.username != 'company:eve'", "message": "eve has left"}],
            "quilt": {"clusters": ["default"], "tenants": [tenant],
                "console": {"clientID": "kubernetes", "scopes": ["groups"]}},
        }));
    }

    json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration", "jwt": entries})
        .to_string()
}

/// Logs in with the authorization code flow. Returns the ID token, or the authorization code if the arguments include a
/// nonce.
async fn login(programs: &Programs, certificate: &Path, arguments: &[&str]) -> Result<String> {
    let mut command = programs.command("node", &[&["login.js"], arguments].concat());
    let output = command.env("NODE_EXTRA_CA_CERTS", certificate).output().await?;
    ensure!(output.status.success(), "login.js: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// The issuer is configured while the replicas run. Its users have the rights of their groups on every replica, even
/// while the issuer is down.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs clients, kubectl"]
async fn users_log_in_with_oidc() -> Result<()> {
    let files = tempfile::tempdir()?;
    let configured = files.path().join("authentication.yaml");
    std::fs::write(&configured, configuration(None))?;
    let arguments = vec![format!("--authentication-config={}", configured.display())];
    let cluster = Cluster::launch(Plan { arguments, ..Plan::default() }).await?;
    let programs = Programs::new(&cluster, cluster.replica(1)?)?;

    let made = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()])?;
    let [certificate, key, place] = ["tls.crt", "tls.key", "url"].map(|name| files.path().join(name));
    std::fs::write(&certificate, made.cert.pem())?;
    std::fs::write(&key, made.signing_key.serialize_pem())?;

    let [first, second, third] = [&certificate, &key, &place].map(|path| path.display().to_string());
    let mut provider = programs.command("node", &["identity_provider.js", &first, &second, &third]);
    let mut provider = provider.stdin(Stdio::piped()).spawn()?;
    let issuer = until("the URL of the provider", || async { Ok(std::fs::read_to_string(&place)?) }).await?;

    let admin = cluster.admin(1)?;
    let acme = admin.post("/api/admin/tenants", &json!({"name": "acme"})).await?.expect(201)?;
    let trusted = Issuer { url: &issuer, certificate: &made.cert.pem(), tenant: &text(&acme["tenant_id"]) };
    std::fs::write(&configured, configuration(Some(trusted)))?;

    let kubectl = Kubectl::new(&cluster)?;
    kubectl
        .run(&["create", "clusterrolebinding", "developers", "--clusterrole=view", "--group=company:developers"])
        .await?;

    let ada = login(&programs, &certificate, &[&issuer, "kubernetes", "ada"]).await?;
    let token = format!("--token={ada}");
    for replica in &cluster.manifest().replicas {
        let own = kubectl.through(replica);
        until("a login on this replica", || async { own.run(&["get", "namespaces", &token]).await }).await?;
        let name = own.run(&["auth", "whoami", "-o", "jsonpath={.status.userInfo.username}", &token]).await?;
        ensure!(name == "company:ada", "the user is {name:?}");
    }

    let refused = kubectl.prints(&["create", "namespace", "mine", &token], "").await?;
    ensure!(refused.contains("User \"company:ada\" cannot create resource \"namespaces\""), "{refused}");

    for (client, user, why) in [
        ("kubernetes-ec", "bob", "User \"company:bob\" cannot list resource \"namespaces\""),
        ("kubernetes", "eve", "You must be logged in to the server"),
        ("other", "ada", "You must be logged in to the server"),
    ] {
        let token = format!("--token={}", login(&programs, &certificate, &[&issuer, client, user]).await?);
        let refused = kubectl.prints(&["get", "namespaces", &token], "").await?;
        ensure!(refused.contains(why), "{client}, {user}: {refused}");
    }

    let fetch_code = async |user: &str| {
        Ok(serde_json::from_str(&login(&programs, &certificate, &[&issuer, "kubernetes", user, "n-1"]).await?)?)
    };
    let console = log_in_to_console(&cluster, fetch_code).await?;
    check_disabled_tenant(&admin, &acme, &console).await?;
    let pasted = admin.with(Credential::Bearer(ada)).post(SESSION, &json!({})).await?.expect(200)?;
    ensure!(pasted["token"].is_null(), "an ID token is prolonged: {pasted}");

    drop(provider.stdin.take());
    provider.wait().await?;
    for replica in &cluster.manifest().replicas {
        kubectl.through(replica).run(&["get", "namespaces", &token]).await?;
    }
    console.get(CONFIG_MAPS).await?.expect(200)?;

    std::fs::write(&configured, configuration(None))?;
    console.wait_for(CONFIG_MAPS, 401).await?;

    cluster.passed();
    Ok(())
}

/// Logs in to the console as the user `ada`, after three attempts that must fail. Returns a client with her session
/// token, for another replica than the one at which she logged in.
async fn log_in_to_console(cluster: &Cluster, fetch_code: impl AsyncFn(&str) -> Result<Value>) -> Result<Client> {
    cluster.wait_for_features().await?;
    let page = cluster.admin(1)?.with(Credential::None);
    page.wait_until("the issuer", "/api/console/info", |info| info["oidc"][0]["scope"] == "openid groups").await?;

    page.post(SESSION, &json!({"oidc": fetch_code("eve").await?})).await?.expect(401)?;
    for field in ["nonce", "code_verifier"] {
        let mut code = fetch_code("ada").await?;
        code[field] = "x".repeat(43).into();
        page.post(SESSION, &json!({"oidc": code})).await?.expect(401)?;
    }

    let login = json!({"oidc": fetch_code("ada").await?});
    let before = std::time::UNIX_EPOCH.elapsed()?.as_secs();
    let session = page.post(SESSION, &login).await?.expect(200)?;
    // The session outlasts the ID token, which is valid for an hour.
    ensure!(session["user"] == "company:ada", "{session}");
    ensure!(session["expires_at"].as_u64() > Some(before + 7 * 3600), "{session}");
    page.post(SESSION, &login).await?.expect(401)?;

    let console = cluster.admin(2)?.with(Credential::Bearer(text(&session["token"])));
    console.post(CONFIG_MAPS, &json!({"metadata": {"name": "a"}})).await?.expect(403)?;
    Ok(console)
}

/// Checks that a user loses access to a tenant's cluster when the tenant is disabled.
async fn check_disabled_tenant(admin: &Client, tenant: &Value, user: &Client) -> Result<()> {
    let owner = admin.with(Credential::ApiKey(text(&tenant["api_key"])));
    let shop = owner.post("/api/clusters", &json!({"name": "shop", "pod_cidr": "10.50.0.0/16"})).await?.expect(201)?;
    let path = format!("/clusters/{}/version", text(&shop["id"]));
    user.get(&path).await?.expect(200)?;

    let disable = admin.request(reqwest::Method::PATCH, &format!("/api/admin/tenants/{}", text(&tenant["tenant_id"])));
    admin.send(disable.json(&json!({"disabled": true}))).await?.expect(200)?;
    user.wait_for(&path, 401).await.map(drop)
}
