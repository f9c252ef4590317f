//! Tests of CEL expressions that would occupy a thread or exhaust memory. The tests measure steps and bytes instead of
//! time.

use std::sync::Arc;

use quilt_values::field_error::Path;
use serde_json::{Value, json};

use super::{all_hold, check, every_type, object, program};
use crate::kinds::crd::structural::Structural;
use crate::rules::cel::evaluation::Evaluation;
use crate::rules::cel::meter::{EXPRESSION_LIMIT, Failure};
use crate::rules::cel::parser::{DEPTH_MAX, parse};
use crate::rules::cel::pattern::Pattern;
use crate::rules::cel::program::Program;
use crate::rules::cel::types::Type;
use crate::rules::cel::value::{Val, key_order, read};
use crate::rules::custom::validations::declare::declare;
use crate::rules::custom::validations::validation::OBJECT_LIMIT;
use crate::rules::custom::validations::{Rules, check_schema};

/// The cost limit of one expression in these tests. It is lower than the real one, so that the tests take fewer steps.
const LIMIT: u64 = EXPRESSION_LIMIT / 100;

/// The resources that an evaluation used.
#[derive(Debug)]
struct Spent {
    failure: Option<Failure>,
    cost: u64,
    bytes: u64,
    /// The number of evaluated nodes, counted independently of the cost.
    steps: u64,
}

fn spend(rule: &str, value: &Value) -> Spent {
    let schema = Structural::parse(&every_type(&json!([])));
    let declared = declare(&schema, true).expect("visible");
    let program = program(rule, &declared);

    let mut evaluation = Evaluation::new(vec![read(value, &declared).expect("valid"); 2], LIMIT);
    let failure = evaluation.run(&program).err();
    Spent { failure, cost: evaluation.meter.cost(), bytes: evaluation.meter.bytes(), steps: evaluation.steps }
}

/// Returns expensive rules, each with an object: nested loops, strings that double in length, and every function that
/// can do a lot of work in one call.
fn hostile() -> Vec<(String, Value)> {
    let numbers: Vec<u32> = (0..1000).collect();
    let words: Vec<String> = (0..1000).map(|number| format!("{number}{}", "x".repeat(1000))).collect();
    let value = json!({
        "list": numbers, "words": words, "set": words, "long": "ab".repeat(500_000), "text": "a".repeat(1000),
        "other": "[ab]*a[ab]{200}c", "hosts": numbers.iter().map(|number| json!({"name": number.to_string()})).collect::<Vec<_>>(),
    });

    let loops = |depth: usize, body: &str| {
        let open: String = (0..depth).map(|number| format!("self.list.all(x{number}, ")).collect();
        format!("{open}{body}{}", ")".repeat(depth))
    };
    let chain = |start: &str, call: &str, count: usize| format!("{start}{}", call.repeat(count));

    let rules = [
        loops(5, "true"),
        loops(3, "x0 + x1 + x2 >= 0"),
        loops(3, &format!("({})", vec!["true"; 1000].join(" && "))),
        loops(3, "1 / 0 == 1 || true"),
        loops(2, "self.words.exists(w, w.contains('yy'))"),
        loops(2, "self == self"),
        loops(2, "self.words == self.set"),
        loops(2, "self.long.size() > 0"),
        loops(2, "x0 in [1, 2, 3] || self.hosts.exists(h, h == self.hosts[0]) || true"),
        loops(1, "self.long.startsWith('b') || self.long.contains('aa') || true"),
        loops(1, "self.words.all(w, w.matches('(a{1,100}){1,100}$') || true)"),
        loops(1, "self.long.matches(self.other) || true"),
        loops(1, "self.text.matches('[ab]*a[ab]{900}' + string(x0)) || true"),
        format!("{} == ''", chain("'ab'", ".replace('', 'abab')", 40)),
        format!("{} == ''", chain("self.text", ".replace('a', 'aaaaaaaaaa')", 40)),
        format!("{}.size() == 0", chain("self.words", ".map(w, w + w)", 30)),
        format!("{}.size() == 0", chain("[1]", ".map(x, [x, x]).flatten()", 40)),
        format!("{}.size() == 0", chain("[[1]]", ".map(x, x + x)", 60)),
        "self.words.join(self.long) == ''".to_owned(),
        "'%s%s%s%s%s%s%s%s%s%s'.format([self, self, self, self, self, self, self, self, self, self]) == ''".to_owned(),
        "lists.range(1000000000000).size() == 0".to_owned(),
        "lists.range(100000).map(x, lists.range(100000)).size() == 0".to_owned(),
        "self.long.split('').size() == 0".to_owned(),
        "self.long.split('').distinct().size() == 0".to_owned(),
        "self.words.sort().size() == 0 || self.words.distinct().size() == 0".to_owned(),
        "self.list.transformMap(a, b, self.list.transformMap(c, d, self.words)).size() == 0".to_owned(),
        "sets.equivalent(self.words, self.set) && sets.contains(self.set + self.words, self.words)".to_owned(),
        "self.long.findAll('a').size() == 0 || self.long.findAll('').size() == 0".to_owned(),
        "self.list.map(x, url('https://h/?' + self.long).getQuery()).size() == 0".to_owned(),
        "self.list.map(x, timestamp('2000-01-01T00:00:00Z') + duration(string(x) + 'h')).size() == 0".to_owned(),
    ];

    rules.into_iter().map(|rule| (rule, value.clone())).collect()
}

