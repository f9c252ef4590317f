//! `serviceaccounts/{name}/token`: issues a token of a service account, as `kubectl create token` and kubelets request
//! it.

use axum::body::Body;
use bytes::Bytes;
use http::{Response, StatusCode};
use quilt_objects::admission::review::Operation;
use quilt_objects::kinds::Target;
use quilt_objects::kinds::registry::registry;
use quilt_raft::View;
use quilt_values::field;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::status::{Resource, Status};
use quilt_values::timestamp::Timestamp;
use serde_json::{Value, json};

use crate::access::authn::Bound;
use crate::access::authn::service_account::ServiceAccountToken;
use crate::access::authn::service_account_claims::{Binding, Reference};
use crate::access::authn::service_account_issuer::{TTL_SECS_MAX, TokenIssuer};
use crate::http::negotiate::Encoding;
use crate::http::problem::Problem;
use crate::kubernetes::body;
use crate::kubernetes::render::{respond_value, warn};
use crate::kubernetes::request::KubeRequest;
use crate::store::{NODES, PODS, SECRETS, SERVICE_ACCOUNTS, StoredObject};
use crate::write::admission::node_restriction;

const GROUP: &str = "authentication.k8s.io";
/// The shortest validity that a client may ask for.
const TTL_SECS_MIN: i64 = 600;
/// The validity if the client asks for none.
const TTL_SECS: i64 = 3600;
/// The most audiences of a token. They are limited because the token has to fit into an HTTP header.
const AUDIENCES_MAX: usize = 32;

fn target() -> Target<'static> {
    registry().target(GROUP, "v1", "TokenRequest").expect("the kinds table has TokenRequest: a test checks it")
}

pub(crate) async fn create(request: &KubeRequest, bytes: Bytes) -> Result<Response<Body>, Problem> {
    let sent = body::decode(request, &bytes, target())?.object;
    let mut review = request.review(Operation::Create, request.query.dry_run()?, sent).await?;

    for (field, in_url) in [("name", &request.name), ("namespace", &request.namespace)] {
        let sent = field::text_or_empty(&review, &["metadata", field]);
        if !sent.is_empty() && sent != in_url {
            let why =
                format!("the {field} of the token request ({sent}) does not match the {field} on the URL ({in_url})");
            return Err(Problem::bad_request(why));
        }
    }

    let audiences = field::items(&review, &["spec", "audiences"]);
    let audiences: Vec<String> = audiences.iter().filter_map(Value::as_str).map(str::to_owned).collect();
    let asked = field::int(&review, &["spec", "expirationSeconds"]).unwrap_or(TTL_SECS);
    let errors = validate_spec(asked, &audiences);
    if !errors.is_empty() {
        let resource = Resource { group: GROUP, plural: "tokenrequests", kind: "TokenRequest" };
        return Err(Status::invalid(resource, "", &errors).into());
    }

    let bound_to = field::get(&review, &["spec", "boundObjectRef"]).cloned();

    let plan = |view: &View, bound: Option<&Bound>| {
        let cluster = request.cluster.id.as_str();
        let kind = &request.kind;
        let account = SERVICE_ACCOUNTS.get(view, cluster, &request.namespace, &request.name)?;
        let account = account.ok_or_else(|| Problem::not_found(kind, &request.name))?;
        let binding = match &bound_to {
            Some(reference) => bind(view, cluster, &account, reference)?,
            None => Binding::to_account(&account),
        };

        // If the request is authenticated with a short-lived credential, the new token must not outlive that
        // credential.
        let secs_left = bound.map_or(TTL_SECS_MAX, |bound| bound.limit_ttl(TTL_SECS_MAX, &request.api.replica));
        let ttl_secs = asked.unsigned_abs().min(TTL_SECS_MAX).min(secs_left);
        let issuer = TokenIssuer::new(&request.api.store, view, cluster)?.within(bound);
        let token = issuer.issue(&audiences, ttl_secs, binding)?;
        let audiences =
            if audiences.is_empty() { issuer.api_audiences().into_iter().take(1).collect() } else { audiences.clone() };
        Ok(issuer.plan((token, audiences, ttl_secs)))
    };

    let issued = request
        .write(request.query.dry_run()?, |write, view| {
            node_restriction::check_token(write, view, bound_to.as_ref())?;
            plan(view, write.identity.inherited_bound())
        })
        .await?;

    let (token, audiences, ttl_secs) = issued.answer;
    let audit_event = request.credentials.audit_event();
    if audit_event.is_on()
        && let Some(issued) = ServiceAccountToken::parse(&token, 0)
    {
        audit_event.annotate("authentication.kubernetes.io/issued-credential-id", &issued.credential_id());
    }

    let now_ms = request.api.replica.wall_ms();
    field::set(&mut review, &["apiVersion"], "authentication.k8s.io/v1");
    field::set(&mut review, &["kind"], "TokenRequest");
    field::set(&mut review, &["metadata", "name"], request.name.as_str());
    field::set(&mut review, &["metadata", "namespace"], request.namespace.as_str());
    field::set(&mut review, &["metadata", "creationTimestamp"], Timestamp(now_ms).rfc3339());
    field::set(&mut review, &["spec", "audiences"], audiences);
    field::set(&mut review, &["spec", "expirationSeconds"], ttl_secs);
    let expires_at = Timestamp(now_ms + ttl_secs * 1000).rfc3339();
    field::set(&mut review, &["status"], json!({"token": token, "expirationTimestamp": expires_at}));

    let mut response = respond_value(StatusCode::CREATED, Encoding::Json, &review)?;
    if asked.unsigned_abs() > ttl_secs {
        warn(&mut response, &[format!("requested expiration of {asked} seconds shortened to {ttl_secs} seconds")]);
    }
    Ok(response)
}

