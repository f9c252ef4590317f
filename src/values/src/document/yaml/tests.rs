//! YAML as people type and save it: the parsed values, and the messages for invalid text.

use serde_json::json;

use super::*;

fn read(text: &str) -> Result<Value, String> {
    yaml(text.as_bytes()).map(|parsed| parsed.value).map_err(|error| error.to_string())
}

/// Plain scalars have the type that Kubernetes' parser gives them, whole numbers are integers, and quoted text stays
/// text.
#[test]
fn scalars() {
    let table = [
        ("0400", json!(256)),
        ("0644", json!(420)),
        ("-010", json!(-8)),
        ("0o17", json!(15)),
        ("0x1F", json!(31)),
        ("0b101", json!(5)),
        ("08", json!(8)),
        ("0", json!(0)),
        ("+7", json!(7)),
        ("1_000", json!(1000)),
        ("18446744073709551615", json!(u64::MAX)),
        ("3.0", json!(3)),
        ("1e3", json!(1000)),
        ("0.5", json!(0.5)),
        (".5", json!(0.5)),
        ("yes", json!(true)),
        ("On", json!(true)),
        ("no", json!(false)),
        ("OFF", json!(false)),
        ("yEs", json!("yEs")),
        ("Null", json!(null)),
        ("1.2.3", json!("1.2.3")),
        ("1Gi", json!("1Gi")),
        ("-", json!([null])),
        ("+-5", json!("+-5")),
        ("--5", json!("--5")),
        (".", json!(".")),
        ("1e", json!("1e")),
        ("1e999", json!("1e999")),
        ("2026-12-18", json!("2026-12-18")),
        ("12:30:45", json!("12:30:45")),
        ("'0400'", json!("0400")),
        ("\"yes\"", json!("yes")),
        ("!!str 0400", json!("0400")),
        ("! 5", json!("5")),
        ("!!int \"0400\"", json!(256)),
        ("!!float 3", json!(3)),
        ("!!binary aGk=", json!("hi")),
        ("!secret x", json!("x")),
        ("|\n  0400\n", json!("0400\n")),
        ("|\n  0400\n# end", json!("0400\n")),
        ("|\n  0400", json!("0400")),
    ];

    for (text, expected) in table {
        assert_eq!(read(text), Ok(expected), "{text:?}");
    }

    assert_eq!(read("{a: , b: ~, c: ''}"), Ok(json!({"a": null, "b": null, "c": ""})));
    for refused in [".inf", "-.INF", ".nan", "!!int x", "!!binary =", "!!binary /w=="] {
        assert!(read(refused).is_err(), "{refused}");
    }
}

/// Each form in which people save a manifest gives the same object.
#[test]
fn forms_of_a_manifest() {
    let plain = "kind: ConfigMap\nmetadata:\n  name: a\ndata:\n  k: v ä\n";
    let expected = json!({"kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": "v ä"}});
    let utf16: Vec<u8> = "\u{feff}".encode_utf16().chain(plain.encode_utf16()).flat_map(u16::to_le_bytes).collect();
    let forms: [Vec<u8>; 12] = [
        plain.into(),
        format!("---\n{plain}").into(),
        format!("{plain}---\n").into(),
        format!("{plain}...\n").into(),
        format!("---\n# no object\n---\n{plain}---\n# the end\n").into(),
        format!("%YAML 1.1\n---\n{plain}").into(),
        format!("\u{feff}{plain}").into(),
        plain.replace('\n', "\r\n").into(),
        plain.replace("k: v", "k:\tv").into(),
        plain.trim_end().into(),
        expected.to_string().into(),
        utf16,
    ];

    for form in forms {
        let read = yaml(&form).map(|parsed| parsed.value);
        assert_eq!(read, Ok(expected.clone()), "{}", String::from_utf8_lossy(&form));
    }
}

