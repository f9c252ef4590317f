//! Generates the OpenAPI 3.1 document from the table of routes. Parameters, headers and errors that many routes share
//! are OpenAPI *components*, to which the operations refer by name.
//!
//! The table also has the routes in `control_plane`, which other crates serve.

use std::collections::BTreeMap;

use quilt_kube_api::http::problem::Code;
use serde_json::{Map, Value, json};

use super::errors::ERRORS;
use super::operation::{FILE_TYPE, Operation, Parameter, Path, path_parameters};
use super::route::Credential;
use super::routes::GROUPS;
use super::routes::control_plane::{self, Access};
use super::schemas::{self, ERROR, REQUESTS, reference, referenced, required_fields};

const ABOUT: &str = "Clusters, nodes, workloads and placements. Every replica serves every route.\n\n\
    Bodies are JSON, whatever `Content-Type` says. An empty body equals `{}`, `null` equals an absent field, and unknown \
    fields are ignored, except by the routes of replicas, certificates, backups and history. Ids are opaque strings.";

// The component names of the parameters that many routes share.
const STALE: &str = "Consistency";
const IDEMPOTENCY_KEY: &str = "IdempotencyKey";
const IF_NONE_MATCH: &str = "IfNoneMatch";
const REQUEST_ID: &str = "RequestId";
const AGENT_CA: &str = "AgentCa";

// The component names of the error responses of the routes in `control_plane`.
const OPERATOR_ERROR: &str = "OperatorError";
const KUBERNETES_ERROR: &str = "KubernetesError";

/// The id of the operation by which an agent sends heartbeats. Its requests and answers have the header `CA` below,
/// which says which certificate authority their sender has.
const HEARTBEAT: &str = "sendHeartbeat";
const CA: &str = "X-Quilt-CA-SHA256";
const CONTROL_PLANE: &str = "X-Quilt-Control-Plane";

/// The type of a header's value.
#[derive(Clone, Copy)]
enum HeaderType {
    Text,
    Integer,
    True,
}

impl HeaderType {
    fn schema(self) -> Value {
        match self {
            Self::Text => json!({"type": "string"}),
            Self::Integer => json!({"type": "integer"}),
            Self::True => json!({"type": "string", "enum": ["true"]}),
        }
    }
}

/// The response headers: name, type and description.
const HEADERS: [(&str, HeaderType, &str); 12] = [
    ("X-Request-Id", HeaderType::Text, "That of the request, or a new one. Errors of the server are logged with it."),
    ("Idempotency-Replayed", HeaderType::True, "This is the recorded answer to an earlier request."),
    ("X-Quilt-Stale", HeaderType::True, "This replica answered without asking the leader."),
    (
        CA,
        HeaderType::Text,
        "The SHA-256 of the control plane's current `ca.crt`. An agent that has another one gets it from `/api/admin/ca`.",
    ),
    (
        CONTROL_PLANE,
        HeaderType::Text,
        "The control plane that has accepted the node. Only its 401 means that the node was removed.",
    ),
    ("ETag", HeaderType::Text, "The version of the answer, for `If-None-Match`."),
    ("Retry-After", HeaderType::Integer, "Seconds to wait before the request is repeated."),
    ("Allow", HeaderType::Text, "The methods of the route."),
    ("X-RateLimit-Limit", HeaderType::Integer, "Requests of this class in one window, if they are limited."),
    ("X-RateLimit-Remaining", HeaderType::Integer, "How many of them are left."),
    ("X-RateLimit-Reset", HeaderType::Integer, "When the window ends, in seconds since the Unix epoch."),
    ("Warning", HeaderType::Text, "Names a limit of which little is left, and who can raise it."),
];

/// The headers of responses to requests that counted against a rate limit.
const LIMITS: [&str; 4] = ["X-RateLimit-Limit", "X-RateLimit-Remaining", "X-RateLimit-Reset", "Warning"];

