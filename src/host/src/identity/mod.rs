//! Creates and loads the certificates and keys in a replica's data directory ([`ReplicaIdentity`]).
//!
//! A replica has two certificates, each from its own certificate authority (CA): the *serving* certificate for clients
//! of the API, and the *peer* certificate for other replicas. The *root key* encrypts sensitive data.

pub mod api_addresses;
pub mod first_start;
pub mod names;
pub mod owner;
pub mod renewal;
pub mod root_key;
pub mod rotation;
pub mod stand_in;
pub mod token;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use quilt_kube_api::control_plane::{Authorities, PemPair};
use quilt_proto::ReplicaId;
use quilt_tls::Acceptor;
use rustls::server::ResolvesServerCert;
use serde::{Deserialize, Serialize};

use self::first_start::FirstObjects;
use self::names::Wanted;
use self::renewal::Source;
use self::root_key::KeyFile;
use crate::exit::{Failure, Hinted};
use crate::http::{certificates, private_key};
use crate::tls::any_client::AnyClient;
use crate::tls::authority::{Authority, Subject};
use crate::tls::files::{self, ReplicaFiles};
use crate::tls::live::LiveCertificate;
use crate::tls::validity;
use crate::{output, secret};

pub struct ReplicaIdentity {
    /// ID of the control plane.
    pub control_plane: String,
    pub root_key: KeyFile,
    pub first_objects: FirstObjects,
    serving: PemPair,
    peer: PemPair,
    peer_ca: String,
}

/// The file `bootstrap.json`. It identifies the control plane, and has the hashes of its first admin key and API key,
/// but never the keys themselves.
#[derive(Default, Serialize, Deserialize)]
pub struct Bootstrap {
    control_plane: String,
    admin_key_sha256: String,
    api_key_sha256: Option<String>,
    /// Set for a replica that has joined, or was restored into an empty directory: it never bootstraps a control plane.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    joined: Option<Membership>,
    /// The first replicas and their peer addresses, if the file was written by `quiltd init`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    initial_cluster: BTreeMap<u64, String>,
    /// Whether the replica has created the root key itself, in which case the operator has no copy of it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_created_root_key: bool,
}

/// The ID and the peer address with which a replica has joined.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Membership {
    pub replica: u64,
    pub address: String,
    /// Whether a restore from a backup has guessed the address. While such a replica is the only one, its address
    /// follows `--peer-listen`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_provisional: bool,
}

/// Reads `bootstrap.json`.
pub fn bootstrap(file: &Path) -> anyhow::Result<Bootstrap> {
    serde_json::from_str(&files::read_private(file)?).with_context(|| format!("'{}' is invalid", file.display()))
}

/// Reads the identity for a start of the replica.
///
/// If the keys of the CAs are in the directory, certificates are renewed first if they are due, or lack one of
/// `own_names`, the DNS names and IP addresses from the replica's flags.
pub fn load(data_dir: &Path, id: ReplicaId, own_names: Vec<String>) -> anyhow::Result<ReplicaIdentity> {
    let paths = ReplicaFiles::new(data_dir);
    root_key::check_identity(data_dir)?;
    let wanted = Wanted { own: own_names, ..Wanted::default() };

    // A failed renewal, as in a read-only directory, is only logged. It must not prevent the start, because the current
    // certificates may still be valid for a long time.
    if let Some(authorities) = authorities(&paths)? {
        let renewed = renewal::renew(&paths, id, (0, &wanted), validity::now(), Some((&authorities, Source::Local)));
        if let Err(error) = renewed {
            tracing::error!("cannot renew the certificates of this replica: {error:#}");
        }
    }

    read(data_dir)
}

/// Reads the identity without changing any file.
pub fn read(data_dir: &Path) -> anyhow::Result<ReplicaIdentity> {
    let paths = ReplicaFiles::new(data_dir);
    let bootstrap = bootstrap(&paths.bootstrap())?;
    Ok(ReplicaIdentity {
        control_plane: bootstrap.control_plane,
        root_key: KeyFile::read(data_dir)?,
        first_objects: FirstObjects {
            admin_key_sha256: bootstrap.admin_key_sha256,
            api_key_sha256: bootstrap.api_key_sha256,
            serving_ca_pem: files::read(&paths.serving_ca())?,
            authorities: authorities(&paths)?,
            ranges: first_start::Ranges::default(),
        },
        serving: files::read_pair(&paths.serving())?,
        peer: files::read_pair(&paths.peer())?,
        peer_ca: files::read(&paths.peer_ca())?,
    })
}

/// Reads the certificate authorities, if their keys are in this directory.
pub fn authorities(paths: &ReplicaFiles) -> anyhow::Result<Option<Authorities>> {
    let pair = |files: (PathBuf, PathBuf)| {
        let (_, key) = &files;
        if key.exists() { files::read_pair(&files).map(Some) } else { Ok(None) }
    };
    let serving = pair((paths.serving_ca(), paths.serving_ca_key()))?;
    let peer = pair((paths.peer_ca(), paths.peer_ca_key()))?;
    Ok(serving.zip(peer).map(|(serving, peer)| Authorities { serving, peer }))
}

