//! Tests an agent behind a proxy that misbehaves. No answer of the proxy may make the agent believe that its node was
//! removed: only its own control plane can take its Pods away.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use cluster_tests::binary;
use cluster_tests::cli::Cli;
use cluster_tests::client::{Client, Credential, crypto_provider, generate_key};
use cluster_tests::cluster::{Cluster, Shape};
use cluster_tests::process::{Process, is_alive};
use cluster_tests::wait::{LIMIT, until};
use rustls_pki_types::PrivatePkcs8KeyDer;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

const ONE_REPLICA: Shape = Shape { replicas: 1, agents: 0 };

/// What the proxy does with a request.
#[derive(Clone)]
enum Mode {
    Forward(Client),
    /// Forwards the request with another node token, or with none.
    ReplaceToken(Client, Option<&'static str>),
    /// Answers by itself, with this status and body.
    Answer(u16, &'static str),
}

/// An HTTP proxy that terminates TLS, and hides the addresses of the replicas from the agent.
#[derive(Clone)]
struct Proxy {
    tls: TlsAcceptor,
    mode: watch::Sender<Mode>,
    /// How many polls have arrived. A *poll* is the agent's long-polling request for the list of its Pods.
    polls: watch::Sender<u32>,
    /// Whether the last poll named the entity tag of a list, which shows that the agent has accepted that list.
    has_list: watch::Sender<bool>,
}

impl Proxy {
    async fn serve(self, port: TcpListener) -> Result<()> {
        loop {
            tokio::spawn(self.clone().serve_request(port.accept().await?.0));
        }
    }

    async fn serve_request(self, stream: TcpStream) -> Result<()> {
        let mut stream = BufReader::new(self.tls.accept(stream).await?);
        let mut head = String::new();
        while stream.read_line(&mut head).await? > "\r\n".len() {}

        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.unwrap_or("0").parse()?];
        stream.read_exact(&mut body).await?;

        if head.contains("/revisions?") {
            self.has_list.send_replace(head.contains("if-none-match: "));
            self.polls.send_modify(|polls| *polls += 1);
        }

        // A long poll that is still waiting when the mode changes gets the answer of the new mode.
        let mut modes = self.mode.subscribe();
        let answer = loop {
            let mode = modes.borrow_and_update().clone();
            tokio::select! {
                answer = mode.answer(&head, &body) => break answer?,
                changed = modes.changed() => changed?,
            }
        };

        stream.write_all(answer.as_bytes()).await?;
        Ok(stream.shutdown().await?)
    }
}

impl Mode {
    async fn answer(self, head: &str, body: &[u8]) -> Result<String> {
        const TOKEN: &str = "x-quilt-node-token";
        let mut headers: Vec<_> = head.lines().filter_map(|line| line.split_once(": ")).collect();
        let replica = match self {
            Self::Answer(status, text) => return Ok(format_response(status, "location: /login\r\n", text)),
            Self::Forward(replica) => replica,
            Self::ReplaceToken(replica, token) => {
                headers.retain(|(name, _)| *name != TOKEN);
                if let Some(token) = token {
                    headers.push((TOKEN, token));
                }
                replica
            }
        };

        let mut words = head.split(' ');
        let mut request = replica.request(words.next().context("a method")?.parse()?, words.next().context("a path")?);
        for (name, value) in headers.into_iter().filter(|(name, _)| *name != "host") {
            request = request.header(name, value);
        }
        let response = request.body(body.to_vec()).send().await?;

        let copy = |name: &str| Some(format!("{name}: {}\r\n", response.headers().get(name)?.to_str().ok()?));
        let headers: String = ["etag", "x-quilt-control-plane"].into_iter().filter_map(copy).collect();
        Ok(format_response(response.status().as_u16(), &headers, &response.text().await?))
    }
}

fn format_response(status: u16, headers: &str, body: &str) -> String {
    format!("HTTP/1.1 {status} -\r\nconnection: close\r\ncontent-length: {}\r\n{headers}\r\n{body}", body.len())
}

fn connect(cluster: &Cluster) -> Result<Client> {
    Client::new(&cluster.replica(1)?.api, cluster.ca_pem(), Credential::None)
}

/// The node `edge`, with one Pod.
struct Node {
    proxy: Proxy,
    agent: Process,
    token_file: PathBuf,
    /// The process ID of the Pod's container.
    pod: u32,
}

impl Node {
    async fn start(cluster: &Cluster) -> Result<Self> {
        let [ca, token_file, data, log, pid] =
            ["proxy.crt", "join.token", "agent", "agent.log", "pid"].map(|name| cluster.directory().join(name));
        let key = generate_key()?;
        let certificate = rcgen::CertificateParams::new(["127.0.0.1".to_owned()])?.self_signed(&key)?;
        std::fs::write(&ca, certificate.pem())?;
        let tls = rustls::ServerConfig::builder_with_provider(crypto_provider().into())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], PrivatePkcs8KeyDer::from(key.serialize_der()).into())?;

        let port = TcpListener::bind("127.0.0.1:0").await?;
        let address = port.local_addr()?;
        let mode = watch::Sender::new(Mode::Forward(connect(cluster)?));
        let proxy = Proxy {
            tls: Arc::new(tls).into(),
            mode,
            polls: watch::Sender::new(0),
            has_list: watch::Sender::new(false),
        };
        tokio::spawn(proxy.clone().serve(port));