/// Returns the whole OpenAPI document.
pub(crate) fn document() -> Value {
    let mut paths = Map::new();
    for group in GROUPS {
        for path in group.paths {
            let mut methods = Map::new();
            let ids: Vec<Value> = path.ids().map(describe_path_id).collect();
            if !ids.is_empty() {
                methods.insert("parameters".into(), json!(ids));
            }
            for operation in path.operations {
                methods.insert(operation.method.to_ascii_lowercase(), describe_operation(group.name, path, operation));
            }
            paths.insert(path.template.to_owned(), Value::Object(methods));
        }
    }

    let mut paths = Value::Object(paths);
    for group in control_plane::GROUPS {
        for (template, access, operation) in group.routes {
            let ids: Vec<Value> = path_parameters(template).map(describe_path_id).collect();
            if !ids.is_empty() {
                paths[template]["parameters"] = json!(ids);
            }
            paths[template][operation.method.to_ascii_lowercase()] =
                describe_control_plane_operation(group.name, *access, operation);
        }
    }

    let tags = GROUPS.iter().map(|group| (group.name, group.about));
    let tags = tags.chain(control_plane::GROUPS.iter().map(|group| (group.name, group.about)));
    let tags: Vec<Value> = tags.map(|(name, about)| json!({"name": name, "description": about})).collect();

    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Quilt API",
            "version": env!("CARGO_PKG_VERSION"),
            "description": ABOUT,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "/"}],
        "tags": tags,
        "paths": paths,
        "components": {
            "parameters": parameters(),
            "headers": headers(),
            "responses": responses(),
            "schemas": schemas::components(),
            "securitySchemes": credentials(),
        },
    })
}

fn describe_path_id(name: &str) -> Value {
    json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}})
}

/// Describes an operation that this crate serves.
fn describe_operation(group: &str, path: &Path, operation: &Operation) -> Value {
    let shared = |name: &str| json!({"$ref": format!("#/components/parameters/{name}")});
    let mut parameters: Vec<Value> = operation.query.iter().map(describe_query_parameter).collect();
    let credential = path.credential();
    if credential != Credential::None && operation.method == "GET" {
        parameters.push(shared(STALE));
    }
    if operation.has_idempotency_key() {
        parameters.push(shared(IDEMPOTENCY_KEY));
    }
    if operation.is_conditional {
        parameters.push(shared(IF_NONE_MATCH));
    }
    if operation.id == HEARTBEAT {
        parameters.push(shared(AGENT_CA));
    }
    parameters.push(shared(REQUEST_ID));

    let mut described = json!({
        "operationId": operation.id, "summary": operation.summary, "tags": [group], "parameters": parameters,
        "responses": responses_by_status(path, operation), "security": security(credential),
    });
    if credential == Credential::Tenant {
        described["x-quilt-role"] = json!(operation.role.name());
    }
    with_request(described, operation)
}

/// Adds the `requestBody` of `operation`, if it has one.
fn with_request(mut described: Value, operation: &Operation) -> Value {
    if let Some(request) = operation.request.map(reference) {
        let schema = referenced(&request).and_then(|name| REQUESTS.get(name));
        described["requestBody"] = json!({
            "required": schema.is_some_and(|schema| required_fields(schema).next().is_some()),
            "content": {"application/json": {"schema": request}},
        });
    }

    if operation.takes_file {
        described["requestBody"] = json!({"required": true, "content": describe_file(FILE_TYPE)});
    }

    described
}

fn describe_file(media_type: &str) -> Value {
    json!({media_type: {"schema": {"type": "string", "format": "binary"}}})
}

fn describe_answer(operation: &Operation) -> Value {
    match operation.media_type {
        Some(media_type) => describe_file(media_type),
        // A response that switches protocols has no body.
        None if operation.answer.0 == 101 => json!({}),
        None => json!({"application/json": {"schema": reference(operation.answer.1)}}),
    }
}

