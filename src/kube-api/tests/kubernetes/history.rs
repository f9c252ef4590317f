//! Tests lists and watches of revisions that were compacted.

use quilt_proto::{ClusterId, Revision};
use serde_json::{Value, json};

use crate::support::{CONFIG_MAPS, Plane, config_map};

const MERGE: &str = "application/merge-patch+json";

pub(crate) fn version(object: &Value) -> &str {
    object["metadata"]["resourceVersion"].as_str().expect("a version")
}

fn names(list: &Value) -> Vec<&str> {
    let items = list["items"].as_array().expect("items");
    items.iter().map(|item| item["metadata"]["name"].as_str().expect("a name")).collect()
}

impl Plane {
    /// Compacts all history before the current revision.
    pub(crate) async fn compact(&self) {
        let list = self.get(CONFIG_MAPS).await.expect(200);
        let floor = Revision::new(version(&list).parse().expect("a number"));
        self.replica.admin().compact(&ClusterId::built_in(), floor).await.expect("compacted");
    }
}

/// When the snapshot of a list is compacted between two pages, the next page is a 410 with a new continue token. With
/// that token, the list continues after the last object of the previous page, but on the latest state.
#[tokio::test]
async fn a_list_continues_after_its_snapshot_was_compacted() {
    let plane = Plane::start().await;
    for name in ["a", "b", "c", "d"] {
        plane.post(CONFIG_MAPS, &config_map(name)).await.expect(201);
    }

    let first = plane.get(&format!("{CONFIG_MAPS}?limit=2")).await.expect(200);
    assert_eq!(names(&first), ["a", "b"]);
    let token = first["metadata"]["continue"].as_str().expect("a token").to_owned();

    plane.post(CONFIG_MAPS, &config_map("cc")).await.expect(201);
    let rest = plane.get(&format!("{CONFIG_MAPS}?limit=9&continue={token}")).await.expect(200);
    assert_eq!(names(&rest), ["c", "d"], "the snapshot of the first page");

    plane.compact().await;
    let expired = plane.get(&format!("{CONFIG_MAPS}?limit=2&continue={token}")).await.refusal(410, "Expired");
    assert!(
        expired["message"].as_str().is_some_and(|text| text.starts_with("The provided continue parameter is too old"))
    );

    let fresh = expired["metadata"]["continue"].as_str().expect("a new token").to_owned();
    assert_ne!(fresh, token);
    let page = plane.get(&format!("{CONFIG_MAPS}?limit=2&continue={fresh}")).await.expect(200);
    assert_eq!(names(&page), ["c", "cc"], "the latest state, after the objects of the first page");

    let next = page["metadata"]["continue"].as_str().expect("a token");
    let last = plane.get(&format!("{CONFIG_MAPS}?limit=2&continue={next}")).await.expect(200);
    assert_eq!(names(&last), ["d"]);
    assert_eq!(version(&last), version(&page), "these pages have the same snapshot again");
    assert_eq!(last["metadata"]["continue"], Value::Null);
}

#[tokio::test]
async fn an_old_token_expires_and_brings_a_new_one() {
    use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};

    let plane = Plane::start().await;
    for name in ["a", "b"] {
        plane.post(CONFIG_MAPS, &config_map(name)).await.expect(201);
    }

    let first = plane.get(&format!("{CONFIG_MAPS}?limit=1")).await.expect(200);
    let token = BASE64_URL_SAFE_NO_PAD.decode(first["metadata"]["continue"].as_str().expect("a token"));
    let mut token: Value = serde_json::from_slice(&token.expect("base64")).expect("JSON");
    token["until"] = (token["until"].as_i64().expect("a time") - 301_000).into();
    let old = BASE64_URL_SAFE_NO_PAD.encode(token.to_string());

    let expired = plane.get(&format!("{CONFIG_MAPS}?limit=1&continue={old}")).await.refusal(410, "Expired");
    let fresh = expired["metadata"]["continue"].as_str().expect("a new token");
    assert_eq!(names(&plane.get(&format!("{CONFIG_MAPS}?limit=1&continue={fresh}")).await.expect(200)), ["b"]);
}

/// A list at exactly a compacted revision gets a 410. A list with `NotOlderThan` that revision gets the latest state.
#[tokio::test]
async fn exact_lists_expire() {
    let plane = Plane::start().await;
    let old = plane.post(CONFIG_MAPS, &config_map("a")).await.expect(201);
    plane.post(CONFIG_MAPS, &config_map("b")).await.expect(201);

    let exact = format!("{CONFIG_MAPS}?resourceVersionMatch=Exact&resourceVersion={}", version(&old));
    assert_eq!(names(&plane.get(&exact).await.expect(200)), ["a"]);

    plane.compact().await;
    let expired = plane.get(&exact).await.refusal(410, "Expired");
    assert_eq!(expired["message"], "The resourceVersion for the provided list is too old.");
    assert_eq!(expired["metadata"], json!({}), "there is no token to continue with");

    let newer = format!("{CONFIG_MAPS}?resourceVersionMatch=NotOlderThan&resourceVersion={}", version(&old));
    assert_eq!(names(&plane.get(&newer).await.expect(200)), ["a", "b"]);
}

/// The only event of a watch from a compacted revision is a 410 with the reason Expired: reflectors then list again. A
/// watch from a later revision works.
#[tokio::test]
async fn watches_of_compacted_revisions_expire() {
    let plane = Plane::start().await;
    let old = plane.post(CONFIG_MAPS, &config_map("a")).await.expect(201);
    let patched = plane.patch(&format!("{CONFIG_MAPS}/a"), MERGE, &json!({"data": {"a": "c"}})).await.expect(200);
    plane.compact().await;

    let mut watch = plane.watch(&format!("{CONFIG_MAPS}?watch=1&resourceVersion={}", version(&old))).await;
    let event = watch.next().await.expect("an event");

    assert_eq!(event["type"], "ERROR");
    let status = &event["object"];
    assert_eq!(status["kind"], "Status");
    assert_eq!(status["apiVersion"], "v1");
    assert_eq!(status["status"], "Failure");
    assert_eq!(status["code"], 410);
    assert_eq!(status["reason"], "Expired");
    let asked = format!("too old resource version: {} (", version(&old));
    assert!(status["message"].as_str().is_some_and(|text| text.starts_with(&asked)), "{status}");
    assert!(watch.ends().await, "the stream ends after the error");

    let mut later = plane.watch(&format!("{CONFIG_MAPS}?watch=1&resourceVersion={}", version(&patched))).await;
    plane.post(CONFIG_MAPS, &config_map("b")).await.expect(201);
    assert_eq!(later.named().await, ("ADDED".to_owned(), "b".to_owned()));
}
