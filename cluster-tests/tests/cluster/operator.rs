//! Tests a Kubernetes operator that is written with kube-rs. Its custom kind is derived from Rust types, it uses a
//! finalizer to clean up, and its two instances elect a leader with a Lease.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Shape};
use cluster_tests::wait::until;
use futures::StreamExt;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, DeleteParams, DynamicObject, Patch, PatchParams, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::runtime::controller::{Action, Controller};
use kube::runtime::finalizer::{self, Event, finalizer};
use kube::runtime::wait::{await_condition, conditions};
use kube::runtime::watcher;
use kube::{Api, Client, Config, CustomResource, CustomResourceExt, Resource, ResourceExt};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Site", namespaced, status = "SiteStatus", shortname = "st")]
struct SiteSpec {
    /// The title that visitors see.
    title: String,
    #[schemars(range(min = 1, max = 100))]
    pages: Option<u32>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize, JsonSchema)]
struct SiteStatus {
    published_by: String,
}

const FINALIZER: &str = "example.com/site";
const LEASE: &str = "site-operator";
/// How long an instance keeps the lead without renewing its Lease.
const LEASE_SECONDS: i32 = 2;

/// One instance of the operator.
struct Instance {
    name: &'static str,
    client: Client,
    cleaned_up: Arc<AtomicUsize>,
}

/// Reconciles a `Site`: applies its ConfigMap and status, or, if the `Site` is being deleted, increments `cleaned_up`.
async fn publish(site: Arc<Site>, instance: Arc<Instance>) -> Result<Action, finalizer::Error<kube::Error>> {
    let sites: Api<Site> = Api::default_namespaced(instance.client.clone());
    let pages: Api<ConfigMap> = Api::default_namespaced(instance.client.clone());

    finalizer(&sites, FINALIZER, site, |event| async {
        match event {
            Event::Apply(site) => {
                let name = site.name_any();
                let owner = site.controller_owner_ref(&());
                let page = json!({
                    "apiVersion": "v1", "kind": "ConfigMap",
                    "metadata": {"name": name, "ownerReferences": owner.into_iter().collect::<Vec<_>>()},
                    "data": {"title": site.spec.title},
                });
                let apply = PatchParams::apply("site-operator").force();
                pages.patch(&name, &apply, &Patch::Apply(page)).await?;

                let status = json!({"status": {"published_by": instance.name}});
                sites.patch_status(&name, &PatchParams::default(), &Patch::Merge(status)).await?;
            }
            Event::Cleanup(_) => {
                instance.cleaned_up.fetch_add(1, Ordering::SeqCst);
            }
        }
        Ok(Action::await_change())
    })
    .await
}

/// Takes or renews the Lease, and returns whether this instance holds it. If another instance writes first, there is a
/// conflict, so only one succeeds.
async fn try_to_lead(instance: &Instance) -> Result<bool, kube::Error> {
    let leases: Api<Lease> = Api::default_namespaced(instance.client.clone());
    let now = Timestamp::now();
    let spec = LeaseSpec {
        holder_identity: Some(instance.name.into()),
        lease_duration_seconds: Some(LEASE_SECONDS),
        renew_time: Some(MicroTime(now)),
        ..LeaseSpec::default()
    };

    let written = match leases.get_opt(LEASE).await? {
        None => {
            let mut lease = Lease { spec: Some(spec), ..Lease::default() };
            lease.meta_mut().name = Some(LEASE.into());
            leases.create(&PostParams::default(), &lease).await
        }
        Some(mut lease) => {
            let held = lease.spec.as_ref().is_some_and(|held| {
                let renewed = held.renew_time.as_ref().map_or(Timestamp::MIN, |renewed| renewed.0);
                held.holder_identity.as_deref() != Some(instance.name)
                    && now.as_second() - renewed.as_second() <= i64::from(LEASE_SECONDS)
            });
            if held {
                return Ok(false);
            }

            lease.spec = Some(spec);
            leases.replace(LEASE, &PostParams::default(), &lease).await
        }
    };

    match written {
        Ok(_) => Ok(true),
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(false),
        Err(error) => Err(error),
    }
}

/// Waits until the instance leads, then reconciles until it loses the Lease or is aborted.
async fn operate(instance: Arc<Instance>) {
    while !matches!(try_to_lead(&instance).await, Ok(true)) {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    let renewing = Arc::clone(&instance);
    let renew = async move {
        while matches!(try_to_lead(&renewing).await, Ok(true)) {
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    };

    let sites: Api<Site> = Api::default_namespaced(instance.client.clone());
    let retry =
        |_: Arc<Site>, _: &finalizer::Error<kube::Error>, _: Arc<Instance>| Action::requeue(Duration::from_millis(200));
    let reconcile = Controller::new(sites, watcher::Config::default())
        .run(publish, retry, Arc::clone(&instance))
        .for_each(|_| std::future::ready(()));

    tokio::select! {
        () = renew => {}
        () = reconcile => {}
    }
}

async fn client(cluster: &Cluster) -> Result<Client> {
    let kubeconfig = Kubeconfig::read_from(&cluster.manifest().kubeconfig)?;
    let config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    Ok(Client::try_from(config)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_in_rust() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let client = client(&cluster).await?;
    let definitions: Api<CustomResourceDefinition> = Api::all(client.clone());
    definitions.create(&PostParams::default(), &Site::crd()).await?;
    let established = await_condition(definitions, "sites.example.com", conditions::is_crd_established());
    tokio::time::timeout(Duration::from_secs(60), established).await.context("the definition is not established")??;

    let cleaned_up = Arc::new(AtomicUsize::new(0));
    let start = |name| {
        let instance = Instance { name, client: client.clone(), cleaned_up: Arc::clone(&cleaned_up) };
        tokio::spawn(operate(Arc::new(instance)))
    };
    let first = start("first");
    let sites: Api<Site> = Api::default_namespaced(client.clone());
    let published_by = |site: &'static str, instance: &'static str| {
        let sites = &sites;
        move || async move {
            let status = sites.get(site).await?.status.unwrap_or_default();
            ensure!(status.published_by == instance, "{site} is published by {:?}", status.published_by);
            Ok(())
        }
    };

    sites
        .create(&PostParams::default(), &Site::new("home", SiteSpec { title: "Hello".into(), pages: Some(2) }))
        .await?;
    until("the first instance publishes", published_by("home", "first")).await?;

    // The second instance takes over when the first has died.
    let second = start("second");
    first.abort();
    sites.create(&PostParams::default(), &Site::new("news", SiteSpec { title: "News".into(), pages: None })).await?;
    until("the second instance publishes", published_by("news", "second")).await?;

    let invalid = Site::new("large", SiteSpec { title: String::new(), pages: Some(101) });
    let refused = sites.create(&PostParams::default(), &invalid).await.expect_err("100 pages are the most");
    ensure!(refused.to_string().contains("spec.pages"), "{refused}");

    // The objects that the site owns are deleted with it, after the operator has cleaned up.
    sites.delete("home", &DeleteParams::default()).await?;
    let pages: Api<DynamicObject> = Api::default_namespaced_with(client.clone(), &ApiResource::erase::<ConfigMap>(&()));
    until("the deletion of the site and its page", || async {
        let left = (sites.get_opt("home").await?.is_some(), pages.get_opt("home").await?.is_some());
        ensure!(left == (false, false), "the site and its page are there: {left:?}");
        Ok(())
    })
    .await?;
    ensure!(cleaned_up.load(Ordering::SeqCst) == 1, "cleaned up {} times", cleaned_up.load(Ordering::SeqCst));

    second.abort();
    cluster.passed();
    Ok(())
}