fn validate_spec(ttl_secs: i64, audiences: &[String]) -> Vec<FieldError> {
    let at = Path::new("spec");
    let mut errors = Vec::new();
    let wrong = match ttl_secs {
        ..TTL_SECS_MIN => Some("may not specify a duration less than 10 minutes"),
        0x1_0000_0001.. => Some("may not specify a duration larger than 2^32 seconds"),
        _ => None,
    };
    if let Some(why) = wrong {
        errors.push(FieldError::invalid(&at.child("expirationSeconds"), &ttl_secs.into(), why));
    }

    if audiences.len() > AUDIENCES_MAX || audiences.iter().map(String::len).sum::<usize>() > 2048 {
        let why = format!("must have at most {AUDIENCES_MAX} items with 2048 bytes in total");
        errors.push(FieldError::invalid(&at.child("audiences"), &audiences.len().into(), &why));
    }
    errors
}

/// Binds a token of `account` to the Pod, Secret or Node that `reference` names, so that the token becomes invalid when
/// that object is deleted.
fn bind(view: &View, cluster: &str, account: &StoredObject, reference: &Value) -> Result<Binding, Problem> {
    let text = |field: &str| field::text_or_empty(reference, &[field]);
    let api_version = text("apiVersion");
    let name = text("name");

    let (resource, namespace) = match text("kind") {
        "Pod" if api_version == "v1" => (PODS, account.namespace()),
        "Secret" if api_version == "v1" => (SECRETS, account.namespace()),
        "Node" if api_version == "v1" => (NODES, ""),
        other => {
            return Err(Problem::bad_request(format!(
                "cannot bind token to object of type {api_version}, Kind={other}"
            )));
        }
    };

    let object = resource.get(view, cluster, namespace, name)?;
    let object = object.ok_or_else(|| Problem::not_found(resource.kind(), name))?;
    if resource == PODS && object.text(&["spec", "serviceAccountName"]) != account.name() {
        return Err(Problem::bad_request(format!(
            "cannot bind token for serviceaccount {:?} to pod running with different serviceaccount name.",
            account.name()
        )));
    }
    if !text("uid").is_empty() && text("uid") != object.uid() {
        let why = format!(
            "the UID in the bound object reference ({}) does not match the UID in record. The object might have been \
             deleted and then recreated",
            text("uid")
        );
        return Err(Problem::conflict(resource.kind(), name, &why));
    }

    let binding = Binding::to_account(account);
    Ok(match resource {
        PODS => binding.and_pod(view, cluster, &object)?,
        SECRETS => Binding { secret: Some(Reference::to(&object)), ..binding },
        _ => Binding { node: Some(Reference::to(&object)), ..binding },
    })
}