/// Creates the CAs, certificates and keys of a new control plane, at the first start of its single replica.
pub fn create(paths: &ReplicaFiles, id: ReplicaId, names: &[String]) -> anyhow::Result<()> {
    // An interrupted first start has written the keys of the CAs before its root key. Any other root key was put there
    // for a restore or by a join, and may be the only copy.
    if paths.root_key().exists() && !paths.peer_ca_key().exists() {
        let error = format!("a new control plane would replace '{}'", paths.root_key().display());
        return Err(Failure::Refused(error))
            .hint("repeat the restore or the join that this key is for; for a new control plane, move the file away");
    }

    let serving_ca = Authority::create("quiltd serving CA")?;
    let peer_ca = Authority::create("quiltd peer CA")?;
    write_authorities(paths, &serving_ca, &peer_ca)?;

    let admin_key = secret::credential("qa_")?;
    issue(paths, id, &serving_ca, &peer_ca, names)?;
    files::write_private(&paths.root_key(), hex::encode(secret::random()?).as_bytes())?;
    files::write_private(&paths.new_admin_key(), admin_key.as_bytes())?;

    let bootstrap = Bootstrap {
        control_plane: uuid::Uuid::new_v4().to_string(),
        admin_key_sha256: secret::sha256_hex(&admin_key),
        has_created_root_key: true,
        ..Bootstrap::default()
    };
    files::write_private(&paths.bootstrap(), &serde_json::to_vec_pretty(&bootstrap)?)
}

/// Prints the path of the admin key that this replica has created. The key itself is not printed, because it would end
/// up in a log.
fn show_key_files(data_dir: &Path) {
    let paths = ReplicaFiles::new(data_dir);
    if paths.new_admin_key().exists() {
        output::line(&format!("admin key: in {}", paths.new_admin_key().display()));
        output::line(&format!("certificate authority: {}", paths.serving_ca().display()));
    }
}

/// Writes both certificate authorities, with their keys.
pub fn write_authorities(paths: &ReplicaFiles, serving: &Authority, peer: &Authority) -> anyhow::Result<()> {
    files::write_pair(&(paths.serving_ca(), paths.serving_ca_key()), serving.pair())?;
    files::write_pair(&(paths.peer_ca(), paths.peer_ca_key()), peer.pair())
}

/// Issues a replica's serving and peer certificates.
pub fn issue(
    paths: &ReplicaFiles,
    id: ReplicaId,
    serving_ca: &Authority,
    peer_ca: &Authority,
    addresses: &[String],
) -> anyhow::Result<()> {
    let common_name = common_name(id);
    let serving = serving_ca.issue(serving_subject(&common_name, names::complete(addresses)))?;
    files::write_pair(&paths.serving(), &serving)?;

    let peer = peer_ca.issue(peer_subject(&common_name, id))?;
    files::write_pair(&paths.peer(), &peer)
}

pub fn common_name(id: ReplicaId) -> String {
    format!("replica-{id}")
}

pub fn serving_subject(common_name: &str, names: BTreeSet<String>) -> Subject<'_> {
    Subject { common_name, organizations: &["quilt:control-plane"], names: names.into_iter().collect() }
}

pub fn peer_subject(common_name: &str, id: ReplicaId) -> Subject<'_> {
    Subject { common_name, organizations: &[], names: vec![quilt_raft::peer_name(id)] }
}

/// Writes `bootstrap.json` for a replica that has joined. It must be written last: it marks the directory as complete.
pub fn write_joined(
    paths: &ReplicaFiles,
    control_plane: &str,
    admin_key_sha256: &str,
    membership: Membership,
) -> anyhow::Result<()> {
    let bootstrap = Bootstrap {
        control_plane: control_plane.to_owned(),
        admin_key_sha256: admin_key_sha256.to_owned(),
        joined: Some(membership),
        ..Bootstrap::default()
    };
    files::write_private(&paths.bootstrap(), &serde_json::to_vec_pretty(&bootstrap)?)
}

/// Writes `bootstrap.json` for one of the replicas with which a control plane starts. It must be written last: it marks
/// the directory as complete.
pub fn write_bootstrap(
    paths: &ReplicaFiles,
    control_plane: &str,
    admin_key: &str,
    api_key: Option<&str>,
    initial_cluster: &BTreeMap<u64, String>,
) -> anyhow::Result<()> {
    let bootstrap = Bootstrap {
        control_plane: control_plane.to_owned(),
        admin_key_sha256: secret::sha256_hex(admin_key),
        api_key_sha256: api_key.map(secret::sha256_hex),
        initial_cluster: initial_cluster.clone(),
        ..Bootstrap::default()
    };
    files::write_private(&paths.bootstrap(), &serde_json::to_vec_pretty(&bootstrap)?)
}

impl ReplicaIdentity {
    /// Returns the certificate, key and CA with which this replica and its peers authenticate each other.
    pub fn peer_identity(&self) -> anyhow::Result<quilt_raft::PeerIdentity> {
        peer_identity(&self.peer, &self.peer_ca)
    }

    /// Checks that both certificates can be used with their keys.
    pub fn check_certificates(&self) -> anyhow::Result<()> {
        LiveCertificate::new(&self.serving).context("the serving certificate cannot be used")?;
        LiveCertificate::new(&self.peer).context("the peer certificate cannot be used")?;
        self.peer_identity().map(drop)
    }
}

fn peer_identity(pair: &PemPair, authority: &str) -> anyhow::Result<quilt_raft::PeerIdentity> {
    Ok(quilt_raft::PeerIdentity {
        certificates: certificates(&pair.certificate)?,
        key: private_key(&pair.key)?,
        roots: certificates(authority)?,
    })
}

/// Builds the TLS acceptor of the API listener. Client certificates are optional.
pub fn acceptor(certificate: Arc<dyn ResolvesServerCert>) -> Acceptor {
    Acceptor::new(certificate, Arc::new(AnyClient))
}
