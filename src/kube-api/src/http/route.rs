//! Parses the paths of the Kubernetes API, at the root and under `/clusters/{id}`. Parsing does not check whether a
//! resource exists: the handler does that later.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

use crate::http::problem::Problem;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// The id of the cluster. `None` for root paths, which address the *built-in cluster*, the one that every control
    /// plane has besides the clusters of its tenants.
    pub cluster: Option<String>,
    pub target: Target,
}

/// What a path addresses in the API of one cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// `/`: the list of paths.
    Paths,
    Health {
        endpoint: Endpoint,
        /// The last part of `/readyz/{check}`.
        check: Option<String>,
    },
    /// `/metrics`.
    Metrics,
    /// `/metrics/slis`.
    HealthMetrics,
    /// `/version`.
    Version,
    /// `/api`: the core group's versions.
    CoreVersions,
    /// `/apis`: all groups.
    Groups,
    /// `/apis/{group}`.
    Group(String),
    /// `/api/v1` and `/apis/{group}/{version}`: the resources of one version.
    Resources {
        /// Empty for the core group.
        group: String,
        version: String,
    },
    /// `/openapi/v2`.
    OpenApiV2,
    /// `/openapi/v3`.
    OpenApiIndex,
    /// `/openapi/v3/{api/v1 | apis/group/version | version …}`.
    OpenApiDocument(String),
    /// `/.well-known/openid-configuration`.
    OpenIdConfiguration,
    /// `/openid/v1/jwks`.
    OpenIdKeys,
    /// `/quilt/history`.
    History,
    /// `/quilt/commands`.
    Commands,
    /// `/quilt/restore`.
    Restore,
    /// `/quilt/export`.
    Export,
    /// `/quilt/scheduling`.
    Scheduling,
    /// A resource, an object, or one of its subresources.
    Resource(ResourcePath),
}