/// Errors name the line, the column and the cause, and nothing internal.
#[test]
fn errors() {
    let table = [
        ("", "it is empty or has only comments"),
        ("# a comment\n---\n---\n", "it is empty or has only comments"),
        ("a: 1\n---\nb: 2\n", "line 3, column 1: a second document begins here"),
        ("a:\n  b: 1\n\tc: 2\n", "line 3, column 1: a tab where YAML allows only spaces"),
        ("a: [1, 2\n", "line 1, column 4: '[' is not closed"),
        ("a: 'x", "a quote is not closed"),
        ("a: 'x\nb: y\n", "line 1, column 4: a quote is not closed"),
        ("a: b: c\n", "line 1, column 5: a \":\" that does not belong here"),
        ("a: @x\n", "line 1, column 4: '@' cannot begin a value"),
        ("a: |\n  // code\nb: @x\n", "line 3, column 4: '@' cannot begin a value"),
        ("a: *x\n", "line 1, column 4: an alias (*name) without an anchor"),
        ("a: 1\n  b: 2\n", "line 2, column 4: a \":\" that does not belong here"),
        ("a:\n  - 1\n - 2\n", "line 3, column 2: the indentation does not match"),
        ("a: \"\\q\"\n", "an unknown escape"),
        ("[1, 2]: x\n", "line 1, column 1: a key must be text"),
        ("<<: x\n", "line 1, column 1: << can merge only objects"),
        ("a: &a [*a]\n", "line 1, column 8: the alias refers to an object or list that contains it"),
        ("a: 1\nb: .inf\n", "line 2, column 4: .inf has no equivalent in JSON"),
    ];

    for (text, expected) in table {
        let message = read(text).expect_err(text);
        assert!(message.contains(expected), "{text:?}: {message}");
    }

    let message = yaml(b"a: 1\nb: \xE4\n").expect_err("Latin-1").to_string();
    assert!(message.contains("line 2, column 4: invalid UTF-8"), "{message}");
}

#[test]
fn what_only_kubernetes_accepts() {
    for (text, expected) in [
        ("ä: \"a\"#c\nb: [1]#c\n", json!({"ä": "a", "b": [1]})),
        ("a: [-]\nb: [-, x]\n", json!({"a": ["-"], "b": ["-", "x"]})),
        ("a:\n  b: \"one\ntwo\n\n  three\"\nc: 'x\ny'\n", json!({"a": {"b": "one two\nthree"}, "c": "x y"})),
    ] {
        assert_eq!(read(text), Ok(expected), "{text:?}");
    }

    assert!(read(&"- [-]\n".repeat(REPAIRS_MAX + 1)).is_err());
}

/// Comments as in JavaScript are refused at their place, also where YAML would take them for part of a value.
#[test]
fn comments_of_other_languages() {
    for (text, line, column) in [
        ("// note\n{\"a\": 1}", 1, 1),
        ("/* note\n */\na: 1\n", 1, 1),
        ("{\n  // note\n  \"a\": 1\n}", 2, 3),
        ("{\"a\": 1 // note\n}", 1, 9),
        ("{\"a\": [\"ä\\\"\", // note\n \"b\"]}", 1, 15),
        ("{\"a\": [true,], # it's one\n \"b\": -1e3 /* note */}", 2, 12),
        ("{\"a\": null}\n// the end\n", 2, 1),
        ("a:\n  // note\n  b: 1\n", 2, 3),
        ("a: 1\n// note\n\nb: 2\n", 2, 1),
    ] {
        let message = read(text).expect_err(text);
        assert!(
            message.contains(&format!("line {line}, column {column}: {}", comment::PROBLEM)),
            "{text:?}: {message}"
        );
    }

    for (text, expected) in [
        ("{\"a\": \"// /* */\"} # // note", json!("// /* */")),
        ("{\"a\": [/*]}", json!(["/*"])),
        ("{a: https://host // path}", json!("https://host // path")),
        ("{\"a\": '// x'}", json!("// x")),
        ("a: |\n  // code\n", json!("// code\n")),
    ] {
        assert_eq!(read(text), Ok(json!({"a": expected})), "{text}");
    }
}

