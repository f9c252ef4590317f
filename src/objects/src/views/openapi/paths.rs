//! Writes the `paths` of an OpenAPI document: the requests for the collections, objects and subresources of a kind.

use std::io;

use serde_json::{Map, Value, json};

use super::entries::Entries;
use super::{DELETE_OPTIONS, Dialect, STATUS, definition_of, gvk_value, put};
use crate::kinds::registry::registry;
use crate::kinds::schema::Gvk;
use crate::kinds::{Kind, Origin, Subresource, Verb};

/// Media types of patches. Only built-in kinds support the last one.
const PATCHES: [&str; 4] = [
    "application/apply-patch+yaml",
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
];
const ANSWERS: [&str; 2] = ["application/json", "application/yaml"];

struct Operation<'a> {
    method: &'a str,
    action: &'a str,
    /// The kind that is read or written.
    gvk: Gvk,
    /// The name of the response's definition. Empty if the response has none.
    answer: String,
    body: Body,
    query: &'a [(&'a str, &'a str)],
    id: String,
}

enum Body {
    None,
    Object(String),
    /// A patch, with the supported media types.
    Patch(&'static [&'static str]),
}

// The query parameters of each operation, with their types.
const WRITE: [(&str, &str); 4] =
    [("dryRun", "string"), ("fieldManager", "string"), ("fieldValidation", "string"), ("pretty", "string")];
const PATCH: [(&str, &str); 5] = [
    ("dryRun", "string"),
    ("fieldManager", "string"),
    ("fieldValidation", "string"),
    ("force", "boolean"),
    ("pretty", "string"),
];
const DELETE: [(&str, &str); 5] = [
    ("dryRun", "string"),
    ("gracePeriodSeconds", "integer"),
    ("orphanDependents", "boolean"),
    ("propagationPolicy", "string"),
    ("pretty", "string"),
];
const LIST: [(&str, &str); 11] = [
    ("allowWatchBookmarks", "boolean"),
    ("continue", "string"),
    ("fieldSelector", "string"),
    ("labelSelector", "string"),
    ("limit", "integer"),
    ("pretty", "string"),
    ("resourceVersion", "string"),
    ("resourceVersionMatch", "string"),
    ("sendInitialEvents", "boolean"),
    ("timeoutSeconds", "integer"),
    ("watch", "boolean"),
];
const GET: [(&str, &str); 1] = [("pretty", "string")];

/// Returns the path that lists the resources of a group and version, and its description.
pub(super) fn resources(group: &str, version: &str) -> (String, Value) {
    let id = format!("get{}{}APIResources", group_words(group), capitalize(version));
    let answer = json!({"application/json": {"schema": {"type": "object"}}});
    let get = json!({"operationId": id, "responses": {"200": {"description": "OK", "content": answer}}});
    (format!("{}/", root(group, version)), json!({"get": get}))
}

fn root(group: &str, version: &str) -> String {
    if group.is_empty() { format!("/api/{version}") } else { format!("/apis/{group}/{version}") }
}

