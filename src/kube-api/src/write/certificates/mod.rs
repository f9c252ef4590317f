//! Admission of `CertificateSigningRequest`s: who may request, approve and sign a certificate.
//!
//! For the signers that the control plane runs itself, the write that approves a request also signs it. So nothing has
//! to wait for a signing controller, and a certificate exists exactly if its approval was committed.

mod signer;
mod signing_request;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_proto::Compare;
use quilt_raft::View;
use quilt_values::field_error::{FieldError, Path};
use quilt_values::{condition, field};
use rcgen::{ExtendedKeyUsagePurpose, KeyUsagePurpose, SanType};
use serde_json::{Value, json};

use self::signer::{CLIENT_AUTH, DIGITAL_SIGNATURE, KEY_ENCIPHERMENT, SERVER_AUTH, Signer};
use self::signing_request::SigningRequest;
use crate::access::authn::bootstrap_token;
use crate::access::authn::certificate_authority::{AuthorityError, CERTIFICATE_SECS_MAX, ClientAuthority, valid};
use crate::access::authn::der::pem;
use crate::access::authz::Attributes;
use crate::access::authz::node::node_of;
use crate::access::identity::OWN_PREFIX;
use crate::http::problem::Problem;
use crate::http::query::DryRun;
use crate::store::NODES;
use crate::write::ObjectWrite;
use crate::write::admission::Part;
use crate::write::lifecycle::Claims;

const GROUP: &str = "certificates.k8s.io";
const EXPIRATION_SECS_MIN: i64 = 600;
const APPROVED: &str = "Approved";
const DENIED: &str = "Denied";
const FAILED: &str = "Failed";
const CONDITIONS: [&str; 2] = ["status", "conditions"];
const CERTIFICATE: [&str; 2] = ["status", "certificate"];

/// Completes and checks a write of a signing request, and signs it once it is approved.
pub(crate) fn admit(
    write: &ObjectWrite<'_>,
    view: &View,
    part: Part,
    old: Option<&Value>,
    new: &mut Value,
) -> Result<Claims, Problem> {
    match (old, part) {
        (None, _) => admit_new_request(write, view, new),
        (Some(old), Part::Approval | Part::Status) => admit_status_change(write, view, part, old, new),
        // Only metadata can change.
        (Some(_), _) => Ok(Claims::default()),
    }
}

/// Returns the signer that a request names, if the control plane runs that signer itself.
fn own_signer(write: &ObjectWrite<'_>, request: &Value) -> Option<Signer> {
    let signer = Signer::from_name(signer_name(request))?;
    if write.store().api_only.is_some() { None } else { Some(signer) }
}

/// Admits a new request: records its sender in the spec and validates it. A kubelet's request may be approved and
/// signed at once.
fn admit_new_request(write: &ObjectWrite<'_>, view: &View, request: &mut Value) -> Result<Claims, Problem> {
    let identity = write.identity;
    let optional = |value: Value| Some(value).filter(|value| *value != json!({}) && *value != json!(""));
    field::set(request, &["spec", "username"], identity.user.as_str());
    field::set_or_remove(request, &["spec", "uid"], optional(json!(identity.uid)));
    field::set(request, &["spec", "groups"], json!(identity.groups));
    field::set_or_remove(request, &["spec", "extra"], optional(json!(identity.extra)));

    let name = field::text_or_empty(request, &["metadata", "name"]).to_owned();
    let parsed = parse(request);
    let errors = validate_spec(request, parsed.as_ref().err().copied());
    let (Ok(parsed), true) = (parsed, errors.is_empty()) else {
        return Err(Problem::invalid(write.kind, &name, &errors));
    };

    let Some(signer) = own_signer(write, request) else { return Ok(Claims::default()) };
    signer
        .check_groups(&parsed)
        .and_then(|()| check_reserved_names(&parsed))
        .map_err(|why| Problem::forbidden(write.kind, &name, &why))?;

    let Some((message, permission)) = automatic_approval(write, view, signer, &parsed, request)? else {
        return Ok(Claims::default());
    };

    add_condition(write, request, APPROVED, "AutoApproved", message);
    let mut claims = sign(write, view, signer, &parsed, request)?;
    claims.compares.extend(permission);
    Ok(claims)
}

