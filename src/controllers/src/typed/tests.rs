//! Checks the paths of fields against the *kinds table*, which has the schemas of all Kubernetes types. It checks the
//! paths of the *views* (the typed wrappers through which controllers read JSON objects), and the paths that are
//! literals in the source.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use quilt_objects::kinds::registry::registry;
use quilt_objects::kinds::schema::{Node, Shape, TypeId};
use regex::Regex;

use super::{kinds, views};

/// A view as `kinds.rs` or `views.rs` declares it.
pub(super) struct DeclaredView {
    pub name: &'static str,
    /// The types that the view wraps, each as a suffix of its name in the kinds table, such as `core.v1.Pod`.
    pub type_names: &'static [&'static str],
    /// For each method, the name of the function of `field` that reads the value, and the path of the field.
    pub fields: &'static [(&'static str, &'static [&'static str])],
}

fn list_views() -> impl Iterator<Item = &'static DeclaredView> {
    kinds::DECLARED.iter().chain(views::DECLARED)
}

/// Literal paths into documents that are not objects of a kind: the file, and the first keys.
const OTHER_DOCUMENTS: &[(&str, &[&str])] = &[
    // These read the custom resources of k3s and Traefik.
    ("cli/src/migrate/checks/cluster.rs", &["spec"]),
    ("cli/src/migrate/checks/mod.rs", &["spec"]),
    ("cli/src/migrate/checks/network.rs", &["spec"]),
    ("cli/src/migrate/inventory.rs", &["is"]),
    ("controllers/src/reconcile/revision.rs", &["$patch"]),
    ("kube-api/src/access/authn/oidc/keys.rs", &["issuer", "jwks_uri", "keys"]),
    ("kube-api/src/control_plane/authorities.rs", &["sealed_key"]),
    ("kube-api/src/control_plane/hosts.rs", &["node"]),
    ("kube-api/src/leader/joining/subnets.rs", &["node"]),
    ("objects/src/admission/dynamic/webhook.rs", &["oldObject", "patch"]),
    ("objects/src/apply/patch/json.rs", &["op"]),
    ("objects/src/rules/validate/core.rs", &["ssh-privatekey"]),
    ("quilt-api/src/agent/register.rs", &["node", "node_id"]),
    // This literal is a list of fields, not a path.
    ("values/src/condition.rs", &["status"]),
];

/// Files that read or write a type without naming its view or its kind.
const UNNAMED_TYPES: &[(&str, &str)] = &[
    ("controllers/src/plan/pods.rs", "core.v1.Pod"),
    ("controllers/src/reconcile/autoscaler/metrics.rs", "autoscaling.v2.MetricStatus"),
    ("controllers/src/reconcile/deployment/revisions.rs", "apps.v1.Deployment"),
    ("controllers/src/reconcile/deployment/revisions.rs", "apps.v1.ReplicaSet"),
    ("controllers/src/reconcile/deployment/scaling.rs", "apps.v1.ReplicaSet"),
    ("controllers/src/reconcile/deployment/status.rs", "apps.v1.Deployment"),
    ("controllers/src/reconcile/endpoints/members.rs", "discovery.v1.Endpoint"),
    ("controllers/src/reconcile/node.rs", "core.v1.NodeCondition"),
    ("controllers/src/reconcile/ownership.rs", "core.v1.Pod"),
    ("controllers/src/reconcile/revision.rs", "apps.v1.StatefulSet"),
    ("controllers/src/reconcile/set.rs", "apps.v1.StatefulSet"),
    ("controllers/src/reconcile/workload.rs", "core.v1.Pod"),
];

fn find_type(name: &str) -> Node<'static> {
    let schema = registry().types();
    let end = format!(".{name}");
    let found: Vec<_> = schema.types().filter(|(_, ty)| ty.name.ends_with(&end)).collect();
    assert_eq!(found.len(), 1, "{name} must name one type");
    schema.node(found[0].0)
}

/// Returns the type at `path`. A map takes any key, and so does a value without a schema.
fn follow<'a>(start: Node<'a>, path: &[&str]) -> Option<Node<'a>> {
    path.iter().try_fold(start, |node, key| match node.shape() {
        Shape::Map(_) => node.element(),
        Shape::RawExtension | Shape::Json | Shape::FieldsV1 => Some(node),
        _ => node.field(key).map(|(_, node)| node),
    })
}

fn can_read(reader: &str, shape: &Shape) -> bool {
    match reader {
        "text" | "text_or_empty" => matches!(shape, Shape::String | Shape::Time),
        "int" => matches!(shape, Shape::Int32 | Shape::Int64),
        "flag" => matches!(shape, Shape::Bool),
        "items" => matches!(shape, Shape::List(..)),
        "map" => matches!(shape, Shape::Map(_)),
        _ => true,
    }
}

#[test]
fn each_view_reads_fields_of_its_type() {
    for view in list_views() {
        for type_name in view.type_names {
            for (reader, keys) in view.fields {
                let path = keys.join(".");
                let node = follow(find_type(type_name), keys);
                let node = node.unwrap_or_else(|| panic!("{}: {type_name} has no field {path}", view.name));
                assert!(can_read(reader, node.shape()), "{}: {reader} cannot read {path}, a {node:?}", view.name);
            }
        }
    }
}

