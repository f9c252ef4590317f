//! Checks the agent's support for device plugins.
//!
//! The test itself serves a plugin at a socket in host-1's directory of device plugins. The plugin has the devices `a`,
//! `b` and `c`, and prefers the last that is available.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use anyhow::Result;
use cluster_tests::hosts::Hosts;
use cluster_tests::wait::until;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Response, Status};

use self::api::device_plugin_server::{DevicePlugin, DevicePluginServer};
use self::api::registration_client::RegistrationClient;
use super::run_checks;

#[allow(clippy::all, clippy::pedantic, unreachable_pub, unused_qualifications, reason = "generated")]
mod api {
    include!(concat!(env!("OUT_DIR"), "/v1beta1.rs"));
}

/// Shell functions for all scripts. `run NAME COUNT` creates a Pod whose init container and main container each request
/// `COUNT` devices.
const PRELUDE: &str = r#"kubectl() { command kubectl -n devices "$@"; }
    await() { kubectl wait "$1" --for="jsonpath={.status.$2}=$3" --timeout=3m > /dev/null; }
    offers() { await node/host-1 'allocatable.example\.com/card' $1; }
    cards() { await pod/$1 'containerStatuses[0].ready' true; kubectl exec $1 -- sh -c 'echo $CARDS; ls /dev/card-* /driver/hosts' | xargs; }
    run() {
        kubectl create -f - > /dev/null <<END
{apiVersion: v1, kind: Pod, metadata: {name: $1}, spec: {
  initContainers: [{name: init, image: "nginx:1.21", command: [sh, -c, 'echo \$CARDS'],
    resources: &cards {limits: {example.com/card: $2}}}],
  containers: [{name: main, image: "nginx:1.21", resources: *cards}]}}
END
    }"#;

#[derive(Clone)]
struct Plugin {
    /// The IDs of the unhealthy devices. The stream of `ListAndWatch` ends when the sender is dropped.
    broken: watch::Receiver<&'static str>,
    /// The IDs of the devices in each call of `PreStartContainer`, joined with commas.
    prepared: Arc<Mutex<Vec<String>>>,
}

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl DevicePlugin for Plugin {
    type ListAndWatchStream = BoxStream<'static, Result<api::ListAndWatchResponse, Status>>;

    async fn get_device_plugin_options(&self, _: Request<api::Empty>) -> Answer<api::DevicePluginOptions> {
        Ok(Response::new(api::DevicePluginOptions {
            pre_start_required: true,
            get_preferred_allocation_available: true,
        }))
    }

    async fn list_and_watch(&self, _: Request<api::Empty>) -> Answer<Self::ListAndWatchStream> {
        let mut broken = self.broken.clone();
        broken.mark_changed();

        let lists = stream::unfold(broken, |mut broken| async move {
            broken.changed().await.ok()?;
            let health = |id| if broken.borrow().contains(id) { "Unhealthy" } else { "Healthy" };
            let devices = ["a", "b", "c"].map(|id| api::Device { id: id.into(), health: health(id).into() }).into();
            Some((Ok(api::ListAndWatchResponse { devices }), broken))
        });
        Ok(Response::new(lists.boxed()))
    }

    async fn get_preferred_allocation(
        &self,
        request: Request<api::PreferredAllocationRequest>,
    ) -> Answer<api::PreferredAllocationResponse> {
        let prefer = |it: api::ContainerPreferredAllocationRequest| api::DeviceIds {
            ids: it.available.into_iter().rev().take(it.size.unsigned_abs() as usize).collect(),
        };
        let container_responses = request.into_inner().container_requests.into_iter().map(prefer).collect();
        Ok(Response::new(api::PreferredAllocationResponse { container_responses }))
    }

    async fn allocate(&self, request: Request<api::AllocateRequest>) -> Answer<api::AllocateResponse> {
        let device = |id| api::DeviceSpec {
            container_path: format!("/dev/card-{id}"),
            host_path: "/dev/zero".into(),
            permissions: "rw".into(),
        };
        let allocate = |api::DeviceIds { ids }| api::ContainerAllocateResponse {
            envs: [("CARDS".to_owned(), ids.join(","))].into(),
            mounts: vec![api::Mount { container_path: "/driver".into(), host_path: "/etc".into(), read_only: true }],
            devices: ids.into_iter().map(device).collect(),
            ..api::ContainerAllocateResponse::default()
        };

        let container_responses = request.into_inner().container_requests.into_iter().map(allocate).collect();
        Ok(Response::new(api::AllocateResponse { container_responses }))
    }

    async fn pre_start_container(&self, request: Request<api::DeviceIds>) -> Answer<api::Empty> {
        self.prepared.lock().expect("not poisoned").push(request.into_inner().ids.join(","));
        Ok(Response::new(api::Empty {}))
    }
}

