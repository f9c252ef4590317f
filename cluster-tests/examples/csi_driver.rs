//! The node's side of a small CSI driver, for the tests of quiltd's node agent. A volume is a directory or a device
//! file in `/var/lib/disks`.
//!
//! The driver is strict: a call in the wrong order fails, and is logged to `/var/lib/disks/wrong`. In the same
//! directory, the files `HANDLE.stage`, `HANDLE.publish` and `HANDLE.expand` have the last request of each kind for the
//! volume whose id is `HANDLE`.

use std::fmt::Debug;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use futures::stream;
use rustix::mount::{UnmountFlags, mount_bind, unmount};
use tokio::net::UnixListener;
use tonic::transport::Server;
use tonic::transport::server::Router;
use tonic::{Request, Response, Status};

use self::api::node_server::{Node, NodeServer};
use self::api::plugin::registration_server::{Registration, RegistrationServer};
use self::api::{Capability, Empty, Unit, plugin};

#[allow(clippy::all, clippy::pedantic, unreachable_pub, unused_qualifications, reason = "generated")]
mod api {
    include!(concat!(env!("OUT_DIR"), "/csi.v1.rs"));

    pub mod plugin {
        include!(concat!(env!("OUT_DIR"), "/pluginregistration.rs"));
    }
}

const NAME: &str = "disks.example.com";
const DISKS: &str = "/var/lib/disks";
const SOCKET: &str = "/var/lib/kubelet/plugins/disks.sock";
/// Each call waits this long between its effect and its answer, so that a kill often comes between the two.
const ANSWER_DELAY: Duration = Duration::from_millis(60);

type Answer<T = Empty> = Result<Response<T>, Status>;

struct Driver;

/// Counts the mounts that `is_wanted` accepts. It is given the mounted directory and the mount point.
fn count_mounts(is_wanted: impl Fn(&str, &str) -> bool) -> Result<usize, Status> {
    let table = fs::read_to_string("/proc/self/mountinfo")?;
    let fields = table.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    Ok(fields.filter(|fields| is_wanted(fields[3], fields[4])).count())
}

fn is_mounted(path: &str) -> Result<bool, Status> {
    Ok(count_mounts(|_, point| point == path)? > 0)
}

/// Unless the condition holds, logs `what` to the file `wrong` and fails the call.
fn require(holds: bool, what: &str) -> Result<(), Status> {
    if holds {
        return Ok(());
    }

    let mut log = fs::File::options().create(true).append(true).open(Path::new(DISKS).join("wrong"))?;
    writeln!(log, "{what}")?;
    Err(Status::failed_precondition(what))
}

/// Records a request, and returns the path of its volume's data.
fn record(handle: &str, call: &str, request: &impl Debug) -> Result<PathBuf, Status> {
    fs::write(Path::new(DISKS).join(format!("{handle}.{call}")), format!("{request:?}\n"))?;
    Ok(Path::new(DISKS).join(handle))
}

async fn bind(source: &Path, target: &str) -> Answer {
    if !is_mounted(target)? {
        mount_bind(source, target).map_err(std::io::Error::from)?;
    }

    tokio::time::sleep(ANSWER_DELAY).await;
    Ok(Response::new(Empty {}))
}

async fn unbind(target: &str) -> Answer {
    if is_mounted(target)? {
        unmount(target, UnmountFlags::empty()).map_err(std::io::Error::from)?;
    }

    tokio::time::sleep(ANSWER_DELAY).await;
    Ok(Response::new(Empty {}))
}

#[tonic::async_trait]
impl Node for Driver {
    async fn node_get_info(&self, _: Request<Empty>) -> Answer<api::NodeInfo> {
        let accessible_topology = Some(api::Topology { segments: [(format!("{NAME}/rack"), "r1".into())].into() });
        Ok(Response::new(api::NodeInfo { node_id: "id-1".into(), max_volumes_per_node: 9, accessible_topology }))
    }

