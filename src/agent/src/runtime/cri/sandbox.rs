//! [`CriSandbox`]: the namespaces, the address and the cgroup of a pod.
//!
//! A request to the container runtime that is cancelled half way may still create something after the agent has listed
//! what exists. So every such request runs in a task of its own, which finishes even if the caller's future is dropped.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};

use futures::future::{BoxFuture, FutureExt, pending};
use quilt_api_types::network::ClusterNetwork;
use rustix::process::Pid;
use tokio::net::TcpStream;
use tokio::time::sleep;
use tonic::{Code, Status};
use tracing::{Instrument, warn};

use crate::control_plane::events::EventType;
use crate::host::shared_file;
use crate::logs::shared;
use crate::pod::references::References;
use crate::pod::{Container, Pod};
use crate::runtime::cri::client::{self, RETRY_INTERVAL};
use crate::runtime::cri::config::{self, HOSTS_FILE, UID_LABEL};
use crate::runtime::cri::process::{self, ExitWatch};
use crate::runtime::cri::resources::CgroupLimits;
use crate::runtime::cri::run::{CriRun, Inspection};
use crate::runtime::cri::{
    Node, api, image_volume, images, launch, links, lock, names, resources, security, user_namespace,
};
use crate::runtime::{
    Adoption, Attempt, ContainerConfig, ContainerRun, Environment, PulledImage, Pulling, Resize, RunId, Sandbox,
    StartError, StartReason, VolumePaths,
};

/// How often a stop or a removal of a sandbox is tried. What remains after that is left to the agent's periodic removal
/// of leftover sandboxes.
const REMOVAL_TRIES: u32 = 25;

#[derive(Debug, Clone)]
pub(super) struct CriSandbox {
    node: Arc<Node>,
    /// The Pod when it came to this node. Only fields that cannot change are read here.
    pod: Arc<Pod>,
    /// The requests and limits of the pod as a whole, as of its last resize.
    limits: Arc<Mutex<CgroupLimits>>,
    /// The range of the host's user and group IDs that the pod gets, if it has a user namespace.
    ids: Arc<OnceLock<api::IdMapping>>,
    directory: PathBuf,
    current: Arc<Mutex<Option<ReadySandbox>>>,
    /// Held while a sandbox is created, stopped or removed, or a container is started in it.
    changing: Arc<tokio::sync::Mutex<()>>,
    /// The image that the last pull has found for each container, by the container's name.
    images: Arc<Mutex<BTreeMap<String, api::Image>>>,
}

#[derive(Debug, Clone)]
struct ReadySandbox {
    id: String,
    attempt: u32,
    /// The pod's own address. `None` if it uses the host's network.
    address: Option<Ipv4Addr>,
    pid: Option<Pid>,
}

/// Whether [`CriSandbox::end`] only stops the sandboxes, or also removes them.
#[derive(Debug, Clone, Copy)]
enum Teardown {
    Stop,
    Remove,
}

fn read_attempt(sandbox: &api::PodSandbox) -> u32 {
    sandbox.metadata.as_ref().map_or(0, |metadata| metadata.attempt)
}

fn not_created(message: String) -> StartError {
    StartError { reason: StartReason::Creating, message }
}

/// Whether a Service sends new connections to the address.
fn is_endpoint(cluster: &ClusterNetwork, address: Ipv4Addr) -> bool {
    let services = cluster.services.values().flatten().filter(|service| service.cluster_ip.is_some());
    services.flat_map(|service| &service.endpoints).any(|endpoint| endpoint.ready && endpoint.address == address)
}

impl CriSandbox {
    pub(super) fn new(node: &Arc<Node>, pod: &Pod, directory: &Path) -> Self {
        Self {
            node: Arc::clone(node),
            pod: Arc::new(pod.clone()),
            limits: Arc::new(Mutex::new(resources::for_pod(pod))),
            ids: Arc::default(),
            directory: config::absolute(directory),
            current: Arc::default(),
            changing: Arc::default(),
            images: Arc::default(),
        }
    }

