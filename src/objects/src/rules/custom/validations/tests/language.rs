//! Tests of the CEL language itself: literals, operators, fields, macros, optional values and errors.

use super::{all_fail, all_hold};

#[test]
fn literals_and_operators() {
    all_hold(&[
        "1 + 2 * 3 == 7 && (1 + 2) * 3 == 9 && 7 / 2 == 3 && -7 % 4 == -3",
        "2u + 3u == 5u && 2.5 * 2.0 == 5.0 && 0x1F == 31 && -9223372036854775808 < 0",
        "1e3 == 1000.0 && .5 < 1.0 && dyn(1) == 1.0 && dyn(2u) == 2 && 1 < 1.5 && 3u > 2",
        "'a' + \"b\" == 'ab' && 'a' < 'b' && r'\\d' == '\\\\d' && 'tab\\t' == 'tab\\x09'",
        "'''a\nb''' == 'a\\nb' && b'AB' == bytes('AB') && '\\u00e9' == 'é' && '\\101' == 'A'",
        "!false && !!true && - -1 == 1 && --1 == 1",
        "true || 1 / 0 == 1",
        "!(false && 1 / 0 == 1)",
        "1 / 0 == 1 || true",
        "true ? true : 1 / 0 == 1",
        "[1, 2] + [3] == [1, 2, 3] && [1, 2][1] == 2 && 2 in [1, 2] && !(3 in [1, 2])",
        "{'a': 1}['a'] == 1 && {'a': 1}.a == 1 && 'a' in {'a': 1} && {1: 2}[1] == 2",
        "[1, 2] != [2, 1] && {'a': 1, 'b': 2} == {'b': 2, 'a': 1}",
        "true // a comment\n",
        "type(1) == int && type('') == string && type([]) == list && type(null) == null_type && type(int) == type",
        "type({}) == map && type(1.0) == double && type(2u) == uint && type(self.flag) == bool",
        "int('5') == 5 && uint(5) == 5u && double('1.5') == 1.5 && string(5) == '5' && bool('true') && int(2.9) == 2",
        "string(1.5) == '1.5' && string(true) == 'true' && string(b'AB') == 'AB'",
    ]);
}

#[test]
fn fields_are_seen_by_their_schema() {
    all_hold(&[
        "self.text == 'Rook takes 👑' && self.text.size() == 12 && size(self.text) == 12",
        "self.number == 5 && self.double == 10.5 && self.flag && self.double > self.number",
        "self.whole == 10.0 && type(self.whole) == double && type(self.number) == int",
        "self.bytes == b'AB' && size(self.bytes) == 2",
        "self.__namespace__ == 'ns' && self.a__dash__b__dot__c__slash__d == 'escaped' && self.x__underscores__y == 'under'",
        "self.labels['app'] == 'web' && self.labels.app == 'web' && 'a.b/c' in self.labels && self.labels['in'] == 'x'",
        "self.nested.deep.leaf == 7",
        "has(self.text) && !has(self.absent) && has(self.nested.deep) && has(self.labels.app) && !has(self.labels.none)",
        "!has(self.nullable)",
        "optional.none() != null && quantity('1') != null",
        "has(self.empty) && self.empty == ''",
        "self.free.known == 1",
        "self.metadata.name == 'thing' && self.kind == 'Thing' && self.apiVersion == 'example.com/v1'",
        "!has(self.metadata.generateName)",
        "self.embedded.kind == 'Pod' && self.embedded.metadata.name == 'pod'",
        "type(self.port) == int && self.port == 80 && self.port > 10",
        "type(self.named) == string && self.named.matches('^[0-9]+%$')",
        "type(self.port) == string ? self.port == 'x' : self.port < 100",
        "int(self.named.replace('%', '')) == 50",
        "self.set == self.set2 && self.hosts == dyn(self.hosts2) && self.list != [1, 2, 3]",
        "self.set + ['b', 'c'] == ['a', 'b', 'c'] && (self.hosts + self.hosts).size() == 2",
        "self == self && self.nested == self.nested && self.free == self.free",
    ]);
}

#[test]
fn macros() {
    all_hold(&[
        "self.list.all(x, x > 0) && self.list.exists(x, x == 3) && self.list.exists_one(x, x == 3)",
        "!self.list.all(x, x > 1) && !self.list.exists(x, x > 3) && !self.list.existsOne(x, x > 1)",
        "self.list.map(x, x * 2) == [6, 2, 4] && self.list.filter(x, x > 1) == [3, 2]",
        "self.list.map(x, x > 1, x * 2) == [6, 4]",
        "self.labels.all(k, k.size() > 1) && self.labels.exists(k, self.labels[k] == 'web')",
        "self.labels.map(k, k).size() == 3",
        "self.hosts.all(a, self.hosts.exists_one(b, b.name == a.name))",
        "self.list.all(x, self.list.all(x, x > 0) && x > 0)",
        "[1, 2].exists(x, 1 / (x - 1) == 1)",
        "![0, 1].all(x, 2 / x == 0)",
        "self.list.all(i, v, i >= 0 && v > 0) && self.labels.exists(k, v, k == 'app' && v == 'web')",
        "self.list.transformList(i, v, i * v) == [0, 1, 4] && self.list.transformList(i, v, i > 0, v) == [1, 2]",
        "self.list.transformMap(i, v, v * 2)[0] == 6 && {'a': 1}.transformMapEntry(k, v, {string(v): k}) == {'1': 'a'}",
        "self.hosts.sortBy(h, -h.port)[0].name == 'y'",
        "[].all(x, false) && ![].exists(x, true)",
    ]);
}

