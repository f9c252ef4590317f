//! Tests lists: pages, selectors, resourceVersion and output formats.

use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::Method;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::support::{CONFIG_MAPS, PODS, Plane, config_map, pod};

fn names(list: &Value) -> Vec<String> {
    let items = list["items"].as_array().expect("items");
    items.iter().map(|item| item["metadata"]["name"].as_str().unwrap_or_default().to_owned()).collect()
}

/// All pages of a list show the snapshot of the first one, whatever is written in the meantime.
#[tokio::test]
async fn pages_are_of_one_snapshot() {
    let plane = Plane::start().await;
    for n in 0..25 {
        plane.post(CONFIG_MAPS, &config_map(&format!("m{n:02}"))).await.expect(201);
    }

    let mut page = plane.get(&format!("{CONFIG_MAPS}?limit=10")).await.expect(200);
    let version = page["metadata"]["resourceVersion"].clone();
    assert_eq!(page["metadata"]["remainingItemCount"], 15);
    let mut all = names(&page);

    plane.post(CONFIG_MAPS, &config_map("m99")).await.expect(201);
    plane.delete(&format!("{CONFIG_MAPS}/m20"), &Value::Null).await.expect(200);
    while let Some(token) = page["metadata"]["continue"].as_str().map(str::to_owned) {
        page = plane.get(&format!("{CONFIG_MAPS}?limit=10&continue={token}")).await.expect(200);
        assert_eq!(page["metadata"]["resourceVersion"], version);
        all.extend(names(&page));
    }
    let expected: Vec<String> = (0..25).map(|n| format!("m{n:02}")).collect();
    assert_eq!(all, expected);

    let exact =
        format!("{CONFIG_MAPS}?resourceVersion={}&resourceVersionMatch=Exact", version.as_str().unwrap_or_default());
    assert_eq!(names(&plane.get(&exact).await.expect(200)), expected);
    assert_eq!(names(&plane.get(CONFIG_MAPS).await.expect(200)).len(), 25);

    let exactly = plane.get(&format!("{CONFIG_MAPS}?limit=25")).await.expect(200);
    assert_eq!(exactly["metadata"]["continue"], Value::Null, "a page that ends the list has no token");
}

/// Only the first page counts the remaining objects. Its continue token carries their number, so that later pages need
/// not count. A token from an older release of quiltd lacks the number, and then later pages have no
/// `remainingItemCount`.
#[tokio::test]
async fn remaining_items_are_counted_once() {
    let plane = Plane::start().await;
    for n in 0..9 {
        plane.post(CONFIG_MAPS, &config_map(&format!("m{n}"))).await.expect(201);
    }
    let page = async |token: &str| plane.get(&format!("{CONFIG_MAPS}?limit=2&continue={token}")).await.expect(200);
    let token = |page: &Value| page["metadata"]["continue"].as_str().expect("a token").to_owned();

    let first = plane.get(&format!("{CONFIG_MAPS}?limit=2")).await.expect(200);
    assert_eq!(first["metadata"]["remainingItemCount"], 7);
    let second = page(&token(&first)).await;
    assert_eq!(second["metadata"]["remainingItemCount"], 5);
    let third = page(&token(&second)).await;
    assert_eq!(third["metadata"]["remainingItemCount"], 3);

    let mut carried: Value =
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token(&first)).expect("base64")).expect("JSON");
    carried["left"] = json!(1000);
    let trusted = page(&URL_SAFE_NO_PAD.encode(carried.to_string())).await;
    assert_eq!(trusted["metadata"]["remainingItemCount"], 998, "the number comes from the token");

    carried.as_object_mut().expect("an object").remove("left");
    let older = page(&URL_SAFE_NO_PAD.encode(carried.to_string())).await;
    assert_eq!(names(&older), names(&second));
    assert_eq!(older["metadata"]["remainingItemCount"], Value::Null);
    assert_eq!(names(&page(&token(&older)).await), names(&third));

    let chosen = plane.get(&format!("{CONFIG_MAPS}?limit=2&fieldSelector=metadata.name!%3Dm8")).await.expect(200);
    assert_eq!(chosen["metadata"]["remainingItemCount"], Value::Null, "there is no number with a selector");
}