#[test]
fn every_expression_ends_within_its_budget() {
    for (rule, value) in hostile() {
        let spent = spend(&rule, &value);
        // The cost of a failed evaluation may exceed the limit, because it includes the charge for the operation that
        // was refused.
        assert!(spent.failure.is_some() || spent.cost <= LIMIT, "{rule}: {spent:?}");
        assert!(spent.steps <= 20 * LIMIT, "{rule}: {spent:?}");
        let is_small = spent.bytes <= 8 << 20 || spent.failure == Some(Failure::Limit);
        assert!(is_small, "{rule}: {spent:?}");
    }
}

/// Expensive expressions are stopped, and the error says why.
#[test]
fn expensive_expressions_fail() {
    let stopped = hostile().into_iter().filter(|(rule, value)| spend(rule, value).failure == Some(Failure::Limit));
    assert!(stopped.count() >= 24);

    let numbers: Vec<u32> = (0..1000).collect();
    let rules = json!([{"rule": "self.list.all(a, self.list.all(b, a >= 0 || b >= 0))"}, {"rule": "false"}]);
    assert_eq!(
        check(&every_type(&rules), &json!({"list": numbers}), None),
        [
            ": Invalid value: \"object\": 'operation cancelled: actual cost limit exceeded': no further validation rules will be run due to call cost exceeds limit for rule: self.list.all(a, self.list.all(b, a >= 0 || b >= 0))"
        ]
    );
}

/// A hundred rules that each stay below the limit of an expression share the limit of the object.
#[test]
fn all_rules_share_a_budget() {
    let numbers: Vec<u32> = (0..35).collect();
    let rules = vec![json!({"rule": "self.list.all(a, self.list.all(b, a >= 0 || b >= 0))"}); 100];
    let rules = Rules::compile(&Structural::parse(&every_type(&rules.into())));

    let mut errors = Vec::new();
    let limit = OBJECT_LIMIT / 100;
    assert_eq!(rules.check_within(limit, &json!({"list": numbers}), None, &Path::new(""), &mut errors), 0);

    let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
    assert_eq!(
        errors,
        [
            ": Invalid value: \"object\": validation failed due to running out of cost budget, no further validation rules will be run"
        ]
    );
}

