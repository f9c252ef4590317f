//! The documents that describe the API to clients: the version, discovery in its legacy and aggregated formats, and
//! OpenAPI v2 and v3.
//!
//! They are generated on request from the kinds of a cluster, have an ETag, and are cached in compressed form. An
//! OpenAPI document is joined from *parts*: one for the built-in kinds, and one for each CustomResourceDefinition, here
//! called a *definition*.

mod cache;
mod definitions;
mod extensions;
pub(crate) mod open_id;
mod packed;

use std::io;
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use http::header::{
    CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG, EXPIRES, IF_NONE_MATCH, LOCATION, VARY,
};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use quilt_objects::kinds::registry::registry;
use quilt_objects::kinds::{Kind, api_version};
use quilt_objects::views::discovery::{self, Catalogue};
use quilt_objects::views::openapi::{self, Format};
use quilt_shares::Pools;
use quilt_values::well_known::KUBERNETES_VERSION;
use ring::digest::{Context, SHA256};
use serde_json::{Value, json};

pub(crate) use self::cache::DOCUMENTS;
use crate::http::compress::accepts_gzip;
use crate::http::negotiate::{DiscoveryForm, Encoding, Shapes, accept, accept_discovery, accept_open_api};
use crate::http::problem::Problem;
use crate::kubernetes::cluster_request::ClusterRequest;
use crate::kubernetes::context::Api;
use crate::kubernetes::descriptions::describe;
use crate::kubernetes::render::{respond, respond_value};
use crate::kubernetes::{self, SUBRESOURCES};
use cache::Cache;
use definitions::{Definition, ServedKinds, whole_kinds};
use packed::{Document, Packer};

/// Content type of aggregated discovery. Clients compare it literally.
const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
/// Content type of OpenAPI v2 as protobuf. Clients may request it in other spellings.
const OPEN_API_PROTOBUF: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// The most memory for the compressed parts of OpenAPI documents. The parts for built-in kinds take about one MiB.
const PARTS_BYTES_MAX: usize = 32 << 20;
const DOCUMENTS_BYTES_MAX: usize = 4 << 20;
/// Maximum memory for the custom kinds of all clusters, without schemas.
const KINDS_BYTES_MAX: usize = 16 << 20;
/// Approximate memory of one custom kind without its schema.
const KIND_BYTES: usize = 2 << 10;

/// Caches for documents. They are empty until the first request.
pub(crate) struct Documents {
    kinds: Arc<Cache<Arc<[Arc<Kind>]>>>,
    discovery: Arc<Cache<Document>>,
    parts: Arc<Cache<OpenApiPart>>,
}

impl Documents {
    pub(super) fn new(pools: &Pools) -> Self {
        let turns = pools.open(DOCUMENTS);
        Self {
            kinds: Cache::new(&turns, KINDS_BYTES_MAX, |kinds| kinds.len() * KIND_BYTES),
            discovery: Cache::new(&turns, DOCUMENTS_BYTES_MAX, Document::packed_length),
            parts: Cache::new(&turns, PARTS_BYTES_MAX, |part| {
                part.paths.packed_length() + part.definitions.packed_length()
            }),
        }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.kinds.used_bytes() + self.discovery.used_bytes() + self.parts.used_bytes()
    }
}

/// The paths and the schemas that some kinds contribute to an OpenAPI document.
#[derive(Clone)]
struct OpenApiPart {
    paths: Document,
    definitions: Document,
}

impl OpenApiPart {
    fn pack(write: impl FnOnce(&mut openapi::PartWriters<'_>) -> io::Result<()>) -> Result<Self, Problem> {
        let mut paths = Packer::buffered();
        let mut definitions = Packer::buffered();
        write(&mut openapi::PartWriters { paths: &mut paths, definitions: &mut definitions })
            .map_err(|error| internal(&error))?;

        let document = |packer| Document::finish(packer).map_err(|error| internal(&error));
        Ok(Self { paths: document(paths)?, definitions: document(definitions)? })
    }
}

/// Joins parts into a whole OpenAPI document.
fn join(format: Format, parts: &[OpenApiPart]) -> Document {
    let paths = Document::join(parts.iter().map(|part| &part.paths));
    let definitions = Document::join(parts.iter().map(|part| &part.definitions));
    let frame = format.frame(paths.length(), definitions.length());
    let [head, middle, tail] = [frame.head, frame.middle, frame.tail].map(|text| Document::stored(&text));
    Document::join([&head, &paths, &middle, &definitions, &tail])
}

/// Builds or looks up the documents for the kinds of one request's cluster.
struct ClusterDocuments<'r> {
    request: &'r ClusterRequest,
    kinds: ServedKinds,
}

