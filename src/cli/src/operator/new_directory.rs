//! Writes the files that a replica needs beside its data when a backup is restored: certificates and keys for an empty
//! directory, and `server.env`, the file with the replica's settings.

use std::net::SocketAddr;
use std::path::Path;

use quilt_host::exit::{Failure, Hinted};
use quilt_host::identity::Membership;
use quilt_host::identity::names::{self, Wanted};
use quilt_host::identity::owner::Owner;
use quilt_host::identity::root_key::KeyFile;
use quilt_host::tls::authority::Authority;
use quilt_host::tls::files::{self, ReplicaFiles};
use quilt_host::{identity, machine};
use quilt_kube_api::control_plane::Authorities;
use quilt_proto::ReplicaId;
use quilt_storage::RestoreMark;

use super::backup::{Backup, Contents};
use crate::init::UNIT;
use crate::server::{LISTEN, PEER_LISTEN, reachable};

/// The variables of `server.env` that belong to a former replica, and are dropped when the directory gets a new
/// replica.
const OF_FORMER_REPLICA: [&str; 4] =
    ["QUILTD_ID", "QUILTD_INITIAL_CLUSTER", "QUILTD_JOIN", "QUILTD_REPLICA_TOKEN_FILE"];

/// What a replica has from its first start on.
const DATA_OF_REPLICA: [&str; 3] = ["identity", "log", "state"];

/// The flags of `quiltd server` that say where the restored replica is. They are written to its `server.env`.
#[derive(Debug, Default, clap::Args)]
pub(super) struct Addresses {
    /// Address to serve the API on; 0.0.0.0:6443 by default.
    #[arg(long, env = "QUILTD_LISTEN", value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// Address at which pods reach this replica's API; detected by default.
    #[arg(long, env = "QUILTD_ADVERTISE", value_name = "IP:PORT", value_parser = reachable)]
    advertise: Option<SocketAddr>,
    /// Address to listen on for other replicas; 0.0.0.0:7443 by default.
    #[arg(long, env = "QUILTD_PEER_LISTEN", value_name = "IP:PORT")]
    peer_listen: Option<SocketAddr>,
    /// Address at which other replicas reach this one; by default --peer-listen, or this host's address.
    #[arg(long, env = "QUILTD_PEER_ADVERTISE", value_parser = machine::parse_peer_address, value_name = "HOST:PORT")]
    pub(super) peer_advertise: Option<String>,
    /// Additional name or IP address for this replica's certificate; repeatable.
    #[arg(long, env = "QUILTD_NAME", value_delimiter = ',', value_parser = names::parse, value_name = "HOST")]
    name: Vec<String>,
}

impl Addresses {
    /// Returns the address at which other replicas reach this one, from the flags or else from this host's address.
    pub(super) fn peer(&self) -> String {
        self.peer_advertise.clone().unwrap_or_else(|| machine::peer_address(self.peer_listen.unwrap_or(PEER_LISTEN)))
    }

    /// The names that the flags ask for in the certificate of a replica with this peer address.
    pub(super) fn names(&self, peer: &str) -> Vec<String> {
        names::configured(self.listen.unwrap_or(LISTEN), self.advertise, peer, &self.name)
    }

    /// Sets the variables of the given flags in `server.env`, and keeps its other lines. `new` is the replica's ID if
    /// the directory was empty.
    pub(super) fn write_environment(&self, data_dir: &Path, new: Option<ReplicaId>) -> anyhow::Result<()> {
        let text = |address: Option<SocketAddr>| address.map(|address| address.to_string());
        let variables = [
            ("QUILTD_ID", new.map(|id| id.to_string())),
            ("QUILTD_LISTEN", text(self.listen)),
            ("QUILTD_ADVERTISE", text(self.advertise)),
            ("QUILTD_PEER_LISTEN", text(self.peer_listen)),
            ("QUILTD_PEER_ADVERTISE", self.peer_advertise.clone()),
        ];
        let given: Vec<_> = variables.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
        if given.is_empty() {
            return Ok(());
        }

        let file = ReplicaFiles::new(data_dir).environment();
        let before = if file.exists() { files::read(&file)? } else { files::ENVIRONMENT_HEADING.to_owned() };
        let is_replaced = |line: &str| {
            let variable = line.split_once('=').map_or("", |(variable, _)| variable.trim());
            given.iter().any(|(name, _)| *name == variable) || (new.is_some() && OF_FORMER_REPLICA.contains(&variable))
        };

        let kept = before.lines().filter(|line| !is_replaced(line)).map(|line| format!("{line}\n"));
        let after: String = kept.chain(given.iter().map(|(name, value)| format!("{name}={value}\n"))).collect();
        files::write_public(&file, after.as_bytes())
    }
}

/// Marks a directory in which a start would create a control plane: an empty one, or one with only the keys of a replica.
pub(super) fn mark_unless_used(data_dir: &Path) -> anyhow::Result<Option<RestoreMark>> {
    let is_unused = !DATA_OF_REPLICA.iter().any(|name| data_dir.join(name).exists())
        && !quilt_storage::has_pending_restore(data_dir)
        && Owner::read(data_dir, false).is_ok();
    Ok(is_unused.then(|| RestoreMark::set(data_dir)).transpose()?)
}

