//! [`Etcd`]: a cluster of etcd processes with TLS for clients and members, set up as in etcd's documentation. All
//! settings but [`FLAGS`] are etcd's defaults.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer};

use super::client::{Dial, Side};
use crate::client::generate_key;
use crate::cluster::free_address;
use crate::process::Process;

/// Differences from etcd's defaults: space for a long run, compaction of revisions older than ten minutes, and fewer
/// log messages.
pub const FLAGS: [&str; 4] = [
    "--quota-backend-bytes=8589934592",
    "--auto-compaction-mode=periodic",
    "--auto-compaction-retention=10m",
    "--log-level=error",
];

const MEMBERS: usize = 3;

/// A running cluster. Dropping it ends its processes.
#[derive(Debug)]
pub struct Etcd {
    pub(crate) dial: Dial,
    pub(crate) members: Vec<Process>,
}

/// The address at which a member listens for its peers, and the address that they dial.
pub(crate) struct PeerAddress {
    pub(crate) listen: String,
    pub(crate) advertise: String,
}

impl Etcd {
    /// Starts three members that dial each other directly.
    pub fn start(program: &Path, directory: &Path) -> Result<Self> {
        let choose = |_| free_address(1).map(|listen| PeerAddress { advertise: listen.clone(), listen });
        Self::start_at(program, directory, &(0..MEMBERS).map(choose).collect::<Result<Vec<_>>>()?)
    }

    pub(crate) fn start_at(program: &Path, directory: &Path, peers: &[PeerAddress]) -> Result<Self> {
        fs::create_dir_all(directory)?;
        let ca_pem = create_certificates(directory)?;
        let servers = peers.iter().map(|_| free_address(1)).collect::<Result<Vec<_>>>()?;
        let initial_cluster: Vec<String> =
            peers.iter().enumerate().map(|(n, peer)| format!("m{n}=https://{}", peer.advertise)).collect();
        let file = |name: &str| directory.join(name).display().to_string();

        let mut members = Vec::new();
        for (n, (client, peer)) in servers.iter().zip(peers).enumerate() {
            let mut arguments = vec![
                format!("--name=m{n}"),
                format!("--data-dir={}", file(&format!("m{n}"))),
                format!("--listen-client-urls=https://{client}"),
                format!("--advertise-client-urls=https://{client}"),
                format!("--listen-peer-urls=https://{}", peer.listen),
                format!("--initial-advertise-peer-urls=https://{}", peer.advertise),
                format!("--initial-cluster={}", initial_cluster.join(",")),
                "--initial-cluster-state=new".to_owned(),
                format!("--cert-file={}", file("member.crt")),
                format!("--key-file={}", file("member.key")),
                format!("--peer-cert-file={}", file("member.crt")),
                format!("--peer-key-file={}", file("member.key")),
                format!("--peer-trusted-ca-file={}", file("ca.crt")),
                "--peer-client-cert-auth".to_owned(),
            ];
            arguments.extend(FLAGS.map(str::to_owned));

            let mut member = Process::new(program.to_owned(), arguments, directory.join(format!("m{n}.log")));
            member.start()?;
            members.push(member);
        }

        Ok(Self { dial: Dial { side: Side::Etcd, servers, ca_pem, token: None }, members })
    }
}

/// Creates a CA and one certificate for all members, which have the same address. Returns the CA certificate (PEM).
fn create_certificates(directory: &Path) -> Result<String> {
    let ca_key = generate_key()?;
    let mut ca = CertificateParams::default();
    ca.distinguished_name.push(DnType::CommonName, "etcd");
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca_pem = ca.self_signed(&ca_key)?.pem();
    let issuer = Issuer::new(ca, ca_key);

    let key = generate_key()?;
    let mut leaf = CertificateParams::new(["localhost".to_owned(), "127.0.0.1".to_owned()])?;
    leaf.distinguished_name.push(DnType::CommonName, "member");
    leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let leaf = leaf.signed_by(&key, &issuer)?;

    fs::write(directory.join("ca.crt"), &ca_pem)?;
    fs::write(directory.join("member.crt"), leaf.pem())?;
    fs::write(directory.join("member.key"), key.serialize_pem())?;
    Ok(ca_pem)
}

pub fn version(program: &Path) -> Result<String> {
    let output = Command::new(program).arg("--version").output();
    let output = output.with_context(|| format!("{} does not run", program.display()))?;
    ensure!(output.status.success(), "{} does not run", program.display());
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().next().unwrap_or_default().trim_start_matches("etcd Version: ").to_owned())
}
