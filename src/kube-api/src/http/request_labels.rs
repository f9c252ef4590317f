//! [`RequestLabels`]: what the metrics call a request. No value comes from the client, so their number is bounded.

use http::{Method, Uri};
use quilt_objects::kinds::registry::registry;

use super::route::{Endpoint, ResourcePath, Target};

/// The `resource` of all that is not built in.
pub(crate) const OTHER_RESOURCE: &str = "other";

const METHODS: [&str; 7] = ["GET", "POST", "PUT", "PATCH", "DELETE", "HEAD", "OPTIONS"];

/// Those of kube-apiserver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct RequestLabels {
    /// Whose routes of the Quilt API these are. `None` for the Kubernetes API.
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
    /// Of a request whose path is not known.
    pub(crate) fn of(method: &Method) -> Self {
        Self { verb: METHODS.into_iter().find(|known| method == known).unwrap_or("other"), ..Self::default() }
    }

    pub(crate) fn name_quilt_route(&mut self, uri: &Uri) {
        let routes = uri.path().split('/').nth(2);
        self.routes = ["agent", "admin"].into_iter().find(|known| routes == Some(known)).or(Some("tenant"));
        if self.verb == "GET"
            && uri.query().is_some_and(|query| query.contains("wait_secs=") || query.contains("timeout_secs="))
        {
            self.verb = "WATCH";
        }
    }

    pub(crate) const fn name_document(&mut self, target: &Target) {
        self.subresource = match target {
            Target::Health { endpoint: Endpoint::Healthz, .. } => "/healthz",
            Target::Health { endpoint: Endpoint::Livez, .. } => "/livez",
            Target::Health { endpoint: Endpoint::Readyz, .. } => "/readyz",
            _ => "",
        };
    }

    /// `verb` is that of authorization, or `apply`.
    pub(crate) fn name_resource(&mut self, path: &ResourcePath, verb: &str) {
        let asked = path.subresource.as_deref().unwrap_or_default();
        if let Some(kind) = registry().resource(&path.group, &path.version, &path.resource) {
            (self.group, self.version, self.resource) = (&kind.group, &kind.version, &kind.plural);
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

    /// For a client that nobody knows, who must not be able to add thousands of series.
    pub(crate) fn without_resource(self) -> Self {
        Self { routes: self.routes, verb: self.verb, ..Self::default() }
    }

    /// Whether the client decides how long it takes.
    pub(crate) fn is_long_running(&self) -> bool {
        matches!(self.verb, "WATCH" | "CONNECT")
    }

    /// Names and values, without `dry_run`.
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