    fn current(&self) -> Option<ReadySandbox> {
        lock(&self.current).clone()
    }

    fn warn(&self, reason: &'static str, message: &str) {
        self.node.events.report(&self.pod, EventType::Warning, reason, message);
    }

    fn config(&self, attempt: u32) -> api::PodSandboxConfig {
        let mut config = config::for_sandbox(&self.node.settings, &self.pod, &self.directory, attempt);
        if let Some(ids) = self.ids.get() {
            let context = config.linux.as_mut().and_then(|linux| linux.security_context.as_mut());
            user_namespace::apply_to_namespaces(*ids, context.and_then(|context| context.namespace_options.as_mut()));
        }
        config
    }

    /// Reserves a range of the host's IDs, if the Pod asks for a user namespace and has no range yet.
    fn reserve_ids(&self) -> Result<(), String> {
        if self.pod.spec.host_users != Some(false) || self.ids.get().is_some() {
            return Ok(());
        }
        if !self.node.settings.find_handler(&self.pod).is_some_and(|handler| handler.user_namespaces) {
            return Err("can't set `spec.hostUsers: false`, runtime does not support user namespaces".to_owned());
        }

        let ids = user_namespace::reserve(&self.directory).map_err(|error| format!("no user namespace: {error}"))?;
        self.ids.get_or_init(|| ids);
        Ok(())
    }

    async fn is_ready(&self, id: &str) -> Result<bool, Status> {
        match self.node.client.inspect_sandbox(id, false).await {
            Err(status) if status.code() == Code::NotFound => Ok(false),
            answer => answer.map(|found| found.is_ready()),
        }
    }

    /// Returns the current sandbox if it is ready. Otherwise finds or creates one.
    async fn ensure_ready(&self) -> Result<ReadySandbox, Status> {
        if let Some(current) = self.current()
            && self.is_ready(&current.id).await?
        {
            return Ok(current);
        }

        let changing = Arc::clone(&self.changing).lock_owned().await;
        let permit = Arc::clone(&self.node.sandbox_starts).acquire_owned().await;
        let this = self.clone();

        // The creation runs in its own task, so that it is never cancelled half way.
        let work = async move {
            let _held = (changing, permit);
            let ready = client::settle(|| this.find_or_create()).await?;
            this.apply_limits().await;
            *lock(&this.current) = Some(ready.clone());
            Ok(ready)
        };
        let task = tokio::spawn(work.in_current_span());
        task.await.unwrap_or_else(|error| Err(Status::internal(error.to_string())))
    }

    /// Returns the pod's newest sandbox if it is usable. Otherwise stops the pod's sandboxes and creates a new one.
    async fn find_or_create(&self) -> Result<ReadySandbox, Status> {
        let client = &self.node.client;
        let label = Some((UID_LABEL, self.pod.uid.as_str()));
        let existing = client.sandboxes(label).await?;
        let newest = existing.iter().max_by_key(|sandbox| read_attempt(sandbox));
        if let Some(newest) = newest {
            if let Some(ready) = self.inspect(&newest.id, read_attempt(newest)).await? {
                return Ok(ready);
            }

            warn!(pod = %self.pod.name, id = %newest.id, "the sandbox is not ready: stopping its containers, and replacing it");
            self.node.network.remove_pod(&self.pod.uid).await;
            let containers = client.containers(label).await?;
            for sandbox in &existing {
                // A sandbox with containers is only stopped, because their exit codes may not have been read yet.
                if containers.iter().any(|container| container.pod_sandbox_id == sandbox.id) {
                    client.stop_sandbox(&sandbox.id).await?;
                } else {
                    client.remove_sandbox(&sandbox.id).await?;
                }
            }
        }

        let attempt = newest.map_or(0, |newest| read_attempt(newest) + 1);
        let (dns_config, omission) =
            names::dns_config(&self.pod, self.node.network.dns_address(), self.node.network.resolv_conf());
        if let Some(message) = &omission {
            self.warn("DNSConfigForming", message);
        }

        let request = api::RunPodSandboxRequest {
            config: Some(api::PodSandboxConfig { dns_config: Some(dns_config), ..self.config(attempt) }),
            runtime_handler: self.pod.spec.runtime_class_name.clone(),
        };
        let id = client::once(client.runtime().run_pod_sandbox(request)).await?.id;
        if security::has_selinux_options(&self.pod) && self.node.has_own_containerd {
            self.warn("Unsupported", "seLinuxOptions are ignored: the agent's containerd does not use SELinux");
        }

        let ready = self.inspect(&id, attempt).await?;
        ready.ok_or_else(|| Status::internal("the sandbox has ended at once, or has no IPv4 address"))
    }

