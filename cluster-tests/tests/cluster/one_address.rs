//! Tests that clients that know one address survive the loss of its replica: the command line, agents, and kubectl and
//! Helm through `quiltd proxy`. It also tests that agents survive a restore of the control plane from a backup.

use std::env::{join_paths, split_paths, var_os};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use cluster_tests::binary;
use cluster_tests::client::{Client, Credential};
use cluster_tests::cluster::{Cluster, Plan, ProxyPlan, Shape};
use cluster_tests::proxy::{Dialling, Place};
use cluster_tests::wait::{LIMIT, until};
use reqwest::Method;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// An operator with a home directory of their own, who knows one address. The file `config` there is the kubeconfig.
struct User {
    home: PathBuf,
    address: String,
    /// The directory with `ca.crt` and `admin.key`.
    keys: PathBuf,
}

impl User {
    fn new(cluster: &Cluster, home: &str, address: &str) -> Result<Self> {
        let home = cluster.directory().join(home);
        let keys = Path::new(&cluster.manifest().ca).with_file_name("");

        std::fs::create_dir_all(home.join("bin"))?;
        std::os::unix::fs::symlink(binary::quiltd()?, home.join("bin/quiltd"))?;
        let kubectl = binary::kubectl()?;
        if kubectl.is_absolute() {
            std::os::unix::fs::symlink(kubectl, home.join("bin/kubectl"))?;
        }
        Ok(Self { home, address: address.to_owned(), keys })
    }

    fn of_first_replica(cluster: &Cluster) -> Result<Self> {
        Self::new(cluster, "home", &cluster.replica(1)?.api)
    }

    fn command(&self, script: &str) -> Result<Command> {
        let path = var_os("PATH").unwrap_or_default();
        let path = join_paths([self.home.join("bin")].into_iter().chain(split_paths(&path)))?;

        let mut command = Command::new("bash");
        command.args(["-euo", "pipefail", "-c", script]).current_dir(&self.home).env_clear();
        command.env("PATH", path).env("HOME", &self.home).env("KUBECONFIG", self.home.join("config"));
        command.env("QUILTD_ADDRESS", &self.address).env("QUILTD_CA", self.keys.join("ca.crt"));
        command.env("QUILTD_TOKEN_FILE", self.keys.join("admin.key")).stdin(Stdio::null()).kill_on_drop(true);
        Ok(command)
    }

    /// Runs a script that must succeed, and returns its standard output and standard error.
    async fn run(&self, script: &str) -> Result<String> {
        let output = timeout(LIMIT, self.command(script)?.output()).await.with_context(|| script.to_owned())??;
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(output.status.success(), "{script}: {}\n{printed}", output.status);
        Ok(printed.trim_end().to_owned())
    }

    async fn expect(&self, script: &str, part: &str) -> Result<()> {
        let printed = self.run(script).await?;
        ensure!(printed.contains(part), "{script} does not print {part:?}:\n{printed}");
        Ok(())
    }

    /// Starts a command that runs until it is dropped.
    fn start(&self, line: &str) -> Result<Child> {
        Ok(self.command(&format!("exec {line}"))?.stdout(Stdio::piped()).spawn()?)
    }

    /// Starts `quiltd proxy`, and returns a client of it.
    async fn start_proxy(&self) -> Result<(Child, Client)> {
        let mut proxy = self.start("quiltd proxy --listen 127.0.0.1:0 2>>proxy.log")?;
        let line = BufReader::new(proxy.stdout.take().context("it is piped")?).lines().next_line().await?;
        let url = line.context("the proxy prints its address")?.replace("listening on ", "https://");
        let read = |file: &str| std::fs::read_to_string(self.keys.join(file));
        Ok((proxy, Client::new(&url, &read("ca.crt")?, Credential::Bearer(read("admin.key")?.trim().to_owned()))?))
    }