/// Refuses a directory that has the data or the keys of a replica. Other files may be there, such as the backup, or a
/// `root.key` with the same root key (the control plane's encryption key) as `key`.
pub(super) fn require_free(data_dir: &Path, key: &KeyFile) -> anyhow::Result<()> {
    let has_other_key = || {
        let path = ReplicaFiles::new(data_dir).root_key();
        let present = || KeyFile::parse(&path, &files::read(&path)?);
        path.exists() && !present().is_ok_and(|present| present.fingerprint() == key.fingerprint())
    };

    let part = DATA_OF_REPLICA.into_iter().chain(["bootstrap.json", "tls"]).find(|name| data_dir.join(name).exists());
    if let Some(name) = part.or_else(|| has_other_key().then_some("root.key")) {
        let dir = data_dir.display();
        return Err(Failure::Refused(format!("directory '{dir}' is not empty: it has {name}"))).hint(
            "stop its replica and move its files aside, or choose another with --data-dir; to restore that replica in \
             place, add --initial-cluster",
        );
    }

    Owner::read(data_dir, false).map(drop)
}

/// Returns the CAs and the digest of the admin key (the operator's API key), which a new replica needs. Fails if the
/// backup lacks either.
pub(super) fn require_keys<'a>(backup: &Backup, contents: &'a Contents) -> anyhow::Result<(&'a Authorities, &'a str)> {
    let lacks = if contents.authorities.is_none() { "the keys of the CAs" } else { "an admin key" };
    let error =
        format!("'{}' lacks {lacks}, so no replica can be made from it and the root key", backup.path.display());
    let keys = contents.authorities.as_ref().zip(contents.admin_key_sha256.as_deref());
    keys.ok_or(Failure::Refused(error)).hint(
        "put tls/, root.key and bootstrap.json of one of its replicas into the data directory, and restore with \
         --initial-cluster N=HOST:PORT instead of --root-key",
    )
}

/// Writes the keys, the certificates and the unit that a restored replica needs beside its data.
pub(super) fn write(
    data_dir: &Path,
    backup: &Backup,
    contents: &Contents,
    key: &KeyFile,
    addresses: &Addresses,
    membership: Membership,
) -> anyhow::Result<()> {
    let (authorities, admin_key_sha256) = require_keys(backup, contents)?;
    let paths = ReplicaFiles::new(data_dir);
    let id = ReplicaId(membership.replica);

    let own = machine::names(addresses.listen.unwrap_or(LISTEN), None, &addresses.names(&membership.address));
    let (all, shared) =
        Wanted { api_addresses: None, own, shared: Some(contents.shared_names.clone()) }.after(&[], &[].into());

    let serving = authorities.serving.clone();
    let peer = authorities.peer.clone();
    files::write_public(&paths.serving_ca(), serving.certificate.as_bytes())?;
    files::write_public(&paths.peer_ca(), peer.certificate.as_bytes())?;
    identity::issue(&paths, id, &Authority::from_pair(serving), &Authority::from_pair(peer), &Vec::from_iter(all))?;
    names::note_shared(&paths, &shared)?;

    files::write_private(&paths.root_key(), key.text().as_bytes())?;
    files::write_public(&data_dir.join("quiltd.service"), UNIT.as_bytes())?;
    identity::write_joined(&paths, &backup.manifest.cluster, admin_key_sha256, membership)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_settings_in_the_environment_are_kept() {
        let dir = std::env::temp_dir().join(format!("quiltd-environment-{}", uuid::Uuid::new_v4()));
        let file = ReplicaFiles::new(&dir).environment();
        let before = b"# mine\r\nQUILTD_JOIN=https://a\r\nQUILTD_LISTEN=10.0.0.1:1\r\nQUILTD_LOG_KEEP=1GiB";
        files::write_public(&file, before).expect("writes");
        let addresses = Addresses { listen: "10.0.0.7:6443".parse().ok(), ..Addresses::default() };

        addresses.write_environment(&dir, Some(ReplicaId(4))).expect("writes");

        let after = files::read(&file).expect("reads");
        assert_eq!(after, "# mine\nQUILTD_LOG_KEEP=1GiB\nQUILTD_ID=4\nQUILTD_LISTEN=10.0.0.7:6443\n");
        std::fs::remove_dir_all(dir).expect("removed");
    }

    #[test]
    fn a_start_is_refused_while_a_backup_is_read() -> anyhow::Result<()> {
        let data_dir = std::env::temp_dir().join(format!("quiltd-marked-{}", uuid::Uuid::new_v4()));

        let mark = mark_unless_used(&data_dir)?;
        assert!(identity::owner::settle_restore(&data_dir).is_err());

        drop(mark);
        assert!(!data_dir.exists(), "a restore that is refused leaves nothing");
        Ok(())
    }

    #[test]
    fn a_directory_with_only_keys_is_marked_too() -> anyhow::Result<()> {
        let data_dir = std::env::temp_dir().join(format!("quiltd-marked-{}", uuid::Uuid::new_v4()));
        files::private_dir(&data_dir)?;
        let paths = ReplicaFiles::new(&data_dir);
        identity::create(&paths, ReplicaId(1), &["localhost".to_owned()])?;

        let mark = mark_unless_used(&data_dir)?;
        assert!(identity::owner::settle_restore(&data_dir).is_err());

        drop(mark);
        identity::owner::settle_restore(&data_dir)?;
        Ok(std::fs::remove_dir_all(data_dir)?)
    }
}
