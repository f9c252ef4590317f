//! [`RequestLabels`]: the Prometheus labels under which a request is counted. No label value comes from the client, so
//! the number of series is bounded.

use http::{Method, Uri};
use quilt_objects::kinds::registry::registry;

use super::route::{Endpoint, ResourcePath, Target};

/// The `resource` label of every resource that is not built in.
pub(crate) const OTHER_RESOURCE: &str = "other";

const METHODS: [&str; 7] = ["GET", "POST", "PUT", "PATCH", "DELETE", "HEAD", "OPTIONS"];

/// The labels of one request. For the Kubernetes API, they are the labels that kube-apiserver uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct RequestLabels {
    /// The group of routes in the Quilt API, quiltd's own REST API: `agent`, `admin` or `tenant`. `None` for the
    /// Kubernetes API.
    pub(crate) routes: Option<&'static str>,
    pub(crate) verb: &'static str,
    group: &'static str,
    version: &'static str,
    resource: &'static str,
    subresource: &'static str,
    scope: &'static str,
    pub(crate) is_dry_run: bool,
}

impl RequestLabels {
    /// Returns the labels of a request whose path is not known yet.
    pub(crate) fn from_method(method: &Method) -> Self {
        Self { verb: METHODS.into_iter().find(|known| method == known).unwrap_or("other"), ..Self::default() }
    }

    /// Sets the labels of a request to the Quilt API. A long poll counts as a watch.
    pub(crate) fn name_quilt_route(&mut self, uri: &Uri) {
        let routes = uri.path().split('/').nth(2);
        self.routes = ["agent", "admin"].into_iter().find(|known| routes == Some(known)).or(Some("tenant"));

        let is_long_poll = self.verb == "GET"
            && uri.query().is_some_and(|query| query.contains("wait_secs=") || query.contains("timeout_secs="));
        if is_long_poll {
            self.verb = "WATCH";
        }
    }

    /// Sets the labels of a request whose path is not that of a resource.
    pub(crate) const fn name_document(&mut self, target: &Target) {
        self.subresource = match target {
            Target::Health { endpoint: Endpoint::Healthz, .. } => "/healthz",
            Target::Health { endpoint: Endpoint::Livez, .. } => "/livez",
            Target::Health { endpoint: Endpoint::Readyz, .. } => "/readyz",
            _ => "",
        };
    }

    /// Sets the labels of a request for a resource. `verb` is the verb that is authorized, or `apply`.
    pub(crate) fn name_resource(&mut self, path: &ResourcePath, verb: &str) {
        let asked = path.subresource.as_deref().unwrap_or_default();
        if let Some(kind) = registry().resource(&path.group, &path.version, &path.resource) {
            self.group = &kind.group;
            self.version = &kind.version;
            self.resource = &kind.plural;
            self.subresource = kind.subresource(asked).map_or("", |subresource| &subresource.name);
        } else {
            self.resource = OTHER_RESOURCE;
            self.subresource = ["status", "scale"].into_iter().find(|known| *known == asked).unwrap_or_default();
        }

        self.scope = match (&path.name, &path.namespace) {
            _ if verb == "create" => "resource",
            (Some(_), _) => "resource",
            (None, Some(_)) => "namespace",
            (None, None) => "cluster",
        };

        self.verb = match (verb, self.subresource) {
            (_, "attach" | "exec" | "log" | "portforward" | "proxy") => "CONNECT",
            ("watch", _) => "WATCH",
            ("list", _) => "LIST",
            ("apply", _) => "APPLY",
            _ => self.verb,
        };
    }

    /// Drops the labels that describe the resource, because an unauthenticated client must not be able to add thousands
    /// of series.
    pub(crate) fn without_resource(self) -> Self {
        Self { routes: self.routes, verb: self.verb, ..Self::default() }
    }

    /// Whether the client decides how long the request takes.
    pub(crate) fn is_long_running(&self) -> bool {
        matches!(self.verb, "WATCH" | "CONNECT")
    }

    /// Returns the names and values of the labels, without `dry_run`.
    pub(crate) fn pairs(&self) -> Vec<(&'static str, &'static str)> {
        if let Some(routes) = self.routes {
            return vec![("routes", routes), ("verb", self.verb)];
        }

        vec![
            ("component", if self.resource.is_empty() { "" } else { "apiserver" }),
            ("group", self.group),
            ("resource", self.resource),
            ("scope", self.scope),
            ("subresource", self.subresource),
            ("verb", self.verb),
            ("version", self.version),
        ]
    }
}
