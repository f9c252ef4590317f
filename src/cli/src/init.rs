//! `quiltd init`: keys and certificates for the first replicas of a control plane on several hosts.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use anyhow::Context;
use quilt_host::exit::{Failure, Hinted};
use quilt_host::identity::names::{self, host_of as host};
use quilt_host::tls::authority::Authority;
use quilt_host::tls::files::{self, ReplicaFiles};
use quilt_host::{identity, output, secret};
use quilt_proto::ReplicaId;

use crate::client::API_PORT;
use crate::kubeconfig::text::{self, Credential};
use crate::server::member;
use crate::server::ranges::{RangeFlags, warn_of_small_range};

/// The systemd unit that runs a replica, configured by the `server.env` in its data directory.
pub(super) const UNIT: &str = include_str!("../../quiltd/systemd/init.service");

/// Create keys and certificates for the first replicas of a control plane.
///
/// Writes a data directory for each replica, to be copied to its host as it is, and for the administrator `ca.crt`,
/// `admin.key`, `admin.kubeconfig`, `root.key` and the systemd unit `quiltd.service`. Starts nothing and contacts no
/// other host. A single replica and `quiltd dev` do not need this command.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd init --initial-cluster 1=10.0.0.1:7443,2=10.0.0.2:7443,3=10.0.0.3:7443 --out cp\n  quiltd init --initial-cluster 1=cp-1:7443,2=cp-2:7443,3=cp-3:7443 --name api.example.org --out cp"
)]
pub(crate) struct Init {
    /// The first replicas and their peer addresses, as for `quiltd server`.
    #[arg(long, required = true, value_delimiter = ',', value_parser = member, value_name = "N=HOST:PORT")]
    initial_cluster: Vec<(ReplicaId, String)>,
    /// Additional name or IP address for the certificates of all replicas, also of later ones; repeatable. Each
    /// certificate also has its replica's host from --initial-cluster.
    #[arg(long, value_delimiter = ',', value_parser = names::parse, value_name = "HOST")]
    name: Vec<String>,
    /// New directory to write to.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    #[command(flatten)]
    ranges: RangeFlags,
}

impl Init {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        self.check()?;
        warn_of_small_range(self.ranges.read()?);

        let path = |name: &str| self.out.join(name);
        files::private_dir(&self.out)?;
        let serving = Authority::create("quiltd serving CA")?;
        let peer = Authority::create("quiltd peer CA")?;
        files::write_pair(&(path("pki/ca.crt"), path("pki/ca.key")), serving.pair())?;
        files::write_pair(&(path("pki/peer-ca.crt"), path("pki/peer-ca.key")), peer.pair())?;

        let control_plane = uuid::Uuid::new_v4().to_string();
        let admin_key = secret::credential("qa_")?;
        let root_key = hex::encode(secret::random()?);
        let members = self.initial_cluster.iter().map(|(id, address)| (id.0, address.clone())).collect();

        for (id, address) in &self.initial_cluster {
            let paths = ReplicaFiles::new(&path(&format!("replica-{id}")));
            let mut all = self.name.clone();
            all.push(host(address).to_owned());
            identity::issue(&paths, *id, &serving, &peer, &all)?;
            names::note_shared(&paths, &self.name.iter().cloned().collect())?;
            identity::write_authorities(&paths, &serving, &peer)?;
            files::write_private(&paths.root_key(), root_key.as_bytes())?;
            files::write_public(&paths.environment(), self.environment(*id, address).as_bytes())?;
            identity::write_bootstrap(&paths, &control_plane, &admin_key, None, &members)?;
        }

        files::write_public(&path("quiltd.service"), UNIT.as_bytes())?;
        files::write_public(&path("ca.crt"), serving.pair().certificate.as_bytes())?;
        files::write_private(&path("root.key"), root_key.as_bytes())?;
        files::write_private(&path("admin.key"), admin_key.as_bytes())?;
        let contexts: Vec<(String, String)> = self.initial_cluster.iter().map(context).collect();
        let kubeconfig = text::render(&contexts, &serving.pair().certificate, &Credential::Token(&admin_key));
        files::write_private(&path("admin.kubeconfig"), kubeconfig.as_bytes())?;

        self.print_next_steps();
        Ok(())
    }

    fn check(&self) -> anyhow::Result<()> {
        let mut ids: Vec<ReplicaId> = self.initial_cluster.iter().map(|(id, _)| *id).collect();
        ids.sort_unstable();
        if let Some(pair) = ids.windows(2).find(|pair| pair.first() == pair.last()) {
            let id = pair.first().copied().context("a pair has a first")?;
            return Err(Failure::Usage(format!("--initial-cluster names replica {id} twice")).into());
        }

        // Never overwrite keys that replicas may be using.
        if self.out.exists() && std::fs::read_dir(&self.out).is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(Failure::Refused(format!("directory '{}' is not empty", self.out.display())))
                .hint("choose a new directory with --out DIR");
        }
        Ok(())
    }

    /// The flags of a replica as environment variables, for systemd. A replica known by an IP address listens on it;
    /// one known by a name, which may resolve to any address of the host, listens on all of them.
    fn environment(&self, id: ReplicaId, address: &str) -> String {
        let port = address.rsplit_once(':').map_or("7443", |(_, port)| port);
        let host = host(address).parse::<IpAddr>().unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        let listen = |port: &str| if host.is_ipv6() { format!("[{host}]:{port}") } else { format!("{host}:{port}") };

        format!(
            "{}QUILTD_ID={id}\nQUILTD_LISTEN={}\nQUILTD_PEER_LISTEN={}\nQUILTD_INITIAL_CLUSTER={}\n{}",
            files::ENVIRONMENT_HEADING,
            listen(&API_PORT.to_string()),
            listen(port),
            self.members(),
            self.ranges.format_variables()
        )
    }

    fn members(&self) -> String {
        let members: Vec<String> = self.initial_cluster.iter().map(|(id, address)| format!("{id}={address}")).collect();
        members.join(",")
    }

    fn print_next_steps(&self) {
        output::line(&format!(
            "Wrote to {}: the data directories of {} replicas, ca.crt, admin.key, admin.kubeconfig, root.key and quiltd.service.\n\
             Keep root.key and admin.key in a safe place: a backup is useless without them.\n\n\
             On the host of replica N, copy the contents of replica-N to /var/lib/quiltd (mode 700), then start quiltd.service or run\n  \
             {}quiltd server --id N --initial-cluster {}",
            self.out.display(),
            self.initial_cluster.len(),
            self.ranges.format_variables().replace('\n', " "),
            self.members()
        ));
    }
}

