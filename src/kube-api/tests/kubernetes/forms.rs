//! Tests responses in protobuf, and Tables that are rendered directly from the stored JSON of objects.

use axum::body::Body;
use http::Method;
use http_body_util::BodyExt as _;
use quilt_objects::codec::{decode, protobuf};
use quilt_objects::kinds::registry::registry;
use serde_json::{Value, json};

use crate::custom::DATABASES;
use crate::support::{CONFIG_MAPS, PODS, Plane, config_map, pod};

const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const METADATA: &str = "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;g=meta.k8s.io;v=v1";
const TABLE: &str = "application/json;as=Table;g=meta.k8s.io;v=v1";

fn take_varint(bytes: &mut &[u8]) -> usize {
    let (digits, rest) = bytes.split_at(bytes.iter().position(|byte| *byte < 0x80).expect("a number") + 1);
    *bytes = rest;
    digits.iter().rev().fold(0, |value, digit| value << 7 | usize::from(digit & 0x7f))
}

/// Returns the values of a field, in a protobuf message that has only messages and strings.
fn fields(mut message: &[u8], number: usize) -> Vec<&[u8]> {
    let mut found = Vec::new();
    while !message.is_empty() {
        let tag = take_varint(&mut message);
        let length = take_varint(&mut message);
        let (value, rest) = message.split_at(length);
        if tag >> 3 == number {
            found.push(value);
        }
        message = rest;
    }
    found
}

/// Returns the type and the object of a watch event.
pub(crate) fn decode_event(event: &[u8]) -> (Vec<u8>, Value) {
    (fields(event, 1)[0].to_vec(), decode(fields(fields(event, 2)[0], 1)[0]))
}

/// Decodes an object as the type that its envelope names.
pub(crate) fn decode(bytes: &[u8]) -> Value {
    let meta = fields(bytes.strip_prefix(b"k8s\0").expect("an envelope"), 1)[0];
    let text = |number| std::str::from_utf8(fields(meta, number)[0]).expect("text");
    decode::protobuf(registry(), protobuf::target(text(1), text(2)).expect("a type"), bytes).expect("protobuf").object
}

#[tokio::test]
async fn a_client_that_accepts_only_protobuf_gets_it() {
    let plane = Plane::start().await;
    let created = plane.post(CONFIG_MAPS, &config_map("a")).await.expect(201);
    let get = async |path: String, accept: &str| {
        let response = plane.get_as(&path, accept).await;
        assert_eq!(response.headers["content-type"], PROTOBUF);
        decode(&response.bytes)
    };

    assert_eq!(get(format!("{CONFIG_MAPS}/a"), PROTOBUF).await, created);
    assert_eq!(get(format!("{CONFIG_MAPS}/b"), PROTOBUF).await["code"], 404);
    assert_eq!(get(format!("{CONFIG_MAPS}?watch=true&labelSelector=%21"), PROTOBUF).await["code"], 400);
    let partial =
        json!({"apiVersion": "meta.k8s.io/v1", "kind": "PartialObjectMetadata", "metadata": created["metadata"]});
    assert_eq!(get(format!("{CONFIG_MAPS}/a"), METADATA).await, partial);

    plane.post(CONFIG_MAPS, &config_map("b")).await.expect(201);
    for query in ["", "?limit=1", "?labelSelector=none"] {
        let path = format!("{CONFIG_MAPS}{query}");
        let mut both = [get(path.clone(), PROTOBUF).await, plane.get(&path).await.expect(200)];
        for list in &mut both {
            // A continue token includes the time of its request, so the pages that the tokens lead to are compared
            // instead.
            if let Some(token) = list["metadata"]["continue"].as_str() {
                list["metadata"]["continue"] = plane.get(&format!("{path}&continue={token}")).await.expect(200);
            }
        }
        assert_eq!(both[0], both[1], "{query}");
    }

    let list = get(format!("{CONFIG_MAPS}?fieldSelector=metadata.name%3Da"), METADATA).await;
    assert_eq!(list["kind"], "PartialObjectMetadataList");
    assert_eq!(list["items"], json!([{"metadata": created["metadata"]}]));
}

#[tokio::test]
async fn watches_send_events_and_bookmarks_as_protobuf() {
    let plane = Plane::start().await;
    let created = plane.post(CONFIG_MAPS, &config_map("a")).await.expect(201);
    let query = "watch=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    for (accept, kind) in [(PROTOBUF, "ConfigMap"), (METADATA, "PartialObjectMetadata")] {
        let path = format!("{CONFIG_MAPS}?fieldSelector=metadata.name%3Da&{query}");
        let request = Plane::request(Method::GET, &path).header("accept", accept);
        let response = plane.send(request.body(Body::empty()).expect("a request")).await;
        assert_eq!(response.headers()["content-type"], format!("{PROTOBUF};stream=watch"));

        let mut body = response.into_body();
        let mut events = Vec::new();
        while events.len() < 2 {
            let chunk = body.frame().await.expect("a frame").expect("no error").into_data().expect("data");
            let mut frames = &*chunk;
            while let Some((length, rest)) = frames.split_first_chunk::<4>() {
                let (event, rest) = rest.split_at(u32::from_be_bytes(*length) as usize);
                events.push(decode_event(event));
                frames = rest;
            }
        }

        let [(added, object), (bookmark, end)] = events.as_slice() else { panic!("{events:?}") };
        assert_eq!(added.as_slice(), &b"ADDED"[..]);
        assert_eq!(bookmark.as_slice(), &b"BOOKMARK"[..]);
        assert_eq!(object["metadata"], created["metadata"]);
        assert_eq!(object["kind"], json!(kind));
        assert_eq!(end["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");
    }
}