/// The health endpoints, which run different checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoint {
    Healthz,
    Livez,
    Readyz,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ResourcePath {
    /// Empty for the core group.
    pub group: String,
    pub version: String,
    pub resource: String,
    /// `None` for all namespaces, and for cluster-scoped resources.
    pub namespace: Option<String>,
    /// `None` for the collection.
    pub name: Option<String>,
    pub subresource: Option<String>,
    /// What follows the subresource (`proxy/…`), without the leading slash.
    pub rest: Option<String>,
    /// Whether the path is one of the deprecated `/watch/` paths.
    pub watch: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RouteError {
    #[error("the server could not find the requested resource")]
    NotFound,
    /// A segment is not percent-encoded UTF-8, or has a character that no name can have.
    #[error("path segment {0:?} is not valid percent-encoded text")]
    Encoding(String),
}

/// Builds a target from all segments of a path, which is known to match the function's pattern in [`PATHS`].
type BuildTarget = fn(&[&str]) -> Result<Target, RouteError>;

/// All paths in a cluster, the most frequent first. `{name}` is any segment, and `{name...}` is one or more.
///
/// `cluster-tests/neighbours/paths.txt` is generated from this table. The test that no tenant can slow down other
/// tenants needs a case for each path in that file.
const PATHS: &[(&[&str], BuildTarget)] = &[
    (&["api", "{version}", "{resource...}"], |path| parse_resource("", path[1], &path[2..])),
    (&["apis", "{group}", "{version}", "{resource...}"], |path| parse_resource(path[1], path[2], &path[3..])),
    (&[], |_| Ok(Target::Paths)),
    (&["api"], |_| Ok(Target::CoreVersions)),
    (&["api", "{version}"], |path| Ok(Target::Resources { group: String::new(), version: path[1].into() })),
    (&["apis"], |_| Ok(Target::Groups)),
    (&["apis", "{group}"], |path| Ok(Target::Group(path[1].into()))),
    (&["apis", "{group}", "{version}"], |path| {
        Ok(Target::Resources { group: path[1].into(), version: path[2].into() })
    }),
    (&["openapi", "v2"], |_| Ok(Target::OpenApiV2)),
    (&["openapi", "v3"], |_| Ok(Target::OpenApiIndex)),
    (&["openapi", "v3", "{document...}"], |path| Ok(Target::OpenApiDocument(path[2..].join("/")))),
    (&["version"], |_| Ok(Target::Version)),
    (&["healthz"], |path| Ok(parse_health(Endpoint::Healthz, path))),
    (&["healthz", "{check}"], |path| Ok(parse_health(Endpoint::Healthz, path))),
    (&["livez"], |path| Ok(parse_health(Endpoint::Livez, path))),
    (&["livez", "{check}"], |path| Ok(parse_health(Endpoint::Livez, path))),
    (&["readyz"], |path| Ok(parse_health(Endpoint::Readyz, path))),
    (&["readyz", "{check}"], |path| Ok(parse_health(Endpoint::Readyz, path))),
    (&["metrics"], |_| Ok(Target::Metrics)),
    (&["metrics", "slis"], |_| Ok(Target::HealthMetrics)),
    (&[".well-known", "openid-configuration"], |_| Ok(Target::OpenIdConfiguration)),
    (&["openid", "v1", "jwks"], |_| Ok(Target::OpenIdKeys)),
    (&["quilt", "history"], |_| Ok(Target::History)),
    (&["quilt", "commands"], |_| Ok(Target::Commands)),
    (&["quilt", "restore"], |_| Ok(Target::Restore)),
    (&["quilt", "export"], |_| Ok(Target::Export)),
    (&["quilt", "scheduling"], |_| Ok(Target::Scheduling)),
];

/// Parses the path of a request, without its query.
///
/// # Errors
/// See [`RouteError`].
pub fn parse(path: &str) -> Result<Route, RouteError> {
    let segments =
        path.split('/').filter(|segment| !segment.is_empty()).map(decode_segment).collect::<Result<Vec<_>, _>>()?;

    let mut segments: &[String] = &segments;
    let mut cluster = None;
    if let [first, id, rest @ ..] = segments
        && first == "clusters"
    {
        cluster = Some(id.clone());
        segments = rest;
    }

    Ok(Route { cluster, target: parse_target(segments)? })
}

/// Returns the path as roles name it in `nonResourceURLs`: without its cluster, decoded, and without empty segments.
#[must_use]
pub(crate) fn in_cluster(path: &str) -> String {
    let segments: Result<Vec<String>, RouteError> =
        path.split('/').filter(|segment| !segment.is_empty()).map(decode_segment).collect();
    let Ok(segments) = segments else { return path.to_owned() };

    match segments.as_slice() {
        [first, _, rest @ ..] if first == "clusters" => format!("/{}", rest.join("/")),
        all => format!("/{}", all.join("/")),
    }
}

fn parse_target(segments: &[String]) -> Result<Target, RouteError> {
    let text: Vec<&str> = segments.iter().map(String::as_str).collect();
    let (_, build) = PATHS.iter().find(|(pattern, _)| matches_pattern(pattern, &text)).ok_or(RouteError::NotFound)?;
    build(&text)
}

fn matches_pattern(pattern: &[&str], segments: &[&str]) -> bool {
    let is_open = || pattern.last().is_some_and(|last| last.ends_with("...}"));
    let has_length = segments.len() == pattern.len() || segments.len() > pattern.len() && is_open();
    has_length && pattern.iter().zip(segments).all(|(wanted, segment)| wanted.starts_with('{') || wanted == segment)
}

fn parse_health(endpoint: Endpoint, segments: &[&str]) -> Target {
    Target::Health { endpoint, check: segments.get(1).map(|check| (*check).into()) }
}

fn parse_resource(group: &str, version: &str, rest: &[&str]) -> Result<Target, RouteError> {
    let (watch, rest) = match rest {
        ["watch", rest @ ..] if !rest.is_empty() => (true, rest),
        _ => (false, rest),
    };
    let mut path = ResourcePath { group: group.into(), version: version.into(), watch, ..ResourcePath::default() };

    // `namespaces/{ns}/{resource}` is a resource in a namespace, unless it is a subresource of the Namespace itself.
    let rest = match rest {
        ["namespaces", namespace, resource, tail @ ..]
            if !(group.is_empty() && tail.is_empty() && matches!(*resource, "status" | "finalize")) =>
        {
            path.namespace = Some((*namespace).into());
            path.resource = (*resource).into();
            tail
        }
        [resource, tail @ ..] => {
            path.resource = (*resource).into();
            tail
        }
        [] => return Err(RouteError::NotFound),
    };

    let mut parts = rest.iter();
    path.name = parts.next().map(|part| (*part).into());
    path.subresource = parts.next().map(|part| (*part).into());
    let tail: Vec<&str> = parts.copied().collect();
    if !tail.is_empty() {
        path.rest = Some(tail.join("/"));
    }
    Ok(Target::Resource(path))
}

fn decode_segment(segment: &str) -> Result<String, RouteError> {
    // Nearly all segments have no escape.
    if segment.bytes().all(|byte| !matches!(byte, b'%' | b'\0' | b'/')) {
        return Ok(segment.to_owned());
    }

    percent_decode(segment, false)
        .filter(|text| !text.contains(['\0', '/']))
        .ok_or_else(|| RouteError::Encoding(segment.into()))
}

/// Decodes `%XX`, and in queries `+` as a space. Returns `None` when an escape is invalid or the result is not UTF-8.
#[must_use]
pub(crate) fn percent_decode(text: &str, plus_is_space: bool) -> Option<String> {
    // The library leaves an invalid escape as it is, so escapes are checked here.
    let is_escape =
        |rest: &str| rest.as_bytes().get(..2).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit));
    if !text.split('%').skip(1).all(is_escape) {
        return None;
    }

    let text = if plus_is_space && text.contains('+') { Cow::Owned(text.replace('+', " ")) } else { text.into() };
    percent_decode_str(&text).decode_utf8().ok().map(Cow::into_owned)
}

