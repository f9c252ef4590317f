//! [`Renderer`]: turns stored records into responses. A record is rendered in one of three *shapes*: as the whole
//! object, as a row of a Table or as metadata only. It is encoded as JSON, YAML or protobuf.
//!
//! The common case parses nothing. An object without encrypted fields is sent as a constant prefix with its
//! `apiVersion` and `kind`, followed by the stored bytes. Its other shapes are also written directly from those bytes.

use std::borrow::Cow;
use std::sync::Arc;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use quilt_objects::codec::always_written::Missing;
use quilt_objects::codec::convert::Conversion;
use quilt_objects::codec::protobuf;
use quilt_objects::kinds::{Kind, Origin};
use quilt_objects::views::table::{self, Definitions, IncludeObject, Projection};
use quilt_proto::Record;
use quilt_values::canonical::Prefix;
use quilt_values::scan;
use serde::Serialize;
use serde_json::{Value, json};

pub(crate) use crate::http::headers::warn;
use crate::http::negotiate::{Encoding, Form, Shape};
use crate::http::problem::Problem;
use crate::kubernetes::request::KubeRequest;
use crate::store::candidates::Style;
use crate::store::records;
use crate::store::seal::RootKey;

/// Renders records of one kind for one request.
#[derive(Clone)]
pub(crate) struct Renderer {
    kind: Arc<Kind>,
    form: Form,
    prefix: Prefix,
    root_key: RootKey,
    include: IncludeObject,
    now_ms: u64,
    /// For custom resources: an object that was written after this revision already conforms to the current schema, and
    /// can be sent as it is stored.
    schema_since: u64,
    /// Recognises stored objects that lack a field which responses must always have. Such objects cannot be sent as
    /// they are stored.
    missing: &'static Missing,
    /// Builds the rows of a Table from stored bytes. `None` for other shapes.
    projection: Option<Arc<Projection>>,
}

/// Parses the query parameter `includeObject`.
pub(crate) fn include(text: Option<&str>) -> Result<IncludeObject, Problem> {
    let word = text.unwrap_or_default();
    if word.is_empty() {
        return Ok(IncludeObject::default());
    }

    IncludeObject::parse(word).ok_or_else(|| {
        Problem::bad_request(format!("query parameter includeObject is {word:?}, expected None, Metadata or Object"))
    })
}

impl Renderer {
    pub(crate) fn new(request: &KubeRequest, form: Form, include: IncludeObject) -> Self {
        let kind = Arc::clone(&request.kind);
        let api = &request.api;
        let prefix = kind.prefix();
        let root_key = api.options.root_key.clone();
        let now_ms = api.replica.wall_ms();
        let schema_since = request.definition.as_ref().map_or(u64::MAX, |definition| definition.schema_since().get());
        let missing = Missing::for_kind(&kind);
        let projection =
            if form.shape == Shape::Table { Projection::new(&kind, include, form.meta).map(Arc::new) } else { None };

        Self { kind, form, prefix, root_key, include, now_ms, schema_since, missing, projection }
    }

    /// Returns a renderer with the same shape and encoding for the request's kind as it is now, after its CRD has
    /// changed.
    pub(crate) fn renewed(&self, request: &KubeRequest) -> Self {
        Self::new(request, self.form, self.include)
    }

    pub(crate) const fn form(&self) -> Form {
        self.form
    }

    /// Adapts this renderer to a list or a watch, whose items and events are rendered as protobuf if the client wants
    /// that. All other answers are transcoded as a whole.
    pub(crate) fn streaming(mut self, request: &KubeRequest) -> Self {
        if request.wants_protobuf {
            self.form.encoding = Encoding::Protobuf;
        }
        self
    }

    /// Appends a record as a JSON object of its own.
    pub(crate) fn object(&self, record: &Record, out: &mut BytesMut) -> Result<(), Problem> {
        match self.form.shape {
            Shape::Object => self.whole(record, Typed::Yes, out),
            Shape::Metadata => self.metadata(record, out),
            Shape::Table => self.stored_table(record, Definitions::Shown, out),
        }
    }

