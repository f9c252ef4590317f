//! `quiltd restore --into`: copies the objects of a cluster, an export or a backup into a new cluster, the *clone*. It
//! deletes the new cluster again unless all objects arrive.

use anyhow::{Context, anyhow, ensure};
use futures::FutureExt;
use quilt_api_types::clusters::{Cluster, Clusters, NewCluster, SERVICE_CIDR};
use quilt_api_types::restore::{self, RestoreRequest, VOLUMES_ARE_EMPTY, WITHOUT_DATA};
use quilt_host::exit::{self, Failure, Hinted};
use quilt_host::signals;
use reqwest::Method;
use serde::Serialize;
use serde::de::IgnoredAny;

use super::{Restore, SERVER_TIME, count_objects, export, plan, source};
use crate::client::session::{Limit, Session};
use crate::client::{Connection, whole_seconds};
use crate::format::Detail;
use crate::operator::DataSource;
use crate::scope::{CLUSTERS, TenantCluster, is_missing};
use crate::tenant;

/// The result of a clone, as `-o` prints it.
#[derive(Serialize)]
struct Cloned {
    /// The new cluster. It has no ID in a dry run.
    cluster: Cluster,
    /// The number of objects in the source.
    objects: usize,
    restore: Option<restore::Restore>,
}

impl Restore {
    pub(super) async fn clone_cluster(&self, name: &str) -> anyhow::Result<()> {
        let export = match &self.from {
            Some(from) => self.read_source(from, None).await?,
            None => export::fetch(&self.scope, self.namespace.as_deref(), self.at.as_deref()).await?,
        };
        let source = export.cluster.clone().context("the file does not say which cluster it is from");
        let source =
            source.hint("create one with quiltd cluster create, and name it with --cluster instead of --into")?;

        let objects = export.items.len();
        let revision = export.revision;
        let is_part = self.object.is_some() || (self.namespace.is_some() && export.namespace.is_none());
        let data = self.with_data.then(|| match self.at {
            Some(_) => DataSource::as_of(&source.id, &export.items),
            None => DataSource::newest(&source.id),
        });
        let mut request = self.build_request();
        source::add_objects(&mut request, export)?;

        let (connection, session, owner) = self.open_tenant(&source).await?;
        if session.get::<Clusters>(CLUSTERS).await?.clusters.iter().any(|it| it.name == name) {
            return Err(anyhow!("cluster '{name}' exists already"))
                .hint("choose another name; to restore in an existing cluster, name it with --cluster instead");
        }

        let what = format!("{}{}", if is_part { "a selection from " } else { "" }, count_objects(objects));
        self.say(&format!(
            "plan: create cluster '{name}'{owner} with {what} of '{}' at revision {revision}",
            source.name
        ));
        self.say(if self.with_data {
            "note: nodes and keys are not copied; claims begin with their backups"
        } else {
            "note: nodes, keys and the contents of volumes are not copied"
        });

        if self.dry_run {
            self.say("nothing was changed; the objects can only be checked once the cluster exists");
            let cluster = Cluster { name: name.to_owned(), ..Cluster::default() };
            return self.output.show(&Cloned { cluster, objects, restore: None }, |_| {});
        }

        self.confirm.ask(&format!("create cluster '{name}'?"))?;
        let new = self.copy_settings(source, name);
        let (cluster, mut done, data) = create_clone(&connection, &session, &new, &request, data.as_ref()).await?;

        // The server's plan notes that the PersistentVolumeClaims will be empty, since it does not know that this
        // command fills them from backups afterwards. Drop those notes.
        let is_outdated = |note: &str| note == VOLUMES_ARE_EMPTY || note.ends_with(WITHOUT_DATA);
        for notes in done.changes.iter_mut().map(|change| &mut change.notes).chain([&mut done.notes]) {
            notes.retain(|note| !(self.with_data && is_outdated(note)));
        }

        data.iter().for_each(|line| self.say(line));
        let noted: Vec<_> = done.changes.iter().filter(|change| !change.notes.is_empty()).cloned().collect();
        plan::list_changes(&noted, Detail::Wide).iter().for_each(|line| self.say(line));
        done.notes.iter().for_each(|note| self.say(&format!("note: {note}")));
        self.say(&format!("created cluster '{name}' with ID {}", cluster.id));
        self.output.show(&Cloned { cluster, objects, restore: Some(done) }, |_| {})
    }