        std::fs::write(&token_file, create_token(cluster).await?)?;
        let line = format!(
            "agent --name edge --cluster default --address 127.0.0.1 --server https://{address} --ca {} --join-token-file {} --data-dir {}",
            ca.display(),
            token_file.display(),
            data.display()
        );
        let mut agent = Process::new(binary::quiltd()?, line.split(' ').map(str::to_owned).collect(), log);
        agent.start()?;

        let command = json!(["sh", "-c", format!("echo $$$$ > {}; exec sleep 600", pid.display())]);
        let container = json!({"name": "main", "image": "none", "command": command});
        let pod = json!({"metadata": {"name": "web"}, "spec": {"containers": [container]}});
        cluster.admin(1)?.post("/api/v1/namespaces/default/pods", &pod).await?.expect(201)?;
        let pod = until("the Pod runs", || async { Ok(std::fs::read_to_string(&pid)?.trim().parse()?) }).await?;
        Ok(Self { proxy, agent, token_file, pod })
    }

    /// Switches the proxy's mode, waits for `polls` further polls, which show that the agent has acted on the new
    /// mode's answer, and checks that the Pod still runs.
    async fn switch_to(&self, mode: Mode, polls: u32) -> Result<()> {
        let before = *self.proxy.polls.borrow();
        self.proxy.mode.send_replace(mode);
        until("the agent polls again", || async {
            ensure!(*self.proxy.polls.borrow() >= before + polls, "{}", self.agent.last_words());
            Ok(())
        })
        .await?;

        ensure!(is_alive(self.pod), "the Pod was stopped: {}", self.agent.last_words());
        Ok(())
    }

    /// Lets the proxy work again, waits until an agent that had no list of Pods has one, and checks that the Pod still
    /// runs. Counting polls would not do: one that has arrived already may bring the list, and the next one then waits
    /// for minutes.
    async fn repair_proxy(&self, cluster: &Cluster) -> Result<()> {
        ensure!(!*self.proxy.has_list.borrow(), "the agent has accepted a list from a broken proxy");
        self.proxy.mode.send_replace(Mode::Forward(connect(cluster)?));
        until("the agent has a list", || async {
            ensure!(*self.proxy.has_list.borrow(), "{}", self.agent.last_words());
            Ok(())
        })
        .await?;

        ensure!(is_alive(self.pod), "the Pod was stopped: {}", self.agent.last_words());
        Ok(())
    }

    async fn wait_for_end_of_pod(&self) -> Result<()> {
        until("the Pod has ended", || async {
            ensure!(!is_alive(self.pod), "it runs");
            Ok(())
        })
        .await
    }
}

/// Creates a join token that stays valid after the node has joined.
async fn create_token(cluster: &Cluster) -> Result<String> {
    Cli::of(cluster, 1)?.run("cluster join-token default --uses 9 -o jsonpath={.join_token}").await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_answer_of_a_proxy_stops_a_pod() -> Result<()> {
    const PAGE: &str = "<html>Log in</html>";
    let cluster = Cluster::start(ONE_REPLICA).await?;
    let mut node = Node::start(&cluster).await?;

    let mut modes = [401, 403, 404, 409, 410, 200].map(|status| Mode::Answer(status, PAGE)).to_vec();
    modes.extend([200, 204, 302, 307].map(|status| Mode::Answer(status, "")));
    modes.extend(["{}", "[]", r#"{"success": true}"#].map(|body| Mode::Answer(200, body)));
    modes.push(Mode::Answer(409, r#"{"error_code": "NAME_TAKEN"}"#));
    modes.push(Mode::ReplaceToken(connect(&cluster)?, None));
    modes.push(Mode::ReplaceToken(connect(&cluster)?, Some("qn_other")));
    for (index, mode) in modes.into_iter().enumerate() {
        // The proxy misbehaves first towards the running agent, and then towards a restarted agent.
        node.switch_to(mode.clone(), 1).await.with_context(|| format!("mode {index}"))?;
        node.agent.stop(LIMIT).await?;
        node.agent.start()?;
        node.switch_to(mode, 2).await.with_context(|| format!("mode {index}, after a restart"))?;
    }
    node.agent.wait_for_output("check that proxies pass X-Quilt-Node-Token on").await?;

    node.repair_proxy(&cluster).await?;
    cluster.admin(1)?.delete("/api/v1/nodes/edge").await?.expect(200)?;
    node.agent.wait_for_exit(LIMIT).await?;
    node.agent.wait_for_output("was removed from its cluster").await?;
    node.wait_for_end_of_pod().await?;

    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn another_control_plane_gets_a_node_only_with_its_join_token() -> Result<()> {
    let (own, other) = tokio::try_join!(Cluster::start(ONE_REPLICA), Cluster::start(ONE_REPLICA))?;
    let mut node = Node::start(&own).await?;

    node.switch_to(Mode::Forward(connect(&other)?), 2).await?;
    node.agent.wait_for_output("has never accepted this node").await?;
    node.agent.stop(LIMIT).await?;
    node.agent.start()?;
    node.switch_to(Mode::Forward(connect(&other)?), 2).await?;

    node.agent.stop(LIMIT).await?;
    std::fs::write(&node.token_file, create_token(&other).await?)?;
    node.agent.start()?;
    node.wait_for_end_of_pod().await?;
    other.admin(1)?.get("/api/v1/nodes/edge").await?.expect(200)?;

    node.agent.stop(LIMIT).await?;
    own.passed();
    other.passed();
    Ok(())
}
