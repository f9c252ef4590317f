//! [`Path`] and [`Operation`]: the entries of the table of all routes of the Quilt API. Requests are routed by that
//! table, and the OpenAPI document is generated from it, so neither the server nor the document can have a route that
//! the other lacks.

use std::any::type_name;
use std::collections::BTreeMap;

use quilt_api_types::service::Success;
use quilt_kube_api::access::authn::Role;
use quilt_kube_api::http::problem::Code;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Value, json};

use super::errors::ERRORS;
use super::route::{Credential, Route};
use super::schemas::Body;

/// The values of the first three `{…}` segments of a path, in order. Unused entries are empty.
pub(crate) type Ids<'a> = [&'a str; 3];

pub(super) const FILE_TYPE: &str = "application/octet-stream";

type TypeName = fn() -> &'static str;

/// A URL path, with the operations that it supports.
pub(crate) struct Path {
    /// The path with the names of its ids in braces, such as `/api/clusters/{cluster}`.
    pub(crate) template: &'static str,
    /// Builds the route from the ids in the path.
    pub(super) route: for<'a> fn(Ids<'a>) -> Route<'a>,
    pub(crate) operations: &'static [Operation],
}

/// One method of a path.
#[derive(Debug)]
pub(crate) struct Operation {
    pub(crate) method: &'static str,
    /// The `operationId`, which names the function in generated clients.
    pub(crate) id: &'static str,
    pub(crate) summary: &'static str,
    /// The query parameters, besides the ones that all routes have.
    pub(crate) query: &'static [Parameter],
    /// The type of the request body. `None` if the body is ignored.
    pub(crate) request: Option<Body>,
    /// Status and body of a success.
    pub(crate) answer: (u16, Body),
    /// Whether the answer has an `ETag`, and a request with `If-None-Match` may get 304.
    pub(crate) is_conditional: bool,
    /// The lowest role that a tenant's API key needs for the operation.
    pub(crate) role: Role,
    /// Whether the answer has the status 202 while the work goes on.
    pub(crate) may_continue: bool,
    /// The media type of an answer that is not JSON.
    pub(crate) media_type: Option<&'static str>,
    /// Whether the body of the request is a file instead of JSON.
    pub(crate) takes_file: bool,
    /// The names of the Rust types of request and answer.
    pub(super) types: (TypeName, TypeName),
    /// The error codes besides the ones that follow from the method and the path.
    errors: &'static [Code],
}

/// A parameter in the query.
#[derive(Debug)]
pub(crate) struct Parameter {
    pub(super) name: &'static str,
    pub(super) about: &'static str,
    pub(super) is_required: bool,
    pub(super) schema: fn() -> Value,
}

impl Parameter {
    pub(super) const fn text(name: &'static str, about: &'static str) -> Self {
        Self { name, about, is_required: false, schema: || json!({"type": "string"}) }
    }

    pub(super) const fn flag(name: &'static str, about: &'static str) -> Self {
        Self { schema: || json!({"type": "boolean"}), ..Self::text(name, about) }
    }

    pub(super) const fn number(name: &'static str, about: &'static str) -> Self {
        Self { schema: || json!({"type": "integer"}), ..Self::text(name, about) }
    }

    pub(super) const fn required(self) -> Self {
        Self { is_required: true, ..self }
    }
}

impl Path {
    /// Returns the route if `path`, which has no trailing slash, matches the template.
    pub(crate) fn parse<'a>(&self, path: &'a str) -> Option<Route<'a>> {
        // A fast rejection: most templates differ in their last byte.
        if !self.template.ends_with('}') && self.template.as_bytes().last() != path.as_bytes().last() {
            return None;
        }

        let mut ids = [""; 3];
        let mut count = 0;
        let mut expected = self.template.split('/');
        let mut segments = path.split('/');

        loop {
            match (expected.next(), segments.next()) {
                (None, None) => return Some((self.route)(ids)),
                (Some(name), Some(id)) if name.starts_with('{') && !id.is_empty() => {
                    if let Some(slot) = ids.get_mut(count) {
                        *slot = id;
                    }
                    count += 1;
                }
                (Some(word), Some(segment)) if word == segment => {}
                _ => return None,
            }
        }
    }

    /// Returns the names of the ids in the template.
    pub(crate) fn ids(&self) -> impl Iterator<Item = &'static str> {
        path_parameters(self.template)
    }

    pub(crate) fn credential(&self) -> Credential {
        (self.route)([""; 3]).credential()
    }

    /// The value of the `Allow` header.
    pub(crate) fn allow(&self) -> String {
        let methods: Vec<&str> = self.operations.iter().map(|operation| operation.method).collect();
        methods.join(", ")
    }

    pub(crate) fn allows(&self, method: &str) -> bool {
        self.operations.iter().any(|operation| operation.method == method)
    }

    /// Returns the lowest role that a tenant's API key needs for `method`, which must be a method of this path.
    pub(crate) fn role(&self, method: &str) -> Role {
        self.operations.iter().find(|operation| operation.method == method).map_or(Role::Owner, |found| found.role)
    }

    /// Returns all error codes of an operation, by status.
    pub(crate) fn errors(&self, operation: &Operation) -> BTreeMap<u16, Vec<Code>> {
        // The server can return these errors before the request reaches its route.
        let mut codes = vec![Code::Forbidden, Code::HeaderTooLarge, Code::RateLimited];

        let credential = self.credential();
        if credential != Credential::None {
            codes.extend([Code::BadRequest, Code::ValidationFailed, Code::Unauthorized]);
            codes.extend([Code::Internal, Code::NoLeader]);
        }
        if matches!(credential, Credential::Tenant | Credential::AdminKey) && self.ids().next().is_some() {
            codes.push(Code::NotFound);
        }
        if operation.has_body() {
            codes.extend([Code::BodyTimeout, Code::PayloadTooLarge]);
        }
        if operation.method != "GET" {
            codes.push(Code::BudgetExceeded);
        }
        if operation.request.is_some() {
            codes.push(Code::UnprocessableEntity);
        }
        if operation.has_idempotency_key() {
            codes.push(Code::IdempotencyKeyReused);
        }
        codes.extend(operation.errors);

        let mut errors = BTreeMap::<u16, Vec<Code>>::new();
        for (code, _) in ERRORS.iter().filter(|(code, _)| codes.contains(code)) {
            errors.entry(code.status().as_u16()).or_default().push(*code);
        }

        errors
    }
}