    /// Connects as the tenant that gets the new cluster. Also returns a phrase that names this tenant, which is empty
    /// if it is the user's own.
    async fn open_tenant(&self, source: &Cluster) -> anyhow::Result<(Connection, Session, String)> {
        let given = &self.scope.connection;
        if !given.has_admin_key()? {
            ensure!(self.tenant.is_none(), Failure::Usage("--tenant needs the admin key".into()));
            return Ok((given.clone(), Session::open(given, Limit::Total)?, String::new()));
        }

        let connection = given.with_only_key(given.token_file.clone());
        let mut session = Session::open(&connection, Limit::Total)?;
        let tenants = session.get(tenant::TENANTS).await?;
        let owner = match &self.tenant {
            Some(word) => tenant::find(&tenants, word)?,
            None => (tenants.tenants.iter().find(|it| it.tenant_id == source.tenant_id))
                .ok_or_else(|| Failure::NotFound(format!("the tenant of '{}' does not exist here", source.name)))
                .hint("choose one with --tenant NAME; see quiltd tenant list")?,
        };

        session.tenant.clone_from(&owner.tenant_id);
        Ok((connection, session, format!(" of tenant '{}'", owner.name)))
    }

    fn copy_settings(&self, source: Cluster, name: &str) -> NewCluster {
        NewCluster {
            name: name.to_owned(),
            pod_cidr: source.pod_cidr,
            service_cidr: Some(source.service_cidr).filter(|range| !["", SERVICE_CIDR].contains(&range.as_str())),
            node_cidr_prefix: Some(source.node_cidr_prefix.into()),
            node_timeout_secs: Some(source.node_timeout_secs.into()),
            placement_grace_secs: Some(source.placement_grace_secs.into()),
            pod_toleration_secs: source.pod_toleration_secs.map(i64::from),
            wireguard: source.wireguard.then_some(true),
            ttl_secs: self.ttl.map(whole_seconds),
        }
    }
}

/// Creates the cluster and restores the objects into it. After a failure or Ctrl-C, it deletes the cluster again.
///
/// With `data`, the PersistentVolumeClaims will be filled from backups, and the returned lines name those backups.
async fn create_clone(
    connection: &Connection,
    session: &Session,
    new: &NewCluster,
    request: &RestoreRequest,
    data: Option<&DataSource>,
) -> anyhow::Result<(Cluster, restore::Restore, Vec<String>)> {
    // Poll this future once to install its signal handlers. From then on, Ctrl-C completes it and no longer ends the
    // process.
    let mut interrupted = std::pin::pin!(signals::termination());
    ensure!(interrupted.as_mut().now_or_never().is_none(), "interrupted");

    let created: Cluster = session.request(&Method::POST, CLUSTERS, new).await?;
    let fill = async {
        let cluster = TenantCluster::open(&created.id, connection.with_extra_time(SERVER_TIME))?;
        let done = plan::execute(&cluster, request).await?;
        let lines = match data {
            Some(data) => data.take_along(connection, &cluster).await?,
            None => Vec::new(),
        };
        Ok((done, lines))
    };
    let filled = tokio::select! {
        filled = fill => filled,
        () = interrupted => Err(anyhow!("interrupted")),
    };

    let error = match filled {
        Ok((done, data)) => return Ok((created, done, data)),
        Err(error) => error,
    };

    let Cluster { id, name, .. } = created;
    let rest = match session.request::<IgnoredAny>(&Method::DELETE, &format!("{CLUSTERS}/{id}?now=true"), &()).await {
        Err(error) if !is_missing(&error) => {
            format!(
                "cluster '{name}' may be left: {}\nhint: quiltd cluster delete {id} --now",
                exit::first_line(&error)
            )
        }
        _ => format!("cluster '{name}' was not created"),
    };
    Err(exit::reworded(error, |text| format!("{text}\n{rest}")))
}