/// Admits a change of the status, made through the subresource `status` or `approval`, and signs the request once it is
/// approved.
fn admit_status_change(
    write: &ObjectWrite<'_>,
    view: &View,
    part: Part,
    old: &Value,
    new: &mut Value,
) -> Result<Claims, Problem> {
    let is_approval = part == Part::Approval;
    if is_approval {
        field::keep(new, old, &CERTIFICATE);
    }
    if field::get(old, &["status"]) == field::get(new, &["status"]) && !is_approval {
        return Ok(Claims::default());
    }

    let verb = if is_approval { "approve" } else { "sign" };
    let Some(permission) = may_use_signer(write, view, verb, signer_name(old))? else {
        let why = format!("user not permitted to {verb} requests with signerName {:?}", signer_name(old));
        return Err(Problem::forbidden(write.kind, write.name, &why));
    };

    let errors = validate_status_change(is_approval, old, new);
    if !errors.is_empty() {
        return Err(Problem::invalid(write.kind, write.name, &errors));
    }

    set_condition_times(&write.attempts.now().rfc3339(), old, new);
    let is_concluded = field::get(new, &CERTIFICATE).is_some() || condition::get(new, FAILED).is_some();
    let is_ready = !is_concluded && condition::get(new, APPROVED).is_some();
    let mut claims = match (own_signer(write, new), parse(new)) {
        (Some(signer), Ok(parsed)) if is_ready => sign(write, view, signer, &parsed, new)?,
        _ => Claims::default(),
    };

    claims.compares.extend(permission);
    Ok(claims)
}

/// Signs an approved request. If the signer refuses it, adds the condition `Failed` with the reason.
fn sign(
    write: &ObjectWrite<'_>,
    view: &View,
    signer: Signer,
    parsed: &SigningRequest,
    request: &mut Value,
) -> Result<Claims, Problem> {
    let usages: Vec<&str> = field::items(request, &["spec", "usages"]).iter().filter_map(Value::as_str).collect();
    let checked = signer.check(parsed, &usages).and_then(|()| check_reserved_names(parsed));
    let public_key = parsed.public_key.as_ref().ok_or("the key or the signature of the request is not supported");
    let public_key = match checked.and_then(|()| public_key.map_err(str::to_owned)) {
        Ok(public_key) => public_key,
        Err(why) => {
            add_condition(write, request, FAILED, "SignerValidationFailure", &why);
            return Ok(Claims::default());
        }
    };

    // A dry run must not hand out a certificate.
    if write.dry_run == DryRun::All {
        return Ok(Claims::default());
    }

    let now_secs = write.store().replica.wall_ms() / 1000;
    let wanted_secs = field::int(request, &["spec", "expirationSeconds"]).and_then(|secs| u64::try_from(secs).ok());

    // If the credential that makes this write is short-lived, the certificate inherits its *bound*: the certificate
    // expires and is revoked with that credential. Two kinds of certificate are exempt: the certificate of a node that
    // joins with a bootstrap token must outlast the token, and a serving certificate grants no access.
    let is_joining = signer == Signer::KubeletClient
        && field::text_or_empty(request, &["spec", "username"]).starts_with(bootstrap_token::USER_PREFIX);
    let bound = write.identity.inherited_bound();
    let is_exempt = is_joining || signer == Signer::KubeletServing;
    let bound = if is_exempt { None } else { bound };
    let secs_left = bound.map_or(CERTIFICATE_SECS_MAX, |bound| bound.expires_at.saturating_sub(now_secs));
    let lifetime_secs = wanted_secs.unwrap_or(CERTIFICATE_SECS_MAX).min(CERTIFICATE_SECS_MAX).min(secs_left);

    let mut params = valid(now_secs, lifetime_secs);

    params.subject_alt_names.clone_from(&parsed.names);
    if let Some(bound) = bound {
        params.subject_alt_names.push(SanType::URI(bound.to_uri().try_into().map_err(AuthorityError::from)?));
    }
    for usage in usages {
        match usage {
            DIGITAL_SIGNATURE => params.key_usages.push(KeyUsagePurpose::DigitalSignature),
            KEY_ENCIPHERMENT => params.key_usages.push(KeyUsagePurpose::KeyEncipherment),
            CLIENT_AUTH => params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth),
            SERVER_AUTH => params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth),
            _ => {}
        }
    }

    let authority = ClientAuthority::read(view, &write.store().root_key, &write.cluster.id, now_secs)?;
    let certificate = authority.issue(&params, &parsed.subject, public_key)?;
    field::set(request, &CERTIFICATE, STANDARD.encode(pem("CERTIFICATE", &certificate)));
    Ok(Claims { compares: authority.compares, ops: authority.ops })
}

/// Refuses a user or group that begins with `quilt:`. In role bindings and in the audit log, such names stand for API
/// keys, tenants and agents.
fn check_reserved_names(parsed: &SigningRequest) -> Result<(), String> {
    let reserved = parsed.groups.iter().chain([&parsed.user]).find(|name| name.starts_with(OWN_PREFIX));
    if let Some(name) = reserved {
        return Err(format!("{name:?} is reserved: no user or group may begin with {OWN_PREFIX}"));
    }
    Ok(())
}

