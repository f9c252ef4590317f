//! A differential test: compares random applies and updates with structured-merge-diff, the Go library that Kubernetes
//! uses. A Go program, the oracle, runs that library.
//!
//! ```sh
//! apt-get install golang-go golang-k8s-sigs-structured-merge-diff-dev
//! cargo test --package quilt-objects apply::tests::oracle -- --ignored
//! ```

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::{Map, Value, json};

use super::random::{Random, every_topology};
use crate::apply::fields::FieldSet;
use crate::apply::managers::{Manager, Managers, Record};
use crate::apply::owners::Change;
use crate::apply::versions::Versions;
use crate::apply::{Force, Operation};
use crate::kinds::schema::{Field, ListType, Node, Shape, UnknownFields};

const PROGRAM: &str = include_str!("../../../oracle/main.go");
/// Where Debian installs the sources of Go packages.
const LIBRARIES: &str = "/usr/share/gocode";
const CASES: u64 = 3_000;
const STEPS: usize = 8;

#[test]
#[ignore = "uses Kubernetes' library: see above; needs go"]
fn kubernetes_own_library_agrees() {
    let directory = std::env::temp_dir().join(format!("quilt-apply-oracle-{}", std::process::id()));
    let mut oracle = start(&directory);
    let mut input = oracle.stdin.take().expect("piped");
    let mut output = BufReader::new(oracle.stdout.take().expect("piped")).lines();

    let types = every_topology();
    let root = types.root("v1").expect("the only version");
    let mut schema = Some(json!({"types": [
        {"name": "root", "map": atom(root, None)["map"]},
        {"name": "any", "scalar": "untyped", "list": {"elementType": {"namedType": "whole"}, "elementRelationship": "atomic"},
            "map": {"elementType": {"namedType": "any"}, "elementRelationship": "separable"}},
        {"name": "whole", "scalar": "untyped", "list": {"elementType": {"namedType": "whole"}, "elementRelationship": "atomic"},
            "map": {"elementType": {"namedType": "whole"}, "elementRelationship": "atomic"}},
    ]}));

    let mut different = 0;
    for seed in 0..CASES {
        let mut random = Random::new(seed);
        let mut live = json!({});
        let mut managers = Managers::default();
        for _ in 0..STEPS {
            let (name, operation) =
                [("a", Operation::Apply), ("b", Operation::Apply), ("u", Operation::Update), ("v", Operation::Update)]
                    [usize::try_from(random.below(4)).expect("small")];
            let me = manager(name, operation);
            let object = random.value(root, None);
            let force = if random.below(2) == 0 { Force::Refuse } else { Force::Take };

            let mut case = json!({
                "live": live, "object": object, "manager": name, "apply": operation == Operation::Apply,
                "force": force == Force::Take, "managers": owners(&managers),
            });
            if let Some(schema) = schema.take() {
                case["schema"] = schema;
            }

            writeln!(input, "{case}").expect("the oracle reads");
            let theirs: Value = serde_json::from_str(&output.next().expect("an answer").expect("text")).expect("JSON");

            let reset = FieldSet::default();
            let change = Change { versions: &types, writer: &me, reset: &reset };
            let mut next = managers.clone();
            let result = if operation == Operation::Apply {
                change.apply(&live, &object, &mut next, "", force)
            } else {
                change.update(&live, &object, &mut next, "");
                Ok(object.clone())
            };

            let ours = match &result {
                Ok(object) => json!({"object": bare(object), "managers": owners(&next), "conflicts": [], "error": ""}),
                Err(conflicts) => {
                    let each = conflicts.iter().flat_map(|(manager, fields)| {
                        fields.paths().into_iter().map(|path| format!("{}: {path}", manager.name))
                    });
                    let mut all: Vec<String> = each.collect();
                    all.sort();
                    json!({"object": null, "managers": {}, "conflicts": all, "error": ""})
                }
            };

            let mut named = theirs["conflicts"].as_array().cloned().unwrap_or_default();
            named.dedup();
            if theirs["conflicts"].as_array().is_some_and(|all| all.len() != named.len()) {
                // Skip the rest of this sequence, because old versions of the library sometimes list one conflicting
                // field twice and omit another.
                break;
            }
            let theirs = json!({
                "object": bare(&theirs["object"]), "managers": theirs["managers"].as_object().cloned().unwrap_or_default(),
                "conflicts": named, "error": theirs["error"],
            });

            if ours != theirs {
                different += 1;
                if different <= 5 {
                    println!("seed {seed}: {case}\nours   {ours}\ntheirs {theirs}\n");
                }
                break;
            }
            if let Ok(object) = result {
                live = object;
                managers = next;
            }
        }
    }

    drop(input);
    oracle.wait().expect("ends with its input");
    std::fs::remove_dir_all(directory).expect("removed");
    assert_eq!(different, 0, "of {CASES} sequences");
}