    /// Returns the state of a sandbox, or `None` if it is not ready or lacks its address.
    async fn inspect(&self, id: &str, attempt: u32) -> Result<Option<ReadySandbox>, Status> {
        let found = self.node.client.inspect_sandbox(id, true).await?;
        let network = found.status.as_ref().and_then(|status| status.network.as_ref());
        let address =
            if self.pod.spec.host_network { None } else { network.and_then(|network| network.ip.parse().ok()) };

        let is_usable = found.is_ready() && (address.is_some() || self.pod.spec.host_network);
        Ok(is_usable.then(|| ReadySandbox { id: id.to_owned(), attempt, address, pid: process::pid(&found.info) }))
    }

    /// Sets the limits of the pod's cgroup. A failure is only reported, because the limits of the containers still
    /// hold.
    async fn apply_limits(&self) {
        let cgroups = &self.node.settings.cgroups;
        if let Err(error) = self.node.root_weighed.get_or_try_init(|| cgroups.weigh_root()).await {
            warn!(%error, "cannot set the CPU weight of all pods");
        }

        let limits = *lock(&self.limits);
        if let Err(error) = cgroups.limit_pod(&self.pod.uid, limits).await {
            self.warn("Failed", &format!("cannot apply the requests and limits of the Pod as a whole: {error}"));
        }
    }

    /// Writes the pod's `/etc/hosts`. The file is overwritten in place, because containers have it mounted.
    fn write_hosts_file(&self, address: IpAddr) -> io::Result<()> {
        let file = self.directory.join(HOSTS_FILE);
        let content = names::hosts_file(&self.pod, address);

        // A container can make the file as long as it likes, so at most the expected length is read.
        let has_length = file.metadata().is_ok_and(|file| file.len() == content.len() as u64);
        let read_start =
            || io::read_to_string(shared_file::options().read(true).open(&file)?.take(content.len() as u64));
        if !has_length || read_start().ok().as_ref() != Some(&content) {
            shared_file::options()
                .write(true)
                .create(true)
                .truncate(true)
                .open(&file)?
                .write_all(content.as_bytes())?;
        }

        std::fs::set_permissions(&file, Permissions::from_mode(0o644))
    }

