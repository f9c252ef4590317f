//! Rewrites the links of an HTML page that comes through the subresource `proxy`, so that links to the page's own
//! server lead through the proxy too.

use std::io::Read;
use std::sync::LazyLock;

use axum::body::Body;
use bytes::Bytes;
use flate2::read::GzDecoder;
use futures::{StreamExt, stream};
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use http::{Response, StatusCode};
use regex::bytes::Regex;

/// A page that is larger than this, before or after the rewrite, is passed on as it is.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// The pattern of an opening tag, and the pattern of an attribute in it whose URL begins with a slash, up to that
/// slash.
static PATTERNS: LazyLock<[Regex; 2]> = LazyLock::new(|| {
    let attribute = r#"(?i-u)\s(?:action|background|cite|data|formaction|href|manifest|poster|src)\s*=\s*["']?/"#;
    [r"(?i-u)<[a-z][^<>]*>", attribute].map(|pattern| Regex::new(pattern).expect("the pattern is valid"))
});

/// Puts `prefix`, the path of the proxy, before the absolute paths in an HTML response.
pub(super) async fn rewrite(response: Response<Body>, prefix: &str) -> Response<Body> {
    let (mut parts, body) = response.into_parts();
    let is_page = parts.headers.get(CONTENT_TYPE).is_some_and(|media| media.as_bytes().starts_with(b"text/html"));
    let encoding = parts.headers.get(CONTENT_ENCODING).cloned();
    if !is_page || parts.status == StatusCode::PARTIAL_CONTENT || encoding.as_ref().is_some_and(|name| name != "gzip") {
        return Response::from_parts(parts, body);
    }

    let mut rest = body.into_data_stream();
    let mut sent = Vec::new();
    while let Some(chunk) = rest.next().await {
        match chunk {
            Ok(chunk) if sent.len() + chunk.len() <= PAGE_BYTES_MAX => sent.extend_from_slice(&chunk),
            other => {
                return Response::from_parts(
                    parts,
                    Body::from_stream(stream::iter([Ok(Bytes::from(sent)), other]).chain(rest)),
                );
            }
        }
    }

    let mut unpacked = Vec::new();
    let is_whole = encoding.is_none()
        || GzDecoder::new(&sent[..]).take(PAGE_BYTES_MAX as u64 + 1).read_to_end(&mut unpacked).is_ok();
    let page = if encoding.is_some() { &unpacked } else { &sent };
    if is_whole
        && let Some(page) = add_prefix(page, prefix)
        && !page.is_empty()
    {
        parts.headers.remove(CONTENT_ENCODING);
        parts.headers.insert(CONTENT_LENGTH, page.len().into());
        sent = page;
    }
    Response::from_parts(parts, sent.into())
}

fn add_prefix(page: &[u8], prefix: &str) -> Option<Vec<u8>> {
    let [tags, attributes] = &*PATTERNS;
    let mut rewritten = Vec::new();
    let mut copied = 0;

    let slashes = tags
        .find_iter(page)
        .flat_map(|tag| attributes.find_iter(tag.as_bytes()).map(move |it| tag.start() + it.end() - 1));
    for slash in slashes {
        let url = &page[slash..];
        let names_other_host = url.starts_with(b"//");
        if names_other_host || url.starts_with(prefix.as_bytes()) {
            continue;
        }

        rewritten.extend_from_slice(&page[copied..slash]);
        rewritten.extend_from_slice(prefix.as_bytes());
        copied = slash;
        if rewritten.len() > PAGE_BYTES_MAX {
            return None;
        }
    }

    rewritten.extend_from_slice(&page[copied..]);
    (rewritten.len() <= PAGE_BYTES_MAX).then_some(rewritten)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    async fn pass(headers: &[(&str, &str)], page: &[u8]) -> Bytes {
        let response =
            headers.iter().fold(Response::builder(), |response, (name, value)| response.header(*name, *value));
        let response = rewrite(response.body(page.to_vec().into()).expect("a response"), "/p").await;
        axum::body::to_bytes(response.into_body(), usize::MAX).await.expect("a body")
    }

    #[tokio::test]
    async fn only_links_to_the_own_server_get_the_prefix() {
        let html = ("content-type", "text/html; charset=utf-8");
        let page = br#"<A HREF="/x">see href=/y</a><img alt=a src=/i poster='/'><a href="//other/x"><a href="x"><a href="/p/x">"#;
        let expected = r#"<A HREF="/p/x">see href=/y</a><img alt=a src=/p/i poster='/p/'><a href="//other/x"><a href="x"><a href="/p/x">"#;
        assert_eq!(pass(&[html], page).await, expected);

        let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
        packed.write_all(page).expect("packed");
        assert_eq!(pass(&[html, ("content-encoding", "gzip")], &packed.finish().expect("packed")).await, expected);

        assert_eq!(pass(&[("content-type", "text/plain")], page).await, &page[..]);

        for count in [PAGE_BYTES_MAX / 10, PAGE_BYTES_MAX] {
            let large = "<a href=/>".repeat(count);
            assert!(pass(&[html], large.as_bytes()).await == large);
        }
    }
}
