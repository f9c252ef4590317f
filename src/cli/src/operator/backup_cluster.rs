//! [`BackupCluster`]: reads the objects of one cluster from a backup of the whole control plane, for `quiltd restore
//! --from`.

use std::path::Path;
use std::time::Duration;

use quilt_api_types::admin_keys::ExportedRootKey;
use quilt_api_types::backups::{BackupClusters, BackupQuery};
use quilt_api_types::clusters::Cluster;
use quilt_api_types::restore::Export;
use quilt_host::backup_files::catalog::list_clusters;
use quilt_host::exit::{Failure, Hinted};
use quilt_host::identity::root_key::KeyFile;
use quilt_kube_api::history::restore::export_cluster;
use quilt_raft::View;
use reqwest::Method;

use super::backup::{Backup, read_key};
use super::each_replica::Selection;
use crate::client::Connection;
use crate::client::session::{Limit, Request, Session};

/// The extra time for a request, since a replica may have to download and unpack the backup.
const READ_TIME: Duration = Duration::from_secs(3_600);

pub(crate) struct BackupCluster<'a> {
    pub(crate) connection: &'a Connection,
    /// Chooses among the clusters of the backup.
    pub(crate) choose: &'a dyn Fn(&[Cluster]) -> anyhow::Result<Cluster>,
    pub(crate) namespace: Option<&'a str>,
}

impl BackupCluster<'_> {
    /// Reads the cluster from a backup file on this host. `root_key` is a file with the *root key*, which decrypts the
    /// backup. Without it, the root key of the running control plane is used.
    pub(crate) async fn read_file(&self, file: &Path, root_key: Option<&Path>) -> anyhow::Result<Export> {
        let backup = Backup::open(file)?;
        let key = match root_key {
            Some(file) => read_key(file)?,
            None => self.fetch_root_key().await?,
        };

        let other_key = |error| match root_key {
            Some(_) => error,
            None => quilt_host::exit::hinted(
                Failure::Refused(format!("the root key of this control plane does not open '{}'", file.display())),
                "pass that of the backup with --root-key FILE",
            ),
        };
        key.expect(backup.manifest.root_key.as_deref(), file).map_err(other_key)?;
        backup.decrypt(&key, None)?;

        quilt_storage::read_backup(&backup.plain_file(), &backup.scratch(None)?, |_, store| {
            let view = View::offline(store)?;
            key.check(&view, file).map_err(other_key)?;
            let cluster = (self.choose)(&list_clusters(&view)?.clusters)?;
            Ok(export_cluster(&view, &key.key, &cluster.id, self.namespace)?)
        })?
    }

    async fn fetch_root_key(&self) -> anyhow::Result<KeyFile> {
        let session = Session::open(self.connection, Limit::Total)?;
        let path = "/api/admin/root-key/export";
        let exported: ExportedRootKey = session.request(&Method::POST, path, &()).await?;
        KeyFile::parse(Path::new(path), &exported.root_key)
    }

    /// Reads the cluster from a backup that the replicas have taken themselves, through the first replica that can read
    /// it. `name` is the backup's path or URL, or the last part of that.
    pub(crate) async fn read_scheduled(&self, name: &str) -> anyhow::Result<Export> {
        let mut each = Selection::all(self.connection).find().await?;
        each.timeout = each.timeout.saturating_add(READ_TIME);
        let mut query = BackupQuery { name: name.to_owned(), ..BackupQuery::default() };
        let list = format!("/api/admin/backups/clusters?{}", serde_urlencoded::to_string(&query)?);

        let mut failure =
            Err(Failure::NotFound(format!("backup '{name}' not found on this host or through a replica")))
                .hint("name a file, or one of quiltd backup list");
        for url in each.found.values() {
            match each.send_optional(url, Request::get(&list)).await {
                Ok(Some(body)) => {
                    let BackupClusters { clusters } = serde_json::from_slice(&body)?;
                    query.cluster = Some((self.choose)(&clusters)?.id);
                    query.namespace = self.namespace.map(str::to_owned);
                    let export = format!("/api/admin/backups/export?{}", serde_urlencoded::to_string(&query)?);
                    let missing = Failure::NotFound(format!("backup '{name}' lacks the namespace, or was just pruned"));
                    let body = each.send_optional(url, Request::get(&export)).await?.ok_or(missing)?;
                    return Ok(serde_json::from_slice(&body)?);
                }
                Ok(None) => {}
                Err(error) => failure = Err(error),
            }
        }
        failure
    }
}