/// Describes an operation of [`control_plane`], which has neither the shared parameters nor the shared response
/// headers.
fn describe_control_plane_operation(group: &str, access: Access, operation: &Operation) -> Value {
    let (status, _) = operation.answer;
    let content = describe_answer(operation);
    let errors = if access == Access::User { KUBERNETES_ERROR } else { OPERATOR_ERROR };
    let mut responses_by_status = json!({
        status.to_string(): {"description": "success", "content": content},
        "default": {"$ref": format!("#/components/responses/{errors}")},
    });

    // Name the PEM media type only in the description, because client generators do not know it, and some fail on it.
    if operation.media_type == Some("application/x-pem-file") {
        responses_by_status[status.to_string()] =
            json!({"description": "success: the body has the type application/x-pem-file"});
    }
    if operation.may_continue {
        responses_by_status["202"] = json!({"description": "it is still running", "content": content});
    }

    let security = match access {
        Access::Anybody => security(Credential::None),
        Access::Admin => security(Credential::AdminKey),
        Access::ReplicaToken => json!([{"replicaToken": []}]),
        Access::LoginToken => json!([{"loginToken": []}]),
        Access::User => json!([{"tenant": []}, {"userBearer": []}]),
    };

    let parameters: Vec<Value> = operation.query.iter().map(describe_query_parameter).collect();
    let described = json!({
        "operationId": operation.id, "summary": operation.summary, "tags": [group], "parameters": parameters,
        "responses": responses_by_status, "security": security,
    });
    with_request(described, operation)
}

fn describe_query_parameter(parameter: &Parameter) -> Value {
    let Parameter { name, about, is_required, schema } = parameter;
    json!({"name": name, "in": "query", "required": is_required, "schema": schema(), "description": about})
}

/// Describes the responses of an operation, by status.
fn responses_by_status(path: &Path, operation: &Operation) -> Value {
    let mut responses_by_status = Map::new();
    let (status, _) = operation.answer;

    let mut names = vec!["X-Request-Id"];
    if operation.has_idempotency_key() {
        names.push("Idempotency-Replayed");
    }
    if operation.method == "GET" {
        names.push("X-Quilt-Stale");
    }
    if matches!(path.credential(), Credential::Tenant | Credential::NodeToken) {
        names.extend(LIMITS);
    }
    if operation.id == HEARTBEAT {
        names.push(CA);
    }
    if ["/register", "/allocation", "/revisions"].iter().any(|end| path.template.ends_with(end)) {
        names.push(CONTROL_PLANE);
    }

    if operation.is_conditional {
        names.push("ETag");
        let unchanged = json!({"description": "the client has this version", "headers": header_references(&names)});
        responses_by_status.insert("304".into(), unchanged);
    }
    let description = if status == 201 { "created" } else { "success" };
    responses_by_status.insert(
        status.to_string(),
        json!({
            "description": description,
            "headers": header_references(&names),
            "content": describe_answer(operation),
        }),
    );

    for (status, codes) in path.errors(operation) {
        // Only the causes of a 409 differ between routes. The other errors are shared components.
        let answer = if status == 409 {
            describe_refusal(status, &codes)
        } else {
            json!({"$ref": format!("#/components/responses/{status}")})
        };
        responses_by_status.insert(status.to_string(), answer);
    }

    Value::Object(responses_by_status)
}

fn header_references(names: &[&str]) -> Value {
    let reference = |name: &&str| ((*name).to_owned(), json!({"$ref": format!("#/components/headers/{name}")}));
    Value::Object(names.iter().map(reference).collect())
}

/// Describes the error response with this status, which has one of `codes`.
fn describe_refusal(status: u16, codes: &[Code]) -> Value {
    let causes = ERRORS.iter().filter(|(code, _)| codes.contains(code));
    let causes: Vec<String> = causes.map(|(code, cause)| format!("`{}`: {cause}", code.word())).collect();

    let mut names = vec!["X-Request-Id", "X-Quilt-Stale"];
    names.extend(LIMITS);
    match status {
        404 | 409 => names.push("Idempotency-Replayed"),
        405 => names.push("Allow"),
        429 | 503 => names.push("Retry-After"),
        _ => {}
    }

    json!({
        "description": causes.join("; "),
        "headers": header_references(&names),
        "content": {"application/json": {"schema": reference(ERROR)}},
    })
}

