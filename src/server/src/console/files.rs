//! Serves the files of the web console, which are embedded in the program, with ETags and gzip compression.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::sync::{LazyLock, OnceLock};

use axum::http::header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, ETAG, IF_NONE_MATCH, VARY};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use quilt_host::secret::sha256_hex;

const MEDIA_TYPES: [(&str, &str); 7] = [
    (".html", "text/html; charset=utf-8"),
    (".js", "text/javascript; charset=utf-8"),
    (".mjs", "text/javascript; charset=utf-8"),
    (".css", "text/css; charset=utf-8"),
    (".json", "application/json"),
    (".svg", "image/svg+xml"),
    ("", "text/plain; charset=utf-8"),
];

#[derive(rust_embed::Embed)]
#[folder = "console/"]
struct Embedded;

struct File {
    content: Bytes,
    /// A weak ETag, because it stands for both the plain and the compressed content.
    etag: String,
    compressed: OnceLock<Option<Bytes>>,
}

static FILES: LazyLock<BTreeMap<String, File>> = LazyLock::new(|| {
    let all = Embedded::iter().filter_map(|name| {
        let file = Embedded::get(&name)?;
        let etag = format!("W/\"{}\"", hex::encode(&file.metadata.sha256_hash()[..12]));
        Some((name.into_owned(), File { content: Bytes::from_owner(file.data), etag, compressed: OnceLock::new() }))
    });
    all.collect()
});

/// A digest of all files.
pub(super) static BUILD: LazyLock<String> =
    LazyLock::new(|| sha256_hex(&FILES.values().map(|file| file.etag.as_str()).collect::<String>())[..16].to_owned());

/// Serves the file at `path`, which is the part of the URL after `/ui/`.
pub(super) fn serve(path: &str, headers: &HeaderMap) -> Response {
    // A path outside the console's directories is a route of the single-page application, and gets `index.html`.
    let directory = path.find('/').map(|end| &path[..=end]);
    let is_page = !directory.is_some_and(|directory| FILES.keys().any(|name| name.starts_with(directory)));
    let found = match FILES.get_key_value(path) {
        None if is_page => FILES.get_key_value("index.html"),
        found => found,
    };
    let Some((name, file)) = found else {
        return (StatusCode::NOT_FOUND, "The console has no such file.\n").into_response();
    };

    let cache = [(ETAG, file.etag.as_str()), (CACHE_CONTROL, "no-cache"), (VARY, "Accept-Encoding")];
    if headers.get(IF_NONE_MATCH).and_then(|known| known.to_str().ok()).is_some_and(|known| known.contains(&file.etag))
    {
        return (StatusCode::NOT_MODIFIED, cache).into_response();
    }

    let media_type = MEDIA_TYPES.iter().find(|(end, _)| name.ends_with(end)).map(|(_, media)| [(CONTENT_TYPE, *media)]);
    if quilt_kube_api::accepts_gzip(headers)
        && let Some(compressed) = file.compressed.get_or_init(|| compress(&file.content))
    {
        return (cache, media_type, [(CONTENT_ENCODING, "gzip")], compressed.clone()).into_response();
    }
    (cache, media_type, file.content.clone()).into_response()
}

fn compress(content: &[u8]) -> Option<Bytes> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(content).ok()?;
    encoder.finish().ok().map(Bytes::from)
}