impl<'r> ClusterDocuments<'r> {
    async fn read(request: &'r ClusterRequest) -> Result<Self, Problem> {
        Ok(Self { request, kinds: ServedKinds::read(request).await? })
    }

    fn caches(&self) -> &'r Documents {
        &self.request.api.documents
    }

    /// Returns the cluster id in the cache key of a document. It is empty for clusters without definitions, which all
    /// share their documents.
    fn cluster(&self) -> &'r str {
        if self.kinds.definitions.is_empty() { "" } else { self.request.cluster.id.as_str() }
    }

    /// Returns the discovery document `name` from the cache, or builds it with `make`.
    async fn discovery(
        &self,
        name: &str,
        make: impl FnOnce(&Catalogue<'_>) -> Value + Send + 'static,
    ) -> Result<Document, Problem> {
        let kinds = self.kinds.clone();
        let pack = move || pack(&make(&kinds.catalogue()));
        self.caches().discovery.get(self.cluster(), name, self.kinds.stamp(), pack).await
    }

    /// Returns the OpenAPI part for the built-in kinds: all of them, or `only` those of one group and version.
    async fn built_in(&self, format: Format, only: Option<(&str, &str)>) -> Result<OpenApiPart, Problem> {
        let name = only.map_or_else(String::new, |(group, version)| api_version(group, version));
        let only = only.map(|(group, version)| (group.to_owned(), version.to_owned()));

        let write = move || {
            let catalogue = served_built_in();
            let kinds = match &only {
                Some((group, version)) => catalogue.of(group, version),
                None => catalogue.kinds().to_vec(),
            };
            OpenApiPart::pack(|part| openapi::write_built_in(&catalogue, &kinds, format, &describe, part))
        };
        self.caches().parts.get("", &format!("{format:?} {name}"), 0, write).await
    }

    /// Returns the OpenAPI part for one definition: all of its versions, or `only` one.
    async fn custom(
        &self,
        definition: &Definition,
        format: Format,
        only: Option<&str>,
    ) -> Result<OpenApiPart, Problem> {
        let name = format!("{format:?} {} {}", definition.key.parts().name, only.unwrap_or_default());
        let view = self.kinds.view.clone();
        let key = definition.key.clone();
        let only = only.map(str::to_owned);

        let write = move || {
            let mut kinds = whole_kinds(&view, &key)?;
            kinds.retain(|kind| only.as_ref().is_none_or(|only| *kind.version == **only));
            OpenApiPart::pack(|part| {
                kinds.iter().try_for_each(|kind| openapi::write_custom(kind, format, &describe, part))
            })
        };

        let cluster = self.request.cluster.id.as_str();
        self.caches().parts.get(cluster, &name, definition.revision.get(), write).await
    }

    /// Returns the definitions that have a kind in this group and version.
    fn definitions_of(&self, group: &str, version: &str) -> Vec<&Definition> {
        let is_in_version = |kind: &Arc<Kind>| kind.group == group && kind.version == version;
        self.kinds.definitions.iter().filter(|definition| definition.kinds.iter().any(is_in_version)).collect()
    }

    /// Returns the OpenAPI v3 document of one group and version.
    async fn open_api(&self, group: &str, version: &str) -> Result<Document, Problem> {
        let definitions = self.definitions_of(group, version);
        if definitions.is_empty() {
            return Ok(join(Format::V3, &[self.built_in(Format::V3, Some((group, version))).await?]));
        }

        let owned_group = group.to_owned();
        let owned_version = version.to_owned();
        let base = move || OpenApiPart::pack(|part| openapi::write_base(&owned_group, &owned_version, &describe, part));
        let name = format!("base of {group}/{version}");
        let mut parts = vec![self.caches().parts.get(self.cluster(), &name, 0, base).await?];
        for definition in definitions {
            parts.push(self.custom(definition, Format::V3, Some(version)).await?);
        }
        Ok(join(Format::V3, &parts))
    }

    /// Returns the hash in the URL of an OpenAPI v3 document, which changes with the document. For custom kinds it is
    /// calculated without building the document.
    async fn hash(&self, group: &str, version: &str) -> Result<Arc<str>, Problem> {
        let definitions = self.definitions_of(group, version);
        if definitions.is_empty() {
            return Ok(self.open_api(group, version).await?.digest().clone());
        }

        let mut digest = Context::new(&SHA256);
        digest.update(self.request.api.options.version.as_bytes());
        for definition in definitions {
            digest.update(definition.key.bytes());
            digest.update(&definition.revision.get().to_le_bytes());
        }
        Ok(hex::encode_upper(digest.finish()).into())
    }

    /// Returns the OpenAPI v2 document.
    async fn open_api_v2(&self, format: Format) -> Result<Document, Problem> {
        let mut parts = vec![self.built_in(format, None).await?];
        for definition in self.kinds.definitions.iter().filter(|definition| !definition.kinds.is_empty()) {
            parts.push(self.custom(definition, format, None).await?);
        }
        Ok(join(format, &parts))
    }
}

