//! Finds the kind that the path of a request addresses.

use std::sync::Arc;

use quilt_objects::kinds::Kind;
use quilt_objects::kinds::registry::registry;

use super::cluster_request::ClusterRequest;
use super::request::KubeRequest;
use crate::http::problem::Problem;
use crate::http::query::ReadAt;
use crate::http::route::ResourcePath;
use crate::store::cluster_kinds::{find_custom, is_built_in};

impl ClusterRequest {
    /// Returns the kind that `path` addresses. For a custom kind, the request remembers the version of its CRD.
    ///
    /// # Errors
    /// 404 if the kind is not served, or does not have the scope that the path implies.
    pub(crate) async fn find_kind(&mut self, path: &ResourcePath) -> Result<Arc<Kind>, Problem> {
        let found = match registry().resource(&path.group, &path.version, &path.resource) {
            Some(kind) => Some((Arc::clone(kind), None)),
            None if is_built_in(&path.group, &path.version) => None,
            None => {
                let (view, authorized) = self.authorized_view(ReadAt::Any).await?;
                self.authorized = Some(Arc::new(authorized));
                match Box::pin(find_custom(&self.api.store, self.cluster.id.as_str(), path, &view)).await? {
                    Some(found) => Some(found),
                    // This replica may not have applied the CRD from the Raft log yet.
                    None => {
                        let latest = self.view(ReadAt::Latest).await?;
                        Box::pin(find_custom(&self.api.store, self.cluster.id.as_str(), path, &latest)).await?
                    }
                }
            }
        };

        let Some((kind, definition)) = found.filter(|(kind, _)| has_scope(kind, path)) else {
            return self.refuse(Problem::no_such_path()).await;
        };
        self.definition = definition;
        Ok(kind)
    }
}

impl KubeRequest {
    /// Looks up the kind again after its CRD has changed.
    pub(crate) async fn renew_kind(&mut self) -> Result<(), Problem> {
        let part = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
        let path = ResourcePath {
            group: self.kind.group.to_string(),
            version: self.kind.version.to_string(),
            resource: self.kind.plural.to_string(),
            namespace: part(&self.namespace),
            name: part(&self.name),
            ..ResourcePath::default()
        };

        self.definition = None;
        self.kind = self.find_kind(&path).await?;
        Ok(())
    }
}

fn has_scope(kind: &Kind, path: &ResourcePath) -> bool {
    match (&path.namespace, &path.name) {
        (Some(_), _) => kind.is_namespaced(),
        (None, Some(_)) => !kind.is_namespaced(),
        (None, None) => true,
    }
}