    async fn node_get_capabilities(&self, _: Request<Empty>) -> Answer<api::Capabilities> {
        let all = [Capability::StageUnstageVolume, Capability::GetVolumeStats, Capability::ExpandVolume];
        let entries = all.map(|one| api::CapabilityEntry { rpc: Some(api::Rpc { r#type: one.into() }) });
        Ok(Response::new(api::Capabilities { capabilities: entries.into() }))
    }

    async fn node_stage_volume(&self, request: Request<api::StageRequest>) -> Answer {
        let request = request.into_inner();
        let data = record(&request.volume_id, "stage", &request)?;
        require(request.publish_context.contains_key("device"), "staged before it was attached")?;

        match data.metadata() {
            Ok(_) if request.volume_id == "failing" => {
                bind(&data, &request.staging_target_path).await?;
                Err(Status::internal("mounted, but failed"))
            }
            Ok(found) if found.is_dir() => bind(&data, &request.staging_target_path).await,
            Ok(_) => Ok(Response::new(Empty {})),
            Err(_) => Err(Status::not_found("no such disk")),
        }
    }

    async fn node_publish_volume(&self, request: Request<api::PublishRequest>) -> Answer {
        let request = request.into_inner();
        let data = record(&request.volume_id, "publish", &request)?;
        let target = &request.target_path;

        if request.volume_context.get("csi.storage.k8s.io/ephemeral").is_some_and(|is_inline| is_inline == "true") {
            fs::create_dir_all(target)?;
            fs::create_dir_all(&data)?;
            fs::write(data.join("request"), format!("{request:?}"))?;
            return bind(&data, target).await;
        }
        if !data.is_dir() {
            // A block device is mounted onto a file.
            let _exists = fs::File::create_new(target);
            return bind(&data, target).await;
        }

        require(is_mounted(&request.staging_target_path)?, "published before it was staged")?;
        fs::create_dir_all(target)?;
        bind(request.staging_target_path.as_ref(), target).await
    }

    async fn node_unpublish_volume(&self, request: Request<api::VolumePath>) -> Answer {
        unbind(&request.into_inner().path).await
    }

    async fn node_unstage_volume(&self, request: Request<api::VolumePath>) -> Answer {
        let api::VolumePath { volume_id, path } = request.into_inner();
        let others = count_mounts(|root, point| {
            root.starts_with(&format!("/disks/{volume_id}")) && point != path && !point.starts_with(DISKS)
        })?;
        require(others == 0, "unstaged while it was published")?;

        unbind(&path).await
    }

    async fn node_get_volume_stats(&self, _: Request<api::VolumePath>) -> Answer<api::VolumeStats> {
        let usage = vec![api::VolumeUsage { available: 700, total: 1_000, used: 300, unit: Unit::Bytes.into() }];
        Ok(Response::new(api::VolumeStats { usage }))
    }

    async fn node_expand_volume(&self, request: Request<api::ExpandRequest>) -> Answer {
        let request = request.into_inner();
        record(&request.volume_id, "expand", &request)?;
        require(is_mounted(&request.volume_path)?, "expanded before it was published")?;

        if Path::new(DISKS).join("full").exists() {
            return Err(Status::internal("no room"));
        }
        Ok(Response::new(Empty {}))
    }
}

#[tonic::async_trait]
impl Registration for Driver {
    async fn get_info(&self, _: Request<plugin::Empty>) -> Answer<plugin::PluginInfo> {
        let name = NAME.into();
        let endpoint = SOCKET.into();
        let supported_versions = vec!["1.0.0".into()];
        Ok(Response::new(plugin::PluginInfo { r#type: "CSIPlugin".into(), name, endpoint, supported_versions }))
    }

    async fn notify_registration_status(&self, request: Request<plugin::RegistrationStatus>) -> Answer<plugin::Empty> {
        let status = request.into_inner();
        require(status.plugin_registered, &status.error)?;
        Ok(Response::new(plugin::Empty {}))
    }
}

async fn serve(router: Router, socket: &str) -> Result<()> {
    let _absent = fs::remove_file(socket);
    let listener = UnixListener::bind(socket)?;

    let incoming =
        stream::poll_fn(move |context| listener.poll_accept(context).map(|it| Some(it.map(|(stream, _)| stream))));
    Ok(router.serve_with_incoming(incoming).await?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let registry = format!("/var/lib/kubelet/plugins_registry/{NAME}-reg.sock");
    let node = serve(Server::builder().add_service(NodeServer::new(Driver)), SOCKET);
    let registration = serve(Server::builder().add_service(RegistrationServer::new(Driver)), &registry);
    tokio::try_join!(node, registration).map(drop)
}
