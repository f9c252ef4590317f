//! Content negotiation: chooses the form of a response from the `Accept` header, and recognizes the format of a request
//! body from its `Content-Type`.

use http::HeaderMap;
use http::header::{ACCEPT, CONTENT_TYPE};
use quilt_objects::views::openapi::Format;
use quilt_objects::views::table::MetaVersion;

/// The encoding of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Json,
    Yaml,
    /// [`accept`] never chooses this encoding. Only [`accept_protobuf`] does.
    Protobuf,
}

impl Encoding {
    #[must_use]
    pub const fn media_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Yaml => "application/yaml",
            Self::Protobuf => "application/vnd.kubernetes.protobuf",
        }
    }
}

/// What a response contains of each object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    Object,
    Table,
    /// `PartialObjectMetadata`, or a list of them.
    Metadata,
}

/// The negotiated form of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Form {
    pub encoding: Encoding,
    pub shape: Shape,
    /// The version of a Table or `PartialObjectMetadata`.
    pub meta: MetaVersion,
}

impl Form {
    pub const JSON: Self = Self { encoding: Encoding::Json, shape: Shape::Object, meta: MetaVersion::V1 };
}

/// No entry of the Accept header can be served.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "only the following media types are accepted: application/json, application/yaml, application/json;as=Table;v=v1;g=meta.k8s.io"
)]
pub struct NotAcceptable;

/// Which shapes an endpoint supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shapes {
    ObjectOnly,
    All,
}

/// Whether the entry that [`accept`] chooses names a media type, as client libraries do, instead of a wildcard like
/// `*/*`.
#[must_use]
pub fn names_media_type(headers: &HeaderMap, shapes: Shapes) -> bool {
    let entries = entries(headers).unwrap_or_default();
    let chosen = entries.iter().find(|entry| find_served_form(entry, shapes).is_some());
    chosen.is_some_and(|entry| !entry.media.ends_with("/*"))
}

/// Chooses the form of a response: the supported entry of the Accept header with the highest quality. Among entries of
/// equal quality, the first wins.
///
/// # Errors
/// [`NotAcceptable`] when nothing in the header can be served.
pub fn accept(headers: &HeaderMap, shapes: Shapes) -> Result<Form, NotAcceptable> {
    let Some(entries) = entries(headers) else { return Ok(Form::JSON) };
    entries.iter().find_map(|entry| find_served_form(entry, shapes)).ok_or(NotAcceptable)
}

/// Returns the shape to send as protobuf, if the client prefers protobuf to every form that [`accept`] supports. As in
/// Kubernetes, a Table is never sent as protobuf.
#[must_use]
pub fn accept_protobuf(headers: &HeaderMap) -> Option<Shape> {
    for mut entry in entries(headers)? {
        if find_served_form(&entry, Shapes::All).is_some() {
            return None;
        }

        if entry.media == Encoding::Protobuf.media_type() {
            // The parameters mean the same as for JSON, so the entry is interpreted as a JSON entry.
            Encoding::Json.media_type().clone_into(&mut entry.media);
            if let Some(form) = find_served_form(&entry, Shapes::All)
                && form.shape != Shape::Table
                && form.meta == MetaVersion::V1
            {
                return Some(form.shape);
            }
        }
    }

    None
}

/// The form of a discovery response, which lists API groups and resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiscoveryForm {
    /// `APIGroupDiscoveryList` of apidiscovery.k8s.io/v2.
    Aggregated,
    /// `APIVersions`, `APIGroupList`.
    Legacy,
}