/// Returns the Rust files under `directory`, without tests.
fn list_sources(directory: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let is_test =
        |path: &PathBuf| ["tests", "simulation", "world"].iter().any(|name| path.file_stem().unwrap() == *name);
    paths
        .filter(|path| !is_test(path))
        .flat_map(|path| if path.is_dir() { list_sources(&path) } else { vec![path] })
        .filter(|path| path.extension().is_some_and(|extension| extension == "rs"))
        .collect()
}

/// Returns the paths that `source` gives to the functions of `field` or keeps in constants, as far as they are
/// literals. With `single_keys`, it also returns the keys in `value["key"]` and `value.get("key")`.
fn find_literal_paths(source: &str, single_keys: bool) -> Vec<Vec<&str>> {
    static PATH: LazyLock<Regex> = LazyLock::new(|| {
        let call = r"(?:\bfield::(?<function>\w+)\([^;\[]*?|\.text\()&\[";
        let constant = r#": \[&str; \d\] = \[(?<root>"(?:metadata|spec|status)",)"#;
        Regex::new(&format!(r#"(?:{call}|{constant})(?<keys>(?:\s*"[^"]*",?)+)"#)).unwrap()
    });
    static KEY: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r#"(?:[\w)\]]\[|\.get\(|\.get_mut\()(?<keys>"[^"]*")[\])]"#).unwrap());

    let found = PATH.captures_iter(source).chain(KEY.captures_iter(if single_keys { source } else { "" }));
    // `field::equal_except` and `field::keep_except` take a list of fields, not a path.
    let found = found.filter(|found| found.name("function").is_none_or(|name| !name.as_str().ends_with("_except")));
    let keys = found.map(|found| [found.name("root"), found.name("keys")].into_iter().flatten());
    keys.map(|keys| keys.flat_map(|keys| keys.as_str().split('"').skip(1).step_by(2)).collect()).collect()
}

/// Adds `node` and the types of all that it contains.
fn add_with_parts(types: &mut BTreeSet<TypeId>, node: Node<'_>) {
    if types.insert(node.id()) {
        let fields = node.object().into_iter().flat_map(|object| object.fields()).map(|field| node.at(field.ty));
        for part in fields.chain(node.element()) {
            add_with_parts(types, part);
        }
    }
}

/// Whether `source` wraps a value in the view `name`, has that view in a signature, or names its kind.
fn mentions_view(source: &str, name: &str) -> bool {
    let mentions = [format!("typed::{name}("), format!("typed::{name}<"), format!("kind::{name}>")];
    mentions.iter().any(|mention| source.contains(mention))
}

/// Returns the literal paths of `source` that no type has.
///
/// If the file uses views other than `Metadata`, or is listed in `UNNAMED_TYPES`, only the types named there and the
/// types of their parts are searched.
fn find_unknown_paths<'a>(file: &str, source: &'a str) -> Vec<Vec<&'a str>> {
    let schema = registry().types();
    let mut types = BTreeSet::new();
    let used: Vec<&DeclaredView> = list_views().filter(|view| mentions_view(source, view.name)).collect();
    let unnamed: Vec<&str> = UNNAMED_TYPES.iter().filter(|(user, _)| *user == file).map(|(_, name)| *name).collect();
    if unnamed.is_empty() && used.iter().all(|view| view.name == "Metadata") {
        types.extend(schema.types().map(|(id, _)| id));
    }
    for name in used.iter().flat_map(|view| view.type_names).chain(&unnamed) {
        add_with_parts(&mut types, find_type(name));
    }

    let objects: Vec<_> = types.into_iter().map(|id| schema.node(id)).filter(|node| node.object().is_some()).collect();
    let mut paths = find_literal_paths(source, file.starts_with("controllers/"));
    paths.retain(|path| objects.iter().all(|node| follow(*node, path).is_none()));
    paths
}

#[test]
fn each_literal_path_is_a_field_of_a_kind() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut unknown = BTreeSet::new();
    let mut unused: BTreeSet<_> =
        OTHER_DOCUMENTS.iter().flat_map(|(file, keys)| keys.iter().map(move |key| (*file, *key))).collect();

    for file in list_sources(crates) {
        let text = std::fs::read_to_string(&file).unwrap();
        let name = file.strip_prefix(crates).unwrap().to_str().unwrap();
        for path in find_unknown_paths(name, text.split("#[cfg(test)]\nmod tests {").next().unwrap()) {
            if OTHER_DOCUMENTS.iter().any(|(other, keys)| *other == name && keys.contains(&path[0])) {
                unused.retain(|other| *other != (name, path[0]));
            } else {
                unknown.insert(format!("{name}: {}", path.join(".")));
            }
        }
    }

    assert!(unknown.is_empty(), "the kinds table has no such fields: {unknown:#?}");
    assert!(unused.is_empty(), "remove these from OTHER_DOCUMENTS: {unused:?}");
}

#[test]
fn a_misspelled_or_misplaced_literal_is_found() {
    let source = r#"
        const ACTIVE: [&str; 2] = ["status", "activ"];
        typed::CronJob(cron).suspend();
        field::set(cron, &["status", "lastScheduleTime"], field::get(&job.value, &["spec", "parallelism"]));
        field::remove(
            cron,
            &["spec", "clusterIP"],
        );
        cron["statuss"] = job.text(&["metadata", "lables", key]);
    "#;

    let expected = [&["status", "activ"][..], &["spec", "clusterIP"], &["metadata", "lables"], &["statuss"]];
    assert_eq!(find_unknown_paths("controllers/src/example.rs", source), expected);
}
