//! [`Layout`]: the files of a development control plane, which are created at the first start.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_host::exit::{Failure, Hinted};
use quilt_host::tls::authority::Authority;
use quilt_host::tls::files::{self, ReplicaFiles};
use quilt_host::tls::validity;
use quilt_host::{identity, secret};
use serde::{Deserialize, Serialize};

use crate::dev::Options;
use crate::dev::ports::{self, ReservedPorts};
use crate::dev::runtime::Runtime;
use crate::kubeconfig::text::{self, Credential};

/// The name of the file that marks a directory as created by `quiltd dev`. The file is locked while a `quiltd dev` runs
/// in that directory.
const MARKER: &str = ".quiltd-dev";

pub(crate) struct ReplicaLayout {
    pub(crate) id: u16,
    pub(crate) data_dir: PathBuf,
    pub(crate) api: String,
    pub(crate) api_port: u16,
    pub(crate) http_port: u16,
    pub(crate) peer_port: u16,
}

pub(crate) struct AgentLayout {
    pub(crate) name: String,
    pub(crate) data_dir: PathBuf,
    pub(crate) address: Ipv4Addr,
    /// The file of the agent's network namespace, if it runs containers.
    pub(crate) namespace: Option<PathBuf>,
}

/// Returns the name of an agent. Agents are numbered from 1.
pub(crate) fn agent_name(number: u16) -> String {
    format!("node-{number}")
}

pub(crate) fn agent_dir(dir: &Path, number: u16) -> PathBuf {
    dir.join("agents").join(agent_name(number))
}

/// The control plane's ID and credentials in plain text, as stored in `keys.json`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Keys {
    pub(crate) control_plane: String,
    pub(crate) admin_token: String,
    pub(crate) api_key: String,
}

pub(crate) struct Layout {
    pub(crate) dir: PathBuf,
    pub(crate) replicas: Vec<ReplicaLayout>,
    pub(crate) agents: Vec<AgentLayout>,
    /// The agents' runtime, as `--runtime` names it.
    pub(crate) runtime: &'static str,
    pub(crate) keys: Keys,
    pub(crate) ca: PathBuf,
    pub(crate) ca_pem: String,
    pub(crate) kubeconfig: PathBuf,
    pub(crate) admin_key_file: PathBuf,
    pub(crate) api_key_file: PathBuf,
    pub(crate) join_token_file: PathBuf,
    _ports: [ReservedPorts; 3],
}

/// The directory of this run, locked against any other `quiltd dev` until this is dropped.
pub(crate) struct Directory {
    /// The absolute path of the directory.
    pub(crate) path: PathBuf,
    /// Whether to remove the directory at the end, because it was created for this run only.
    pub(crate) is_temporary: bool,
    _lock: File,
}

/// Creates and locks the directory `--dir`, or a temporary one.
pub(crate) fn directory(wanted: Option<&Path>, fresh: bool) -> anyhow::Result<Directory> {
    let Some(dir) = wanted else {
        let name = format!("quiltd-dev-{}", hex::encode(&secret::random()?[..6]));
        let dir = std::env::temp_dir().join(name);
        files::private_dir(&dir)?;
        return Ok(Directory { _lock: lock(&dir)?, path: dir.canonicalize()?, is_temporary: true });
    };

    let ours = dir.join(MARKER).exists();
    let empty = !dir.exists()
        || fs::read_dir(dir).with_context(|| format!("cannot read '{}'", dir.display()))?.next().is_none();
    if !ours && !empty {
        return Err(Failure::Refused(format!(
            "directory '{}' is not empty and was not created by `quiltd dev`",
            dir.display()
        )))
        .hint("choose a new or an empty directory with --dir DIR");
    }

    if ours && fresh {
        let _unused = lock(dir)?;
        fs::remove_dir_all(dir).with_context(|| format!("cannot empty '{}'", dir.display()))?;
    }
    files::private_dir(dir)?;
    Ok(Directory { _lock: lock(dir)?, path: dir.canonicalize()?, is_temporary: false })
}

/// Takes the exclusive lock on a directory's marker file. The lock lasts until the file is closed.
fn lock(dir: &Path) -> anyhow::Result<File> {
    let path = dir.join(MARKER);
    let mut options = File::options();
    let file = options.write(true).create(true).truncate(false).mode(0o600).open(&path);
    let file = file.with_context(|| format!("cannot write '{}'", path.display()))?;

    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(fs::TryLockError::WouldBlock) => {
            Err(Failure::Refused(format!("another `quiltd dev` is running in directory '{}'", dir.display())))
                .hint("stop it with Ctrl-C, or choose another directory with --dir DIR")
        }
        Err(fs::TryLockError::Error(error)) => Err(error).with_context(|| format!("cannot lock '{}'", path.display())),
    }
}