/// Returns the built-in kinds that are served.
fn served_built_in() -> Catalogue<'static> {
    Catalogue::from(registry()).only(kubernetes::serves, |_, sub| SUBRESOURCES.contains(&&*sub.name))
}

fn pack(value: &Value) -> Result<Document, Problem> {
    let mut packer = Packer::buffered();
    serde_json::to_writer(&mut packer, value).map_err(|error| internal(&error.into()))?;
    Document::finish(packer).map_err(|error| internal(&error))
}

/// Serves `/version`.
pub(crate) fn version(api: &Api) -> Result<Response<Body>, Problem> {
    let (major, minor) = KUBERNETES_VERSION;
    let value = json!({
        "major": major.to_string(),
        "minor": minor.to_string(),
        "emulationMajor": major.to_string(),
        "emulationMinor": minor.to_string(),
        "minCompatibilityMajor": major.to_string(),
        "minCompatibilityMinor": (minor - 1).to_string(),
        "gitVersion": format!("v{major}.{minor}.0+quilt.{}", api.options.version),
        "gitCommit": "",
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "",
        "compiler": "rustc",
        "platform": format!("{}/{}", std::env::consts::OS, quilt_values::well_known::architecture()),
    });
    respond_value(StatusCode::OK, Encoding::Json, &value)
}

/// Serves `/`, the list of paths.
pub(crate) async fn paths(request: &ClusterRequest) -> Result<Response<Body>, Problem> {
    let documents = ClusterDocuments::read(request).await?;
    let mut paths = vec!["/api".to_owned(), "/api/v1".to_owned(), "/apis".to_owned()];
    let versions = documents.kinds.catalogue().group_versions();
    for (group, version) in versions.into_iter().filter(|(group, _)| !group.is_empty()) {
        let group_path = format!("/apis/{group}");
        if !paths.contains(&group_path) {
            paths.push(group_path);
        }
        paths.push(format!("/apis/{group}/{version}"));
    }

    let others = [
        "/healthz",
        "/livez",
        "/metrics",
        "/metrics/slis",
        "/openapi/v2",
        "/openapi/v3",
        "/openid/v1/jwks",
        "/readyz",
        "/version",
    ];
    paths.extend(others.map(str::to_owned));
    paths.insert(0, "/.well-known/openid-configuration".to_owned());

    respond_value(StatusCode::OK, Encoding::Json, &json!({"paths": paths}))
}

/// Serves `/api`.
pub(crate) async fn core_versions(request: &ClusterRequest) -> Result<Response<Body>, Problem> {
    let documents = ClusterDocuments::read(request).await?;
    match accept_discovery(&request.headers)? {
        DiscoveryForm::Aggregated => {
            let document = documents.discovery("aggregated core", discovery::aggregated_core).await?;
            respond_document(request, &document, AGGREGATED)
        }
        DiscoveryForm::Legacy => plain(request, &documents.discovery("core", |_| discovery::core_versions()).await?),
    }
}

/// Serves `/apis`.
pub(crate) async fn groups(request: &ClusterRequest) -> Result<Response<Body>, Problem> {
    let documents = ClusterDocuments::read(request).await?;
    if let Some(response) = extensions::groups(&documents).await? {
        return Ok(response);
    }

    match accept_discovery(&request.headers)? {
        DiscoveryForm::Aggregated => {
            let document = documents.discovery("aggregated groups", discovery::aggregated_groups).await?;
            respond_document(request, &document, AGGREGATED)
        }
        DiscoveryForm::Legacy => plain(request, &documents.discovery("groups", discovery::groups).await?),
    }
}

/// Serves `/apis/{group}`.
pub(crate) async fn group(request: &ClusterRequest, group: &str) -> Result<Response<Body>, Problem> {
    let documents = ClusterDocuments::read(request).await?;
    let value = extensions::group(&documents, group)?.or_else(|| discovery::group(&documents.kinds.catalogue(), group));
    let value = value.ok_or_else(Problem::no_such_path)?;
    plain(request, &pack(&value)?)
}

/// Serves `/apis/{group}/{version}`.
pub(crate) async fn resources(request: &ClusterRequest, group: &str, version: &str) -> Result<Response<Body>, Problem> {
    let documents = ClusterDocuments::read(request).await?;
    let value = discovery::resources(&documents.kinds.catalogue(), group, version).ok_or_else(Problem::no_such_path)?;
    plain(request, &pack(&value)?)
}

