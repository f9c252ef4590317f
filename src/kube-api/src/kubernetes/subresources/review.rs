//! Access reviews: a client creates one to ask who it is, or what the authorizer would decide. They are never stored.

use std::collections::BTreeMap;

use axum::body::Body;
use bytes::Bytes;
use http::{Response, StatusCode};
use quilt_objects::kinds::Kind;
use quilt_objects::rules::validate::{self, Rules};
use quilt_raft::View;
use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::status::{Resource, Status};
use serde_json::{Map, Value, json};

use crate::access::Authorized;
use crate::access::authz::{self, Attributes, kubelet_rights};
use crate::access::identity::{Identity, IdentityKind, Scope};
use crate::http::negotiate::{self, Encoding, Shapes};
use crate::http::problem::Problem;
use crate::http::query::ReadAt;
use crate::kubernetes::render::respond_value;
use crate::kubernetes::request::KubeRequest;
use crate::kubernetes::{body, field_manager};
use crate::write::admission::Part;

/// Computes the status of a review.
type Reviewer = fn(&SentReview<'_>) -> Result<Value, Problem>;

const REVIEWS: [(&str, &str, Reviewer); 5] = [
    ("authorization.k8s.io", "selfsubjectaccessreviews", self_access),
    ("authorization.k8s.io", "subjectaccessreviews", subject_access),
    ("authorization.k8s.io", "localsubjectaccessreviews", local_subject_access),
    ("authorization.k8s.io", "selfsubjectrulesreviews", self_rules),
    ("authentication.k8s.io", "selfsubjectreviews", self_user),
];

/// A review that a client has sent, and the state that answers it.
struct SentReview<'a> {
    request: &'a KubeRequest,
    view: &'a View,
    /// The client that asks.
    authorized: &'a Authorized,
    review: &'a Value,
}

pub(crate) fn is_review(kind: &Kind) -> bool {
    reviewer(kind).is_some()
}

fn reviewer(kind: &Kind) -> Option<Reviewer> {
    let found = REVIEWS.iter().find(|(group, plural, _)| *group == kind.group && *plural == kind.plural);
    found.map(|(_, _, reviewer)| *reviewer)
}

pub(crate) async fn create(request: &KubeRequest, bytes: Bytes) -> Result<Response<Body>, Problem> {
    let reviewer = reviewer(&request.kind).ok_or_else(Problem::no_such_path)?;
    // Refuse a client that accepts only a Table or metadata, because a review has no metadata to show.
    if negotiate::accept_protobuf(&request.headers).is_none() {
        negotiate::accept(&request.headers, Shapes::ObjectOnly)?;
    }

    let mut review = body::decode(request, &bytes, request.kind.target())?.object;
    let (view, authorized) = request.authorized_view(ReadAt::Latest).await?;
    let status = reviewer(&SentReview { request, view: &view, authorized: &authorized, review: &review })?;

    let now = request.api.store.now();
    field_manager::for_request(request)?.track(&request.kind, Part::Main, None, &mut review, &now);
    if request.kind.kind == "SelfSubjectReview" {
        field::set(&mut review, &["metadata"], json!({"creationTimestamp": now}));
    }
    field::set(&mut review, &["status"], status);
    if request.kind.is_namespaced() {
        field::set(&mut review, &["metadata", "namespace"], request.namespace.as_str());
    } else if field::get(&review, &["metadata"]).is_none() {
        field::set(&mut review, &["metadata"], json!({}));
    }

    respond_value(StatusCode::CREATED, Encoding::Json, &review)
}

fn self_access(sent: &SentReview<'_>) -> Result<Value, Problem> {
    sent.check(None)?;
    sent.decide(&sent.authorized.identity)
}

fn subject_access(sent: &SentReview<'_>) -> Result<Value, Problem> {
    sent.check(None)?;

    let subject = sent.subject();
    if kubelet_rights::is_for_other_cluster(&subject, &sent.authorized.cluster.id) {
        let reason = "this certificate of the control plane is for the nodes of another cluster";
        return Ok(json!({"allowed": false, "denied": true, "reason": reason}));
    }
    if kubelet_rights::is_own_request(&subject, &sent.attributes()) {
        return Ok(json!({"allowed": true, "reason": "the control plane may call the kubelets of its clusters"}));
    }

    sent.decide(&subject)
}

fn local_subject_access(sent: &SentReview<'_>) -> Result<Value, Problem> {
    let attributes = field::get(sent.review, &["spec", "resourceAttributes"]);
    let namespace = attributes.map(|attributes| field::text_or_empty(attributes, &["namespace"]));
    let mismatch = namespace.filter(|namespace| *namespace != sent.request.namespace).map(|namespace| {
        let path = Path::new("spec.resourceAttributes.namespace");
        FieldError::invalid(&path, &json!(namespace), "must match metadata.namespace")
    });

    sent.check(mismatch)?;
    sent.decide(&sent.subject())
}