    /// Stops or removes the sandboxes of the pod, and removes its cgroup. Retries for a while.
    async fn end(&self, teardown: Teardown) {
        let _changing = self.changing.lock().await;
        *lock(&self.current) = None;
        self.node.network.remove_pod(&self.pod.uid).await;

        for tries_left in (0..REMOVAL_TRIES).rev() {
            let Err(error) = self.try_end(teardown).await else { return };
            if tries_left == 0 || error.code() == Code::DeadlineExceeded {
                warn!(pod = %self.pod.name, error = %error.message(), "cannot stop a sandbox");
                return self.warn("FailedKillPod", &format!("error killing pod: {}", error.message()));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn try_end(&self, teardown: Teardown) -> Result<(), Status> {
        let client = &self.node.client;
        let uid = &self.pod.uid;
        for sandbox in client.sandboxes(Some((UID_LABEL, uid))).await? {
            match teardown {
                Teardown::Stop => client.stop_sandbox(&sandbox.id).await?,
                Teardown::Remove => client.remove_sandbox(&sandbox.id).await?,
            }
        }

        self.node.settings.cgroups.remove_pod(uid).await.map_err(|error| Status::internal(error.to_string()))
    }
}

impl Sandbox for CriSandbox {
    fn prepare(&self) -> BoxFuture<'_, Result<Option<IpAddr>, StartError>> {
        Box::pin(async move {
            self.node.admit(&self.pod)?;
            self.reserve_ids().map_err(not_created)?;
            let ready = self.ensure_ready().await.map_err(|status| not_created(status.message().to_owned()))?;

            let written = self.write_hosts_file(ready.address.unwrap_or(Ipv4Addr::LOCALHOST).into());
            written.map_err(|error| not_created(format!("cannot write /etc/hosts: {error}")))?;

            if let Some(address) = ready.address {
                let ports = config::host_ports(&self.pod);
                self.node.network.add_pod(&self.pod.uid, address, &ports).await.map_err(not_created)?;
            }

            Ok(ready.address.map(IpAddr::from))
        })
    }

    fn id(&self) -> Option<String> {
        self.current().map(|current| current.id)
    }

    fn writable_files(&self) -> Vec<PathBuf> {
        let own = self.node.has_own_containerd.then_some(&*self.node.settings.data_dir);
        let of_runtime = self.id().map(|id| super::containerd::list_sandbox_files(own, &id));
        of_runtime.into_iter().flatten().chain([self.directory.join(HOSTS_FILE)]).collect()
    }

    fn withdrawn(&self) -> BoxFuture<'_, ()> {
        let address = self.current().and_then(|current| current.address);
        let mut cluster = self.node.network.cluster();

        Box::pin(async move {
            let _agent_stops = cluster.wait_for(|cluster| address.is_none_or(|own| !is_endpoint(cluster, own))).await;
        })
    }

    fn lost(&self) -> BoxFuture<'_, ()> {
        let Some(current) = self.current() else { return pending().boxed() };
        Box::pin(async move {
            let mut watch = ExitWatch::new(current.pid);
            watch.next_poll(|| ()).await;
            while self.is_ready(&current.id).await.unwrap_or(true) {
                watch.next_poll(|| ()).await;
            }
        })
    }