#[test]
fn optional_values() {
    all_hold(&[
        "!self.?absent.hasValue() && self.?text.hasValue() && self.?absent.orValue('x') == 'x'",
        "self.?nested.deep.leaf.orValue(0) == 7 && self.?nested.?deep.?leaf.value() == 7",
        "self.labels[?'app'].value() == 'web' && !self.labels[?'none'].hasValue() && self.list[?9].orValue(1) == 1",
        "self.?absent.or(self.?text).value() == self.text",
        "self.?text.optMap(t, t.size()).orValue(0) == 12 && !self.?absent.optMap(t, t.size()).hasValue()",
        "self.?nested.optFlatMap(n, n.?deep).hasValue()",
        "optional.of(1) == optional.of(1) && optional.none() != optional.of(1) && !optional.ofNonZeroValue('').hasValue()",
        "[?self.?absent, ?self.?text].size() == 1 && {?'a': self.?absent}.size() == 0",
        "has(self.nested.deep) ? self.nested.deep.leaf == 7 : true",
        "[1, 2].first().value() == 1 && [1, 2].last() == optional.of(2) && optional.unwrap([optional.of(1), optional.none()]) == [1]",
    ]);
}

#[test]
fn errors_while_a_rule_runs() {
    all_fail(&[
        ("self.number > 10", "failed rule: self.number > 10"),
        ("self.absent == 'x'", "\"object\": no such key: absent evaluating rule: self.absent == 'x'"),
        ("self.labels['x'] == 'x'", "\"object\": no such key: x evaluating rule: self.labels['x'] == 'x'"),
        ("self.list[3] == 1", "\"object\": index out of bounds: 3 evaluating rule: self.list[3] == 1"),
        ("self.number / 0 == 1", "\"object\": division by zero evaluating rule: self.number / 0 == 1"),
        ("self.number % 0 == 1", "\"object\": modulus by zero evaluating rule: self.number % 0 == 1"),
        (
            "self.number * 9223372036854775807 == 1",
            "\"object\": integer overflow evaluating rule: self.number * 9223372036854775807 == 1",
        ),
        (
            "self.port.startsWith('x')",
            "\"object\": 'no such overload': call arguments did not match a supported operator, function or macro signature for rule: self.port.startsWith('x')",
        ),
        (
            "self.?absent.value() == 'x'",
            "\"object\": optional.none() dereference evaluating rule: self.?absent.value() == 'x'",
        ),
        ("[0, 1].all(x, 2 / x == 2)", "\"object\": division by zero evaluating rule: [0, 1].all(x, 2 / x == 2)"),
    ]);
}

/// Messages of the compiler, with the position in the text.
#[test]
fn errors_of_the_compiler() {
    let table = [
        ("self.foo == 1", "ERROR: <input>:1:5: undefined field 'foo'\n | self.foo == 1\n | ....^"),
        ("foo == 1", "ERROR: <input>:1:1: undeclared reference to 'foo' (in container '')\n | foo == 1\n | ^"),
        (
            "self.number == 'x'",
            "ERROR: <input>:1:13: found no matching overload for '_==_' applied to '(int, string)'\n | self.number == 'x'\n | ............^",
        ),
        (
            "self.text.matches(1)",
            "ERROR: <input>:1:18: found no matching overload for 'matches' applied to 'string.(int)'\n | self.text.matches(1)\n | .................^",
        ),
        (
            "self.text.matches('(')",
            "ERROR: <input>:1:19: invalid matches argument\n | self.text.matches('(')\n | ..................^",
        ),
        (
            "duration('x') == duration('1s')",
            "ERROR: <input>:1:10: invalid duration argument\n | duration('x') == duration('1s')\n | .........^",
        ),
        (
            "nothing(1)",
            "ERROR: <input>:1:8: undeclared reference to 'nothing' (in container '')\n | nothing(1)\n | .......^",
        ),
        (
            "[1, 'a'].size() == 2",
            "ERROR: <input>:1:5: expected type 'int' but found 'string'\n | [1, 'a'].size() == 2\n | ....^",
        ),
        (
            "self.number.all(x, x)",
            "ERROR: <input>:1:5: expression of type 'int' cannot be range of a comprehension (must be list, map, or dynamic)\n | self.number.all(x, x)\n | ....^",
        ),
        ("has(self)", "ERROR: <input>:1:5: invalid argument to has() macro\n | has(self)\n | ....^"),
        (
            "self.metadata.labels.size() > 0",
            "ERROR: <input>:1:14: undefined field 'labels'\n | self.metadata.labels.size() > 0\n | .............^",
        ),
        (
            "self.free.other == 2",
            "ERROR: <input>:1:10: undefined field 'other'\n | self.free.other == 2\n | .........^",
        ),
        (
            "'é' == foo",
            "ERROR: <input>:1:8: undeclared reference to 'foo' (in container '')\n | 'é' == foo\n | .．.....^",
        ),
        (
            "self.hosts == self.embedded",
            "ERROR: <input>:1:12: found no matching overload for '_==_' applied to '(list(object), object)'\n | self.hosts == self.embedded\n | ...........^",
        ),
        (
            "self.text ==",
            "ERROR: <input>:1:13: Syntax error: mismatched input '<EOF>' expecting {'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}\n | self.text ==\n | ............^",
        ),
        (
            "true true",
            "ERROR: <input>:1:6: Syntax error: mismatched input 'true' expecting <EOF>\n | true true\n | .....^",
        ),
        (
            "self.undeclared == ''",
            "ERROR: <input>:1:5: undefined field 'undeclared'\n | self.undeclared == ''\n | ....^",
        ),
    ];

    for (rule, error) in table {
        let expected = format!(": Invalid value: \"object\": rule compile error: compilation failed: {error}");
        assert_eq!(super::run(rule), [expected], "{rule}");
    }

    all_fail(&[("self.number", "\"object\": rule compile error: cel expression must evaluate to a bool")]);
}