/// An object's own keys take precedence over merged ones, and duplicates are reported like those of JSON.
#[test]
fn aliases_merges_and_duplicates() {
    let text = "base: &base {a: 1, b: [x]}\nother: &other {b: 2, c: 3}\ncopy: *base\n\
                merged:\n  a: 0\n  <<: [*base, *other]\n  d: 1\n  d: 2\n0400: text\nyes: text\n";
    let Parsed { value, duplicates, lines } = yaml(text.as_bytes()).expect("valid");

    assert_eq!(value["copy"], json!({"a": 1, "b": ["x"]}));
    assert_eq!(value["merged"], json!({"a": 0, "b": ["x"], "c": 3, "d": 2}));
    assert_eq!(value["0400"], json!("text"));
    assert_eq!(value["yes"], json!("text"));
    assert_eq!(duplicates, ["merged.d"]);
    assert!(lines[0].starts_with("line "), "{lines:?}");
    assert!(lines[0].ends_with(": key \"d\" already set in map"), "{lines:?}");
}

/// All documents of a manifest are parsed, with their lines.
#[test]
fn documents() {
    let found = yaml_documents(b"# first\na: 1\n---\n---\n# second\nb: 2\n---\n").expect("valid");
    let found: Vec<_> = found.into_iter().map(|document| (document.line, document.parsed.value)).collect();
    assert_eq!(found, [(2, json!({"a": 1})), (6, json!({"b": 2}))]);
}

/// The size to which a small body can expand is limited.
#[test]
fn limits() {
    let mut nested = "a0: &a0 [x, x, x, x, x, x, x, x, x]\n".to_owned();
    for level in 1..10 {
        let inner = vec![format!("*a{}", level - 1); 9].join(", ");
        nested.push_str(&format!("a{level}: &a{level} [{inner}]\n"));
    }
    assert!(read(&nested).expect_err("refused").contains("repeat more than 1000 values"));

    let long = format!("a: &a {}\nb: [{}]\n", "x".repeat(100_000), vec!["*a"; 50].join(", "));
    assert!(read(&long).expect_err("refused").contains("repeat more than"));

    for depth in [MAX_DEPTH + 1, 5_000] {
        assert_eq!(yaml(&[b"[".repeat(depth), b"]".repeat(depth)].concat()), Err(DecodeError::TooDeep));
    }

    let many = format!("[{}]", "1,".repeat(MAX_VALUES + 1));
    assert_eq!(yaml(many.as_bytes()), Err(DecodeError::TooMany));
}

proptest::proptest! {
    /// No text causes a panic, and JSON parsed as YAML gives the same value.
    #[test]
    fn any_text(text in "[-a-c0-9 :,\\[\\]{}&*!|>'\"#%@`~</\\\\\t\r\n.eE+_]{0,60}") {
        let _ = yaml_documents(text.as_bytes());
        let json = json!({"a": [text, 1, true, null]});
        proptest::prop_assert_eq!(read(&json.to_string()), Ok(json));
    }
}

#[test]
fn json_is_read_as_the_yaml_parser_reads_it() {
    for text in [
        r#"{"a":[1,-2,true,null,"yes","\u00e4\n"],"<<":{"b":"~"},"c":{}}"#,
        r#"{"a":1.0,"b":1e3,"c":18446744073709551615,"d":-0}"#,
        r#"{"a":1,"a":2}"#,
    ] {
        let documents = yaml_documents(text.as_bytes()).expect("valid");
        assert_eq!(yaml(text.as_bytes()).expect("valid"), documents[0].parsed, "{text}");
    }
}

#[test]
fn the_last_block_keeps_its_line_end() {
    for end in ["\n", "\r\n", "\r"] {
        let text = "# A comment.\na: |\n  b\n  c\n".replace('\n', end);
        assert_eq!(yaml(text.as_bytes()).map(|parsed| parsed.value), Ok(json!({"a": "b\nc\n"})), "{end:?}");
    }
}