    fn pull<'a>(&'a self, container: &'a Container, references: &'a References) -> Pulling<'a, Option<PulledImage>> {
        Box::pin(async move {
            let image = self.node.images.ensure(&self.pod, container, references).await?;
            let described = images::describe(&image, &container.image);
            lock(&self.images).insert(container.name.clone(), image);
            Ok(Some(described))
        })
    }

    fn mount_image<'a>(
        &'a self,
        wanted: &'a Container,
        references: &'a References,
        target: &'a Path,
    ) -> Pulling<'a, Result<(), String>> {
        Box::pin(async move {
            if self.node.runtime_name != "containerd" {
                return Ok(Err("an agent mounts images only with containerd".to_owned()));
            }

            let is_mounted = || image_volume::is_mounted(&self.node.client, &self.pod.uid, target);
            if is_mounted().await? {
                return Ok(Ok(()));
            }

            let image = self.node.images.ensure(&self.pod, wanted, references).await?;
            let changing = Arc::clone(&self.changing).lock_owned().await;
            let sandbox = self.current().ok_or_else(|| not_created("the sandbox is not ready".to_owned()))?;
            // Another container of the pod may have mounted the image meanwhile.
            if is_mounted().await? {
                return Ok(Ok(()));
            }

            let client = self.node.client.clone();
            let config = self.config(sandbox.attempt);
            let target = target.to_owned();
            // The mount runs in its own task, so that it is never cancelled half way.
            let work = async move {
                let _held = changing;
                image_volume::mount_image(&client, &sandbox.id, &config, &image, &target).await
            };
            let task = tokio::spawn(work.in_current_span());
            Ok(task.await.map_err(io::Error::other)?)
        })
    }

    fn resize<'a>(&'a self, pod: &'a Pod, step: Resize) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let limits = resources::for_pod(pod);
            let _changing = self.changing.lock().await;

            *lock(&self.limits) = limits;
            self.node.settings.cgroups.resize_pod(&pod.uid, limits, step).await.map_err(|error| error.to_string())
        })
    }

    fn stop(&self) -> BoxFuture<'_, ()> {
        self.end(Teardown::Stop).boxed()
    }

    fn remove(&self) -> BoxFuture<'_, ()> {
        self.end(Teardown::Remove).boxed()
    }

    fn environment(&self, _container: &Container, _volumes: &VolumePaths) -> Environment {
        let network = &self.node.network;
        let pod = &self.pod;
        let cluster = Arc::clone(&network.cluster().borrow());
        links::variables(&cluster, network.api_address(), &pod.namespace, pod.spec.enable_service_links)
    }

    fn start<'a>(
        &'a self,
        attempt: Attempt<'a>,
        config: &'a ContainerConfig,
    ) -> BoxFuture<'a, Result<Box<dyn ContainerRun>, StartError>> {
        Box::pin(async move {
            let image = lock(&self.images).get(&attempt.container.name).cloned();
            let (Some(sandbox), Some(image)) = (self.current(), image) else {
                return Err(not_created("the sandbox is not ready".to_owned()));
            };

            let Self { node, pod, directory, .. } = self;
            let mut container = config::for_container(&node.settings, directory, &attempt, config, &image)?;
            if let Some(ids) = self.ids.get() {
                user_namespace::apply_to_container(*ids, &mut container);
            }

            let mut sandbox_config = self.config(sandbox.attempt);
            if let Some(context) = sandbox_config.linux.as_mut().and_then(|linux| linux.security_context.as_mut()) {
                // Mark the sandbox as privileged if this container is, because a privileged ephemeral container may
                // have been added to the Pod after the sandbox was created.
                context.privileged |= attempt.container.security_context.privileged;
            }

            shared::create(Path::new(shared::ROOT), pod, directory, &attempt.container.name)?;
            let request = api::CreateContainerRequest {
                pod_sandbox_id: sandbox.id,
                config: Some(container),
                sandbox_config: Some(sandbox_config),
            };

            let changing = Arc::clone(&self.changing).lock_owned().await;
            let client = node.client.clone();
            let uid = pod.uid.clone();
            let oom = node.settings.cgroups.watch_oom_kills(&uid);
            // The start runs in its own task, so that it is never cancelled half way.
            let work = async move {
                let _held = changing;
                launch::start(&client, &uid, &request).await
            };
            let task = tokio::spawn(work.in_current_span());
            let (id, found) = task.await.map_err(io::Error::other)??;

            if let Err(error) = shared::link(pod, directory, &attempt.container.name, &id, attempt.number) {
                warn!(pod = %pod.name, %error, "cannot link the log of a container, so log collectors may miss it");
            }
            Ok(CriRun::boxed(node, &attempt, &id, found, oom))
        })
    }

    fn adopt<'a>(&'a self, attempt: Attempt<'a>, id: RunId) -> BoxFuture<'a, Adoption> {
        Box::pin(async move { CriRun::adopt(&self.node, &attempt, config::bare_id(&id.container_id)).await })
    }

    fn dial(&self, running: Vec<RunId>, address: Option<IpAddr>, port: u16) -> BoxFuture<'_, io::Result<TcpStream>> {
        Box::pin(async move {
            // The runtime is asked each time, since a remembered PID may belong to another process by now.
            for run in running {
                let found = Inspection::take(&self.node.client, config::bare_id(&run.container_id), true).await;
                if let Some(pid) = found.map_err(|status| io::Error::other(status.message().to_owned()))?.pid {
                    return process::dial(pid, address, port).await;
                }
            }

            Err(io::Error::new(io::ErrorKind::ConnectionRefused, "no container of the pod is running"))
        })
    }
}
