//! Tests of the format of rule tables, and that the built-in tables fit the types of their kinds. A rule table is a
//! text in which each line names a field and its validation rules.
//!
//! Each rule applies from a *feature level* on, a replicated number that rises once all replicas support the next
//! level.

use std::collections::HashSet;

use serde_json::json;

use super::*;
use crate::kinds::registry::registry;
use crate::kinds::schema::Node;

/// Adds to `matched` the lines of a table whose field path exists in the type `node`.
fn note_matches(items: &[Item], node: Node<'_>, matched: &mut HashSet<*const Item>) {
    for item in items {
        match item {
            Item::Field { path, own, nested, .. } => {
                let inner = path.iter().try_fold(node, |node, step| match step {
                    Step::Child(name) => node.field(name).map(|(_, node)| node),
                    _ => node.element(),
                });
                if let Some(inner) = inner {
                    matched.insert(item);
                    [own, nested].into_iter().for_each(|items| note_matches(items, inner, matched));
                }
            }
            Item::If { conditions, then, otherwise } => {
                let exists = |condition: &Condition| match condition {
                    Condition::Field { is_absolute: false, path, .. } => {
                        path.is_empty() || node.path(&path.join(".")).is_some()
                    }
                    _ => true,
                };
                if conditions.iter().all(exists) {
                    matched.insert(item);
                }
                [then, otherwise].into_iter().for_each(|items| note_matches(items, node, matched));
            }
            Item::Use(index) => note_matches(TABLES.set(*index), node, matched),
            _ => {}
        }
    }
}

fn collect_unmatched(items: &[Item], matched: &HashSet<*const Item>, unmatched: &mut Vec<String>) {
    for item in items {
        let (names, blocks): (Vec<&str>, _) = match item {
            Item::Field { path, own, nested, .. } => (
                path.iter().map(|step| if let Step::Child(name) = step { *name } else { "[]" }).collect(),
                [own, nested],
            ),
            Item::If { conditions, then, otherwise } => {
                let paths = conditions
                    .iter()
                    .flat_map(|own| if let Condition::Field { path, .. } = own { &path[..] } else { &[] });
                (["if"].iter().chain(paths).copied().collect(), [then, otherwise])
            }
            _ => continue,
        };

        if matched.contains(&std::ptr::from_ref(item)) {
            blocks.into_iter().for_each(|items| collect_unmatched(items, matched, unmatched));
        } else {
            unmatched.push(names.join(" "));
        }
    }
}

/// Every line of a table names a field that exists in some kind. A misspelt field would silently never be checked.
#[test]
fn every_line_is_about_a_field_of_some_kind() {
    let mut matched = HashSet::new();
    for ((_, name), versions) in &TABLES.kinds {
        for (api_version, index) in versions {
            let (group, version) = crate::kinds::split_api_version(api_version);
            let kind = registry().kind(group, version, name).unwrap_or_else(|| panic!("no kind {api_version} {name}"));
            note_matches(TABLES.set(*index), kind.node(), &mut matched);
        }
    }

    let mut unmatched = Vec::new();
    TABLES.sets.iter().for_each(|items| collect_unmatched(items, &matched, &mut unmatched));
    assert_eq!(unmatched, [""; 0]);
}

fn parse_table(text: &str) -> Result<Tables, String> {
    let tables = vec![&*format!("since=2\n{text}").leak()].leak();
    parse::parse(&[&Module { tables, formats: &[], checks: &[], setters: &[] }])
}

fn check_lines(lines: &str, object: &Value, old: Option<&Value>, rules: Rules) -> String {
    let tables = parse_table(&format!("set a\n\t{lines}\nset port\n\t. range 1 9")).expect("a table");
    let mut findings = Findings::default();
    tables.check(tables.set(0), object, old, rules, &mut findings);
    findings.errors.iter().map(ToString::to_string).chain(findings.warnings).collect::<Vec<_>>().join("; ")
}

#[test]
fn rules_on_create() {
    let table = [
        ("a.b required", json!({}), "a.b: Required value"),
        ("a\n\t\tb required", json!({}), ""),
        ("a!\n\t\tb required \"say \"b\" here\"; min 1", json!({}), "a.b: Required value: say \"b\" here"),
        ("a not-zero", json!({"a": 0}), "a: Required value"),
        ("a one-of x|y", json!({"a": ""}), ""),
        ("a? one-of x|y", json!({"a": ""}), "a: Unsupported value: \"\": supported values: \"x\", \"y\""),
        ("a! use port", json!({}), ""),
        ("a! min 1", json!({}), "a: Invalid value: 0: must be greater than or equal to 1"),
        ("a[] use port", json!({"a": [1, 10]}), "a[1]: Invalid value: 10: must be between 1 and 9, inclusive"),
        ("a[].b forbidden at=../..", json!({"a": [{"b": 1}]}), "a: Forbidden"),
        ("a{} max-length 1 at=../../c", json!({"a": {"k": "xx"}}), "c: Too long: may not be more than 1 byte"),
        ("a{key} is dns-label \"no\"", json!({"a": {"K": 1}}), "a[K]: Invalid value: \"K\": no"),
        ("a unique n", json!({"a": [{"n": "x"}, {"n": "x"}]}), "a[1].n: Duplicate value: \"x\""),
        ("a max-items 1", json!({"a": [1, 2]}), "a: Too many: 2: must have at most 1 item"),
        ("if t=x|y !b\n\t\tc required\n\telse\n\t\td required", json!({"t": "y"}), "c: Required value"),
        ("if t!=y\n\t\tc required\n\telse\n\t\td required", json!({"t": "y"}), "d: Required value"),
        ("if a=*\n\t\ta max-items 1 as=invalid", json!({"a": ["x", "*"]}), "a: Invalid value: [\"x\",\"*\"]"),
        ("a warn \"deprecated\"", json!({"a": 1}), "a: deprecated"),
        ("a immutable", json!({"a": 1}), ""),
    ];

    for (lines, object, expected) in table {
        assert_eq!(check_lines(lines, &object, None, Rules::LATEST), expected, "{lines}");
    }
}