/// Writes the paths of `kind` and of these subresources.
pub(super) fn add(
    kind: &Kind,
    subresources: &[&Subresource],
    dialect: Dialect,
    entries: &mut Entries<'_>,
) -> io::Result<()> {
    let root = root(&kind.group, &kind.version);
    let own = Gvk { group: kind.group.clone(), version: kind.version.clone(), kind: kind.kind.clone() };
    let name = definition_of(kind, &kind.kind);
    let list = if kind.list_kind.is_empty() { String::new() } else { definition_of(kind, &kind.list_kind) };

    let mut write = |path: &str, parameters: &[&str], operations: Vec<Operation<'_>>| -> io::Result<()> {
        if operations.is_empty() {
            return Ok(());
        }
        entries.put(path, &item(dialect, parameters, &tag(kind), operations))
    };

    let collection = if kind.is_namespaced() {
        if kind.allows(Verb::List) {
            let id = format!("{}ForAllNamespaces", id("list", kind, ""));
            write(&format!("{root}/{}", kind.plural), &[], vec![Operation { id, ..listing(&own, &list) }])?;
        }
        format!("{root}/namespaces/{{namespace}}/{}", kind.plural)
    } else {
        format!("{root}/{}", kind.plural)
    };

    let namespace: &[&str] = if kind.is_namespaced() { &["namespace"] } else { &[] };
    let mut on_collection = Vec::new();
    if kind.allows(Verb::List) {
        on_collection.push(Operation { id: id("list", kind, ""), ..listing(&own, &list) });
    }
    if kind.allows(Verb::Create) {
        on_collection.push(operation(kind, Verb::Create, "", &own, &name));
    }
    if kind.allows(Verb::DeleteCollection) {
        let answer = STATUS.to_owned();
        on_collection.push(Operation {
            answer,
            query: &LIST,
            ..operation(kind, Verb::DeleteCollection, "", &own, &name)
        });
    }

    write(&collection, namespace, on_collection)?;

    let object = format!("{collection}/{{name}}");
    let with_name: Vec<&str> = namespace.iter().copied().chain(["name"]).collect();
    let verbs = [Verb::Get, Verb::Update, Verb::Patch, Verb::Delete];
    let on_object =
        verbs.into_iter().filter(|verb| kind.allows(*verb)).map(|verb| operation(kind, verb, "", &own, &name));
    write(&object, &with_name, on_object.collect())?;

    for sub in subresources {
        let body = subresource_type(kind, sub);
        let on_sub = sub.verbs.iter().map(|verb| operation(kind, *verb, &sub.name, &sub.kind, &body));
        write(&format!("{object}/{}", sub.name), &with_name, on_sub.collect())?;
    }

    Ok(())
}

/// Returns the name of the definition of a subresource's body, or an empty string if it has none.
fn subresource_type(kind: &Kind, sub: &Subresource) -> String {
    if sub.kind.kind == kind.kind && sub.kind.group == kind.group {
        return definition_of(kind, &kind.kind);
    }
    let found = registry().target(&sub.kind.group, &sub.kind.version, &sub.kind.kind);
    found.map(|target| target.node.ty().name.clone().into_owned()).unwrap_or_default()
}

/// Returns the group as one CamelCase word, for tags and operation ids.
fn group_words(group: &str) -> String {
    if group.is_empty() {
        return "Core".to_owned();
    }
    let group = group.strip_suffix(".k8s.io").unwrap_or(group);
    group.split(['.', '-']).map(capitalize).collect()
}

fn capitalize(word: &str) -> String {
    let mut letters = word.chars();
    letters.next().map(|first| first.to_uppercase().collect::<String>() + letters.as_str()).unwrap_or_default()
}

fn tag(kind: &Kind) -> String {
    let group = group_words(&kind.group);
    let mut letters = group.chars();
    let first = letters.next().map(|first| first.to_lowercase().collect::<String>()).unwrap_or_default();
    format!("{first}{}_{}", letters.as_str(), kind.version)
}

/// The operation id, unique in its document.
fn id(action: &str, kind: &Kind, sub: &str) -> String {
    let namespaced = if kind.is_namespaced() { "Namespaced" } else { "" };
    let group = group_words(&kind.group);
    let version = capitalize(&kind.version);
    format!("{action}{group}{version}{namespaced}{}{}", kind.kind, capitalize(sub))
}

fn listing(own: &Gvk, list: &str) -> Operation<'static> {
    Operation {
        method: "get",
        action: "list",
        gvk: own.clone(),
        answer: list.to_owned(),
        body: Body::None,
        query: &LIST,
        id: String::new(),
    }
}