/// The ports of the last run, as stored in `ports.json`.
#[derive(Serialize, Deserialize, Default, PartialEq)]
struct Ports {
    api: Vec<u16>,
    http: Vec<u16>,
    peer: Vec<u16>,
}

impl Layout {
    /// Reads the files in the directory, and creates those that are missing.
    pub(crate) fn prepare(dir: &Path, options: &Options, runtime: &Runtime) -> anyhow::Result<Self> {
        let ports = reserve_ports(dir, options)?;
        let [api, http, peers] = ports.each_ref().map(ReservedPorts::numbers);
        let path = |name: &str| dir.join(name);

        let keys = load_or_create_keys(&path("keys.json"))?;
        let serving = load_or_create_authority(&path("pki/ca"), "quiltd serving CA")?;
        let peer = load_or_create_authority(&path("pki/peer-ca"), "quiltd peer CA")?;
        let root_key = match fs::read(path("pki/root.key")) {
            Ok(key) => key,
            Err(_) => {
                let key = hex::encode(secret::random()?).into_bytes();
                files::write_private(&path("pki/root.key"), &key)?;
                key
            }
        };

        let replicas: Vec<_> = (1..=options.replicas)
            .zip(api.into_iter().zip(http).zip(peers))
            .map(|(id, ((api, http), peer))| ReplicaLayout {
                id,
                data_dir: path(&format!("replica-{id}")),
                api: format!("https://127.0.0.1:{api}"),
                api_port: api,
                http_port: http,
                peer_port: peer,
            })
            .collect();
        for replica in &replicas {
            create_data_dir(replica, &keys, &serving, &peer, &root_key)?;
        }

        let agents = (1..=options.agents)
            .map(|n| AgentLayout {
                name: agent_name(n),
                data_dir: agent_dir(dir, n),
                address: runtime.network().map_or(Ipv4Addr::LOCALHOST, |network| network.address(n)),
                namespace: runtime.network().map(|network| network.namespace(n)),
            })
            .collect();

        let layout = Self {
            dir: dir.to_path_buf(),
            agents,
            runtime: runtime.name(),
            ca: path("ca.crt"),
            ca_pem: current_ca(&replicas)?,
            kubeconfig: path("admin.kubeconfig"),
            admin_key_file: path("admin.key"),
            api_key_file: path("api.key"),
            join_token_file: path("agents/join.token"),
            replicas,
            keys,
            _ports: ports,
        };

        files::private_dir(&path("logs"))?;
        files::private_dir(&path("run"))?;
        files::write_public(&layout.ca, layout.ca_pem.as_bytes())?;
        files::write_private(&layout.admin_key_file, layout.keys.admin_token.as_bytes())?;
        files::write_private(&layout.api_key_file, layout.keys.api_key.as_bytes())?;
        let admin = Credential::Token(&layout.keys.admin_token);
        let kubeconfig = text::render(&contexts(&layout.replicas), &layout.ca_pem, &admin);
        files::write_private(&layout.kubeconfig, kubeconfig.as_bytes())?;
        Ok(layout)
    }

    /// Writes the CA certificate that the replicas have now into `ca.crt` and the kubeconfig, which clients use.
    pub(crate) fn follow_ca(&self) -> anyhow::Result<()> {
        let former = files::read(&self.ca)?;
        let current = current_ca(&self.replicas)?;
        if former == current {
            return Ok(());
        }

        // Only the CA is replaced in the kubeconfig, since kubectl may have added users and contexts.
        let [before, after] = [&former, &current].map(|pem| STANDARD.encode(pem));
        let kubeconfig = files::read_private(&self.kubeconfig)?.replace(&before, &after);
        files::write_private(&self.kubeconfig, kubeconfig.as_bytes())?;
        files::write_public(&self.ca, current.as_bytes())
    }

    pub(crate) fn has_containers(&self) -> bool {
        self.agents.iter().any(|agent| agent.namespace.is_some())
    }

    pub(crate) fn log_file(&self, child: &str) -> PathBuf {
        self.dir.join(format!("logs/{child}.log"))
    }

    pub(crate) fn pid_file(&self, child: &str) -> PathBuf {
        self.dir.join(format!("run/{child}.pid"))
    }

    pub(crate) fn write_join_token(&self, token: &str) -> anyhow::Result<()> {
        files::write_private(&self.join_token_file, token.as_bytes())
    }
}

/// Returns the newest of the replicas' CA files. They may differ, since replicas follow a change of the CA one after
/// the other.
fn current_ca(replicas: &[ReplicaLayout]) -> anyhow::Result<String> {
    let mut newest = (0, String::new());
    for replica in replicas {
        let pem = files::read(&ReplicaFiles::new(&replica.data_dir).serving_ca())?;
        let number = validity::numbered(&validity::common_name(&pem)?).1;
        if number > newest.0 {
            newest = (number, pem);
        }
    }
    Ok(newest.1)
}