#[test]
fn rules_on_update() {
    let table = [
        ("a immutable", json!({}), json!({"a": 1}), "a: Invalid value: null: field is immutable"),
        ("a immutable", json!({"a": []}), json!({}), ""),
        ("a immutable-once-set", json!({"a": 1}), json!({}), ""),
        ("a immutable as=forbidden \"no\"", json!({"a": 1}), json!({}), "a: Forbidden: no"),
        ("a\n\t\tif @change\n\t\t\t. invalid \"no\"", json!({"a": 1}), json!({"a": 2}), "a: Invalid value: 1: no"),
        ("if @create\n\t\ta required", json!({}), json!({}), ""),
    ];

    for (lines, new, old, expected) in table {
        assert_eq!(check_lines(lines, &new, Some(&old), Rules::LATEST), expected, "{lines}");
    }
}

#[test]
fn new_rules_wait_for_their_level() {
    let lines = "a required since=1\n\tb required\n\tc required since=3\n\tif @since=4\n\t\td required";
    for (level, fields) in [(0, "a"), (1, "a"), (2, "ab"), (3, "abc"), (4, "abcd")] {
        let expected: Vec<String> = fields.chars().map(|field| format!("{field}: Required value")).collect();
        assert_eq!(check_lines(lines, &json!({}), None, Rules::at(level)), expected.join("; "), "at level {level}");
    }
}

#[test]
fn new_defaults_wait_for_their_level() {
    let tables = parse_table("set a\n\ta default 1\n\tif @since=3\n\t\tb default 1").expect("a table");
    for (level, expected) in [(2, json!({"a": 1})), (3, json!({"a": 1, "b": 1}))] {
        let mut object = json!({});
        apply::set_defaults(&tables, tables.set(0), &mut object, Rules::at(level));
        assert_eq!(object, expected);
    }
}

/// Counts the items that refuse or change an object at a feature level, or that include a set of other rules.
fn count_rules(items: &[Item], rules: Rules) -> usize {
    let is_later = |condition: &Condition| matches!(condition, Condition::Since(since) if *since > rules);
    let count = |item: &Item| match item {
        Item::Field { own, nested, .. } => count_rules(own, rules) + count_rules(nested, rules),
        Item::If { conditions, otherwise, .. } if conditions.iter().any(is_later) => count_rules(otherwise, rules),
        Item::If { then, otherwise, .. } => count_rules(then, rules) + count_rules(otherwise, rules),
        Item::Check { since, .. } | Item::Rule(Rule { since, .. }) => usize::from(*since <= rules),
        Item::Use(_) | Item::Default(_) | Item::Set(_) | Item::Unchecked => 1,
        Item::Warn(_) => 0,
    };
    items.iter().map(count).sum()
}

/// The number of rules of each released level stays the same. During an upgrade, a rule added to such a level would
/// apply only on the upgraded replicas.
#[test]
fn released_levels_get_no_new_rules() {
    for (level, released) in [(Rules::LEVEL_2, 1_502), (Rules::LEVEL_3, 1_517), (Rules::at(4), 1_517)] {
        let count: usize = TABLES.sets.iter().map(|items| count_rules(items, level)).sum();
        assert_eq!(
            count, released,
            "give a new rule since=5, or put it below `if @since=5`: see docs/extend/a-rule.md"
        );
    }
}

#[test]
fn defaults_fill_only_objects_that_exist() {
    let tables =
        parse_table("set a\n\ta default {}\n\t\tb default \"x\"\n\tc.d default 1\n\te[].f default 2").expect("a table");
    let mut object = json!({"e": [{}, {"f": 0}]});

    apply::set_defaults(&tables, tables.set(0), &mut object, Rules::LEVEL_2);
    assert_eq!(object, json!({"a": {"b": "x"}, "e": [{"f": 2}, {"f": 0}]}));
}

#[test]
fn a_bad_table_names_its_line() {
    for (text, expected) in [
        ("set a\n\tb use c", "b use c: no such set"),
        ("set a\n\tb min x", "b min x: x is not a number"),
        ("set a\n\tb required since=x", "b required since=x: x is not a number"),
        ("set a\n\tb use a since=3", "b use a since=3: use takes no since=: put the line below `if @since=LEVEL`"),
        ("set a\n\tif @all", "if @all: unknown condition @all"),
        ("set a\nset a", "set a: defined twice"),
        ("set a\n\t\tb required", "b required: expected kind, status, defaults or set, or fewer tabs"),
    ] {
        assert_eq!(parse_table(text).err().as_deref(), Some(expected));
    }
}
