//! Serves the socket at which device plugins register, and follows the list of each plugin's devices.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::stream;
use quilt_api_types::agents::DEVICE_RESOURCES_MAX;
use quilt_durable as durable;
use quilt_values::{names, well_known};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Response, Status};
use tracing::{info, warn};

use super::api::device_plugin_client::DevicePluginClient;
use super::api::registration_server::{Registration, RegistrationServer};
use super::{DevicePlugins, Plugin, api, call};

/// The directory of the sockets. The Helm charts of all plugins have this path.
pub(crate) const DIRECTORY: &str = "/var/lib/kubelet/device-plugins";
const SOCKET: &str = "kubelet.sock";
const VERSION: &str = "v1beta1";

/// Accepts the registrations of plugins and follows their devices, until the future is dropped.
pub(crate) async fn serve(plugins: Arc<DevicePlugins>, listener: UnixListener) {
    let (registered, mut requests) = mpsc::channel(16);
    let incoming = stream::poll_fn(move |context| {
        listener.poll_accept(context).map(|accepted| Some(accepted.map(|(stream, _)| stream)))
    });
    let service = RegistrationServer::new(Registrar { plugins: Arc::clone(&plugins), registered });

    let follow_all = async {
        // Each resource has a task that follows its plugin. A new plugin for the resource replaces that task.
        let mut streams = BTreeMap::<String, JoinSet<()>>::new();
        while let Some(api::RegisterRequest { endpoint, resource_name, .. }) = requests.recv().await {
            let task = streams.entry(resource_name.clone()).or_default();
            task.shutdown().await;
            task.spawn(follow(Arc::clone(&plugins), resource_name, Path::new(DIRECTORY).join(endpoint)));
        }
    };

    tokio::select! {
        result = Server::builder().serve_with_incoming(service, incoming) => warn!(?result, "the socket for device plugins has failed"),
        () = follow_all => {}
    }
}

/// Creates the registration socket. Also returns a file that locks the directory against other agents. The old sockets
/// are deleted, which makes running plugins register again.
pub(crate) async fn listen() -> io::Result<(File, UnixListener)> {
    let directory = Path::new(DIRECTORY);
    directory.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    if !directory.exists() {
        durable::private_directory(directory)?;
    }

    let lock = File::open(directory)?;
    if lock.try_lock().is_err() || UnixStream::connect(directory.join(SOCKET)).await.is_ok() {
        return Err(io::Error::other("a kubelet or another agent of this host takes them"));
    }

    for entry in
        std::fs::read_dir(directory)?.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_socket()))
    {
        durable::remove_optional(&entry.path())?;
    }

    Ok((lock, UnixListener::bind(directory.join(SOCKET))?))
}

struct Registrar {
    plugins: Arc<DevicePlugins>,
    registered: mpsc::Sender<api::RegisterRequest>,
}

#[tonic::async_trait]
impl Registration for Registrar {
    async fn register(&self, request: Request<api::RegisterRequest>) -> Result<Response<api::Empty>, Status> {
        let request = request.into_inner();
        let api::RegisterRequest { version, endpoint, resource_name: resource } = &request;
        let refuse = |message| Err(Status::invalid_argument(message));
        if version != VERSION {
            return refuse(format!("requested API version {version:?} is not supported: use {VERSION:?}"));
        } else if !names::is_extended_resource(resource) || resource.starts_with(well_known::PREFIX) {
            return refuse(format!("the ResourceName {resource:?} is invalid: use one such as example.com/gpu"));
        } else if Path::new(endpoint).file_name().is_none_or(|name| name != endpoint.as_str()) {
            return refuse(format!("the Endpoint {endpoint:?} is invalid: use the name of a socket in {DIRECTORY}"));
        }

        self.plugins
            .remember(resource)
            .map_err(|error| Status::internal(format!("cannot record the resource: {error}")))?;
        self.registered.send(request).await.map_err(|_| Status::unavailable("the agent stops"))?;
        Ok(Response::new(api::Empty {}))
    }
}

impl DevicePlugins {
    /// Records a resource on disk. That must happen before the Node announces the resource.
    fn remember(&self, resource: &str) -> io::Result<()> {
        let mut plugins = self.plugins();
        if !plugins.contains_key(resource) {
            if plugins.len() >= DEVICE_RESOURCES_MAX {
                return Err(io::Error::other(format!("{} has {DEVICE_RESOURCES_MAX} already", self.file.display())));
            }

            let all: Vec<&str> = plugins.keys().map(String::as_str).chain([resource]).collect();
            durable::replace(&self.file, &serde_json::to_vec(&all)?)?;
            plugins.entry(resource.to_owned()).or_default();
        }
        Ok(())
    }
}

/// Keeps the devices of a resource up to date, until its plugin ends.
async fn follow(plugins: Arc<DevicePlugins>, resource: String, socket: PathBuf) {
    let stream = async {
        let endpoint =
            Endpoint::from_shared(format!("unix://{}", socket.display())).map_err(|error| error.to_string())?;
        let mut client = DevicePluginClient::new(endpoint.connect_lazy());
        let options = call(client.get_device_plugin_options(api::Empty {})).await?;
        let mut lists =
            client.list_and_watch(api::Empty {}).await.map_err(|status| status.message().to_owned())?.into_inner();

        info!(resource, "a device plugin has registered");
        while let Some(list) = lists.message().await.map_err(|status| status.message().to_owned())? {
            let devices = list.devices.into_iter().map(|device| (device.id, device.health == "Healthy")).collect();
            plugins.update(&resource, |plugin| *plugin = Plugin { client: Some(client.clone()), options, devices });
        }
        Ok::<_, String>(())
    };

    let reason = stream.await.err().unwrap_or_default();
    warn!(resource, reason, "a device plugin has ended: no further container gets its devices");
    plugins.update(&resource, |plugin| plugin.client = None);
}
