//! Tests that a request touches only what was authorized. A user sends a request, gets a 403, and is given exactly the
//! permission that the 403 names. The repeated request must read and change only objects that this permission covers.
//! Every kind is tried with every method on its collections, its objects and all their subresources.

use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::Method;
use quilt_objects::codec::record;
use quilt_objects::kinds::registry::registry;
use quilt_objects::kinds::{Kind, Verb};
use quilt_proto::{Key, Revision, Txn};
use quilt_raft::{Consistency, View};
use serde_json::{Value, json};

use crate::crud::minimal;
use crate::support::{Plane, TestResponse, Watch};

const RBAC: &str = "rbac.authorization.k8s.io";
const LONG: Duration = Duration::from_secs(10);
const OWN: &str = "default";
const OTHER: &str = "kube-system";

/// The permission that a 403 response names as missing.
#[derive(Debug)]
struct Permission {
    verb: String,
    resource: String,
    group: String,
    /// The namespace. Empty at the cluster scope.
    namespace: String,
    /// The name of the object. Empty for all names.
    name: String,
}

impl Permission {
    fn parse(refusal: &Value) -> Self {
        let message = refusal["message"].as_str().expect("a message");
        let after = |mark: &str, end: char| {
            let rest = message.split_once(mark).map(|(_, rest)| rest);
            rest.and_then(|rest| rest.split(end).next()).unwrap_or_default().to_owned()
        };

        let permission = Self {
            verb: after(" cannot ", ' '),
            resource: after(" resource \"", '"'),
            group: after(" in API group \"", '"'),
            namespace: after(" in the namespace \"", '"'),
            name: refusal["details"]["name"].as_str().unwrap_or_default().to_owned(),
        };

        assert!(!permission.verb.is_empty(), "{message}");
        assert!(!permission.resource.is_empty(), "{message}");
        permission
    }

    /// Gives `user` this permission and no other.
    async fn grant(&self, plane: &Plane, user: &str) {
        let mut rule = json!({"verbs": [self.verb], "apiGroups": [self.group], "resources": [self.resource]});
        if !self.name.is_empty() {
            rule["resourceNames"] = json!([self.name]);
        }

        let (kind, bindings) = match self.namespace.as_str() {
            "" => ("clusterroles", "clusterrolebindings"),
            _ => ("roles", "rolebindings"),
        };
        let role = json!({"metadata": {"name": user}, "rules": [rule]});
        let role_kind = if self.namespace.is_empty() { "ClusterRole" } else { "Role" };
        let binding = json!({"metadata": {"name": user}, "roleRef": {"apiGroup": RBAC, "kind": role_kind, "name": user},
            "subjects": [{"apiGroup": RBAC, "kind": "User", "name": user}]});

        let put = |resource: &str, value: &Value| {
            let key = Key::new("default", RBAC, resource, &self.namespace, user).expect("a key");
            let mut value = value.clone();
            if !self.namespace.is_empty() {
                value["metadata"]["namespace"] = json!(self.namespace);
            }
            record::put(&key, &value, Bytes::new()).into()
        };

        let txn = Txn::new(vec![], vec![put(kind, &role), put(bindings, &binding)]);
        plane.replica.propose(txn, LONG).await.expect("stored");
    }

    /// Whether the permission covers the object of its resource with this namespace and name.
    fn covers(&self, namespace: &str, name: &str) -> bool {
        // Treat a Namespace object as lying in the namespace of its own name.
        let own = if self.resource.split('/').next() == Some("namespaces") { name } else { namespace };
        (self.namespace.is_empty() || self.namespace == own)
            && (self.name.is_empty() || self.name == name || self.verb == "create" && !self.resource.contains('/'))
    }
}

fn collection(kind: &Kind, namespace: &str) -> String {
    let root = if kind.group.is_empty() { "/api".to_owned() } else { format!("/apis/{}", kind.group) };
    let place =
        if kind.is_namespaced() && !namespace.is_empty() { format!("/namespaces/{namespace}") } else { String::new() };
    format!("{root}/{}{place}/{}", kind.version, kind.plural)
}

async fn newest(plane: &Plane) -> View {
    plane.replica.read(Consistency::Linearizable, LONG).await.expect("a view")
}

fn request(user: &str, method: &Method, path: &str, body: &Value) -> http::Request<Body> {
    let kind = if *method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
    let body = if body.is_null() { Body::empty() } else { body.to_string().into() };
    let request = Plane::request(method.clone(), path).header("impersonate-user", user).header("content-type", kind);
    request.body(body).expect("a request")
}

/// Returns the objects in a response.
fn returned(response: &TestResponse) -> Vec<Value> {
    match response.body["items"].as_array() {
        Some(items) => items.clone(),
        None if response.body["metadata"]["uid"].is_string() => vec![response.body.clone()],
        None => Vec::new(),
    }
}

fn assert_covered(permission: &Permission, what: &str, object: &Value) {
    let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default();
    assert!(permission.covers(text("namespace"), text("name")), "{what} with {permission:?} reads {object}");
}

