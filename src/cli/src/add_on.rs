//! `quiltd addon`: lists, enables and disables *add-ons*, the Kubernetes manifests that are built into this program.
//! It also lists what has become of the manifests that replicas apply by themselves.

use clap::{Subcommand, ValueEnum};
use quilt_api_types::add_ons::{AddOnStates, ReplicaAddOns};
use quilt_api_types::manifests::{ADOPTED, Action, Apply, Differences, Manifest, ManifestObject, Resource, Resources};
use quilt_host::add_ons::BuiltIn;
use quilt_host::exit::{Failure, hinted};
use quilt_host::output;
use quilt_proto::ClusterId;
use quilt_values::{field, manifest};
use reqwest::Method;
use serde::Serialize;
use serde::de::IgnoredAny;

use crate::client::block_on;
use crate::confirm::Confirm;
use crate::format::{Output, resource};
use crate::listing::cell;
use crate::scope::{Scope, TenantCluster, is_missing};

/// Enable and disable add-ons, such as an ingress controller.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd addon enable traefik\n  quiltd addon list")]
pub(crate) struct AddOn {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// List the built-in add-ons, and whether each is enabled in the cluster.
    ///
    /// For the built-in cluster 'default', an admin key also gets the state of each file in the --addon-dir of each
    /// replica: applied, skipped or failed, and why.
    #[command(after_help = "Examples:\n  quiltd addon list\n  quiltd addon list --cluster prod -o json")]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Create the objects of an add-on in one transaction, or update them to the version in this program.
    #[command(after_help = "Examples:\n  quiltd addon enable traefik\n  quiltd addon enable traefik --cluster prod")]
    Enable {
        /// Name of the add-on.
        name: BuiltIn,
    },
    /// Delete the objects of an add-on. Its CRDs and your custom resources stay. Asks for confirmation.
    #[command(after_help = "Examples:\n  quiltd addon disable traefik --yes")]
    Disable {
        /// Name of the add-on.
        name: BuiltIn,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Print the manifest of an add-on. If you apply it yourself, leave out the CRDs that the cluster already has.
    #[command(after_help = "Examples:\n  quiltd addon show traefik > traefik.yaml")]
    Show {
        /// Name of the add-on.
        name: BuiltIn,
    },
}

#[derive(Serialize)]
struct List {
    addons: Vec<ListedAddOn>,
    /// What each replica has done with its `--addon` and `--addon-dir`.
    replicas: Vec<ReplicaAddOns>,
}

#[derive(Serialize)]
struct ListedAddOn {
    name: String,
    enabled: bool,
}

impl AddOn {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        block_on(Box::pin(async {
            match &self.verb {
                Verb::List { output } => list(&self.scope, output).await,
                Verb::Enable { name } => enable(&self.scope.open().await?, *name).await,
                Verb::Disable { name, confirm } => disable(&self.scope.open().await?, *name, *confirm).await,
                Verb::Show { name } => name.render(|_| false).map(|manifest| output::line(manifest.trim_end())),
            }
        }))
    }
}

/// Returns the objects of an add-on in the cluster, without its CRDs.
///
/// The server lists objects by the label that names their *application*, the set of objects that were applied together.
/// A user's copy of such an object has that label too, so only objects that the add-on's manifest names are returned.
async fn list_objects(cluster: &TenantCluster, add_on: BuiltIn) -> anyhow::Result<Vec<Resource>> {
    let path = format!("/api/k8s/resources?cluster_id={}&application={}", cluster.id, add_on.application());
    let Resources { mut resources } = cluster.session.get(&path).await?;

    let own = manifest::read(&add_on.render(|_| true)?)?;
    resources.retain(|Resource { object, .. }| {
        own.iter().map(|document| &document.parsed.value).any(|own| {
            let namespace = field::text(own, &["metadata", "namespace"]);
            own["kind"] == object.kind
                && own["metadata"]["name"] == object.name
                && namespace == object.namespace.as_deref()
        })
    });
    Ok(resources)
}

async fn list(scope: &Scope, format: &Output) -> anyhow::Result<()> {
    let cluster = &scope.open().await?;
    let mut addons = Vec::new();
    for add_on in BuiltIn::value_variants() {
        addons.push(ListedAddOn {
            name: add_on.name().to_owned(),
            enabled: !list_objects(cluster, *add_on).await?.is_empty(),
        });
    }

    let replicas = fetch_states(scope, cluster).await?;
    format.show(&List { addons, replicas }, |list| {
        let row = |it: &ListedAddOn| vec![it.name.clone(), if it.enabled { "enabled" } else { "disabled" }.to_owned()];
        output::table(&["NAME", "STATE"], &list.addons.iter().map(row).collect::<Vec<_>>());
        print_states(&list.replicas);
    })
}

