//! [`Console`] adapts a listener to browsers. It serves the web console's files, allows cross-origin requests (CORS)
//! from the pages of other replicas, and sandboxes every other response so that it cannot run as a page of this origin.

mod files;
pub(crate) mod origins;

use std::sync::Arc;

use axum::Json;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use quilt_api_types::console::{INFO_PATH, Info, RELAY_VIA, REPLICA_HEADER, ReplicaOrigin};
use quilt_kube_api::{Abandoned, Api, Server};

use self::origins::KnownOrigins;

/// The console's Content-Security-Policy. The origins of the replicas are appended to its `connect-src`.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
    font-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
    trusted-types lit-html; connect-src 'self'";

/// The headers that affect the whole origin. A server behind a `proxy` subresource or an aggregated API must not set
/// them.
const ORIGIN_WIDE_HEADERS: [&str; 9] = [
    "access-control-allow-origin",
    "access-control-allow-credentials",
    "alt-svc",
    "clear-site-data",
    "nel",
    "report-to",
    "service-worker-allowed",
    "set-cookie",
    "strict-transport-security",
];

/// The paths that the console serves itself, for GET and HEAD. They are cheap enough to bypass the API's request
/// limits, so an operator can still load the console while anonymous clients have exhausted the limit for requests
/// without credentials.
///
/// `cluster-tests/neighbours/pages.txt` is generated from this list, and the noisy-neighbour test, in which some
/// tenants abuse every route, must send a request for each entry.
const PAGES: [(&str, Page); 4] =
    [("/", Page::Root), ("/ui", Page::Redirect), (FILES_PATH, Page::File), (INFO_PATH, Page::Info)];

const FILES_PATH: &str = "/ui/";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Page {
    /// `/`, which belongs to the Kubernetes API, except when a browser navigates to it.
    Root,
    Redirect,
    /// A file of the console, at any path below the prefix.
    File,
    Info,
}

/// The port on which a request has arrived. If its replica fails, the console in a browser switches to the same kind of
/// port on another replica, because the browser may trust the certificates of only one kind of port.
#[derive(Clone, Copy)]
pub(crate) enum Port {
    Api,
    Ui,
    Plain,
}

#[derive(Clone)]
pub(crate) struct Console {
    pub(crate) origins: Arc<KnownOrigins>,
    pub(crate) port: Port,
}