fn start(directory: &Path) -> Child {
    let package = directory.join("src/oracle");
    std::fs::create_dir_all(&package).expect("a directory");
    std::fs::write(package.join("main.go"), PROGRAM).expect("written");
    // Write a `go.mod`, because without a module Go does not find packages whose path ends with a version.
    std::fs::write(package.join("go.mod"), "module oracle\n").expect("written");

    let built = Command::new("go")
        .args(["build", "-o", "oracle", "."])
        .current_dir(&package)
        .env("GO111MODULE", "off")
        .env("GOPATH", format!("{}:{LIBRARIES}", directory.display()))
        .env("GOCACHE", directory.join("cache"))
        .status();
    assert!(built.expect("go is installed").success(), "the oracle does not build");

    let program = Command::new(package.join("oracle")).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    program.expect("the oracle starts")
}

fn manager(name: &str, operation: Operation) -> Manager {
    Manager { name: name.to_owned(), operation, api_version: "v1".to_owned(), subresource: String::new() }
}

fn owners(managers: &Managers) -> Value {
    let owner = |Record { manager, fields, .. }: &Record| {
        let applied = manager.operation == Operation::Apply;
        (manager.name.clone(), json!({"applied": applied, "fields": fields.to_value()}))
    };
    managers.records.iter().map(owner).collect::<Map<_, _>>().into()
}

/// Drops nulls and empty values, because the library leaves a null where we leave an empty list or map. Sorts lists,
/// because older versions of it merge them in another order.
fn bare(value: &Value) -> Value {
    let bare: Value = match value {
        Value::Object(map) => {
            let members = map.iter().map(|(key, value)| (key.clone(), bare(value)));
            members.filter(|(_, value)| !value.is_null()).collect::<Map<_, _>>().into()
        }
        Value::Array(items) => {
            let mut items: Vec<Value> = items.iter().map(bare).collect();
            items.sort_by_key(Value::to_string);
            items.into()
        }
        scalar => scalar.clone(),
    };

    let is_empty = bare.as_object().is_some_and(Map::is_empty) || bare.as_array().is_some_and(Vec::is_empty);
    if is_empty { Value::Null } else { bare }
}

/// Describes a type in the library's schema language.
fn atom(node: Node<'_>, field: Option<&Field>) -> Value {
    let is_atomic = node.ty().atomic || field.is_some_and(|field| field.atomic);
    let relationship = if is_atomic { "atomic" } else { "separable" };
    match node.shape() {
        Shape::String => json!({"scalar": "string"}),
        Shape::Int64 => json!({"scalar": "numeric"}),
        Shape::Map(element) => {
            json!({"map": {"elementType": atom(node.at(*element), None), "elementRelationship": relationship}})
        }
        Shape::Object(object) => {
            let fields = object.fields().iter().map(|field| {
                let mut described = json!({"name": field.name, "type": atom(node.at(field.ty), Some(field))});
                if let Some(default) = &field.default {
                    described["default"] = default.clone();
                }
                described
            });
            let mut map = json!({"fields": fields.collect::<Value>(), "elementRelationship": relationship});
            if object.unknown() == UnknownFields::Preserve {
                map["elementType"] = json!({"namedType": "any"});
            }
            json!({"map": map})
        }
        Shape::List(element, _) => {
            let mut list = json!({"elementType": atom(node.at(*element), None), "elementRelationship": "associative"});
            match field.map(|field| (&field.list_type, &field.patch)) {
                Some((Some(ListType::Set), _)) => {}
                Some((Some(ListType::Map(keys)), _)) => list["keys"] = json!(keys),
                Some((None, patch)) if patch.merge => list["keys"] = json!([patch.merge_key]),
                _ => list["elementRelationship"] = json!("atomic"),
            }
            json!({"list": list})
        }
        _ => json!({"namedType": "any"}),
    }
}