/// Returns the names of the `{…}` segments of a path template.
pub(super) fn path_parameters(template: &str) -> impl Iterator<Item = &str> {
    template.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'))
}

const fn operation(method: &'static str, id: &'static str, summary: &'static str) -> Operation {
    Operation {
        method,
        id,
        summary,
        query: &[],
        request: None,
        answer: (200, SchemaGenerator::subschema_for::<Success>),
        is_conditional: false,
        role: Role::Edit,
        may_continue: false,
        media_type: None,
        takes_file: false,
        types: (type_name::<()>, type_name::<Success>),
        errors: &[],
    }
}

/// A GET whose response has the type `T`. In `post`, `put` and `patch`, `T` is the type of the request instead.
pub(super) const fn get<T: JsonSchema>(id: &'static str, summary: &'static str) -> Operation {
    operation("GET", id, summary).answers::<T>(200).needs(Role::View)
}

/// A GET whose answer is not JSON.
pub(super) const fn download(id: &'static str, summary: &'static str, media_type: &'static str) -> Operation {
    Operation { media_type: Some(media_type), ..get::<String>(id, summary) }
}

/// A GET that switches its connection to another protocol.
pub(super) const fn upgrade(id: &'static str, summary: &'static str) -> Operation {
    get::<()>(id, summary).answers::<()>(101).without_json().refuses(&[Code::BadRequest])
}

/// A POST that takes no request body.
pub(super) const fn action(id: &'static str, summary: &'static str) -> Operation {
    operation("POST", id, summary)
}

pub(super) const fn post<T: JsonSchema>(id: &'static str, summary: &'static str) -> Operation {
    operation("POST", id, summary).takes::<T>()
}

pub(super) const fn put<T: JsonSchema>(id: &'static str, summary: &'static str) -> Operation {
    operation("PUT", id, summary).takes::<T>()
}

pub(super) const fn patch<T: JsonSchema>(id: &'static str, summary: &'static str) -> Operation {
    operation("PATCH", id, summary).takes::<T>()
}

pub(super) const fn delete(id: &'static str, summary: &'static str) -> Operation {
    operation("DELETE", id, summary)
}

impl Operation {
    const fn takes<T: JsonSchema>(self) -> Self {
        Self { request: Some(SchemaGenerator::subschema_for::<T>), types: (type_name::<T>, self.types.1), ..self }
    }

    pub(super) const fn answers<T: JsonSchema>(self, status: u16) -> Self {
        Self { answer: (status, SchemaGenerator::subschema_for::<T>), types: (self.types.0, type_name::<T>), ..self }
    }

    pub(super) const fn query(self, query: &'static [Parameter]) -> Self {
        Self { query, ..self }
    }

    /// Marks an operation whose response is a file, or empty.
    pub(super) const fn without_json(self) -> Self {
        Self { media_type: Some(FILE_TYPE), ..self }
    }

    pub(super) const fn taking_file(self) -> Self {
        Self { takes_file: true, ..self.without_json() }
    }

    pub(super) const fn continuing(self) -> Self {
        Self { may_continue: true, ..self }
    }

    pub(super) const fn conditional(self) -> Self {
        Self { is_conditional: true, ..self }
    }

    /// Sets the lowest role that an API key needs. By default reads need [`Role::View`], and changes need
    /// [`Role::Edit`].
    pub(super) const fn needs(self, role: Role) -> Self {
        Self { role, ..self }
    }

    pub(super) const fn refuses(self, errors: &'static [Code]) -> Self {
        Self { errors, ..self }
    }

    /// Whether the operation supports `Idempotency-Key`. Only a JSON response can be stored and sent again when the
    /// request is repeated.
    pub(super) fn has_idempotency_key(&self) -> bool {
        self.method == "POST" && self.media_type.is_none()
    }

    /// Whether the server reads the body.
    pub(crate) fn has_body(&self) -> bool {
        !matches!(self.method, "GET" | "DELETE")
    }

    /// The errors that do not follow from the method and the path.
    #[cfg(test)]
    pub(crate) const fn own_errors(&self) -> &'static [Code] {
        self.errors
    }
}