    /// Returns what the protobuf form of an item depends on, besides its record.
    pub(crate) fn style(&self) -> Style {
        (self.kind.schema, self.form.shape)
    }

    /// Appends a record as an item of a list, or as a row of a Table.
    pub(crate) fn item(&self, record: &Record, out: &mut BytesMut) -> Result<(), Problem> {
        if self.form.encoding == Encoding::Protobuf {
            return self.transcode(record, |json| protobuf::encode_item(self.kind.node(), json), out);
        }

        match self.form.shape {
            // As in upstream, items of built-in kinds have no `apiVersion` and `kind` in a list, and custom resources
            // do.
            Shape::Object if self.kind.origin == Origin::BuiltIn => self.whole(record, Typed::No, out),
            Shape::Object => self.whole(record, Typed::Yes, out),
            Shape::Metadata => self.metadata(record, out),
            Shape::Table => self.stored_row(record, out),
        }
    }

    /// Appends the object of a watch event. Only the first event of a Table has column definitions.
    pub(crate) fn event(&self, record: &Record, columns: Definitions, out: &mut BytesMut) -> Result<(), Problem> {
        match (self.form.encoding, self.form.shape) {
            (Encoding::Protobuf, _) => self.transcode(record, protobuf::encode, out),
            (_, Shape::Table) => self.stored_table(record, columns, out),
            _ => self.object(record, out),
        }
    }