    /// Returns the address of the server in a kubeconfig.
    async fn server(&self, kubeconfig: &str) -> Result<SocketAddr> {
        let server =
            format!("kubectl --kubeconfig {kubeconfig} config view -o jsonpath={{.clusters[0].cluster.server}}");
        Ok(self.run(&server).await?.split('/').nth(2).context("a URL")?.parse()?)
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    Stopped,
    /// The replica is cut off from the other replicas, but clients still reach it.
    CutOff,
}

impl Fault {
    async fn begin(self, cluster: &mut Cluster, victim: u16) -> Result<()> {
        match self {
            Self::Killed => cluster.kill(victim).await,
            Self::Stopped => cluster.pause(victim),
            Self::CutOff => {
                cluster.isolate(victim);
                cluster.admin(victim)?.wait_for("/readyz", 500).await.map(drop)
            }
        }
    }

    async fn end(self, cluster: &mut Cluster, victim: u16) -> Result<()> {
        match self {
            Self::Killed => cluster.restart(victim)?,
            Self::Stopped => cluster.resume(victim)?,
            Self::CutOff => cluster.network().heal(),
        }
        cluster.wait_all_ready().await
    }
}

async fn wait_until_all_are_announced(cluster: &Cluster, id: u16) -> Result<()> {
    let client = cluster.admin(id)?;
    until("the addresses of all replicas", || async {
        let response = client.request(Method::GET, "/readyz").send().await?;
        let header = response.headers().get("x-quilt-replicas").context("no header")?.to_str()?;
        ensure!(header.matches(':').count() == 3, "{header}");
        Ok(())
    })
    .await
}

/// Gives every kind of client only the address of `victim`, makes that replica fail, and checks that all clients go on.
async fn survive(cluster: &mut Cluster, fault: Fault, victim: u16, route: &str) -> Result<()> {
    let advertised = format!("{}:6443", route.rsplit_once(':').context("a port")?.0);
    let clients = var_os("QUILTD_CLIENTS")
        .context("this test needs Helm: set QUILTD_CLIENTS to what `cargo xtask clients` prints")?;
    let helm = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/helm_release.py");
    let helm = format!("'{}/python/bin/python' '{}'", clients.display(), helm.display());

    let name = format!("{fault:?}").to_lowercase();
    let user = User::new(cluster, &name, &advertised)?;
    wait_until_all_are_announced(cluster, victim).await?;

    std::fs::write(user.home.join("api.key"), &cluster.manifest().api_key)?;
    user.run("quiltd cluster join-token default --token-file api.key -o jsonpath={.join_token} > join.token").await?;
    user.run("quiltd kubeconfig --failover --idle-timeout 5s > config").await?;
    // The kubeconfig `jane` names another address of the replica, and so starts a separate `quiltd proxy`. That
    // kubeconfig is first used after the failure, in a new home directory.
    user.run(&format!("quiltd kubeconfig --failover --idle-timeout 5s --user jane --address {route} > jane")).await?;

    let _agent = user.start(&format!(
        "quiltd agent --server $QUILTD_ADDRESS --cluster default --join-token-file join.token --ca $QUILTD_CA \
         --name {name} --data-dir agent --runtime simulated --address 127.0.0.1 2>agent.log"
    ))?;

    let (proxy, through_proxy) = user.start_proxy().await?;
    user.run(&format!("kubectl wait --for=create node/{name} --timeout=90s")).await?;
    let mut watch =
        through_proxy.request(Method::GET, "/api/v1/namespaces?watch=1").send().await?.error_for_status()?;

    fault.begin(cluster, victim).await?;

    let kubectl = async {
        user.run(&format!("kubectl create configmap {name}")).await?;
        user.expect("HOME=$HOME/other kubectl --kubeconfig jane auth whoami", "jane").await
    };

    let command_line = async {
        user.run(&format!("quiltd tenant create {name}")).await?;
        user.expect("quiltd node list --token-file api.key", &name).await?;
        match fault {
            Fault::CutOff => user.expect("quiltd status || echo exit code $?", "exit code 4").await?,
            _ => user.expect("quiltd status", "warning: no replica of --address responds; asking").await?,
        }
        let code = if matches!(fault, Fault::Stopped) { "exit code 6" } else { "exit code 4" };
        user.expect("quiltd tenant list --no-discovery --timeout 2s || echo exit code $?", code).await
    };

    let proxied = async {
        timeout(LIMIT, async { while let Ok(Some(_)) = watch.chunk().await {} }).await.context("the watch goes on")?;
        let path = "/api/v1/namespaces/default";
        through_proxy.wait_for(path, 200).await?;
        drop(proxy);
        let (_proxy, through_next) = user.start_proxy().await?;
        through_next.get(path).await?.expect(200).context("a restarted proxy knows the replicas")
    };

    // Helm waits for Pods. These run only if the agent that was started above works, because the nodes from earlier
    // calls of this function are gone.
    let helm = format!("{helm} shop-{name}");
    tokio::try_join!(kubectl, command_line, proxied, user.expect(&helm, "done"))?;

    user.expect("grep WARN agent.log", "the replica is unavailable").await?;
    user.run(&format!("kubectl delete node {name}")).await?;
    fault.end(cluster, victim).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs clients, kubectl"]
async fn clients_survive_the_loss_of_their_replica() -> Result<()> {
    let proxies = Some(ProxyPlan { clients: 1, ..ProxyPlan::default() });
    let mut cluster = Cluster::launch(Plan { proxies, ..Plan::default() }).await?;
    let routes = cluster.routes(0);

    // Nothing listens yet at the addresses that the replicas advertise, as for a client behind NAT.
    wait_until_all_are_announced(&cluster, 1).await?;
    let user = User::new(&cluster, "nat", &routes[0].1)?;
    user.run("quiltd kubeconfig --failover --idle-timeout 5s > config").await?;
    user.expect("quiltd tenant list; kubectl get namespaces", "kube-system").await?;

    for (id, url) in &routes {
        let route: SocketAddr = url.trim_start_matches("https://").parse()?;
        let advertised = SocketAddr::new(route.ip(), 6443);
        let from = Dialling::From(Place::Client(0));
        cluster.network().proxy(advertised, from, Place::Replica(*id), route).await?;
    }

    for (fault, (victim, url)) in [Fault::Killed, Fault::Stopped, Fault::CutOff].into_iter().zip(&routes) {
        Box::pin(survive(&mut cluster, fault, *victim, url)).await.with_context(|| format!("{fault:?}"))?;
    }

    cluster.passed();
    Ok(())
}

/// A credential plugin like kubelogin, which prints the token in the file that it is given.
const PLUGIN: &str = r#"printf '{"apiVersion":"client.authentication.k8s.io/v1","kind":"ExecCredential","status":{"token":"%s"}}' "$(cat "$1")""#;

/// Returns the environment of the running `quiltd proxy` that listens at this address.
fn proxy_environment(server: SocketAddr) -> Result<Vec<u8>> {
    let argument = format!("\0--listen={server}\0");
    let mut processes = std::fs::read_dir("/proc")?.flatten().map(|process| process.path());
    let is_proxy =
        |at: &PathBuf| std::fs::read_to_string(at.join("cmdline")).is_ok_and(|line| line.contains(&argument));
    Ok(std::fs::read(processes.find(is_proxy).context("no proxy runs")?.join("environ"))?)
}

/// Every kind of user gets a kubeconfig, which with `--failover` starts `quiltd proxy` on demand. Clients that start at
/// the same time share one proxy. The proxy has no credential, keeps running while a watch is open, and stops
/// afterwards. If its port is taken, the error says what to do.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn a_kubeconfig_starts_its_proxy() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    let user = User::of_first_replica(&cluster)?;
    std::fs::write(user.home.join("plugin"), PLUGIN)?;
    user.run(
        "quiltd tenant create acme -o jsonpath={.api_key} > acme.key
         quiltd cluster create prod --pod-cidr 10.42.0.0/16 --node-cidr-prefix 24 --token-file acme.key
         failover='quiltd kubeconfig --failover --idle-timeout 2s'
         $failover > config
         $failover --cluster prod --token-file acme.key > tenant
         $failover --user 'jane: #1' > certificate
         $failover -- sh plugin $QUILTD_TOKEN_FILE > login
         quiltd kubeconfig -- sh plugin $QUILTD_TOKEN_FILE > direct",
    )
    .await?;

    let server = user.server("config").await?;
    let whoami = ["config", "tenant", "certificate", "login", "direct"]
        .map(|file| format!("kubectl --kubeconfig {file} auth whoami"));
    let printed = futures::future::try_join_all(whoami.iter().map(|line| user.run(line))).await?;
    ensure!(printed[2].contains("jane: #1"), "{printed:?}");
    ensure!(printed[0] == printed[3], "{printed:?}");
    ensure!(printed[0] != printed[1], "{printed:?}");
    user.run("kubectl --server $QUILTD_ADDRESS get namespaces").await?;

    let mut watch = user.start("kubectl get configmaps --watch -o name")?;
    let mut events = BufReader::new(watch.stdout.take().context("it is piped")?).lines();
    timeout(LIMIT, events.next_line()).await??;
    ensure!(proxy_environment(server)?.is_empty(), "the proxy has an environment");

    // Let more than the proxy's idle timeout pass, by waiting for a 3 s watch that bypasses the proxy. The watch of
    // kubectl must stay open meanwhile.
    cluster.admin(1)?.get("/api/v1/secrets?watch=1&timeoutSeconds=3").await?;
    user.run("kubectl --kubeconfig direct create configmap late").await?;
    while timeout(LIMIT, events.next_line()).await??.context("the watch has ended")? != "configmap/late" {}

    let other = format!(
        "quiltd kubeconfig --failover --address ${{QUILTD_ADDRESS/127.0.0.1/localhost}} --listen {server} > other; kubectl --kubeconfig other get pods || true"
    );
    user.expect(&other, &format!("{server} is in use by the proxy of another kubeconfig")).await?;

    drop(watch);
    let taken = until("the end of the proxy", || async { Ok(TcpListener::bind(server)?) }).await?;
    let closer =
        std::thread::spawn(move || taken.incoming().flatten().find(|stream| stream.peek(&mut [0]).ok() == Some(0)));
    user.expect("kubectl get --raw /version || true", "is in use by another program\nhint: change the port").await?;

    user.run("quiltd kubeconfig --failover --idle-timeout 2s > config; kubectl get namespaces").await?;
    drop(TcpStream::connect(server)?);
    ensure!(closer.join().is_ok());

    cluster.passed();
    Ok(())
}

/// Two Jobs finish after the backup, and one of them is deleted. After the restore both are complete, and neither has
/// run again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn agents_report_anew_after_a_restore() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 1, agents: 1 }).await?;
    let user = User::of_first_replica(&cluster)?;
    user.run(
        r#"quiltd kubeconfig > config
        for job in kept deleted; do
          kubectl create job $job --image none -- sh -c "echo $job >> $HOME/runs; until [ -e $HOME/end ]; do sleep 0.1; done"
        done
        kubectl wait job --all --for 'jsonpath={.status.ready}=1' --timeout=90s
        quiltd operator snapshot save backup
        touch end
        kubectl wait job --all --for condition=Complete --timeout=90s
        kubectl delete job deleted --cascade=foreground"#,
    )
    .await?;

    cluster.kill(1).await?;
    let dir = cluster.flag(1, "data-dir")?;
    let members = cluster.flag(1, "initial-cluster")?;
    let place = format!("--id 1 --data-dir={dir} --initial-cluster={members}");
    user.run(&format!("quiltd operator snapshot restore backup --yes {place}")).await?;
    cluster.recover(&[1]).await?;

    user.run("kubectl wait job/kept job/deleted --for condition=Complete --timeout=90s").await?;
    let runs = user.run("sort runs").await?;
    ensure!(runs == "deleted\nkept", "{runs}");

    cluster.passed();
    Ok(())
}
