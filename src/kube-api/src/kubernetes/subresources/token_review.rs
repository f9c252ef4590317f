//! `TokenReview`: a service asks which user a token belongs to, and whether the token is meant for that service.

use axum::body::Body;
use bytes::Bytes;
use http::{Response, StatusCode};
use quilt_api_types::nodes::{AccessDecision, AccessReview};
use quilt_objects::kinds::Kind;
use quilt_raft::{Consistency, View};
use quilt_values::field;
use serde_json::{Value, json};

use crate::access;
use crate::access::authn::PresentedKeys;
use crate::access::authn::bootstrap_token::BootstrapToken;
use crate::access::authn::service_account::{ReviewedToken, ServiceAccountToken};
use crate::access::authn::service_account_claims::{api_audiences, issuer};
use crate::access::authz::kubelet_rights::CONTROL_PLANE;
use crate::access::authz::{self, Attributes};
use crate::access::identity::Identity;
use crate::http::negotiate::Encoding;
use crate::http::problem::Problem;
use crate::http::query::ReadAt;
use crate::kubernetes::context::Api;
use crate::kubernetes::render::respond_value;
use crate::kubernetes::request::KubeRequest;
use crate::kubernetes::{body, field_manager};
use crate::store::directory::Cluster;
use crate::write::admission::Part;

pub(crate) fn is_token_review(kind: &Kind) -> bool {
    kind.group == "authentication.k8s.io" && kind.plural == "tokenreviews"
}

pub(crate) async fn create(request: &KubeRequest, bytes: Bytes) -> Result<Response<Body>, Problem> {
    let mut review = body::decode(request, &bytes, request.kind.target())?.object;
    let token = field::text_or_empty(&review, &["spec", "token"]);
    if token.is_empty() {
        return Err(Problem::bad_request("token is required for TokenReview in authentication"));
    }

    let audiences = field::items(&review, &["spec", "audiences"]);
    let audiences: Vec<String> = audiences.iter().filter_map(Value::as_str).map(str::to_owned).collect();
    let (view, authorized) = request.authorized_view(ReadAt::Latest).await?;
    let token = PresentedToken::new(&request.api, &authorized.cluster, token).await;
    let status = match token.identify(&view, &authorized.cluster, audiences)? {
        Some((identity, audiences)) => {
            let Identity { user, uid, mut groups, extra, .. } = identity;
            // An authentication webhook may name any group. The group `CONTROL_PLANE` is removed, because a kubelet
            // would take its members for the control plane.
            groups.retain(|group| group != CONTROL_PLANE);
            let user = json!({"username": user, "uid": uid, "groups": groups, "extra": extra});
            json!({"authenticated": true, "user": user, "audiences": audiences})
        }
        None => json!({"user": {}, "error": "invalid bearer token"}),
    };

    field_manager::for_request(request)?.track(&request.kind, Part::Main, None, &mut review, &request.api.store.now());
    field::set(&mut review, &["status"], status);
    if field::get(&review, &["metadata"]).is_none() {
        field::set(&mut review, &["metadata"], json!({}));
    }
    respond_value(StatusCode::CREATED, Encoding::Json, &review)
}

impl Api {
    /// Decides whether a token gives access to a subresource of the Node `node`, for the agent that runs on that node.
    /// It answers in one call what a kubelet asks with a `TokenReview` and a `SubjectAccessReview`.
    ///
    /// # Errors
    /// The latest state cannot be read.
    pub async fn review_node_access(
        &self,
        cluster: &Cluster,
        node: &str,
        review: AccessReview,
    ) -> Result<AccessDecision, Problem> {
        let token = PresentedToken::new(self, cluster, &review.token).await;
        let view = self.replica.read(Consistency::Linearizable, self.options.deadline).await?;
        let Some((identity, _)) = token.identify(&view, cluster, Vec::new())? else {
            return Ok(AccessDecision::default());
        };

        let allows = |subresource: &str| {
            let attributes = Attributes {
                verb: "get".into(),
                resource: "nodes".into(),
                subresource: subresource.into(),
                name: node.into(),
                ..Attributes::default()
            };
            authz::allows(&self.writer.authorizer, &view, cluster, &identity, &attributes).map(|grant| grant.is_some())
        };

        // Roles that predate the subresources `pods` and `configz` grant them through `proxy`.
        let is_covered_by_proxy = matches!(&*review.subresource, "pods" | "configz");
        let allowed = allows(&review.subresource)? || (is_covered_by_proxy && allows("proxy")?);
        Ok(AccessDecision { user: Some(identity.user), allowed })
    }
}

/// A token to review, parsed as each type of credential that it may be.
struct PresentedToken {
    service_account: Option<ServiceAccountToken>,
    other: PresentedKeys,
    /// The owner of the token according to an external service.
    reviewed: Option<Identity>,
}

impl PresentedToken {
    async fn new(api: &Api, cluster: &Cluster, token: &str) -> Self {
        let now_ms = api.replica.cluster_time_ms();
        let reviewed = match &api.options.external {
            Some(external) => Box::pin(external.identify_text(&api.store, token)).await,
            None => None,
        };
        Self {
            service_account: ServiceAccountToken::parse(token, now_ms),
            other: PresentedKeys::from_text(token, now_ms).or_bootstrap_token(BootstrapToken::parse(
                token,
                &cluster.id,
                &api.store,
            )),
            reviewed,
        }
    }

    /// Returns the owner of the token in `cluster`, and those of `audiences` that the token is valid for. If
    /// `audiences` is empty, the token has to be valid for the API.
    fn identify(
        self,
        view: &View,
        cluster: &Cluster,
        mut audiences: Vec<String>,
    ) -> Result<Option<(Identity, Vec<String>)>, Problem> {
        let api = api_audiences(&issuer(&cluster.id));
        if audiences.is_empty() {
            audiences.clone_from(&api);
        }

        let found = if let Some(token) = self.service_account {
            let reviewed = token.review(view, &audiences)?;
            reviewed.map(|ReviewedToken { authenticated, audiences, .. }| (Some(authenticated), audiences))
        } else {
            // All other credentials are valid only for the audiences of the Kubernetes API itself.
            audiences.retain(|wanted| api.contains(wanted));
            if audiences.is_empty() { None } else { Some((self.other.authenticate(view, |_| true)?, audiences)) }
        };

        let Some((authenticated, audiences)) = found else { return Ok(None) };
        let own = authenticated.map(|authenticated| access::identity(authenticated.principal, Vec::new()));
        // A credential of another cluster is treated as unknown.
        let identity = own.or(self.reviewed).filter(|identity| identity.scope.covers(cluster));
        Ok(identity.map(|identity| (identity, audiences)))
    }
}