async fn register(directory: &Path, version: &str, endpoint: &str, resource_name: &str) -> Result<()> {
    let mut client = RegistrationClient::new(
        Endpoint::from_shared(format!("unix://{}/kubelet.sock", directory.display()))?.connect().await?,
    );

    let request = api::RegisterRequest {
        version: version.into(),
        endpoint: endpoint.into(),
        resource_name: resource_name.into(),
    };
    Ok(client.register(request).await.map(drop)?)
}

/// Serves and registers the plugin. Binding the plugin's socket fails unless the agent has removed the previous socket.
/// That removal is how plugins learn that the agent has restarted.
async fn start(directory: &Path, plugin: Plugin, tasks: &mut JoinSet<()>) -> Result<()> {
    until("the agent's socket", || register(directory, "v1beta1", "absent.sock", "example.com/card")).await?;

    let listener = UnixListener::bind(directory.join("card.sock"))?;
    let incoming =
        stream::poll_fn(move |context| listener.poll_accept(context).map(|it| Some(it.map(|(stream, _)| stream))));
    tasks.spawn(
        async move { drop(Server::builder().serve_with_incoming(DevicePluginServer::new(plugin), incoming).await) },
    );

    register(directory, "v1beta1", "card.sock", "example.com/card").await
}

pub(super) async fn check(hosts: &Hosts) -> Result<()> {
    let directory: PathBuf = hosts.root_of(1)?.join("var/lib/kubelet/device-plugins");
    let (broken, receiver) = watch::channel("");
    let mut tasks = JoinSet::new();
    let plugin = Plugin { broken: receiver, prepared: Arc::default() };
    start(&directory, plugin.clone(), &mut tasks).await?;

    for wrong in [
        ["v1", "card.sock", "example.com/card"],
        ["v1beta1", "../card.sock", "example.com/card"],
        ["v1beta1", "card.sock", "cpu"],
    ] {
        let [version, endpoint, resource_name] = wrong;
        assert!(register(&directory, version, endpoint, resource_name).await.is_err(), "{wrong:?}");
    }

    let first = [("offers 3; run one 1; cards one; kubectl logs one -c init", "c /dev/card-c /driver/hosts\nc")];
    run_checks(hosts, PRELUDE, "kubectl create namespace devices", &first).await?;
    assert_eq!(*plugin.prepared.lock().expect("not poisoned"), ["c", "c"]);

    broken.send_replace("b");
    let unhealthy = [(r"offers 2; kubectl get node host-1 -o 'jsonpath={.status.capacity.example\.com/card}'", "3")];
    run_checks(hosts, PRELUDE, "", &unhealthy).await?;

    // A Pod that was scheduled while the agent was down waits for the plugin, and does not get another Pod's device.
    let restart = "ssh -n root@10.0.0.1 systemctl kill --signal=KILL quiltd-agent; run two 1; await pod/two 'conditions[0].status' True
        ssh -n root@10.0.0.1 systemctl restart quiltd-agent; offers 0";
    let message = "cannot allocate example.com/card: its device plugin is not running";
    let waits = format!("await pod/two 'initContainerStatuses[0].state.waiting.message' '{message}'");
    run_checks(hosts, PRELUDE, restart, &[(&waits, "")]).await?;

    start(&directory, plugin, &mut tasks).await?;
    let after = [
        ("cards two; cards one", "a /dev/card-a /driver/hosts\nc /dev/card-c /driver/hosts"),
        ("kubectl delete pod one > /dev/null; run three 1; cards three", "c /dev/card-c /driver/hosts"),
    ];
    run_checks(hosts, PRELUDE, "", &after).await?;

    drop(broken);
    run_checks(hosts, PRELUDE, "offers 0", &[("cards two", "a /dev/card-a /driver/hosts")]).await
}