impl From<AuthorityError> for Problem {
    fn from(error: AuthorityError) -> Self {
        match error {
            AuthorityError::Read(error) => error.into(),
            other => Self::internal(&other.to_string()),
        }
    }
}

fn signer_name(request: &Value) -> &str {
    field::text_or_empty(request, &["spec", "signerName"])
}

fn parse(request: &Value) -> Result<SigningRequest, &'static str> {
    let pem = STANDARD.decode(field::text_or_empty(request, &["spec", "request"]));
    SigningRequest::parse(&pem.map_err(|_| "it is not base64")?)
}

/// Decides whether a kubelet's request is approved without a person. If so, returns the message for the condition
/// `Approved`, and preconditions for the transaction, which fail if the sender has lost the permission meanwhile.
fn automatic_approval(
    write: &ObjectWrite<'_>,
    view: &View,
    signer: Signer,
    parsed: &SigningRequest,
    request: &Value,
) -> Result<Option<(&'static str, Vec<Compare>)>, Problem> {
    let usages: Vec<&str> = field::items(request, &["spec", "usages"]).iter().filter_map(Value::as_str).collect();
    if signer == Signer::Client || signer.check(parsed, &usages).is_err() {
        return Ok(None);
    }

    if signer == Signer::KubeletServing {
        let message = "Auto approving kubelet serving certificate for the addresses of its own node.";
        return Ok(check_own_node(write, view, parsed)?.map(|exists| (message, vec![exists])));
    }

    let may_create = |subresource: &str| {
        let attributes =
            Attributes { subresource: subresource.into(), ..Attributes::object("create", write.kind, "", "") };
        write.also_allows(view, &attributes)
    };

    if parsed.user == write.identity.user
        && let Some(permission) = may_create("selfnodeclient")?
    {
        return Ok(Some(("Auto approving self kubelet client certificate after SubjectAccessReview.", permission)));
    }

    let permission = may_create("nodeclient")?;
    Ok(permission.map(|found| ("Auto approving kubelet client certificate after SubjectAccessReview.", found)))
}

/// Checks that a kubelet asks for a serving certificate in its own name, and only for addresses of its Node. If so,
/// returns a precondition for the transaction: the Node must still exist.
///
/// The control plane takes such a certificate as proof of the node's name, not of its addresses.
fn check_own_node(write: &ObjectWrite<'_>, view: &View, parsed: &SigningRequest) -> Result<Option<Compare>, Problem> {
    let Some(name) = node_of(write.identity) else { return Ok(None) };
    if parsed.user != write.identity.user {
        return Ok(None);
    }
    let Some(node) = NODES.get(view, &write.cluster.id, "", name)? else { return Ok(None) };

    let addresses = field::items(&node.value, &["status", "addresses"]);
    let is_own = |wanted: &SanType| {
        addresses.iter().map(|own| field::text_or_empty(own, &["address"])).any(|own| match wanted {
            SanType::IpAddress(address) => own.parse() == Ok(*address),
            SanType::DnsName(host) => own.eq_ignore_ascii_case(host.as_str()),
            _ => false,
        })
    };
    if !parsed.names.iter().all(is_own) {
        return Ok(None);
    }

    Ok(Some(Compare::exists(&node.key)))
}

/// Authorizes the client to `approve` or `sign` requests for this signer, or for all signers of its domain. Returns
/// `None` if the client lacks the permission. Otherwise returns preconditions for the transaction, which fail if the
/// client has lost the permission meanwhile.
fn may_use_signer(
    write: &ObjectWrite<'_>,
    view: &View,
    verb: &str,
    signer: &str,
) -> Result<Option<Vec<Compare>>, Problem> {
    let domain = signer.split('/').next().unwrap_or_default();
    for name in [signer.to_owned(), format!("{domain}/*")] {
        let attributes = Attributes {
            verb: verb.into(),
            group: GROUP.into(),
            resource: "signers".into(),
            name,
            ..Attributes::default()
        };
        if let Some(permission) = write.also_allows(view, &attributes)? {
            return Ok(Some(permission));
        }
    }
    Ok(None)
}