    /// Returns the `Content-Type` of a watch.
    pub(crate) fn watch_media_type(&self) -> &'static str {
        match self.form.encoding {
            Encoding::Protobuf => "application/vnd.kubernetes.protobuf;stream=watch",
            encoding => encoding.media_type(),
        }
    }

    /// Appends a watch event whose object [`Self::event`] has written: a line of JSON, or protobuf after its length.
    pub(crate) fn frame(&self, event_type: &str, object: &[u8], out: &mut BytesMut) {
        if self.form.encoding == Encoding::Protobuf {
            out.extend_from_slice(&protobuf::encode_event_head(event_type, object.len()));
            out.extend_from_slice(object);
            return;
        }

        for part in [&b"{\"type\":\""[..], event_type.as_bytes(), b"\",\"object\":", object, b"}\n"] {
            out.extend_from_slice(part);
        }
    }

    /// Appends a watch event with a bookmark or a Status, which is given as JSON.
    pub(crate) fn frame_json(&self, event_type: &str, json: &[u8], out: &mut BytesMut) {
        let encoded = if self.form.encoding == Encoding::Protobuf { protobuf::encode(json) } else { None };
        self.frame(event_type, encoded.as_deref().unwrap_or(json), out);
    }

    fn transcode(
        &self,
        record: &Record,
        encode: impl FnOnce(&[u8]) -> Option<Vec<u8>>,
        out: &mut BytesMut,
    ) -> Result<(), Problem> {
        let mut json = BytesMut::with_capacity(record.value.len() + 128);
        self.object(record, &mut json)?;
        out.extend_from_slice(&encode(&json).ok_or_else(|| self.corrupt())?);
        Ok(())
    }

    fn corrupt(&self) -> Problem {
        Problem::internal(&format!("a stored object of {} is corrupt", self.kind.plural))
    }

    fn stored_row(&self, record: &Record, out: &mut BytesMut) -> Result<(), Problem> {
        match &self.projection {
            Some(projection) if self.as_stored(record).is_some() => {
                let row = projection.row(&self.kind, &record.value, self.now_ms);
                out.extend_from_slice(&row.ok_or_else(|| self.corrupt())?);
            }
            _ => append(out, &self.row(&self.document(record)?)),
        }
        Ok(())
    }

    /// Appends a record as a Table with one row.
    fn stored_table(&self, record: &Record, columns: Definitions, out: &mut BytesMut) -> Result<(), Problem> {
        let version = scan::find(&record.value, &["metadata", "resourceVersion"]).and_then(scan::text);
        let metadata = json!({"resourceVersion": version.unwrap_or_default()});
        let empty = table::table(&self.kind, columns, metadata, Vec::new(), self.form.meta).to_string();

        // `rows` is the last member of the empty Table, so the row goes before its closing brackets.
        out.extend_from_slice(empty.strip_suffix("]}").unwrap_or_default().as_bytes());
        self.stored_row(record, out)?;
        out.extend_from_slice(b"]}");
        Ok(())
    }

    pub(crate) fn bookmark(&self, revision: u64, annotations: Option<&Value>) -> Value {
        let mut metadata = json!({"resourceVersion": revision.to_string(), "creationTimestamp": null});
        if let (Some(annotations), Some(map)) = (annotations, metadata.as_object_mut()) {
            map.insert("annotations".into(), annotations.clone());
        }

        match self.form.shape {
            Shape::Object => {
                json!({"kind": &*self.kind.kind, "apiVersion": self.kind.api_version(), "metadata": metadata})
            }
            Shape::Metadata => {
                json!({"kind": "PartialObjectMetadata", "apiVersion": self.form.meta.api_version(), "metadata": metadata})
            }
            Shape::Table => {
                let partial = json!({"kind": "PartialObjectMetadata", "apiVersion": self.form.meta.api_version(), "metadata": metadata});
                json!({"kind": "Table", "apiVersion": self.form.meta.api_version(),
                    "metadata": {"resourceVersion": revision.to_string()},
                    "columnDefinitions": null, "rows": [{"cells": [], "object": partial}]})
            }
        }
    }

    fn list_type(&self) -> (String, String) {
        match self.form.shape {
            Shape::Object => (self.kind.list_kind.to_string(), self.kind.api_version()),
            Shape::Metadata => ("PartialObjectMetadataList".into(), self.form.meta.api_version().into()),
            Shape::Table => ("Table".into(), self.form.meta.api_version().into()),
        }
    }

    /// Returns the bytes before the items of a list in protobuf. `items_bytes` is the size of all items.
    pub(crate) fn protobuf_list_head(&self, metadata: &Value, items_bytes: u64) -> Result<Bytes, Problem> {
        let (kind, api_version) = self.list_type();
        let head = protobuf::encode_list_head(&api_version, &kind, metadata.to_string().as_bytes(), items_bytes);
        head.map(Bytes::from).ok_or_else(|| Problem::internal(&format!("{kind} has no protobuf form")))
    }

    /// Returns the JSON before the items of a list, with `metadata` if that is known already.
    pub(crate) fn list_head(&self, metadata: Option<&Value>) -> String {
        let (kind, api_version) = self.list_type();
        let mut head = format!("{{\"kind\":{},\"apiVersion\":{}", json!(kind), json!(api_version));
        if let Some(metadata) = metadata {
            head.push_str(&format!(",\"metadata\":{metadata}"));
        }

        if self.form.shape == Shape::Table {
            head.push_str(&format!(",\"columnDefinitions\":{},\"rows\":[", table::columns(&self.kind)));
        } else {
            head.push_str(",\"items\":[");
        }
        head
    }

    /// Returns the JSON after the items of a list, with `metadata` if that was not in the head.
    pub(crate) fn list_tail(metadata: Option<&Value>) -> String {
        metadata.map_or_else(|| "]}\n".to_owned(), |metadata| format!("],\"metadata\":{metadata}}}\n"))
    }

    /// Renders a list of objects that were not read from records.
    pub(crate) fn list_of(&self, objects: Vec<Value>) -> Bytes {
        let mut out = BytesMut::from(self.list_head(Some(&json!({}))).as_bytes());
        for (at, mut object) in objects.into_iter().enumerate() {
            if at > 0 {
                out.extend_from_slice(b",");
            }
            match self.form.shape {
                Shape::Object => {
                    if let Some(map) = object.as_object_mut() {
                        map.remove("apiVersion");
                        map.remove("kind");
                    }
                    append(&mut out, &object);
                }
                Shape::Metadata => append(&mut out, &table::partial_metadata(&object, self.form.meta)),
                Shape::Table => append(&mut out, &self.row(&object)),
            }
        }

        out.extend_from_slice(Self::list_tail(None).as_bytes());
        out.freeze()
    }

    /// Appends a record as a whole object.
    fn whole(&self, record: &Record, typed: Typed, out: &mut BytesMut) -> Result<(), Problem> {
        if let Some((head, tail)) = self.as_stored(record) {
            match typed {
                Typed::Yes => {
                    out.extend_from_slice(head);
                    out.extend_from_slice(tail);
                }
                Typed::No => out.extend_from_slice(&record.value),
            }
            return Ok(());
        }

        let mut object = self.document(record)?;
        if let (Typed::No, Some(map)) = (typed, object.as_object_mut()) {
            map.remove("apiVersion");
            map.remove("kind");
        }
        append(out, &object);
        Ok(())
    }

    /// Returns the object's JSON in two slices, if it can be sent as it is stored.
    fn as_stored<'a>(&'a self, record: &'a Record) -> Option<(&'a [u8], &'a [u8])> {
        let is_complete = match Conversion::for_kind(&self.kind) {
            Conversion::None => !self.missing.is_in(&record.value),
            Conversion::Custom => record.mod_revision > self.schema_since,
            Conversion::Event | Conversion::Autoscaler => false,
        };
        if !is_complete || !record.sealed.is_empty() {
            return None;
        }

        self.prefix.serve(&record.value)
    }

    fn metadata(&self, record: &Record, out: &mut BytesMut) -> Result<(), Problem> {
        // Part of the metadata may be encrypted.
        if !record.sealed.is_empty() {
            append(out, &table::partial_metadata(&self.document(record)?, self.form.meta));
            return Ok(());
        }

        let metadata = scan::member(&record.value, "metadata").ok_or_else(|| self.corrupt())?;
        out.extend_from_slice(br#"{"kind":"PartialObjectMetadata","apiVersion":""#);
        out.extend_from_slice(self.form.meta.api_version().as_bytes());
        out.extend_from_slice(br#"","metadata":"#);
        out.extend_from_slice(metadata);
        out.extend_from_slice(b"}");
        Ok(())
    }

    fn document(&self, record: &Record) -> Result<Value, Problem> {
        records::parse(&self.root_key, &self.kind, record)
    }

    /// Returns an object that was not read from a record, in the negotiated shape.
    pub(crate) fn value<'a>(&self, object: &'a Value) -> Cow<'a, Value> {
        match self.form.shape {
            Shape::Object => Cow::Borrowed(object),
            Shape::Metadata => Cow::Owned(table::partial_metadata(object, self.form.meta)),
            Shape::Table => Cow::Owned(self.table(object, Definitions::Shown)),
        }
    }

    fn row(&self, object: &Value) -> Value {
        table::row(&self.kind, object, self.now_ms, self.include, self.form.meta)
    }

    fn table(&self, object: &Value, columns: Definitions) -> Value {
        let version = object.pointer("/metadata/resourceVersion").cloned().unwrap_or_else(|| "".into());
        table::table(&self.kind, columns, json!({"resourceVersion": version}), vec![self.row(object)], self.form.meta)
    }
}