/// Sends a request without any permission, and again with exactly the permission that the 403 response names. Checks
/// that the second request reads and changes only objects that this permission covers.
async fn probe(plane: &Plane, kind: &Kind, user: &str, method: Method, path: &str, body: &Value) {
    let what = format!("{method} {path}");
    let refused = plane.call(request(user, &method, path, body)).await;
    assert_eq!(refused.status, 403, "{what}: {}", refused.body);

    let permission = Permission::parse(&refused.body);
    permission.grant(plane, user).await;
    let before = newest(plane).await.revision();

    if permission.verb == "watch" {
        let response = plane.send(request(user, &method, path, body)).await;
        assert_eq!(response.status(), 200, "{what}");
        let event = Watch::new(response).next().await.expect("an event");
        assert_covered(&permission, &what, &event["object"]);
        return;
    }

    let served = plane.call(request(user, &method, path, body)).await;
    assert_ne!(served.body["message"], refused.body["message"], "{what} with {permission:?}");
    for object in returned(&served) {
        assert_covered(&permission, &what, &object);
    }

    for key in changed(plane, before).await {
        let parts = key.parts();
        if kind.plural == "resourcequotas" && (parts.resource, parts.name) == ("namespaces", &*permission.namespace) {
            // Allow this write: creating a quota also stores its Namespace again, unchanged.
            continue;
        }
        if kind.plural == "services" && parts.resource == "ipaddresses" {
            // A Service also writes the IPAddress of its cluster IP.
            continue;
        }

        let is_own = (parts.group, parts.resource) == (&*kind.storage_group, &*kind.plural);
        assert!(is_own, "{what} with {permission:?} changes {key:?}");
        assert!(permission.covers(parts.namespace, parts.name), "{what} with {permission:?} changes {key:?}");
    }
}

/// Returns the keys of the cluster's objects that have changed.
async fn changed(plane: &Plane, since: Revision) -> Vec<Key> {
    let (events, _) = newest(plane).await.changes("default", since, 1000).expect("history");
    let keys = events.into_iter().map(|event| event.key);
    keys.filter(|key| key.parts().group != "internal.quilt.sh").collect()
}

/// Makes sure that there are objects of `kind` in two namespaces. Returns the name of one of them.
async fn create_objects(plane: &Plane, kind: &Kind) -> String {
    let mut object = minimal(kind);
    let name = object["metadata"]["name"].as_str().expect("a name").to_owned();
    for namespace in [OWN, OTHER] {
        plane.post(&collection(kind, namespace), &object).await;
    }
    object["metadata"]["name"] = json!("y");
    plane.post(&collection(kind, OWN), &object).await;
    name
}

async fn probe_kind(plane: &Plane, kind: &Kind) {
    let mut users = 0;
    let mut user = || {
        users += 1;
        format!("{}-{}-{users}", kind.kind.to_lowercase(), kind.version)
    };

    let own = collection(kind, OWN);
    let mut generated = minimal(kind);
    generated["metadata"] = json!({"generateName": "g-"});
    if !kind.allows(Verb::Get) {
        // Reviews and bindings can only be created. Every user may create a review about themselves.
        if !kind.kind.starts_with("Self") {
            probe(plane, kind, &user(), Method::POST, &own, &json!({})).await;
        }
        return;
    }

    let name = create_objects(plane, kind).await;
    let everywhere = collection(kind, "");
    let by_name = format!("{own}?fieldSelector=metadata.name%3D{name}");
    let watches = [format!("{own}?watch=1&timeoutSeconds=5"), format!("{by_name}&watch=1&timeoutSeconds=5")];
    for path in [&own, &everywhere, &by_name].into_iter().chain(&watches) {
        probe(plane, kind, &user(), Method::GET, path, &Value::Null).await;
    }

    probe(plane, kind, &user(), Method::POST, &own, &generated).await;

    let path = format!("{own}/{name}");
    let subresources = kind.subresources.iter().map(|subresource| format!("{path}/{}", subresource.name));
    let label = json!({"metadata": {"labels": {"touched": "yes"}}});
    for path in subresources.chain([path.clone()]) {
        let current = plane.get(&path).await;
        let current = if current.status == 200 { current.body } else { json!({"metadata": {"name": name}}) };
        for (method, body) in [
            (Method::GET, &Value::Null),
            (Method::PATCH, &label),
            (Method::PUT, &current),
            (Method::POST, &json!({"target": {"name": "n"}})),
            (Method::DELETE, &Value::Null),
        ] {
            probe(plane, kind, &user(), method, &path, body).await;
        }
        create_objects(plane, kind).await;
    }

    // Do not delete the collection of an RBAC kind: deleting all roles or bindings would remove the user's permission
    // in the middle of that deletion.
    if kind.group != RBAC {
        probe(plane, kind, &user(), Method::DELETE, &own, &Value::Null).await;
    }
}

/// The number of tests among which the kinds are divided, so that they can run at the same time.
const PARTS: usize = 6;

async fn probe_part(part: usize) {
    let plane = Plane::start().await;
    let creatable = registry().kinds().iter().filter(|kind| kind.allows(Verb::Create) && !kind.plural.is_empty());
    let own = creatable.enumerate().filter(|(number, _)| number % PARTS == part).map(|(_, kind)| kind);

    // Namespaces come last, because nothing can be created in a namespace that is being deleted.
    let (namespaces, others): (Vec<_>, Vec<_>) = own.partition(|kind| kind.kind == "Namespace");
    let kinds: Vec<_> = others.into_iter().chain(namespaces).collect();
    assert!(kinds.len() > 8, "{} kinds", kinds.len());

    for kind in kinds {
        probe_kind(&plane, kind).await;
    }
}

#[tokio::test]
async fn what_is_authorized_is_touched_0() {
    probe_part(0).await;
}

#[tokio::test]
async fn what_is_authorized_is_touched_1() {
    probe_part(1).await;
}

#[tokio::test]
async fn what_is_authorized_is_touched_2() {
    probe_part(2).await;
}

#[tokio::test]
async fn what_is_authorized_is_touched_3() {
    probe_part(3).await;
}

#[tokio::test]
async fn what_is_authorized_is_touched_4() {
    probe_part(4).await;
}

#[tokio::test]
async fn what_is_authorized_is_touched_5() {
    probe_part(5).await;
}
