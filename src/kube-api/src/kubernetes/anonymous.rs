//! Requests without a credential.
//!
//! They can reach only what a client needs before it has a credential: the ConfigMap `cluster-info`, and the OpenID
//! documents with which other services verify tokens. For these paths, RBAC decides for the user `system:anonymous`.
//!
//! No role binding gives them access to any other path. Earlier releases of quiltd refused all requests without a
//! credential, so a cluster may have a binding for that user that has never had an effect. Such a binding opens no
//! other path either. Every refusal is the same 401, whether the cluster exists or not.

use axum::body::Body;
use http::header::HOST;
use http::request::Parts;
use http::uri::Authority;
use http::{Method, Response, StatusCode};
use quilt_objects::kinds::Kind;
use quilt_objects::rules::system_objects::CLUSTER_INFO;
use quilt_proto::ClusterId;
use quilt_values::field;
use quilt_values::timestamp::Timestamp;
use serde_json::Value;

use crate::access::authz;
use crate::access::identity::{ANONYMOUS, UNAUTHENTICATED};
use crate::http::negotiate::{Shapes, accept};
use crate::http::problem::Problem;
use crate::http::query::ReadAt;
use crate::http::route::{ResourcePath, Target};
use crate::kubernetes::render::{Renderer, include, respond_value};
use crate::kubernetes::request::KubeRequest;
use crate::store::records;
use crate::write::cluster_info;

/// Whether roles may allow this request without a credential.
pub(crate) fn may_ask(method: &Method, target: &Target) -> bool {
    let (namespace, name) = CLUSTER_INFO;
    let is_public = match target {
        Target::OpenIdConfiguration | Target::OpenIdKeys => true,
        Target::Resource(path) => {
            *path
                == ResourcePath {
                    version: "v1".into(),
                    resource: "configmaps".into(),
                    namespace: Some(namespace.into()),
                    name: Some(name.into()),
                    ..ResourcePath::default()
                }
        }
        _ => false,
    };

    is_public && method == Method::GET
}

/// Replaces an error that would reveal something about the cluster with a 401.
pub(crate) fn hide(problem: Problem) -> Problem {
    if matches!(problem.code(), 403 | 404) { Problem::unauthorized() } else { problem }
}

/// Returns the host and port by which the client has reached this replica.
pub(crate) fn address(request: &Parts) -> Option<Authority> {
    let header = || request.headers.get(HOST)?.to_str().ok()?.parse().ok();
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-:[]".contains(&byte);
    request.uri.authority().cloned().or_else(header).filter(|address| address.as_str().bytes().all(is_plain))
}

/// Serves `cluster-info` with the address that the client has used, because `kubeadm join` passes that address on to
/// the kubelet. The CA in `cluster-info` is the same for every address, so an attacker cannot use a false address to
/// direct a node to another server.
pub(crate) async fn cluster_info(request: &KubeRequest, address: Option<Authority>) -> Result<Response<Body>, Problem> {
    let api = &request.api;
    let (_, name) = CLUSTER_INFO;
    let form = accept(&request.headers, Shapes::All)?;
    let include_object = include(request.query.get("includeObject"))?;

    let view = request.view(ReadAt::Latest).await?;
    let record = view.get(&request.key(name)?)?.ok_or_else(Problem::unauthorized)?;
    let mut map = records::parse(&api.options.root_key, &request.kind, &record)?;

    let cluster = request.cluster.id.as_str();
    let address = address.as_ref().map_or(cluster_info::PROXY, Authority::as_str);
    let tokens = cluster_info::tokens(&api.writer, &view, cluster)?;
    let now = Timestamp(api.replica.wall_ms());
    cluster_info::renew(&mut map, cluster, address, &api.options.serving_ca.get(), &tokens, now);

    // For a tenant's cluster, answer only while `cluster-info` is signed with a bootstrap token, that is, while a node
    // could join. Any other answer than 401 reveals that the cluster exists.
    if request.cluster.id != ClusterId::built_in() && !cluster_info::is_signed(&map) {
        return Err(Problem::unauthorized());
    }

    respond_value(StatusCode::OK, form.encoding, &Renderer::new(request, form, include_object).value(&map))
}

/// Returns the warning for a role binding whose subjects include clients without a credential.
pub(crate) fn warning(kind: &Kind, object: &Value) -> Option<String> {
    let subjects = if kind.group == authz::GROUP { field::items(object, &["subjects"]) } else { &[] };
    let mut names = subjects.iter().map(|subject| field::text_or_empty(subject, &["name"]));
    let name = names.find(|name| [ANONYMOUS, UNAUTHENTICATED].contains(name))?;
    Some(format!(
        "whatever is granted to {name}, requests without a credential reach only kube-public/cluster-info, \
         /.well-known/openid-configuration and /openid/v1/jwks"
    ))
}