/// Returns the states of the manifests that replicas apply to this cluster, and says if some may be missing.
async fn fetch_states(scope: &Scope, cluster: &TenantCluster) -> anyhow::Result<Vec<ReplicaAddOns>> {
    if cluster.id != ClusterId::built_in().as_str() {
        return Ok(Vec::new());
    }
    if !scope.connection.has_admin_key()? {
        output::note("the files in the --addon-dir of the replicas are listed only with an admin key");
        return Ok(Vec::new());
    }

    let states = match cluster.session.get("/api/admin/addons").await {
        // Replicas of 0.4.0 lack the route.
        Err(error) if is_missing(&error) => AddOnStates::default(),
        states => states?,
    };
    if !states.complete {
        output::note("warning: until the upgrade of all replicas is final, files in their --addon-dir may be missing");
    }
    Ok(states.replicas)
}

fn print_states(replicas: &[ReplicaAddOns]) {
    if replicas.is_empty() {
        return;
    }

    let mut rows = Vec::new();
    for ReplicaAddOns { replica, addons, .. } in replicas {
        for it in addons {
            let version = cell(Some(&it.version));
            rows.push(vec![it.name.clone(), replica.to_string(), it.state.to_string(), version, it.message.clone()]);
        }
    }
    rows.sort();

    output::line("");
    output::table(&["MANIFEST", "REPLICA", "STATE", "VERSION", "MESSAGE"], &rows);
    for ReplicaAddOns { replica, left_out, .. } in replicas.iter().filter(|report| report.left_out > 0) {
        output::note(&format!("replica {replica} has {left_out} more files; failed and skipped ones are listed first"));
    }
}

fn name_object(object: &ManifestObject) -> String {
    format!("{}/{}", resource(&object.api_version, &object.kind), object.name)
}

async fn enable(cluster: &TenantCluster, add_on: BuiltIn) -> anyhow::Result<()> {
    let crds = cluster.metadata("apis/apiextensions.k8s.io/v1/customresourcedefinitions").await?;
    let manifest = Manifest {
        manifest: add_on.render(|name| crds.iter().any(|crd| crd["name"] == name))?,
        cluster_id: cluster.id.clone(),
        application: Some(add_on.application()),
        ..Manifest::default()
    };

    let planned: Differences = cluster.session.request(&Method::POST, "/api/k8s/diff", &manifest).await?;
    if planned.warnings.iter().any(|warning| warning.code == ADOPTED) {
        let taken: Vec<_> =
            planned.diff.iter().filter(|it| it.action == Action::Update).map(|it| name_object(&it.object)).collect();
        let error = Failure::Refused(format!("another installation has objects of the add-on: {}", taken.join(", ")));
        return Err(hinted(error, "keep that installation, or remove it first"));
    }

    let Apply { differences, .. } = cluster.session.request(&Method::POST, "/api/k8s/apply", &manifest).await?;
    differences.warnings.iter().for_each(|warning| output::note(&format!("warning: {}", warning.message)));
    let errors: Vec<&str> = differences.errors.iter().map(|error| error.message.as_str()).collect();
    anyhow::ensure!(errors.is_empty(), "nothing was changed: {}", errors.join("\n"));

    output::line(&format!(
        "enabled the add-on {}; its Pods are in the namespace {}",
        add_on.name(),
        add_on.namespace()
    ));
    Ok(())
}

async fn disable(cluster: &TenantCluster, add_on: BuiltIn, confirm: Confirm) -> anyhow::Result<()> {
    let objects = list_objects(cluster, add_on).await?;
    if !objects.is_empty() {
        let names: Vec<String> = objects.iter().map(|it| name_object(&it.object)).collect();
        confirm.ask(&format!("Delete {}?", names.join(", ")))?;
    }

    for Resource { id, .. } in objects {
        let path = format!("/api/k8s/resources/{id}?cluster_id={}", cluster.id);
        match cluster.session.request::<IgnoredAny>(&Method::DELETE, &path, &()).await {
            Err(error) if !is_missing(&error) => return Err(error),
            _ => {}
        }
    }

    output::line(&format!("disabled the add-on {}; its CRDs stay", add_on.name()));
    Ok(())
}