/// Chooses the form of a discovery response.
///
/// # Errors
/// [`NotAcceptable`] when nothing in the header can be served.
pub fn accept_discovery(headers: &HeaderMap) -> Result<DiscoveryForm, NotAcceptable> {
    let Some(entries) = entries(headers) else { return Ok(DiscoveryForm::Legacy) };

    entries
        .iter()
        .find_map(|entry| {
            if !entry.is_json() {
                return None;
            }
            match entry.parameter("as") {
                None => Some(DiscoveryForm::Legacy),
                Some("APIGroupDiscoveryList")
                    if entry.parameter("v") == Some("v2") && entry.parameter("g") == Some("apidiscovery.k8s.io") =>
                {
                    Some(DiscoveryForm::Aggregated)
                }
                Some(_) => None,
            }
        })
        .ok_or(NotAcceptable)
}

/// Chooses the format of the OpenAPI v2 document.
///
/// # Errors
/// [`NotAcceptable`] when nothing in the header can be served.
pub fn accept_open_api(headers: &HeaderMap) -> Result<Format, NotAcceptable> {
    let Some(entries) = entries(headers) else { return Ok(Format::V2) };

    let format = |entry: &MediaRange| {
        if entry.is_json() {
            return Some(Format::V2);
        }

        let version = entry.media.strip_prefix("application/com.github.proto-openapi.spec.v2")?;
        matches!(version, "@v1.0+protobuf" | ".v1.0+protobuf" | "@v1+protobuf" | ".v1+protobuf")
            .then_some(Format::V2Protobuf)
    };

    entries.iter().find_map(format).ok_or(NotAcceptable)
}

/// The format of a request body that holds an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyType {
    /// JSON, which is also assumed without a Content-Type.
    Json,
    Yaml,
    Protobuf,
}

/// The format of the body of a PATCH request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchType {
    /// JSON Patch (RFC 6902).
    Json,
    /// JSON Merge Patch (RFC 7386), which is also assumed without a Content-Type, or with `application/json`.
    Merge,
    Strategic,
    /// Server-side apply. The body is YAML, which includes JSON.
    Apply,
}

/// Returns the format of a request body according to its Content-Type.
///
/// # Errors
/// The media type, when it is not supported.
pub fn body_type(headers: &HeaderMap) -> Result<BodyType, String> {
    match content_type(headers).as_str() {
        "" | "*/*" | "application/json" => Ok(BodyType::Json),
        "application/yaml" | "application/x-yaml" | "text/yaml" => Ok(BodyType::Yaml),
        "application/vnd.kubernetes.protobuf" => Ok(BodyType::Protobuf),
        // Some tools send JSON with the default type of a form.
        "application/x-www-form-urlencoded" | "text/plain" => Ok(BodyType::Json),
        other => Err(other.into()),
    }
}

/// Returns the format of a patch according to its Content-Type.
///
/// # Errors
/// The media type, when it is not supported.
pub fn patch_type(headers: &HeaderMap) -> Result<PatchType, String> {
    match content_type(headers).as_str() {
        "" | "*/*" | "application/json" | "application/merge-patch+json" => Ok(PatchType::Merge),
        "application/json-patch+json" => Ok(PatchType::Json),
        "application/strategic-merge-patch+json" => Ok(PatchType::Strategic),
        "application/apply-patch+yaml" => Ok(PatchType::Apply),
        other => Err(other.into()),
    }
}