/// The end of a list that is too large to keep in memory is rendered while it is sent, from the same snapshot as its
/// beginning.
#[tokio::test]
async fn a_list_in_protobuf_may_be_larger_than_what_is_kept_in_memory() {
    let plane = Plane::start().await;
    for number in 0..42 {
        let metadata = json!({"name": format!("m{number}"), "labels": {"size": "large"}});
        plane.post(CONFIG_MAPS, &json!({"metadata": metadata, "data": {"a": "x".repeat(1_000_000)}})).await.expect(201);
    }

    let request = Plane::request(Method::GET, &format!("{CONFIG_MAPS}?labelSelector=size")).header("accept", PROTOBUF);
    let response = plane.send(request.body(Body::empty()).expect("a request")).await;
    plane.delete(&format!("{CONFIG_MAPS}/m9"), &Value::Null).await.expect(200);

    let bytes = response.into_body().collect().await.expect("a body").to_bytes();
    let items = fields(fields(&bytes[4..], 2)[0], 2);
    let sizes: Vec<usize> = items.iter().map(|item| fields(fields(item, 2)[0], 2)[0].len()).collect();
    assert_eq!(sizes, [1_000_000; 42]);
}

/// The first list is read from the store, the second fills the cache of lists, and the later ones use it.
#[tokio::test]
async fn repeated_lists_have_the_same_bytes_until_an_object_changes() {
    let plane = Plane::start().await;
    for number in 0..400 {
        let map = json!({"metadata": {"name": format!("m{number:03}")}, "data": {"a": "x".repeat(1_000)}});
        plane.post(CONFIG_MAPS, &map).await.expect(201);
    }
    let list = async |accept: &str| plane.get_as(CONFIG_MAPS, accept).await.bytes;
    let count_cached = || {
        let pools = plane.replica.pools().measure();
        pools.iter().find(|pool| pool.spec.name == "list_cache").expect("a pool").used
    };

    let first = list(PROTOBUF).await;
    assert!(count_cached() < 10_000);
    for _ in 0..3 {
        assert!(list(PROTOBUF).await == first);
    }
    assert!(count_cached() > 50_000);

    let changed = json!({"metadata": {"name": "m350"}, "data": {"changed": "yes"}});
    plane.delete(&format!("{CONFIG_MAPS}/m350"), &Value::Null).await.expect(200);
    plane.delete(&format!("{CONFIG_MAPS}/m370"), &Value::Null).await.expect(200);
    let changed = plane.post(CONFIG_MAPS, &changed).await.expect(201);

    let whole = decode(&list(PROTOBUF).await);
    let items = whole["items"].as_array().expect("items");
    let find = |name: &str| items.iter().find(|item| item["metadata"]["name"] == name);
    assert_eq!(find("m350").expect("listed")["data"], changed["data"]);
    assert_eq!(find("m370"), None);
    assert!(whole == plane.get(CONFIG_MAPS).await.expect(200));

    let partial = decode(&list(&METADATA.replace("Metadata;", "MetadataList;")).await);
    assert!(partial["items"].as_array().expect("items").iter().all(|item| item.get("data").is_none()));
}

#[tokio::test]
async fn clients_that_prefer_protobuf_get_it_for_the_kinds_of_kubernetes() {
    let plane = Plane::defined().await;
    let go = format!("{PROTOBUF},application/json");
    let workloads = "/apis/quilt.sh/v1/workloads";
    for (path, media_type) in [(PODS, PROTOBUF), (DATABASES, "application/json"), (workloads, "application/json")] {
        let response = plane.get_as(path, &go).await;
        assert_eq!(response.status, 200, "{path}");
        assert_eq!(response.headers["content-type"].to_str().ok(), Some(media_type), "{path}");
    }
    plane.get_as(DATABASES, PROTOBUF).await.refusal(406, "NotAcceptable");
}

/// The Table for a write is made from the parsed object, and the Table for a read from the stored bytes. Both must be
/// equal.
#[tokio::test]
async fn tables_of_reads_are_those_of_writes() {
    let plane = Plane::defined().await;
    let column = |name: &str, path: &str| json!({"name": name, "type": "string", "jsonPath": path});
    let columns = [column("A", ".spec.engine"), column("B", ".metadata.labels.*"), column("C", ".apiVersion")];
    let patch = json!([{"op": "add", "path": "/spec/versions/0/additionalPrinterColumns", "value": columns}]);
    let definition = format!("{}/databases.example.com", crate::custom::DEFINITIONS);
    plane.patch(&definition, "application/json-patch+json", &patch).await.expect(200);

    for include in ["Metadata", "Object", "None"] {
        let name = include.to_lowercase();
        let database = json!({"metadata": {"name": name, "labels": {"a": "b"}}, "spec": {"engine": "\"x\""}});
        for (path, object) in [(PODS, pod(&name)), (DATABASES, database)] {
            let request =
                Plane::request(Method::POST, &format!("{path}?includeObject={include}")).header("accept", TABLE);
            let mut written = plane.call(request.body(object.to_string().into()).expect("a request")).await.expect(201);
            let mut read = plane.get_as(&format!("{path}/{name}?includeObject={include}"), TABLE).await.expect(200);
            if path == PODS {
                // The age may differ.
                written["rows"][0]["cells"][4] = Value::Null;
                read["rows"][0]["cells"][4] = Value::Null;
            } else {
                assert_eq!(read["rows"][0]["cells"], json!([name, "\"x\"", "b", "example.com/v1"]));
            }
            assert_eq!(read, written, "{path} {include}");
        }
    }
}