/// Validates the spec of a new request. `parse_error` is the error of its PKCS #10 part, if any.
fn validate_spec(request: &Value, parse_error: Option<&str>) -> Vec<FieldError> {
    let at = Path::new("spec");
    let mut errors = Vec::new();

    if let Some(why) = parse_error {
        let sent = field::get(request, &["spec", "request"]).unwrap_or(&Value::Null);
        errors.push(FieldError::invalid(&at.child("request"), sent, why));
    }

    let usages = field::items(request, &["spec", "usages"]);
    if usages.is_empty() {
        errors.push(FieldError::required(&at.child("usages"), ""));
    }
    for (index, usage) in usages.iter().enumerate() {
        if usages.iter().take(index).any(|earlier| earlier == usage) {
            errors.push(FieldError::duplicate(&at.child("usages").index(index), usage));
        }
    }

    let signer = signer_name(request);
    let is_qualified = signer.split_once('/').is_some_and(|(domain, path)| domain.contains('.') && !path.is_empty());
    if signer.is_empty() {
        errors.push(FieldError::required(&at.child("signerName"), ""));
    } else if signer == "kubernetes.io/legacy-unknown" {
        let why = "the legacy signerName is not allowed via this API version";
        errors.push(FieldError::invalid(&at.child("signerName"), &signer.into(), why));
    } else if !is_qualified {
        let why = "must be a fully qualified domain and path of the form 'example.com/signer-name'";
        errors.push(FieldError::invalid(&at.child("signerName"), &signer.into(), why));
    }

    if let Some(secs) = field::int(request, &["spec", "expirationSeconds"]).filter(|secs| *secs < EXPIRATION_SECS_MIN) {
        let why = "may not specify a duration less than 600 seconds (10 minutes)";
        errors.push(FieldError::invalid(&at.child("expirationSeconds"), &secs.into(), why));
    }

    errors
}

/// Validates a change of the conditions and the certificate in the status.
fn validate_status_change(is_approval: bool, old: &Value, new: &Value) -> Vec<FieldError> {
    let at = Path::new("status.conditions");
    let mut errors = Vec::new();

    for kind in [APPROVED, DENIED, FAILED] {
        let change = match (condition::get(old, kind), condition::get(new, kind)) {
            (Some(_), None) => "remove",
            (None, Some(_)) if !is_approval && kind != FAILED => "add",
            _ => continue,
        };
        errors.push(FieldError::forbidden(&at, &format!("updates may not {change} a condition of type {kind:?}")));
    }

    let conditions = field::items(new, &CONDITIONS);
    for (index, condition) in conditions.iter().enumerate() {
        let kind = field::text_or_empty(condition, &["type"]);
        let at = at.index(index);
        let status = field::text_or_empty(condition, &["status"]);
        if kind.is_empty() {
            errors.push(FieldError::required(&at.child("type"), ""));
        } else if [APPROVED, DENIED, FAILED].contains(&kind) && status != "True" {
            errors.push(FieldError::not_supported(&at.child("status"), &status.into(), &["True"]));
        }
        if kind == DENIED && condition::get(new, APPROVED).is_some() {
            let why = "Approved and Denied conditions are mutually exclusive";
            errors.push(FieldError::invalid(&Path::new("status.conditions"), &kind.into(), why));
        }
    }

    let certificate = |object| field::text_or_empty(object, &CERTIFICATE).to_owned();
    let before = certificate(old);
    let after = certificate(new);
    if !before.is_empty() && before != after {
        let why = "updates may not modify existing certificate content";
        errors.push(FieldError::forbidden(&Path::new("status.certificate"), why));
    } else if before != after && !is_certificate(&after) {
        let why = "must contain at least one CERTIFICATE PEM block";
        errors.push(FieldError::invalid(&Path::new("status.certificate"), &"<certificate data>".into(), why));
    }

    errors
}

fn is_certificate(base64: &str) -> bool {
    let pem = STANDARD.decode(base64).unwrap_or_default();
    x509_parser::pem::parse_x509_pem(&pem).is_ok_and(|(_, pem)| pem.label == "CERTIFICATE" && pem.parse_x509().is_ok())
}

/// Fills in the times that the client has left out of the conditions.
fn set_condition_times(now: &str, old: &Value, new: &mut Value) {
    for condition in field::items_mut(new, &CONDITIONS) {
        field::fill(condition, "lastUpdateTime", now);
        if field::get(condition, &["lastTransitionTime"]).is_none() {
            let known = condition::get(old, field::text_or_empty(condition, &["type"]));
            let known = known.filter(|known| known["status"] == condition["status"]);
            let since = known.and_then(|known| field::text(known, &["lastTransitionTime"])).unwrap_or(now);
            field::set(condition, &["lastTransitionTime"], since);
        }
    }
}

fn add_condition(write: &ObjectWrite<'_>, request: &mut Value, kind: &str, reason: &str, message: &str) {
    let now = write.attempts.now().rfc3339();
    let condition = json!({
        "type": kind, "status": "True", "reason": reason, "message": message,
        "lastUpdateTime": now, "lastTransitionTime": now,
    });
    field::push(request, &CONDITIONS, condition);
}
