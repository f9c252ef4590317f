//! The routes of the Quilt API as data, and the OpenAPI document that is made from them.

mod document;
pub(crate) mod errors;
pub(crate) mod operation;
#[cfg(test)]
mod reference;
pub(crate) mod routes;
pub(crate) mod schemas;

use std::sync::LazyLock;

use bytes::Bytes;
use http::HeaderMap;

pub(crate) use self::document::document;
use self::operation::Path;
use super::path::Route;
use super::reply::{Reply, Tag, is_known};

/// Finds the route of `path`, with or without a trailing slash.
pub(crate) fn find(path: &str) -> Option<(&'static Path, Route<'_>)> {
    let path = path.strip_suffix('/').unwrap_or(path);
    paths().find_map(|it| Some((it, it.parse(path)?)))
}

pub(crate) fn paths() -> impl Iterator<Item = &'static Path> {
    routes::GROUPS.iter().flat_map(|group| group.paths)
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
