//! The routes of the Quilt API as data, and the OpenAPI document that is generated from them.
//!
//! - `route`: the enum of all routes, and the credential that each needs.
//! - `operation`: the types of the table of routes, and the matching of URL paths.
//! - `routes`: the table itself.
//! - `errors`: the error codes, with their causes.
//! - `schemas`: the JSON schemas of requests and responses.
//! - `document`: generates the OpenAPI document.
//! - `reference`: tests that generate the API's pages in `docs/reference`.

mod document;
pub(crate) mod errors;
pub(crate) mod operation;
#[cfg(test)]
mod reference;
pub(crate) mod route;
pub(crate) mod routes;
pub(crate) mod schemas;

use std::sync::LazyLock;

use bytes::Bytes;
use http::HeaderMap;

use self::operation::{Operation, Path};
use self::route::Route;
use self::routes::control_plane::{self, Access};
use crate::response::reply::{EntityTag, Reply, is_known};

pub(crate) use self::document::document;

/// Finds the route of `path`, with or without a trailing slash.
pub(crate) fn find(path: &str) -> Option<(&'static Path, Route<'_>)> {
    let path = path.strip_suffix('/').unwrap_or(path);
    paths().find_map(|it| Some((it, it.parse(path)?)))
}

/// Returns the paths that this crate serves.
pub(crate) fn paths() -> impl Iterator<Item = &'static Path> {
    routes::GROUPS.iter().flat_map(|group| group.paths)
}

/// Returns the name of each group of routes, with the path template and the operation of each of its routes.
fn sections() -> impl Iterator<Item = (&'static str, Vec<(&'static str, &'static Operation)>)> {
    let operations_of = |path: &'static Path| path.operations.iter().map(|operation| (path.template, operation));
    let served_here =
        routes::GROUPS.iter().map(move |group| (group.name, group.paths.iter().flat_map(operations_of).collect()));

    let served_elsewhere = control_plane::GROUPS.iter().map(|group| {
        let operations = group.routes.iter().map(|(path, _, operation)| (*path, operation));
        (group.name, operations.collect())
    });

    served_here.chain(served_elsewhere)
}

/// A route that the OpenAPI document describes but this crate does not serve. `quilt-server` has to add it to the
/// router of [`crate::mount`].
#[derive(Debug)]
pub struct OperatorRoute {
    pub id: &'static str,
    pub method: &'static str,
    pub template: &'static str,
    /// The name of the request's Rust type, which is `()` without a body.
    pub request: &'static str,
    pub answer: &'static str,
}

/// Returns the routes below `/api/admin` that `quilt-server` has to serve.
pub fn operator_routes() -> impl Iterator<Item = OperatorRoute> {
    let all = control_plane::GROUPS.iter().flat_map(|group| group.routes);
    all.filter(|(_, access, _)| *access != Access::User).map(|(template, _, operation)| {
        let Operation { id, method, types: (request, answer), .. } = operation;
        OperatorRoute { id, method, template, request: request(), answer: answer() }
    })
}

/// Handles `GET /openapi/quilt.json`.
pub(super) fn get(headers: &HeaderMap) -> Reply {
    static DOCUMENT: LazyLock<(Bytes, String)> = LazyLock::new(|| {
        let text = Bytes::from(document().to_string());
        let mut tag = EntityTag::default();
        tag.add(&text);
        (text, tag.finish())
    });

    let (text, tag) = &*DOCUMENT;
    if is_known(headers, tag) {
        Reply::not_modified(tag.clone())
    } else {
        Reply::text(text.clone()).with_etag(tag.clone())
    }
}