/// The response to a long list begins before the server has read the hundredth object, and the first chunk is sent
/// before more objects are read. If the whole list turns out to have few bytes, it is not compressed, although the
/// client accepts gzip.
#[tokio::test]
async fn long_lists_begin_soon() {
    let plane = Plane::start().await;
    for n in 0..150 {
        plane.post(CONFIG_MAPS, &config_map(&format!("m{n:03}"))).await.expect(201);
    }

    let request = || Plane::request(Method::GET, CONFIG_MAPS);
    let mut body = plane.send(request().body(Body::empty()).expect("a request")).await.into_body();
    let first = body.frame().await.expect("a part").expect("no error").into_data().expect("data");
    let begun = String::from_utf8_lossy(&first).matches("\"uid\":").count();
    assert!((1..100).contains(&begun), "{begun} objects in the first part");
    assert!(futures::poll!(body.frame()).is_pending(), "the connection has to send the first part now");

    let rest = body.collect().await.expect("the rest").to_bytes();
    let list: Value = serde_json::from_slice(&[first, rest].concat()).expect("JSON");
    assert_eq!(names(&list).len(), 150);

    let accepts_gzip = request().header("accept-encoding", "gzip").body(Body::empty()).expect("a request");
    let plain = plane.call(accepts_gzip).await;
    assert!(!plain.headers.contains_key("content-encoding"));
    assert_eq!(names(&plain.expect(200)), names(&list));
}

/// Label and field selectors, in one namespace and in all of them.
#[tokio::test]
async fn selectors() {
    let plane = Plane::start().await;
    for (name, node) in [("a", "n1"), ("b", "n2"), ("c", "n1"), ("d", "")] {
        let mut pod = pod(name);
        if !node.is_empty() {
            pod["spec"]["nodeName"] = json!(node);
        }
        plane.post(PODS, &pod).await.expect(201);
    }

    let cases = [
        ("labelSelector=app%3Da", vec!["a"]),
        ("labelSelector=app%20in%20(a,b)", vec!["a", "b"]),
        ("labelSelector=app!%3Da", vec!["b", "c", "d"]),
        ("labelSelector=app,app!%3Dd", vec!["a", "b", "c"]),
        ("fieldSelector=spec.nodeName%3Dn1", vec!["a", "c"]),
        ("fieldSelector=spec.nodeName%3D", vec!["d"]),
        ("fieldSelector=spec.nodeName!%3Dn1", vec!["b", "d"]),
        ("fieldSelector=metadata.name%3Db", vec!["b"]),
        ("fieldSelector=metadata.name!%3Db&labelSelector=app", vec!["a", "c", "d"]),
        ("fieldSelector=status.phase%3DPending&labelSelector=app%3Dc", vec!["c"]),
    ];

    for (query, expected) in cases {
        for collection in [PODS, "/api/v1/pods"] {
            let list = plane.get(&format!("{collection}?{query}")).await.expect(200);
            assert_eq!(names(&list), expected, "{collection}?{query}");
        }
    }
}

/// A read of a revision that this replica has not reached yet times out.
#[tokio::test]
async fn reads_at_a_resource_version() {
    let plane = Plane::start().await;
    let created = plane.post(CONFIG_MAPS, &config_map("a")).await.expect(201);
    let version: u64 =
        created["metadata"]["resourceVersion"].as_str().and_then(|text| text.parse().ok()).expect("a number");

    plane.get(&format!("{CONFIG_MAPS}/a?resourceVersion=0")).await.expect(200);
    plane.get(&format!("{CONFIG_MAPS}/a?resourceVersion={version}")).await.expect(200);

    let ahead = plane.get(&format!("{CONFIG_MAPS}?resourceVersion={}", version + 1000)).await;
    assert_eq!(ahead.headers["retry-after"], "1");
    let ahead = ahead.refusal(504, "Timeout");
    assert_eq!(ahead["details"]["causes"][0]["reason"], "ResourceVersionTooLarge");

    plane.get(&format!("{CONFIG_MAPS}?resourceVersionMatch=Exact&resourceVersion=0")).await.refusal(422, "Invalid");
}

/// Responses are available as tables, as metadata only and as YAML. Other media types are refused.
#[tokio::test]
async fn output_formats() {
    let plane = Plane::start().await;
    plane.post(PODS, &pod("p")).await.expect(201);

    let table = plane.get_as(&format!("{PODS}/p"), "application/json;as=Table;v=v1;g=meta.k8s.io").await.expect(200);
    assert_eq!(table["columnDefinitions"][0]["name"], "Name");
    assert_eq!(table["rows"][0]["object"]["kind"], "PartialObjectMetadata");

    let partial = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";
    let list = plane.get_as(PODS, partial).await.expect(200);
    assert_eq!(list["kind"], "PartialObjectMetadataList");
    assert_eq!(list["items"][0]["kind"], "PartialObjectMetadata");
    assert_eq!(list["items"][0]["spec"], Value::Null);

    let yaml = plane.get_as(&format!("{PODS}/p"), "application/yaml").await;
    assert!(String::from_utf8_lossy(&yaml.bytes).contains("kind: Pod"));

    plane.get_as(PODS, "application/cbor").await.refusal(406, "NotAcceptable");
}