/// The order of keys must be total, because sorting panics if the order contradicts itself.
#[test]
fn keys_have_a_total_order() {
    let large = 1 << 53;
    let values = [
        Val::Int(large),
        Val::Int(large + 1),
        Val::Uint(1 << 53),
        Val::Double(9_007_199_254_740_992.0),
        Val::Double(f64::NAN),
        Val::Double(f64::INFINITY),
        Val::Double(-0.5),
        Val::Int(0),
        Val::Bool(true),
        Val::Text("a"),
        Val::Bytes(Arc::from(b"a".as_slice())),
        Val::Null,
    ];

    for a in &values {
        for b in &values {
            assert_eq!(key_order(a, b), key_order(b, a).reverse(), "{a:?} {b:?}");
            for c in &values {
                let is_ordered = key_order(a, b).is_gt() || key_order(b, c).is_gt() || key_order(a, c).is_le();
                assert!(is_ordered, "{a:?} {b:?} {c:?}");
            }
        }
    }

    let numbers = "lists.range(100).map(x, x % 3 == 0 ? double('NaN') : double(100 - x))";
    all_hold(&[&format!("{numbers}.sort().slice(0, 3) == [2.0, 3.0, 5.0]")]);
}

/// Neither many errors nor long errors make a response large. The last error says that there may be more.
#[test]
fn errors_are_limited() {
    let list = |rule: Value| {
        let item = json!({"type": "string", "x-kubernetes-validations": [rule]});
        object(&json!({"list": {"type": "array", "items": item}}), &json!([]))
    };

    let errors = check(&list(json!({"rule": "self == ''"})), &json!({"list": vec!["x".repeat(10_000); 200]}), None);
    assert_eq!(errors.len(), 100 + 1);
    assert!(errors.iter().all(|error| error.len() < 4300));

    let long = json!({"rule": "self == ''", "message": "m".repeat(100_000)});
    assert_eq!(check(&list(long), &json!({"list": vec!["x"; 200]}), None).len(), 11 + 1);
}

/// Patterns that are small enough each may be too large together: in an expression, and in a schema.
#[test]
fn patterns_share_their_memory() {
    let pattern = "(a{1,100}){1,100}$";
    let bytes = Pattern::new(pattern).expect("valid").bytes();
    let most = (4 << 20) / bytes;
    let rule = |count: usize| json!({"rule": vec![format!("'a'.matches('{pattern}')"); count].join(" || ")});
    let errors = |rules: Vec<Value>| {
        let mut errors = Vec::new();
        let schema = Structural::parse(&object(&json!({}), &rules.into()));
        check_schema(&schema, &Path::new(""), &mut errors);
        errors.iter().map(ToString::to_string).collect::<Vec<_>>()
    };

    let found = errors(vec![rule(most + 1)]);
    assert!(found.len() == 1, "{found:?}");
    assert!(found[0].contains("this expression take more than 4 MiB"), "{found:?}");

    let rules = (16 << 20) / (most * bytes);
    let found = errors(vec![rule(most); rules + 1]);
    assert!(found.len() == 1, "{found:?}");
    assert!(found[0].contains("all rules of the schema take more than 16 MiB"), "{found:?}");
}

/// An expression that is too deep or too long is refused. One just within the limits runs on a small stack.
#[test]
fn nesting_is_limited() {
    let nested = |depth: usize| {
        [
            format!("{}true{}", "(".repeat(depth), ")".repeat(depth)),
            format!("{}1{} != []", "[".repeat(depth), "]".repeat(depth)),
            format!("{}true{}", "[1].all(x, ".repeat(depth), ")".repeat(depth)),
            format!("{}[1]{}.size() == 1", "[1].map(x, ".repeat(depth), ")".repeat(depth)),
            format!("{}true", "false ? false : ".repeat(depth)),
            format!("{}true{}", "!(!(".repeat(depth / 2), "))".repeat(depth / 2)),
            format!("1{} > 0", " + 1".repeat(depth)),
            format!("{}1{} != {{}}", "{1: ".repeat(depth), "}".repeat(depth)),
            format!("'a'{} == 'a'", ".trim()".repeat(depth)),
        ]
    };
    let schema = |rule: &str| object(&json!({}), &json!([{"rule": rule}]));

    for rule in nested(usize::from(DEPTH_MAX) - 5) {
        assert_eq!(check(&schema(&rule), &json!({}), None), Vec::<String>::new(), "{rule}");
    }

    for depth in [usize::from(DEPTH_MAX) + 1, 5000] {
        for rule in nested(depth) {
            let error = parse(&rule).expect_err("is too deep");
            assert_eq!(error.message, format!("expression recursion limit exceeded: {DEPTH_MAX}"), "{rule}");
        }
    }

    let long = "a".repeat(100_001);
    assert_eq!(
        parse(&long).expect_err("is too long").message,
        "expression code point size exceeds limit: size: 100001, limit 100000"
    );

    // Many terms of one operator are not nested.
    assert!(parse(&vec!["true"; 10_000].join(" && ")).is_ok());
}