impl From<RouteError> for Problem {
    fn from(error: RouteError) -> Self {
        match error {
            RouteError::NotFound => Self::no_such_path(),
            RouteError::Encoding(_) => Self::bad_request(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resource(path: &str) -> ResourcePath {
        match parse(path).expect("a path").target {
            Target::Resource(resource) => resource,
            other => panic!("{path} is {other:?}"),
        }
    }

    fn summary(path: &str) -> String {
        let path = resource(path);
        let text = |part: Option<String>| part.unwrap_or_else(|| "-".into());
        format!(
            "{}|{}|{}|{}|{}|{}|{}{}",
            path.group,
            path.version,
            path.resource,
            text(path.namespace),
            text(path.name),
            text(path.subresource),
            text(path.rest),
            if path.watch { "|watch" } else { "" }
        )
    }

    /// Every form of resource path, with and without a cluster.
    #[test]
    fn resource_paths() {
        let cases = [
            ("/api/v1/pods", "|v1|pods|-|-|-|-"),
            ("/api/v1/namespaces", "|v1|namespaces|-|-|-|-"),
            ("/api/v1/namespaces/a", "|v1|namespaces|-|a|-|-"),
            ("/api/v1/namespaces/a/status", "|v1|namespaces|-|a|status|-"),
            ("/api/v1/namespaces/a/finalize", "|v1|namespaces|-|a|finalize|-"),
            ("/api/v1/namespaces/a/pods", "|v1|pods|a|-|-|-"),
            ("/api/v1/namespaces/a/pods/", "|v1|pods|a|-|-|-"),
            ("/api/v1/namespaces/a/pods/p", "|v1|pods|a|p|-|-"),
            ("/api/v1/namespaces/a/pods/p/log", "|v1|pods|a|p|log|-"),
            ("/api/v1/namespaces/a/pods/p/proxy/x/y", "|v1|pods|a|p|proxy|x/y"),
            ("/apis/apps/v1/namespaces/a/deployments/d/scale", "apps|v1|deployments|a|d|scale|-"),
            ("/apis/apps/v1/watch/namespaces/a/deployments", "apps|v1|deployments|a|-|-|-|watch"),
            ("/api/v1/nodes/n%2Dx", "|v1|nodes|-|n-x|-|-"),
        ];
        for (path, expected) in cases {
            assert_eq!(summary(path), expected, "{path}");
            assert_eq!(summary(&format!("/clusters/c{path}")), expected, "virtual {path}");
        }
    }

    /// Paths that are not resources. Unknown ones and invalid escapes are errors.
    #[test]
    fn other_paths() {
        let target = |path: &str| parse(path).map(|route| route.target);
        assert_eq!(target("/"), Ok(Target::Paths));
        assert_eq!(target("/api"), Ok(Target::CoreVersions));
        assert_eq!(target("/apis/"), Ok(Target::Groups));
        assert_eq!(target("/apis/apps"), Ok(Target::Group("apps".into())));
        assert_eq!(
            target("/clusters/c/apis/apps/v1"),
            Ok(Target::Resources { group: "apps".into(), version: "v1".into() })
        );
        assert_eq!(target("/clusters/c/openapi/v2"), Ok(Target::OpenApiV2));
        assert_eq!(target("/openapi/v3/apis/apps/v1"), Ok(Target::OpenApiDocument("apis/apps/v1".into())));
        assert_eq!(
            target("/readyz/ping"),
            Ok(Target::Health { endpoint: Endpoint::Readyz, check: Some("ping".into()) })
        );
        assert_eq!(target("/nothing"), Err(RouteError::NotFound));
        assert_eq!(target("/clusters/c/nothing"), Err(RouteError::NotFound));
        assert!(matches!(target("/api/v1/pods/%zz"), Err(RouteError::Encoding(_))));
        assert!(matches!(target("/api/v1/pods/%00"), Err(RouteError::Encoding(_))));
        assert!(matches!(target("/api/v1/pods/a%2Fb"), Err(RouteError::Encoding(_))));
        assert!(matches!(target("/api/v1/pods/%ff"), Err(RouteError::Encoding(_))));
    }

    /// Parses the text of each pattern in `PATHS` as a path. That text is the shortest path that matches the pattern,
    /// so this shows that no entry of the table reads a segment that may be missing.
    #[test]
    fn the_list_has_every_path() {
        let mut list = String::new();
        for (pattern, _) in PATHS {
            let path = format!("/{}", pattern.join("/"));
            assert!(parse(&path).is_ok(), "{path}");
            list += &format!("{path}\n");
        }

        quilt_test_support::page::check("cluster-tests/neighbours/paths.txt", &list);
    }

    #[test]
    fn paths_with_too_few_or_too_many_segments_are_unknown() {
        for path in ["/quilt", "/openapi", "/openid/v1", "/version/x", "/readyz/ping/x", "/quilt/history/x"] {
            assert_eq!(parse(path), Err(RouteError::NotFound), "{path}");
        }
    }

    /// However a path is written, RBAC checks the same path that the request is routed by.
    #[test]
    fn paths_in_a_cluster() {
        for path in ["/apis/apps", "/apis/apps/", "//apis//apps", "/%61pis/apps", "/clusters/c/apis/apps"] {
            assert_eq!(in_cluster(path), "/apis/apps", "{path}");
        }
        assert_eq!(in_cluster("/"), "/");
        assert_eq!(in_cluster("/clusters/c"), "/");
        assert_eq!(in_cluster("/a%2Fb"), "/a%2Fb", "no route decodes it");
    }
}
