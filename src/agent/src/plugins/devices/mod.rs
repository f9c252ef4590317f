//! [`DevicePlugins`]: allocates devices such as GPUs from the programs that offer them, with the device plugin protocol
//! of a kubelet.
//!
//! A plugin registers at the agent's socket for one resource, such as `example.com/gpu`, and then streams the list of
//! its devices. Which devices are taken is not tracked here, but in the stored state of each pod.

mod api;
mod registration;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quilt_api_types::agents::DeviceCount;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Response, Status};

use self::api::device_plugin_client::DevicePluginClient;
pub(crate) use self::registration::{DIRECTORY, listen, serve};

const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const AWAY: &str = "its device plugin is not running";

/// A device file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Device {
    pub(crate) host_path: String,
    pub(crate) container_path: String,
    pub(crate) permissions: String,
}

impl Device {
    /// Returns a device that has the same path in the container as on the host.
    pub(crate) fn at(path: impl AsRef<Path>) -> Self {
        let path = path.as_ref().display().to_string();
        Self { host_path: path.clone(), container_path: path, permissions: "rwm".to_owned() }
    }
}

/// Devices of one resource, and what a container needs to use them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Allocation {
    pub(crate) ids: Vec<String>,
    pub(crate) environment: BTreeMap<String, String>,
    /// The host's path and the read-only flag of each mount, by its path in the container.
    pub(crate) mounts: BTreeMap<String, (PathBuf, bool)>,
    pub(crate) devices: Vec<Device>,
    pub(crate) annotations: BTreeMap<String, String>,
    pub(crate) cdi_devices: Vec<String>,
}

#[derive(Debug, Clone, Default)]
struct Plugin {
    /// The connection to the plugin. `None` while the plugin is not running.
    client: Option<DevicePluginClient<Channel>>,
    options: api::DevicePluginOptions,
    /// Whether each device is healthy, by its ID.
    devices: BTreeMap<String, bool>,
}

#[derive(Debug)]
pub(crate) struct DevicePlugins {
    /// The file that lists the resources which have ever had a plugin. It lets a restarted agent know that a Pod
    /// requesting such a resource must wait until the plugin registers again.
    file: PathBuf,
    /// The plugins, by resource.
    plugins: Mutex<BTreeMap<String, Plugin>>,
    /// The number of devices of each resource, which the agent reports to the control plane in its heartbeats.
    pub(crate) counts: watch::Sender<BTreeMap<String, DeviceCount>>,
}

impl DevicePlugins {
    pub(crate) fn new(file: PathBuf, known: &[String]) -> Self {
        let plugins = Self { file, plugins: Mutex::default(), counts: watch::Sender::default() };
        for resource in known {
            plugins.update(resource, |_| ());
        }
        plugins
    }

    fn plugins(&self) -> MutexGuard<'_, BTreeMap<String, Plugin>> {
        self.plugins.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update(&self, resource: &str, change: impl FnOnce(&mut Plugin)) {
        let mut plugins = self.plugins();
        let plugin = plugins.entry(resource.to_owned()).or_default();
        change(plugin);

        let healthy = plugin.devices.values().filter(|is_healthy| **is_healthy && plugin.client.is_some());
        let count = DeviceCount { capacity: plugin.devices.len() as u64, healthy: healthy.count() as u64 };
        self.counts.send_if_modified(|counts| counts.insert(resource.to_owned(), count) != Some(count));
    }

    /// Whether the resource stands for the devices of a plugin, even if that plugin is not running now.
    pub(crate) fn provides(&self, resource: &str) -> bool {
        self.plugins().contains_key(resource)
    }

    /// Chooses healthy devices that are not `taken`, and asks their plugin for them. The `reusable` devices, which the
    /// pod's finished init containers had, are chosen first.
    pub(crate) async fn allocate(
        &self,
        resource: &str,
        count: usize,
        taken: &BTreeSet<String>,
        reusable: &BTreeSet<String>,
    ) -> Result<Allocation, String> {
        let Plugin { client, options, devices } = self.plugins().get(resource).cloned().unwrap_or_default();
        let mut client = client.ok_or(AWAY)?;

        let mut free: Vec<String> = devices
            .into_iter()
            .filter(|(id, is_healthy)| *is_healthy && !taken.contains(id))
            .map(|(id, _)| id)
            .collect();
        if free.len() < count {
            return Err(format!("requested: {count}, healthy and free: {}", free.len()));
        }

        if options.get_preferred_allocation_available {
            let must_include = free.iter().filter(|id| reusable.contains(*id)).take(count).cloned().collect();
            let size = i32::try_from(count).unwrap_or(i32::MAX);
            let container_requests =
                vec![api::ContainerPreferredAllocationRequest { available: free.clone(), must_include, size }];
            let answer =
                call(client.get_preferred_allocation(api::PreferredAllocationRequest { container_requests })).await?;
            let preferred: BTreeSet<String> = answer.container_responses.into_iter().flat_map(|it| it.ids).collect();
            free.sort_by_key(|id| !preferred.contains(id));
        }

        // Put the reusable devices first. The sort is stable, so both groups stay ordered by the plugin's preference.
        free.sort_by_key(|id| !reusable.contains(id));
        free.truncate(count);

        let request = api::AllocateRequest { container_requests: vec![api::DeviceIds { ids: free.clone() }] };
        let answer = call(client.allocate(request))
            .await?
            .container_responses
            .pop()
            .ok_or("its device plugin has sent nothing")?;

        let device = |api::DeviceSpec { container_path, host_path, permissions }| Device {
            host_path,
            container_path,
            permissions,
        };
        Ok(Allocation {
            ids: free,
            environment: answer.envs.into_iter().collect(),
            mounts: answer
                .mounts
                .into_iter()
                .map(|it| (it.container_path, (it.host_path.into(), it.read_only)))
                .collect(),
            devices: answer.devices.into_iter().map(device).collect(),
            annotations: answer.annotations.into_iter().collect(),
            cdi_devices: answer.cdi_devices.into_iter().map(|device| device.name).collect(),
        })
    }

    /// Lets the plugin reset the devices before each start of their container, if it has asked for that.
    pub(crate) async fn prepare(&self, resource: &str, allocation: &Allocation) -> Result<(), String> {
        let client = match self.plugins().get(resource) {
            Some(plugin) if plugin.options.pre_start_required => plugin.client.clone(),
            _ => return Ok(()),
        };
        let mut client = client.ok_or(AWAY)?;

        call(client.pre_start_container(api::DeviceIds { ids: allocation.ids.clone() })).await?;
        Ok(())
    }
}

async fn call<T>(request: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, String> {
    let answer = timeout(CALL_TIMEOUT, request).await.map_err(|_elapsed| "its device plugin does not answer")?;
    answer.map(Response::into_inner).map_err(|status| format!("its device plugin fails: {}", status.message()))
}