/// Inferred types cannot grow faster than the expression.
#[test]
fn type_checks_are_bounded() {
    let maps = format!("{{1: 1}}{}.size() == 1", ".transformMap(k, v, {k: v})".repeat(90));
    let lists = format!("[[]{}].size() == 0", ", []".repeat(20_000));
    for rule in [maps, lists] {
        assert!(Program::compile(&rule, &[]).is_ok());
    }
}

#[test]
fn definitions_with_expensive_rules_are_refused() {
    let schema = |rule: &str| {
        let schema = Structural::parse(&every_type(&json!([{"rule": rule}])));
        let mut errors = Vec::new();
        check_schema(&schema, &Path::new("schema"), &mut errors);
        errors.len()
    };

    for (rule, _) in hostile().iter().filter(|(rule, _)| rule.matches("self.list.all").count() > 1) {
        assert!(schema(rule) > 0, "{rule}");
    }
}

proptest::proptest! {
    /// No sequence of CEL fragments causes a panic when it is compiled, estimated or evaluated as a rule.
    #[test]
    fn no_expression_panics(parts in proptest::collection::vec(proptest::sample::select(PARTS), 0..24)) {
        let rule = parts.concat();
        let _ = check(&every_type(&json!([{"rule": rule, "messageExpression": rule}])), &super::every_value(), None);
        let schema = Structural::parse(&every_type(&json!([{"rule": rule, "messageExpression": rule}])));
        check_schema(&schema, &Path::new(""), &mut Vec::new());
    }

    #[test]
    fn no_text_panics(rule in "\\PC{0,40}") {
        let declared = declare(&Structural::parse(&every_type(&json!([]))), true).expect("visible");
        let _ = Program::compile(&rule, &[("self", Type::from_declared(&declared))]);
    }
}

const PARTS: &[&str] = &[
    "self",
    ".text",
    ".list",
    ".words",
    ".hosts",
    ".labels",
    ".port",
    ".?absent",
    ".nested",
    ".map(x, ",
    ".all(x, ",
    "x",
    "(",
    ")",
    "[",
    "]",
    "{",
    "}",
    ":",
    ",",
    " + ",
    " - ",
    " * ",
    " / ",
    " % ",
    " == ",
    " != ",
    " < ",
    " in ",
    " ? ",
    " : ",
    " && ",
    " || ",
    "!",
    "-",
    "0",
    "1",
    "-1",
    "9223372036854775807",
    "1u",
    "1.5",
    "'a'",
    "'é'",
    "''",
    "null",
    "true",
    "has(",
    "size(",
    "type(",
    ".size()",
    ".substring(",
    ".charAt(",
    ".replace(",
    ".split(",
    ".indexOf(",
    ".matches(",
    ".join(",
    ".format([",
    ".slice(",
    ".sort()",
    ".sum()",
    ".flatten()",
    ".orValue(",
    ".value()",
    "int(",
    "string(",
    "double(",
    "duration(",
    "timestamp(",
    "quantity(",
    "oldSelf",
];