/// Describes the error responses that all routes share, by status.
fn responses() -> Value {
    let mut by_status = BTreeMap::<u16, Vec<Code>>::new();
    for (code, _) in ERRORS {
        by_status.entry(code.status().as_u16()).or_default().push(code);
    }

    by_status.remove(&409);
    let mut all: Value =
        by_status.into_iter().map(|(status, codes)| (status.to_string(), describe_refusal(status, &codes))).collect();

    let describe_error =
        |about: &str, schema: Value| json!({"description": about, "content": {"application/json": {"schema": schema}}});
    all[OPERATOR_ERROR] = describe_error(
        "an error; after 503 nothing was changed, and after 504 the outcome is unknown",
        reference(ERROR),
    );
    all[KUBERNETES_ERROR] = describe_error("an error, as a Status of Kubernetes", json!({"type": "object"}));

    all
}

fn headers() -> Value {
    let header = |(name, kind, about): (&str, HeaderType, &str)| {
        let always = name == "X-Request-Id";
        (name.to_owned(), json!({"description": about, "required": always, "schema": kind.schema()}))
    };
    Value::Object(HEADERS.into_iter().map(header).collect())
}

fn parameters() -> Value {
    let header = |name: &str, about: &str, schema: Value| json!({"name": name, "in": "header", "required": false, "description": about, "schema": schema});
    let consistency = Parameter {
        name: "consistency",
        about: "Answer from the state of this replica at once, without asking the leader. The answer has `X-Quilt-Stale`.",
        is_required: false,
        schema: || json!({"type": "string", "enum": ["stale"]}),
    };

    json!({
        STALE: describe_query_parameter(&consistency),
        IDEMPOTENCY_KEY: header(
            "Idempotency-Key",
            "A repetition with the same key, path and body gets the first answer again for 24 hours, on every replica.",
            json!({"type": "string", "minLength": 1, "maxLength": 255, "pattern": "^[!-~]+$"}),
        ),
        IF_NONE_MATCH: header("If-None-Match", "The `ETag` of an earlier answer: 304 if nothing changed.", HeaderType::Text.schema()),
        AGENT_CA: header(
            CA,
            "The SHA-256 of the `ca.crt` that the agent has. `quiltd operator certs list` names the agents without the current one.",
            HeaderType::Text.schema(),
        ),
        REQUEST_ID: header("X-Request-Id", "For finding the request in logs. Returned in the answer.", HeaderType::Text.schema()),
    })
}

/// Lists the security schemes of a credential. Any one of them grants access.
fn security(credential: Credential) -> Value {
    match credential {
        Credential::None => json!([]),
        Credential::Tenant => json!([{"tenant": []}, {"tenantBearer": []}]),
        Credential::JoinToken => json!([{"joinToken": []}]),
        Credential::NodeToken => json!([{"nodeToken": []}]),
        Credential::AdminKey => json!([{"admin": []}, {"adminBearer": []}]),
    }
}

/// Describes the security schemes.
fn credentials() -> Value {
    let header =
        |name: &str, about: &str| json!({"type": "apiKey", "in": "header", "name": name, "description": about});
    let bearer = |about: &str| json!({"type": "http", "scheme": "bearer", "description": about});
    json!({
        "tenant": header("X-Api-Key", "An API key of a tenant, `qk_...`. It decides the tenant."),
        "tenantBearer": bearer("An API key, or a JWT of the tenant."),
        "joinToken": header("X-Quilt-Join-Token", "A join token, `qj_...`."),
        "nodeToken": header("X-Quilt-Node-Token", "The token that the node got when it registered, `qn_...`."),
        "admin": header("X-Quilt-Admin-Key", "An admin key, `qa_...`."),
        "adminBearer": bearer("An admin key."),
        "replicaToken": bearer("A replica token, `qr_...`."),
        "loginToken": bearer("A login token, `ql_...`."),
        "userBearer": bearer("Any token that the Kubernetes API of the cluster accepts."),
    })
}