/// Whether an object is rendered with its `apiVersion` and `kind`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Typed {
    Yes,
    No,
}

fn append(out: &mut BytesMut, value: &Value) {
    out.extend_from_slice(value.to_string().as_bytes());
}

/// Returns a response with this JSON, converted to `encoding`.
pub(crate) fn respond(code: StatusCode, encoding: Encoding, json: Bytes) -> Result<Response<Body>, Problem> {
    quilt_shares::allowance::charge()?;

    let body = match encoding {
        Encoding::Json => Body::from(json),
        Encoding::Protobuf => {
            Body::from(protobuf::encode(&json).ok_or_else(|| Problem::internal("the answer has no protobuf form"))?)
        }
        Encoding::Yaml => {
            let value: Value =
                quilt_values::stored_json::parse(&json).map_err(|error| Problem::internal(&error.to_string()))?;
            Body::from(quilt_values::manifest::yaml::document(&value))
        }
    };

    let mut response = Response::new(body);
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(encoding.media_type()));
    Ok(response)
}

pub(crate) fn respond_value(
    code: StatusCode,
    encoding: Encoding,
    value: &impl Serialize,
) -> Result<Response<Body>, Problem> {
    let json = serde_json::to_vec(value).map_err(|error| Problem::internal(&error.to_string()))?;
    respond(code, encoding, json.into())
}
