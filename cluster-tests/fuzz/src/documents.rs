//! Fuzz targets for the bodies of requests in JSON, YAML and protobuf, and for the readers of stored JSON.

use prost::encoding::bytes;
use quilt_objects::codec::decode::{self, FieldValidation};
use quilt_objects::codec::protobuf;
use quilt_objects::kinds::registry::registry;
use quilt_objects::kinds::{Kind, split_api_version};
use quilt_objects::rules::{hooks, validate};
use quilt_objects::views::table;
use quilt_values::manifest::{self, Format, ManifestError};
use quilt_values::{canonical, document, scan};
use serde_json::{Value, json};

use crate::text;

/// Takes a decoded object through the steps of a write. Checks that decoding it and setting its defaults a second time
/// changes nothing.
pub(crate) fn check_object(kind: &Kind, mut object: Value) {
    let again = decode::value(kind, object.clone(), FieldValidation::Strict).expect("a decoded object");
    assert_eq!(again.object, object);

    hooks::complete(kind, &mut object);
    let once = object.clone();
    hooks::complete(kind, &mut object);
    assert_eq!(object, once);

    if validate::create(kind, &object).is_empty() {
        kind.parse_stored(&canonical::encode(&object).splice(1)).expect("a stored object");
        let _cells = table::cells(kind, &object, 0);
    }
}

fn find_kind(object: &Value) -> Option<&'static Kind> {
    let (group, version) = split_api_version(object["apiVersion"].as_str()?);
    registry().kind(group, version, object["kind"].as_str()?)
}

pub(crate) fn check_json(input: &[u8]) -> Option<()> {
    let parsed = document::parse(input).ok()?;
    let kind = find_kind(&parsed.value)?;
    check_object(kind, decode::parsed(kind, parsed, FieldValidation::Warn).ok()?.object);
    Some(())
}

/// Checks that the readers of stored JSON survive any bytes, and that in compact JSON they find what a full parser
/// finds.
pub(crate) fn check_stored_json(input: &[u8]) -> Option<()> {
    let pods = registry().kind("", "v1", "Pod")?;
    let projection = table::Projection::new(pods, table::IncludeObject::Object, table::MetaVersion::V1)?;
    let _results = (protobuf::encode(input), projection.row(pods, input, 0), scan::elements(input).count());

    let object: Value = serde_json::from_slice(input).ok()?;
    let json = object.to_string();
    for (name, value) in object.as_object()? {
        let found = scan::member(json.as_bytes(), name).expect("a member");
        assert_eq!(found, value.to_string().as_bytes());
        assert_eq!(scan::text(found).as_deref(), value.as_str());
        assert_eq!(scan::members(found).count(), value.as_object().map_or(0, serde_json::Map::len));
        assert_eq!(scan::elements(found).count(), value.as_array().map_or(0, Vec::len));
    }
    Some(())
}

/// Checks that every value can be written as a manifest and read again.
pub(crate) fn check_yaml(input: &[u8]) -> Option<()> {
    let _objects = text(input).map(manifest::read);
    for document in document::yaml_documents(input).ok()? {
        let objects = [json!({"apiVersion": "v1", "kind": "Thing", "value": document.parsed.value})];
        let written = manifest::write(&objects, Format::Yaml);
        match manifest::read(&written) {
            Err(ManifestError::TooDeep | ManifestError::TooManyValues | ManifestError::TooLarge { .. }) => {}
            read => assert_eq!(read.expect(&written)[0].parsed.value, objects[0], "{written}"),
        }
    }
    Some(())
}

/// The input is a number that selects a kind of object, then a body. A body without Kubernetes' envelope is wrapped in
/// one, since wrong lengths in the envelope would stop most mutations early.
pub(crate) fn check_protobuf(input: &[u8]) -> Option<()> {
    let (number, message) = input.split_first()?;
    let kind = &**registry().kinds().get(usize::from(*number))?;

    let mut wrapped = b"k8s\0".to_vec();
    bytes::encode(2, &message.to_vec(), &mut wrapped);
    let body = if decode::is_protobuf(message) { message } else { &wrapped };
    check_object(kind, decode::protobuf(registry(), kind, body).ok()?.object);
    Some(())
}

/// Returns the request bodies that were recorded from kubectl, and an empty object of every kind that has a protobuf
/// encoding.
pub(crate) fn protobuf_seeds() -> Vec<Vec<u8>> {
    let kinds = || (0..=u8::MAX).zip(registry().kinds());
    let recorded = include_str!("../../../src/objects/src/codec/decode/tests/kubectl.txt").lines().filter_map(|line| {
        let (body, object) = line.split_once(' ')?;
        let kind = find_kind(&serde_json::from_str(object).ok()?)?;
        let (number, _) = kinds().find(|(_, other)| std::ptr::eq(&***other, kind))?;
        Some([vec![number], hex::decode(body).ok()?].concat())
    });

    recorded.chain(kinds().filter(|(_, kind)| kind.group != "quilt.sh").map(|(number, _)| vec![number])).collect()
}
