//! [`Standalone`]: a replica that a test starts with flags of its own, as an operator does.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;

use anyhow::{Result, ensure};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, getsockname, socket_with, sockopt};

use super::Cluster;
use crate::binary;
use crate::cli::Cli;
use crate::client::{Client, Credential};
use crate::process::Process;
use crate::wait::{LIMIT, until};

/// A single `quiltd server`. Dropping this value kills it.
#[derive(Debug)]
pub struct Standalone {
    pub process: Process,
    pub data_dir: PathBuf,
    /// The address of the API, as `IP:PORT`.
    pub listen: String,
    /// The address for other replicas, as `IP:PORT`.
    pub peer: String,
}

/// Reserves a port on `127.0.0.HOST` for this test, and returns `IP:PORT`. A socket that is bound but does not listen
/// keeps the port until the process ends.
pub fn free_address(host: u8) -> Result<String> {
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    bind(&socket, &SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, host), 0))?;

    let address = SocketAddrV4::try_from(getsockname(&socket)?)?;
    std::mem::forget(socket);
    Ok(address.to_string())
}

impl Standalone {
    /// Starts a replica on free ports.
    pub fn start(data_dir: PathBuf, flags: &[&str]) -> Result<Self> {
        Self::start_at(data_dir, &free_address(1)?, &free_address(1)?, flags)
    }

    pub fn start_at(data_dir: PathBuf, listen: &str, peer: &str, flags: &[&str]) -> Result<Self> {
        let own = ["server", "--data-dir", &data_dir.display().to_string(), "--listen", listen, "--peer-listen", peer];
        let arguments = own.iter().chain(flags).map(ToString::to_string).collect();
        let mut process = Process::new(binary::quiltd()?, arguments, data_dir.with_extension("log"));
        process.start()?;
        Ok(Self { process, data_dir, listen: listen.to_owned(), peer: peer.to_owned() })
    }

    /// Starts a new replica that joins `cluster` through replica 1.
    pub fn join(cluster: &Cluster, name: &str, token_file: &str) -> Result<Self> {
        Self::start(cluster.directory().join(name), &["--join", &cluster.replica(1)?.api, "--token-file", token_file])
    }

    /// Uses the command line to create a token with which `uses` replicas can join. Returns the path of the token's
    /// file.
    pub async fn create_token(cluster: &Cluster, uses: u16) -> Result<String> {
        let file = cluster.directory().join("replica.token").display().to_string();
        let flag = if uses == 1 { String::new() } else { format!("--uses {uses}") };
        std::fs::write(&file, Cli::of(cluster, 1)?.run(&format!("token create {flag}")).await?)?;
        Ok(file)
    }

    /// Kills the replica if it runs, and starts it at the same addresses with other flags.
    pub fn restart(self, flags: &[&str]) -> Result<Self> {
        drop(self.process);
        Self::start_at(self.data_dir, &self.listen, &self.peer, flags)
    }

    /// Returns a client of this replica that uses the admin key of `cluster`.
    pub fn admin(&self, cluster: &Cluster) -> Result<Client> {
        let key = cluster.manifest().admin_token.clone();
        Client::new(&format!("https://{}", self.listen), cluster.ca_pem(), Credential::Bearer(key))
    }

    /// Waits until the replica is ready and presents a certificate of the CA in its own directory.
    pub async fn wait_ready(&self) -> Result<()> {
        until("the replica is ready", || async {
            let ca = std::fs::read_to_string(self.data_dir.join("tls/ca.crt"))?;
            let client = Client::new(&format!("https://{}", self.listen), &ca, Credential::None)?;
            client.get("/readyz").await?.expect(200).map(drop)
        })
        .await
    }

    /// Waits until the replica has ended by itself with this exit code, and returns its log.
    pub async fn expect_exit(&mut self, code: i32) -> Result<String> {
        let status = self.process.wait_for_exit(LIMIT).await?.status;
        let output = self.process.output()?;
        ensure!(status.code() == Some(code), "{status} instead of {code}: {output}");
        Ok(output)
    }
}