fn self_rules(sent: &SentReview<'_>) -> Result<Value, Problem> {
    let namespace = sent.text(&["spec", "namespace"]);
    if namespace.is_empty() {
        return Err(Problem::bad_request("no namespace on request"));
    }

    let Authorized { identity, cluster } = sent.authorized;
    let rules = authz::rules(&sent.request.api.writer.authorizer, sent.view, cluster, identity, namespace)?;
    let path_rules = rules.iter().filter(|rule| !rule.urls.is_empty()).map(authz::Rule::to_json);
    let resource_rules = rules.iter().filter(|rule| !rule.resources.is_empty()).map(authz::Rule::to_json);
    Ok(json!({
        "resourceRules": resource_rules.collect::<Vec<_>>(), "nonResourceRules": path_rules.collect::<Vec<_>>(),
        "incomplete": false,
    }))
}

fn self_user(sent: &SentReview<'_>) -> Result<Value, Problem> {
    let Identity { user, uid, groups, extra, .. } = &sent.authorized.identity;
    let mut info = Map::from_iter([("username".to_owned(), json!(user)), ("groups".to_owned(), json!(groups))]);
    if !uid.is_empty() {
        info.insert("uid".to_owned(), json!(uid));
    }
    if !extra.is_empty() {
        info.insert("extra".to_owned(), json!(extra));
    }
    Ok(json!({ "userInfo": info }))
}

impl SentReview<'_> {
    fn text(&self, path: &[&str]) -> &str {
        field::text_or_empty(self.review, path)
    }

    /// Validates the review. `further` is an error that the caller has found.
    fn check(&self, further: Option<FieldError>) -> Result<(), Problem> {
        let rules = Rules::at(self.request.api.replica.feature_level());
        let mut errors = validate::check_review(&self.request.kind, self.review, rules);
        if let Some(further) = further {
            errors.push(further);
        }

        // Kubernetes names no kind in this error.
        let resource = Resource { group: &self.request.kind.group, plural: "", kind: "" };
        if errors.is_empty() { Ok(()) } else { Err(Status::invalid(resource, "", &errors).into()) }
    }

    /// Returns the user that the review asks about.
    fn subject(&self) -> Identity {
        let texts = |values: &[Value]| values.iter().filter_map(Value::as_str).map(str::to_owned).collect::<Vec<_>>();
        let user = self.text(&["spec", "user"]).to_owned();
        // The user `quilt:tenant:NAME` stands for that tenant's API keys, which are valid only in the tenant's own
        // clusters.
        let tenant = user.strip_prefix("quilt:tenant:").map(str::to_owned);
        let kind = if tenant.is_some() { IdentityKind::Tenant } else { IdentityKind::User };
        let scope = tenant.map_or_else(|| Scope::Cluster(self.authorized.cluster.id.clone()), Scope::Tenant);

        let extra = field::map(self.review, &["spec", "extra"]).into_iter().flatten();
        let extra = extra.map(|(key, values)| (key.clone(), texts(values.as_array().map_or(&[][..], Vec::as_slice))));
        Identity {
            user,
            uid: self.text(&["spec", "uid"]).to_owned(),
            groups: texts(field::items(self.review, &["spec", "groups"])),
            extra: extra.collect::<BTreeMap<_, _>>(),
            scope,
            kind,
            guards: Vec::new(),
            bound: None,
        }
    }

    /// Returns the request that the review asks about.
    fn attributes(&self) -> Attributes {
        if field::get(self.review, &["spec", "nonResourceAttributes"]).is_some() {
            let attribute = |field: &str| self.text(&["spec", "nonResourceAttributes", field]);
            Attributes::path(attribute("verb"), attribute("path"))
        } else {
            let attribute = |field: &str| self.text(&["spec", "resourceAttributes", field]).to_owned();
            Attributes {
                verb: attribute("verb"),
                group: attribute("group"),
                resource: attribute("resource"),
                subresource: attribute("subresource"),
                namespace: attribute("namespace"),
                name: attribute("name"),
                ..Attributes::default()
            }
        }
    }

    fn decide(&self, identity: &Identity) -> Result<Value, Problem> {
        let cluster = &self.authorized.cluster;
        let grant =
            authz::allows(&self.request.api.writer.authorizer, self.view, cluster, identity, &self.attributes())?;
        Ok(match grant.map(|grant| grant.reason(identity)) {
            None => json!({"allowed": false}),
            Some(reason) if reason.is_empty() => json!({"allowed": true}),
            Some(reason) => json!({"allowed": true, "reason": reason}),
        })
    }
}
