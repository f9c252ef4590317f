//! The routes of the Quilt API as data, and the OpenAPI document that is made from them.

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
use self::routes::control_plane::{self, Access};

pub(crate) use self::document::document;
use crate::openapi::route::Route;
use crate::response::reply::{Reply, Tag, is_known};

/// Finds the route of `path`, with or without a trailing slash.
pub(crate) fn find(path: &str) -> Option<(&'static Path, Route<'_>)> {
    let path = path.strip_suffix('/').unwrap_or(path);
    paths().find_map(|it| Some((it, it.parse(path)?)))
}

pub(crate) fn paths() -> impl Iterator<Item = &'static Path> {
    routes::GROUPS.iter().flat_map(|group| group.paths)
}

/// The names of all groups, each with its operations and their paths.
fn sections() -> impl Iterator<Item = (&'static str, Vec<(&'static str, &'static Operation)>)> {
    let of_path = |path: &'static Path| path.operations.iter().map(|operation| (path.template, operation));
    let own = routes::GROUPS.iter().map(move |group| (group.name, group.paths.iter().flat_map(of_path).collect()));
    let of_group =
        |group: &control_plane::Group| group.routes.iter().map(|(path, _, operation)| (*path, operation)).collect();
    own.chain(control_plane::GROUPS.iter().map(move |group| (group.name, of_group(group))))
}

/// A route of the OpenAPI document that the server has to add to the router of [`crate::mount`].
#[derive(Debug)]
pub struct OperatorRoute {
    pub id: &'static str,
    pub method: &'static str,
    pub template: &'static str,
    /// The name of the Rust type, which is `()` without a body.
    pub request: &'static str,
    pub answer: &'static str,
}

pub fn operator_routes() -> impl Iterator<Item = OperatorRoute> {
    let all = control_plane::GROUPS.iter().flat_map(|group| group.routes);
    all.filter(|(_, access, _)| *access != Access::User).map(|(template, _, operation)| {
        let Operation { id, method, types: (request, answer), .. } = operation;
        OperatorRoute { id, method, template, request: request(), answer: answer() }
    })
}

/// `GET /openapi/quilt.json`.
pub(super) fn get(headers: &HeaderMap) -> Reply {
    static DOCUMENT: LazyLock<(Bytes, String)> = LazyLock::new(|| {
        let text = Bytes::from(document().to_string());
        let mut tag = Tag::default();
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