/// Serves `/openapi/v3`, the index of the OpenAPI v3 documents.
pub(crate) async fn open_api_index(request: &ClusterRequest) -> Result<Response<Body>, Problem> {
    let documents = ClusterDocuments::read(request).await?;
    let mut entries = Vec::new();
    for (group, version) in documents.kinds.catalogue().group_versions() {
        entries.push((group, version, documents.hash(group, version).await?));
    }

    let passed_on = extensions::open_api(&documents)?;
    for (extension, hash) in &passed_on {
        entries.push((extension.group.as_str(), extension.version.as_str(), Arc::clone(hash)));
    }

    let entries = entries.iter().map(|(group, version, hash)| (*group, *version, &**hash));
    plain(request, &pack(&openapi::index(&request.cluster.prefix(), entries))?)
}

/// Serves `/openapi/v3/{name}`. A request with an outdated hash is redirected to the current one.
pub(crate) async fn open_api(request: &ClusterRequest, name: &str) -> Result<Response<Body>, Problem> {
    let documents = ClusterDocuments::read(request).await?;
    let all = documents.kinds.catalogue().group_versions();
    let found = all.into_iter().find(|(group, version)| openapi::document_name(group, version) == name);
    let (group, version) = found.ok_or_else(Problem::no_such_path)?;

    let wanted = request.query.get("hash");
    if let Some(wanted) = wanted {
        let hash = documents.hash(group, version).await?;
        if *wanted != *hash {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
            let location = format!("{}/openapi/v3/{name}?hash={hash}", request.cluster.prefix());
            response.headers_mut().insert(LOCATION, header(&location)?);
            return Ok(response);
        }
    }

    let mut response = plain(request, &documents.open_api(group, version).await?)?;
    if wanted.is_some() {
        // A document that is addressed by its hash never changes.
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("public, immutable"));
        response.headers_mut().insert(EXPIRES, HeaderValue::from_static("Fri, 01 Jan 2100 00:00:00 GMT"));
    }
    Ok(response)
}

/// Serves `/openapi/v2`.
pub(crate) async fn open_api_v2(request: &ClusterRequest) -> Result<Response<Body>, Problem> {
    let format = accept_open_api(&request.headers)?;
    let document = ClusterDocuments::read(request).await?.open_api_v2(format).await?;
    let is_protobuf = format == Format::V2Protobuf;
    respond_document(request, &document, if is_protobuf { OPEN_API_PROTOBUF } else { Encoding::Json.media_type() })
}

fn internal(error: &io::Error) -> Problem {
    Problem::internal(&error.to_string())
}

fn header(text: &str) -> Result<HeaderValue, Problem> {
    HeaderValue::from_str(text).map_err(|error| Problem::internal(&error.to_string()))
}

/// Responds with a JSON document, converted to YAML if the client asks for that.
fn plain(request: &ClusterRequest, document: &Document) -> Result<Response<Body>, Problem> {
    let encoding = accept(&request.headers, Shapes::ObjectOnly).map_or(Encoding::Json, |form| form.encoding);
    if encoding == Encoding::Json {
        return respond_document(request, document, encoding.media_type());
    }

    let json = document.plain().collect::<io::Result<Vec<Bytes>>>().map_err(|error| internal(&error))?.concat();
    let mut response = respond(StatusCode::OK, encoding, json.into())?;
    add_etag(&request.headers, document, &mut response)?;
    Ok(response)
}

fn respond_document(
    request: &ClusterRequest,
    document: &Document,
    content_type: &'static str,
) -> Result<Response<Body>, Problem> {
    let gzip = accepts_gzip(&request.headers).then(|| document.gzip());
    let length = gzip.as_ref().map_or_else(|| document.length(), |pieces| pieces.iter().map(Bytes::len).sum());
    let body = match &gzip {
        Some(pieces) => Body::from_stream(futures::stream::iter(pieces.clone().into_iter().map(Ok::<_, io::Error>))),
        None => Body::from_stream(futures::stream::iter(document.plain())),
    };

    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CONTENT_LENGTH, length.into());
    if gzip.is_some() {
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }

    add_etag(&request.headers, document, &mut response)?;
    Ok(response)
}

/// Adds the ETag, and turns the response into a 304 if the client has this version already.
fn add_etag(headers: &HeaderMap, document: &Document, response: &mut Response<Body>) -> Result<(), Problem> {
    let tag = format!("\"{}\"", document.digest());
    let known = headers.get(IF_NONE_MATCH).and_then(|value| value.to_str().ok());
    if known.is_some_and(|known| known.split(',').any(|known| known.trim() == tag || known.trim() == "*")) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        *response.body_mut() = Body::empty();
        response.headers_mut().remove(CONTENT_LENGTH);
        response.headers_mut().remove(CONTENT_ENCODING);
    }

    response.headers_mut().insert(ETAG, header(&tag)?);
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept, Accept-Encoding"));
    Ok(())
}