/// Returns the contexts of the kubeconfig, each with its server URL: the default context `quilt`, which uses the first
/// replica, and a context for each replica.
fn contexts(replicas: &[ReplicaLayout]) -> Vec<(String, String)> {
    let default = replicas.first().map(|replica| ("quilt".to_owned(), replica.api.clone()));
    let each = replicas.iter().map(|replica| (format!("replica-{}", replica.id), replica.api.clone()));
    default.into_iter().chain(each).collect()
}

/// Reserves the API, HTTP and peer ports. Port 0 means the ports of the previous run, if there was one, because the
/// replicas have stored each other's addresses.
fn reserve_ports(dir: &Path, options: &Options) -> anyhow::Result<[ReservedPorts; 3]> {
    let path = dir.join("ports.json");
    let before: Option<Ports> = fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    if let Some(before) = &before
        && before.api.len() != usize::from(options.replicas)
    {
        return Err(Failure::Refused(format!(
            "directory '{}' contains a control plane of {} replicas, not {}",
            dir.display(),
            before.api.len(),
            options.replicas
        )))
        .hint(format!("use --replicas {}, or start over with --fresh", before.api.len()));
    }

    let before = before.unwrap_or_default();
    let pick = |base: u16, before: &[u16], flag| match (base, before.first()) {
        (0, Some(_)) => ports::reserve(before, flag),
        _ => ports::reserve_from(base, options.replicas, flag),
    };
    let reserved = [
        pick(options.api_port, &before.api, "--api-port")?,
        pick(options.http_port, &before.http, "--http-port")?,
        pick(options.peer_port, &before.peer, "--peer-port")?,
    ];

    let [api, http, peer] = reserved.each_ref().map(ReservedPorts::numbers);
    files::write_private(&path, &serde_json::to_vec(&Ports { api, http, peer })?)?;
    Ok(reserved)
}

fn load_or_create_keys(path: &Path) -> anyhow::Result<Keys> {
    if path.exists() {
        return serde_json::from_str(&files::read_private(path)?)
            .with_context(|| format!("'{}' is invalid; start over with --fresh", path.display()));
    }

    let keys = Keys {
        control_plane: uuid::Uuid::new_v4().to_string(),
        admin_token: secret::credential("qa_")?,
        api_key: secret::credential("qk_")?,
    };
    files::write_private(path, &serde_json::to_vec_pretty(&keys)?)?;
    Ok(keys)
}

fn load_or_create_authority(stem: &Path, common_name: &str) -> anyhow::Result<Authority> {
    let paths = (stem.with_extension("crt"), stem.with_extension("key"));
    if paths.0.exists() {
        return Ok(Authority::from_pair(files::read_pair(&paths)?));
    }

    let authority = Authority::create(common_name)?;
    files::write_pair(&paths, authority.pair())?;
    Ok(authority)
}

/// Writes a replica's certificates, root key (the control plane's encryption key) and `bootstrap.json`, unless they are
/// there already.
fn create_data_dir(
    replica: &ReplicaLayout,
    keys: &Keys,
    serving: &Authority,
    peer: &Authority,
    root_key: &[u8],
) -> anyhow::Result<()> {
    let paths = ReplicaFiles::new(&replica.data_dir);
    if paths.bootstrap().exists() {
        return Ok(());
    }

    identity::issue(&paths, quilt_proto::ReplicaId(replica.id.into()), serving, peer, &[])?;
    identity::write_authorities(&paths, serving, peer)?;
    files::write_private(&paths.root_key(), root_key)?;
    identity::write_bootstrap(&paths, &keys.control_plane, &keys.admin_token, Some(&keys.api_key), &BTreeMap::new())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A directory in use is locked, even against `--fresh`. Once it is released, it can be used again.
    #[test]
    fn a_directory_is_locked_while_in_use() {
        let dir = std::env::temp_dir().join(format!("quiltd-layout-{}", uuid::Uuid::new_v4()));
        let first = directory(Some(&dir), false).expect("a new one");
        assert!(!first.is_temporary);
        fs::write(dir.join("data"), "kept").expect("writes");

        for fresh in [false, true] {
            let error = directory(Some(&dir), fresh).err().expect("refused");
            assert!(error.to_string().contains("another `quiltd dev` is running"), "{error}");
        }

        drop(first);
        assert!(dir.join("data").exists());

        drop(directory(Some(&dir), true).expect("free again"));
        assert!(!dir.join("data").exists());
        fs::remove_dir_all(dir).expect("removes");
    }
}