fn context((id, address): &(ReplicaId, String)) -> (String, String) {
    let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
    (format!("replica-{id}"), format!("https://{host}:{API_PORT}"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use x509_parser::extensions::GeneralName;

    use super::*;

    fn init(out: PathBuf, members: &[(u64, &str)]) -> Init {
        let initial_cluster = members.iter().map(|(id, address)| (ReplicaId(*id), (*address).to_owned())).collect();
        Init { ranges: RangeFlags::default(), initial_cluster, name: vec!["api.example.org".into()], out }
    }

    /// Every replica gets a directory it can start from, with its own host in its certificate, and private keys that
    /// only the owner can read.
    #[test]
    fn writes_a_data_directory_for_each_replica() {
        let dir = std::env::temp_dir().join(format!("quiltd-init-{}", uuid::Uuid::new_v4()));
        init(dir.clone(), &[(1, "10.0.0.1:7443"), (2, "[fd00::2]:7443"), (3, "cp-3:7443")]).run().expect("makes");

        for (id, own) in [(1, "10.0.0.1"), (2, "fd00::2"), (3, "cp-3")] {
            let paths = ReplicaFiles::new(&dir.join(format!("replica-{id}")));
            assert!(paths.bootstrap().exists());
            assert!(paths.root_key().exists());
            assert!(paths.peer_ca().exists());
            let (certificate, key) = paths.serving();
            assert_eq!(std::fs::metadata(key).expect("a key").permissions().mode() & 0o777, 0o600);
            let text = std::fs::read(certificate).expect("a certificate");
            let (_, pem) = x509_parser::pem::parse_x509_pem(&text).expect("pem");
            let certificate = pem.parse_x509().expect("x509");
            let names = certificate.subject_alternative_name().expect("readable").expect("there");
            let named = |wanted: &str| {
                let address = wanted.parse::<IpAddr>().ok().map(|address| match address {
                    IpAddr::V4(address) => address.octets().to_vec(),
                    IpAddr::V6(address) => address.octets().to_vec(),
                });
                names.value.general_names.iter().any(|name| match name {
                    GeneralName::DNSName(name) => *name == wanted,
                    GeneralName::IPAddress(bytes) => address.as_deref() == Some(*bytes),
                    _ => false,
                })
            };
            assert!(named(own), "{own}: {names:?}");
            assert!(named("api.example.org"), "{own}: {names:?}");
            assert!(named("127.0.0.1"), "{own}: {names:?}");
        }

        // The shared names (those of `--name`) are also found without the file that lists them, which earlier releases
        // of quiltd did not write.
        let paths = ReplicaFiles::new(&dir.join("replica-2"));
        let shared = || Vec::from_iter(names::shared_in(&paths).expect("readable"));
        assert_eq!(shared(), ["api.example.org"]);
        std::fs::remove_file(paths.shared_names()).expect("removes");
        assert_eq!(shared(), ["api.example.org"]);

        let flags = |id: u64| std::fs::read_to_string(dir.join(format!("replica-{id}/server.env"))).expect("flags");
        assert!(flags(1).contains("QUILTD_ID=1\nQUILTD_LISTEN=10.0.0.1:6443\nQUILTD_PEER_LISTEN=10.0.0.1:7443\n"));
        assert!(flags(2).contains("QUILTD_LISTEN=[fd00::2]:6443\n"), "{}", flags(2));
        assert!(flags(3).contains("QUILTD_PEER_LISTEN=0.0.0.0:7443\n"), "{}", flags(3));

        let again = init(dir.clone(), &[(1, "a:1")]).run().expect_err("keys are not overwritten");
        assert!(format!("{again}").contains("is not empty"), "{again}");
        std::fs::remove_dir_all(dir).expect("removes");
    }

    #[test]
    fn the_systemd_unit_runs_a_valid_command() {
        use clap::Parser;
        let setting = |name: &str| UNIT.lines().find_map(|line| line.strip_prefix(name)).expect("set");
        assert_eq!(setting("EnvironmentFile="), "/var/lib/quiltd/server.env");
        assert!(crate::Cli::try_parse_from(setting("ExecStart=").split(' ')).is_ok());
    }

    /// Two hosts must not get the same identity.
    #[test]
    fn a_repeated_replica_id_is_refused() {
        let error = init("/nowhere".into(), &[(1, "a:1"), (2, "b:1"), (1, "c:1")]).run().expect_err("refused");
        assert_eq!(error.to_string(), "--initial-cluster names replica 1 twice");
    }
}