fn content_type(headers: &HeaderMap) -> String {
    let value = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// One entry of an Accept header.
#[derive(Debug)]
struct MediaRange {
    media: String,
    parameters: Vec<(String, String)>,
    /// The `q` parameter, in thousandths.
    quality: u32,
}

impl MediaRange {
    fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    fn is_json(&self) -> bool {
        matches!(self.media.as_str(), "*/*" | "application/*" | "application/json")
    }
}

/// The most entries of an Accept header that are read. No real client sends as many.
const ENTRIES_MAX: usize = 64;

/// Returns the acceptable entries of the Accept header, highest quality first, or `None` if the client sent no entry.
fn entries(headers: &HeaderMap) -> Option<Vec<MediaRange>> {
    let mut entries: Vec<MediaRange> = headers
        .get_all(ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
        .filter(|entry| !entry.is_empty())
        .take(ENTRIES_MAX)
        .map(parse_entry)
        .collect();
    if entries.is_empty() {
        return None;
    }

    entries.retain(|entry| entry.quality > 0);
    entries.sort_by_key(|entry| std::cmp::Reverse(entry.quality));
    Some(entries)
}

fn parse_entry(text: &str) -> MediaRange {
    let mut parts = text.split(';').map(str::trim);
    let media = parts.next().unwrap_or_default().to_ascii_lowercase();
    let mut parameters = Vec::new();
    let mut quality = 1000;

    for part in parts {
        let (name, value) = part.split_once('=').unwrap_or((part, ""));
        let value = value.trim().trim_matches('"');
        if name.trim().eq_ignore_ascii_case("q") {
            quality = parse_quality(value);
        } else {
            parameters.push((name.trim().to_ascii_lowercase(), value.to_owned()));
        }
    }

    MediaRange { media, parameters, quality }
}

/// Parses a quality into thousandths: `0.8` is 800. An invalid quality counts as 1000.
fn parse_quality(text: &str) -> u32 {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits: String = fraction.chars().chain("000".chars()).take(3).collect();
    match (whole.parse::<u32>(), digits.parse::<u32>()) {
        (Ok(whole), Ok(fraction)) => (whole.min(1) * 1000 + fraction).min(1000),
        _ => 1000,
    }
}

/// Returns the form that an entry asks for, if an endpoint with these `shapes` can serve it.
fn find_served_form(entry: &MediaRange, shapes: Shapes) -> Option<Form> {
    let encoding = match entry.media.as_str() {
        "*/*" | "application/*" | "application/json" => Encoding::Json,
        "application/yaml" => Encoding::Yaml,
        _ => return None,
    };

    let shape = match entry.parameter("as") {
        None => Shape::Object,
        Some("Table") => Shape::Table,
        Some("PartialObjectMetadata" | "PartialObjectMetadataList") => Shape::Metadata,
        Some(_) => return None,
    };

    if shape == Shape::Object {
        return Some(Form { encoding, ..Form::JSON });
    }

    let meta = entry.parameter("v").and_then(MetaVersion::parse)?;
    let served = shapes == Shapes::All && entry.parameter("g") == Some("meta.k8s.io");
    served.then_some(Form { encoding, shape, meta })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(name: http::HeaderName, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name, value.parse().expect("a header"))])
    }

    /// The headers of real clients, and the form that each gets.
    #[test]
    fn accept_headers() {
        let json = Form::JSON;
        let table = Form { shape: Shape::Table, ..json };
        let metadata = Form { shape: Shape::Metadata, ..json };
        let old = |form| Form { meta: MetaVersion::V1beta1, ..form };
        let yaml = Form { encoding: Encoding::Yaml, ..json };
        let cases = [
            ("*/*", Some(json)),
            ("application/vnd.kubernetes.protobuf,application/json", Some(json)),
            (
                "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json",
                Some(table),
            ),
            ("application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json", Some(old(table))),
            ("application/json;as=PartialObjectMetadataList;v=v1beta1;g=meta.k8s.io", Some(old(metadata))),
            ("application/json;as=Table;v=v2;g=meta.k8s.io,application/json", Some(json)),
            (
                "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json",
                Some(metadata),
            ),
            ("application/yaml", Some(yaml)),
            ("application/json;q=0.5, application/yaml;q=0.9", Some(yaml)),
            ("application/cbor", None),
            ("text/html", None),
            ("application/json;q=0", None),
        ];

        for (value, expected) in cases {
            let found = accept(&headers(ACCEPT, value), Shapes::All).ok();
            assert_eq!(found, expected, "{value}");
        }

        let only_table = headers(ACCEPT, "application/json;as=Table;v=v1;g=meta.k8s.io");
        assert_eq!(accept(&only_table, Shapes::ObjectOnly), Err(NotAcceptable));
        assert_eq!(accept(&HeaderMap::new(), Shapes::All), Ok(json));
    }

    #[test]
    fn protobuf_is_chosen_if_it_comes_first() {
        let cases = [
            ("PROTOBUF", Some(Shape::Object)),
            ("PROTOBUF;stream=watch, */*", Some(Shape::Object)),
            ("application/cbor,PROTOBUF,application/json", Some(Shape::Object)),
            ("PROTOBUF;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json", Some(Shape::Metadata)),
            ("PROTOBUF;as=Table;g=meta.k8s.io;v=v1,application/json", None),
            ("application/json,PROTOBUF", None),
            ("PROTOBUF;q=0.5,application/json", None),
        ];
        for (value, expected) in cases {
            let value = value.replace("PROTOBUF", Encoding::Protobuf.media_type());
            assert_eq!(accept_protobuf(&headers(ACCEPT, &value)), expected, "{value}");
        }
    }

    /// Client libraries name a media type; `curl` and kube-rs do not.
    #[test]
    fn named_media_types() {
        let cases = [
            ("application/json", true),
            ("application/vnd.kubernetes.protobuf,application/json", true),
            ("application/yaml", true),
            ("application/json, text/plain, */*", true),
            ("text/html,application/xhtml+xml,*/*;q=0.8", false),
            ("application/*", false),
            ("*/*", false),
        ];
        for (value, expected) in cases {
            assert_eq!(names_media_type(&headers(ACCEPT, value), Shapes::All), expected, "{value}");
        }
        assert!(!names_media_type(&HeaderMap::new(), Shapes::All));
    }

    /// kubectl gets aggregated discovery, with or without a profile. Clients that do not ask for it get the lists.
    #[test]
    fn discovery_headers() {
        let kubectl = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList,application/json";
        assert_eq!(accept_discovery(&headers(ACCEPT, kubectl)), Ok(DiscoveryForm::Aggregated));

        let with_profile = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList;profile=nopeer";
        assert_eq!(accept_discovery(&headers(ACCEPT, with_profile)), Ok(DiscoveryForm::Aggregated));

        let old = "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList,application/json";
        assert_eq!(accept_discovery(&headers(ACCEPT, old)), Ok(DiscoveryForm::Legacy));
        assert_eq!(accept_discovery(&HeaderMap::new()), Ok(DiscoveryForm::Legacy));
    }

    /// Every version of kubectl requests protobuf, in one of these spellings.
    #[test]
    fn open_api_headers() {
        let format = |value: &str| accept_open_api(&headers(ACCEPT, value)).ok();
        for kubectl in ["@v1.0", ".v1.0", ".v1"] {
            let media = format!("application/com.github.proto-openapi.spec.v2{kubectl}+protobuf");
            assert_eq!(format(&media), Some(Format::V2Protobuf), "{media}");
        }

        assert_eq!(format("*/*"), Some(Format::V2));
        assert_eq!(format("text/html"), None);
        assert_eq!(accept_open_api(&HeaderMap::new()), Ok(Format::V2));
    }

    /// Parameters of a media type are ignored, and a PATCH without a type is a merge patch.
    #[test]
    fn content_types() {
        assert_eq!(body_type(&HeaderMap::new()), Ok(BodyType::Json));
        assert_eq!(body_type(&headers(CONTENT_TYPE, "application/json; charset=utf-8")), Ok(BodyType::Json));
        assert_eq!(body_type(&headers(CONTENT_TYPE, "application/cbor")), Err("application/cbor".into()));

        assert_eq!(patch_type(&HeaderMap::new()), Ok(PatchType::Merge));
        assert_eq!(
            patch_type(&headers(CONTENT_TYPE, "application/strategic-merge-patch+json")),
            Ok(PatchType::Strategic)
        );
        assert!(patch_type(&headers(CONTENT_TYPE, "application/xml")).is_err());
    }
}
