//! Tests that the estimated and the actual costs of CEL rules equal those of Kubernetes 1.36, so that the same
//! definitions and objects are accepted.

use serde_json::{Value, json};

use super::{every_type, every_value, program};
use crate::kinds::crd::structural::Structural;
use crate::rules::cel::estimate::estimate;
use crate::rules::cel::evaluation::Evaluation;
use crate::rules::cel::value::read;
use crate::rules::custom::validations::declare::declare;

/// Adds the keyword `name` with `limit` to a schema, if there is a limit.
fn limited(mut schema: Value, name: &str, limit: Option<u64>) -> Value {
    if let Some(limit) = limit {
        schema[name] = limit.into();
    }
    schema
}

#[test]
fn estimates() {
    let scalar = |ty: &str| match ty {
        "int-or-string" => json!({"x-kubernetes-int-or-string": true}),
        "duration" | "date" | "date-time" | "byte" => json!({"type": "string", "format": ty}),
        _ => json!({"type": ty}),
    };
    let list = |items: Value, limit| limited(json!({"type": "array", "items": items}), "maxItems", limit);
    let map = |values: Value, limit| {
        limited(json!({"type": "object", "additionalProperties": values}), "maxProperties", limit)
    };
    let text = |limit| limited(scalar("string"), "maxLength", limit);
    let pair = json!({"type": "object", "required": ["required"],
        "properties": {"required": {"type": "string"}, "optional": {"type": "string"}}});
    let made = |kind: &str, limit: Option<u64>| -> Value {
        let (kind, ty) = kind.split_once(' ').unwrap_or((kind, ""));
        match kind {
            "list" => list(scalar(ty), limit),
            "lists" => list(list(scalar(ty), None), limit),
            "maps" => list(map(scalar(ty), None), limit),
            "objects" => list(pair.clone(), limit),
            "nested" => list(map(pair.clone(), limit), limit),
            "texts" => list(text(limit), limit),
            "map" => map(scalar(ty), limit),
            "text-map" => map(text(limit), limit),
            "replace" => json!({"type": "object", "properties":
                {"str": text(limit), "before": text(Some(2)), "after": text(Some(4))}}),
            "split" => json!({"type": "object", "properties": {"str": text(limit), "separator": text(limit)}}),
            "enum" => limited(json!({"type": "string", "enum": ["A", "B", "LongValue"]}), "maxLength", limit),
            _ => limited(scalar(kind), "maxLength", limit),
        }
    };

    // Each row has a schema, a rule, the rule's estimated cost without a size limit in the schema, a size limit, and
    // the estimated cost with that limit.
    let table = [
        ("list number", "self.all(x, true)", 4_718_591, 10, 32),
        ("list string", "self.all(x, true)", 3_145_727, 20, 62),
        ("list boolean", "self.all(x, true)", 1_887_437, 5, 17),
        ("lists number", "self.all(x, true)", 3_145_727, 100, 302),
        ("objects", "self.all(x, true)", 555_128, 50, 152),
        ("map number", "self.all(x, true)", 1_348_169, 10, 32),
        ("map string", "self.all(x, true)", 1_179_647, 3, 11),
        ("string", "self.contains('test')", 314_574, 10, 5),
        ("string", "self.startsWith('test')", 2, 15, 2),
        ("string", "size(self + \"hello\") > size(\"hello\")", 314_578, 4, 7),
        ("list number", "self[1] == 0.0", 2, 5000, 2),
        ("list string", "self[1] == self[1]", 314_577, 8, 314_577),
        ("string", "self.matches(\"x\")", 314_574, 50, 22),
        ("string", "\"\".matches(\"(((((((((())))))))))[0-9]\")", 7, 10, 7),
        ("string", "self.matches(\"\")", 1, 100, 1),
        ("text-map", "self.all(x, x.contains(self[x]))", 2_752_507, 10, 72),
        ("map number", "self[\"x\"] == 0.0", 2, 0, 2),
        ("string", "self == \"x\"", 2, 0, 1),
        ("byte", "self == b\"x\"", 2, 0, 1),
        ("list number", "self.all(x, x == 0.0)", 6_291_454, 6_291_456, 25_165_826),
        ("nested", "self.all(x, x[\"y\"].required == \"z\")", 7_340_027, 10, 72),
        ("list int-or-string", "self[0] == 5", 3, 10, 3),
        ("objects", "self[0] == null", 2, 422, 2),
        ("lists number", "self[0][0] == -1.0", 3, 51, 3),
        ("maps number", "self.all(x, x.y == 25.2)", 6_291_452, 12, 74),
        ("maps number", "self[0].x > 2.0", 4, 3000, 4),
        ("list duration", "self.all(x, true)", 2_359_295, 5, 17),
        ("list duration", "self[0].getHours() == 2", 4, 525, 4),
        ("list date", "self.all(x, true)", 725_936, 15, 47),
        ("list date-time", "self.all(x, true)", 428_963, 25, 77),
        ("string", "self.find('[0-9]+') == ''", 629_147, 10, 11),
        ("texts", "self.join(' ') == 'aa bb'", 329_853_068_905, 10, 43),
        ("texts", "self.isSorted() == true", 329_854_432_052, 10, 52),
        ("replace", "self.str.replace(self.before, self.after) == 'does not matter'", 629_154, 4, 12),
        ("split", "self.str.split(self.separator) == []", 629_160, 10, 22),
        ("string", "self.lowerAscii() == 'lower!'", 314_575, 10, 6),
        ("map integer", "oldSelf.size() == self.size()", 5, 10, 5),
        ("map date-time", "self[\"a\"] == self[\"b\"]", 8, 7, 8),
        ("enum", "self.contains('A')", 2, 1000, 401),
        ("int-or-string", "isQuantity(self)", 314_574, 20, 9),
    ];

    for (kind, rule, without, limit, with) in table {
        let cost = |limit| {
            let declared = declare(&Structural::parse(&made(kind, limit)), false).expect("visible");
            estimate(&program(rule, &declared), &[&declared, &declared])
        };
        assert_eq!(cost(None), without, "{kind}: {rule}");
        assert_eq!(cost(Some(limit)), with, "{kind}: {rule}");
    }
}

/// The costs of rules when they run.
#[test]
fn costs() {
    let declared = declare(&Structural::parse(&every_type(&json!([]))), true).expect("visible");
    let value = every_value();
    let table = [
        ("self.number == self.number", 5),
        ("type(self.number) == int", 4),
        ("self.text.startsWith('Rook')", 4),
        ("self.text.matches('^[^0-9]*$')", 8),
        ("size(self.text) == 12", 4),
        ("1 in self.list", 5),
        ("!(0 in self.list)", 6),
        ("has(self.text) && has(self.list)", 2),
        ("self.list[0] == 3", 4),
        ("self.list.all(x, x > 0)", 3 + 3 * 5),
    ];

    for (rule, cost) in table {
        let program = program(rule, &declared);
        let mut evaluation = Evaluation::new(vec![read(&value, &declared).expect("valid"); 2], 1000);
        assert!(evaluation.run(&program).is_ok(), "{rule}");

        // Unlike Kubernetes, the meter also charges tenths of a unit for literals and comparisons.
        let spent = evaluation.meter.cost();
        assert!((cost..=cost + 1 + cost / 10).contains(&spent), "{rule}: {spent} instead of {cost}");
    }
}
