//! Finds the CSI drivers of this host, and reports them to the control plane, which lists them in the node's CSINode.
//! Each driver announces itself with a socket in the kubelet's directory `plugins_registry`.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quilt_api_types::storage::DRIVERS_MAX;
use quilt_durable as durable;
use rustix::fs::inotify::WatchFlags;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Status;
use tracing::{debug, info, warn};

use super::api::plugin::registration_client::RegistrationClient;
use super::api::plugin::{Empty, PluginInfo, RegistrationStatus};
use super::driver::{Driver, call, describe_error, open_channel};
use super::{Csi, ROOT};
use crate::control_plane::client::RetryBackoff;
use crate::control_plane::session::SessionError;
use crate::logs::inotify;

const REGISTRY: &str = "plugins_registry";
/// The interval at which the drivers are reported again, since the control plane may have been restored, or a user may
/// have deleted the CSINode.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// The delay of the first report, so that drivers which already ran when the agent started can register again. A report
/// without them would take them out of the CSINode.
const FIRST_REPORT_DELAY: Duration = Duration::from_secs(5);
/// The delay before a plugin that was refused is asked again.
const REFUSED_RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The inode of a socket and its modification time, which show whether it was replaced.
type SocketIdentity = (u64, i64, i64);

/// Registers drivers and reports them to the control plane, until the future is dropped.
pub(crate) async fn serve(csi: Arc<Csi>) {
    let root = Path::new(ROOT);
    if let Err(error) =
        ["pods", "plugins", REGISTRY].iter().try_for_each(|name| durable::private_directory(&root.join(name)))
    {
        return warn!(%error, directory = ROOT, "this node takes no CSI drivers");
    }

    tokio::join!(follow_sockets(&csi, root.join(REGISTRY)), keep_reporting(&csi));
}

/// Registers a driver for each socket that appears, and removes the driver when its socket is gone or replaced.
async fn follow_sockets(csi: &Arc<Csi>, registry: PathBuf) {
    // Each socket has a task that registers its driver. Dropping the `JoinSet` aborts that task.
    let mut known = BTreeMap::<PathBuf, (SocketIdentity, JoinSet<()>)>::new();
    loop {
        let events = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE | WatchFlags::DELETE_SELF;
        let changed = inotify::next(&registry, events);
        let sockets = list_sockets(&registry);

        let gone = Vec::from_iter(known.extract_if(.., |path, (identity, _)| sockets.get(path) != Some(identity)));
        for (socket, (_, mut task)) in gone {
            task.shutdown().await;
            csi.remove_driver(&socket);
        }

        for (socket, identity) in sockets {
            known.entry(socket.clone()).or_insert_with(|| {
                let mut task = JoinSet::new();
                task.spawn(register_until_accepted(Arc::clone(csi), socket));
                (identity, task)
            });
        }

        changed.await;
    }
}

fn list_sockets(registry: &Path) -> BTreeMap<PathBuf, SocketIdentity> {
    let entries = std::fs::read_dir(registry).into_iter().flatten().flatten();
    let visible = entries.filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
    let found = visible.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?)));
    let sockets = found.filter(|(_, found)| found.file_type().is_socket());
    sockets.map(|(path, found)| (path, (found.ino(), found.mtime(), found.mtime_nsec()))).collect()
}

async fn register_until_accepted(csi: Arc<Csi>, socket: PathBuf) {
    let mut backoff = RetryBackoff::default();
    loop {
        match csi.answer_plugin(&socket).await {
            Ok(true) => return,
            Ok(false) => sleep(REFUSED_RETRY_INTERVAL).await,
            // The plugin does not listen yet, or no longer.
            Err(status) => {
                debug!(socket = %socket.display(), %status, "a plugin does not answer");
                backoff.wait().await;
            }
        }
    }
}

async fn keep_reporting(csi: &Csi) {
    let mut backoff = RetryBackoff::default();
    sleep(FIRST_REPORT_DELAY).await;
    loop {
        // Send no report if the node has never had a driver, because such a node has no CSINode.
        let reported = if csi.records.directory.exists() { Some(csi.report().await) } else { None };
        match reported {
            Some(Err(SessionError::Unavailable(_))) => {
                backoff.wait().await;
                continue;
            }
            Some(Err(error)) => warn!(%error, "cannot report the CSI drivers and the volumes in use"),
            Some(Ok(refused)) if !refused.is_empty() => warn!(?refused, "the control plane refuses CSI drivers"),
            _ => backoff.reset(),
        }

        let _is_due = timeout(REPORT_INTERVAL, csi.needs_report.notified()).await;
    }
}

impl Csi {
    /// Registers a plugin, and notifies it of the result. Returns whether it was accepted.
    async fn answer_plugin(&self, socket: &Path) -> Result<bool, Status> {
        let mut client = RegistrationClient::new(open_channel(socket)?);
        let plugin = call(client.get_info(Empty {})).await?;
        let name = plugin.name.clone();

        let error = self.register(socket, plugin).await.err();
        if let Some(error) = &error {
            warn!(plugin = name, error, "refusing a plugin");
            self.remove_driver(socket);
        } else {
            info!(driver = name, "a CSI driver has registered");
        }

        let plugin_registered = error.is_none();
        let status = RegistrationStatus { plugin_registered, error: error.unwrap_or_default() };
        call(client.notify_registration_status(status)).await.map(|_| plugin_registered)
    }

    async fn register(&self, socket: &Path, plugin: PluginInfo) -> Result<(), String> {
        let PluginInfo { r#type, name, endpoint, supported_versions } = plugin;
        if r#type != "CSIPlugin" {
            return Err(format!("plugins of the type {type:?} are not supported in this directory"));
        } else if !supported_versions.iter().any(|version| version.trim_start_matches('v').starts_with("1.")) {
            return Err(format!("none of the versions {supported_versions:?} of CSI is supported: use 1.x"));
        } else if self.drivers.borrow().len() >= DRIVERS_MAX {
            return Err(format!("this node has {DRIVERS_MAX} drivers already"));
        }

        let endpoint = if endpoint.is_empty() { socket } else { Path::new(endpoint.trim_start_matches("unix://")) };
        let driver = Driver::connect(name.clone(), endpoint).await.map_err(|status| describe_error(&status))?;

        durable::private_directory(&self.records.directory).map_err(|error| error.to_string())?;
        self.drivers.send_modify(|drivers| drop(drivers.insert(socket.to_owned(), driver)));
        match self.report().await {
            Ok(mut refused) => refused.remove(&name).map_or(Ok(()), Err),
            // The driver is accepted without the control plane, so that it can unmount volumes meanwhile.
            Err(_) => {
                self.needs_report.notify_one();
                Ok(())
            }
        }
    }

    fn remove_driver(&self, socket: &Path) {
        let was_registered = self.drivers.send_if_modified(|drivers| drivers.remove(socket).is_some());
        if was_registered {
            self.needs_report.notify_one();
        }
    }
}