impl Console {
    /// Answers a request for the console itself, and passes others to `server`.
    pub(crate) async fn handle(&self, server: &Server, request: Request) -> Result<Response, Abandoned> {
        let headers = request.headers();
        let api = server.api();
        let is_browser = headers.contains_key(header::ORIGIN)
            || headers.contains_key("sec-fetch-mode")
            || headers.get(header::USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"));
        let is_known = |origin: &&HeaderValue| origin.to_str().is_ok_and(|origin| self.origins.contains(origin));
        let allowed = headers.get(header::ORIGIN).filter(is_known).cloned();

        let path = request.uri().path();
        let mut response = match find_page(request.method(), path) {
            _ if allowed.is_some() && request.method() == Method::OPTIONS => answer_preflight(headers),
            Some(Page::Root) if is_first_visit(headers) => Redirect::temporary(FILES_PATH).into_response(),
            Some(Page::Redirect) => Redirect::temporary(FILES_PATH).into_response(),
            Some(Page::File) => self.serve_file(&path[FILES_PATH.len()..], headers),
            Some(Page::Info) => Box::pin(describe(api, self.list_replicas(headers))).await,
            Some(Page::Root) | None => {
                let mut response = server.handle(request).await?;
                sandbox_response(response.headers_mut(), is_browser);
                response
            }
        };

        let headers = response.headers_mut();
        if is_browser {
            headers.insert(REPLICA_HEADER, api.replica.id().0.into());
            headers.append(header::VARY, HeaderValue::from_static("Origin"));
        }
        if let Some(origin) = allowed {
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            set(headers, header::ACCESS_CONTROL_EXPOSE_HEADERS, "*");
        }
        Ok(response)
    }

    fn list_replicas(&self, headers: &HeaderMap) -> Vec<ReplicaOrigin> {
        match self.port {
            _ if headers.get(header::VIA).is_some_and(|via| via == RELAY_VIA) => Vec::new(),
            Port::Api => self.origins.list(|origins| &origins.api),
            Port::Ui => self.origins.list(|origins| &origins.ui),
            Port::Plain => Vec::new(),
        }
    }

    fn serve_file(&self, path: &str, headers: &HeaderMap) -> Response {
        let mut policy = POLICY.to_owned();
        for ReplicaOrigin { origin, .. } in self.list_replicas(headers) {
            // A Content-Security-Policy cannot name an IPv6 address, so allow any host on its port.
            let source = origin.split_once(']').map_or_else(|| origin.clone(), |(_, port)| format!("https://*{port}"));
            policy.extend([" ", &source, " ", &source.replacen("https", "wss", 1)]);
        }

        let protection = [
            ("content-security-policy", policy.as_str()),
            ("cross-origin-opener-policy", "same-origin"),
            ("referrer-policy", "strict-origin"),
            ("x-content-type-options", "nosniff"),
        ];
        (protection, files::serve(path, headers)).into_response()
    }
}

/// Whether a request is for one of the files that a page of the console loads.
pub(crate) fn is_file(method: &Method, path: &str) -> bool {
    find_page(method, path) == Some(Page::File)
}

fn find_page(method: &Method, path: &str) -> Option<Page> {
    if !matches!(*method, Method::GET | Method::HEAD) {
        return None;
    }

    let found = PAGES.iter().find(|(known, page)| path == *known || *page == Page::File && path.starts_with(known));
    found.map(|(_, page)| *page)
}

/// Whether a user has typed the replica's address into a browser.
fn is_first_visit(headers: &HeaderMap) -> bool {
    headers.get("sec-fetch-mode").is_some_and(|mode| mode == "navigate") && !headers.contains_key(header::AUTHORIZATION)
}

async fn describe(api: &Arc<Api>, replicas: Vec<ReplicaOrigin>) -> Response {
    let info = Info {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        build: files::BUILD.clone(),
        replica: api.replica.id().0,
        ready: api.is_ready().await,
        removed: api.replica.status().removed,
        replicas,
        oidc: api.console_providers(),
    };
    ([(header::CACHE_CONTROL, "no-store")], Json(info)).into_response()
}

fn answer_preflight(asked: &HeaderMap) -> Response {
    let methods = (header::ACCESS_CONTROL_ALLOW_METHODS, "GET, HEAD, POST, PUT, PATCH, DELETE");
    let names = asked.get(header::ACCESS_CONTROL_REQUEST_HEADERS);
    let names = names.map(|names| [(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone())]);
    (StatusCode::NO_CONTENT, names, [methods, (header::ACCESS_CONTROL_MAX_AGE, "600")]).into_response()
}

/// Keeps a response from running as a page or affecting the origin, because tenants choose the content of logs and the
/// headers of Pods' responses. JSON and protobuf responses to clients other than browsers, which are nearly all
/// traffic, stay unchanged.
fn sandbox_response(headers: &mut HeaderMap, is_browser: bool) {
    let media_type = headers.get(header::CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
    if is_browser {
        for name in ORIGIN_WIDE_HEADERS {
            headers.remove(name);
        }
        set(headers, header::CACHE_CONTROL, "no-store");
    } else if media_type.starts_with(b"application/json") || media_type.starts_with(b"application/vnd.kubernetes") {
        return;
    }
    headers.append(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    set(headers, header::X_CONTENT_TYPE_OPTIONS, "nosniff");
}

fn set(headers: &mut HeaderMap, name: HeaderName, value: &'static str) {
    headers.insert(name, HeaderValue::from_static(value));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_has_every_page() {
        let list = PAGES.map(|(path, _)| format!("GET {path}\n")).concat();

        quilt_test_support::page::check("cluster-tests/neighbours/pages.txt", &list);
    }

    #[test]
    fn a_pod_does_not_speak_for_the_origin() {
        let mut headers = HeaderMap::new();
        set(&mut headers, header::CONTENT_TYPE, "application/json, text/html");
        set(&mut headers, header::CONTENT_SECURITY_POLICY, "sandbox allow-same-origin");
        set(&mut headers, header::ACCESS_CONTROL_ALLOW_ORIGIN, "*");
        set(&mut headers, header::SET_COOKIE, "a=b");

        sandbox_response(&mut headers, true);

        assert!(headers.get_all(header::CONTENT_SECURITY_POLICY).iter().any(|policy| policy == "sandbox"));
        assert!(!headers.contains_key(header::SET_COOKIE));
        assert!(!headers.contains_key(header::ACCESS_CONTROL_ALLOW_ORIGIN));
    }
}