fn operation(kind: &Kind, verb: Verb, sub: &str, gvk: &Gvk, name: &str) -> Operation<'static> {
    let object = Body::Object(name.to_owned());
    let (method, action, word, body, query): (_, _, _, _, &'static [(&'static str, &'static str)]) = match verb {
        Verb::Create => ("post", "post", "create", object, &WRITE),
        Verb::Update => ("put", "put", "replace", object, &WRITE),
        Verb::Patch => ("patch", "patch", "patch", Body::Patch(patches(kind)), &PATCH),
        Verb::Delete => ("delete", "delete", "delete", Body::Object(DELETE_OPTIONS.to_owned()), &DELETE),
        Verb::DeleteCollection => {
            ("delete", "deletecollection", "deleteCollection", Body::Object(DELETE_OPTIONS.to_owned()), &DELETE)
        }
        Verb::Get | Verb::List | Verb::Watch => ("get", "get", "read", Body::None, &GET),
    };

    let answer = if verb == Verb::Delete { STATUS.to_owned() } else { name.to_owned() };
    Operation { method, action, gvk: gvk.clone(), answer, body, query, id: id(word, kind, sub) }
}

fn patches(kind: &Kind) -> &'static [&'static str] {
    match (kind.origin, PATCHES.split_last()) {
        (Origin::Custom, Some((_, others))) => others,
        _ => &PATCHES,
    }
}

/// Describes the operations of one path.
fn item(dialect: Dialect, parameters: &[&str], tag: &str, operations: Vec<Operation<'_>>) -> Value {
    let mut out = json!({});
    for operation in operations {
        let method = operation.method;
        put(&mut out, method, described(dialect, tag, operation));
    }

    if !parameters.is_empty() {
        let parameters = parameters.iter().map(|name| parameter(dialect, "path", name, "string")).collect::<Vec<_>>();
        put(&mut out, "parameters", parameters);
    }
    out
}

fn described(dialect: Dialect, tag: &str, operation: Operation<'_>) -> Value {
    let Operation { method, action, gvk, answer, body, query, id } = operation;
    let answer = if answer.is_empty() { json!({"type": "object"}) } else { dialect.reference(&answer) };
    let status = if method == "post" { "201" } else { "200" };
    let mut parameters: Vec<Value> = query.iter().map(|(name, word)| parameter(dialect, "query", name, word)).collect();
    let mut out = json!({"operationId": id, "x-kubernetes-action": action, "tags": [tag],
        "x-kubernetes-group-version-kind": gvk_value(&gvk)});

    let (media, schema): (&[&str], _) = match body {
        Body::Object(name) if !name.is_empty() => (&["*/*"], Some(dialect.reference(&name))),
        Body::Patch(media) => (media, Some(json!({"type": "object"}))),
        Body::Object(_) | Body::None => (&["*/*"], None),
    };
    let is_required = method != "delete";

    match dialect {
        Dialect::V2 => {
            put(&mut out, "responses", json!({status: {"description": "OK", "schema": answer}}));
            put(&mut out, "schemes", json!(["https"]));
            put(&mut out, "consumes", media);
            put(&mut out, "produces", &ANSWERS[..]);
            if let Some(schema) = schema {
                let mut body = json!({"name": "body", "in": "body", "schema": schema});
                if is_required {
                    put(&mut body, "required", true);
                }
                parameters.push(body);
            }
        }
        Dialect::V3 => {
            let content = json!({"application/json": {"schema": answer}});
            put(&mut out, "responses", json!({status: {"description": "OK", "content": content}}));
            if let Some(schema) = schema {
                let content: Map<String, Value> =
                    media.iter().map(|media| ((*media).to_owned(), json!({"schema": schema}))).collect();
                put(&mut out, "requestBody", json!({"content": content, "required": is_required}));
            }
        }
    }

    put(&mut out, "parameters", parameters);
    out
}

fn parameter(dialect: Dialect, place: &str, name: &str, word: &str) -> Value {
    let mut out = json!({"name": name, "in": place});
    if place == "path" {
        put(&mut out, "required", true);
    }
    match dialect {
        Dialect::V2 => {
            put(&mut out, "type", word);
            put(&mut out, "uniqueItems", true);
        }
        Dialect::V3 => put(&mut out, "schema", json!({"type": word, "uniqueItems": true})),
    }
    out
}
