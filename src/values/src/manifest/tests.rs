//! Manifests as people save and paste them: what they are read as, and where they are refused.

use proptest::prelude::*;
use serde_json::json;

use super::*;

fn objects(text: &str) -> Result<Vec<Value>, String> {
    let documents = read(text).map_err(|error| error.to_string())?;
    Ok(documents.into_iter().map(|document| document.parsed.value).collect())
}

const A: &str = "kind: ConfigMap\nmetadata:\n  name: a\n";
const B: &str = "kind: Secret\nmetadata:\n  name: b\n";

fn both() -> Vec<Value> {
    vec![json!({"kind": "ConfigMap", "metadata": {"name": "a"}}), json!({"kind": "Secret", "metadata": {"name": "b"}})]
}

/// Every way of writing the same two objects is read as those objects.
#[test]
fn forms() {
    let [a, b] = both().try_into().expect("two");
    let a_tabs = tabbed(&a);
    let b_tabs = tabbed(&b);
    let items = A.replace('\n', "\n  ");
    let forms = [
        format!("{A}---\n{B}"),
        format!("---\n{A}---\n---\n# none\n---\n{B}---\n"),
        format!("\u{feff}{A}---\n{B}").replace('\n', "\r\n"),
        format!("\u{feff}{A}\n---\n\u{feff}{B}"),
        format!("\u{feff}---\n{A}\u{feff}---\n{B}"),
        format!("\u{feff}{A}\n---\n\u{feff}{b_tabs}"),
        format!("{a}\n{b}\n"),
        format!("{a}{b}"),
        format!("{a}\n---\n{b}\n"),
        format!("---\n{A}---\n{b}\n---\n"),
        format!("{a_tabs}\n{b_tabs}\n"),
        format!("{{kind: ConfigMap, metadata: {{name: a,}}}}\n{b}"),
        json!([a, b]).to_string(),
        json!({"apiVersion": "v1", "kind": "List", "metadata": {"resourceVersion": ""}, "items": [a, b]}).to_string(),
        format!("- {}\n- {{kind: Secret, metadata: {{name: b}}}}\n", items.trim_end()),
        format!("# My application\n\nFirst this:\n\n```yaml\n{A}---\n{B}```\n\nand then `kubectl get all`.\n"),
        format!("One\n```yaml\n{A}```\nrun\n```sh\nkubectl: x\n```\nTwo\n~~~yml title=\"b\"\n{B}~~~\n"),
        format!("```json\n{a}\n{b}\n```"),
        format!("{A}---\n{B}```\n"),
        format!("```yaml\n{A}---\n{B}"),
    ];

    for form in forms {
        assert_eq!(objects(&form), Ok(both()), "{form}");
        assert_eq!(objects(&form.replace('\n', "\r")), Ok(both()), "with CR: {form}");
    }

    // The items of a list of one kind may omit `apiVersion` and `kind`, which are then derived from the list's.
    let list = json!({"apiVersion": "apps/v1", "kind": "DeploymentList", "items": [{"metadata": {"name": "d"}}, null]});
    let expected = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"}});
    assert_eq!(objects(&list.to_string()), Ok(vec![expected]));

    let shopping = json!({"kind": "ShoppingList", "metadata": {"name": "s"}, "items": [{"a": 1}]});
    assert_eq!(objects(&shopping.to_string()), Ok(vec![shopping]));
}

/// Formats `value` as JSON that is indented with tabs.
fn tabbed(value: &Value) -> String {
    let text = serde_json::to_string_pretty(value).expect("JSON");
    text.replace("  ", "\t")
}

/// A Markdown code fence inside a string value of an object stays part of that string.
#[test]
fn fences_in_values() {
    let text = "kind: ConfigMap\ndata:\n  readme: |\n    ```yaml\n    a: b\n    ```\n";
    assert_eq!(objects(text), Ok(vec![json!({"kind": "ConfigMap", "data": {"readme": "```yaml\na: b\n```\n"}})]));
}

/// Each document reports its line in the text and its own duplicate fields.
#[test]
fn places() {
    let text = format!("# one\n{A}---\n\n{B}  name: c\n");
    let read = read(&text).expect("valid");
    let places: Vec<_> = read.iter().map(|document| (document.line, document.parsed.duplicates.clone())).collect();
    assert_eq!(places, [(2, vec![]), (7, vec!["metadata.name".to_owned()])]);

    let list = super::read("kind: List\nitems:\n- {a: 1}\n- {b: 1, b: 2}\n").expect("valid");
    assert_eq!(list[1].parsed.duplicates, ["b"]);

    let json = super::read("{\"a\": 1}\n\n{\"b\": 1}").expect("valid");
    assert_eq!(json.iter().map(|document| document.line).collect::<Vec<_>>(), [1, 3]);
}

/// A refusal names the line and the column of its cause.
#[test]
fn refusals() {
    let table = [
        (String::new(), "it is empty or has only comments"),
        ("# nothing\n---\n".into(), "it is empty or has only comments"),
        ("[]".into(), "it is empty or has only comments"),
        (format!("My application\n{A}"), "line 1, column 1: this line belongs to no object"),
        (format!("My application\n---\n{A}"), "line 1, column 1: this is text, not an object"),
        (format!("{A}That was it\n"), "line 4, column 1: this line belongs to no object"),
        (format!("apiVersion:v1\n{A}"), "line 1, column 1: a space is missing after \":\""),
        (format!("apiVersion:\u{a0}v1\n{A}"), "line 1, column 1: a special space after \":\""),
        (format!("{A}\u{a0}\u{a0}namespace: x\n"), "line 4, column 1: a special space"),
        (format!("{A}\tnamespace: x\n"), "line 4, column 1: a tab"),
        (format!("{A}---\n{A}---\na: [1\n"), "line 9, column 4: '[' is not closed"),
        (format!("text\n```yaml\n{A}a: @x\n```\n"), "line 6, column 4: '@' cannot begin a value"),
        ("{\"a\": 1}\n{\"b\": 1\n".into(), "line 2, column "),
        ("{\"a\": 1} {\"b\": @}".into(), "line 1, column 16: '@'"),
        ("{\"a\": 1}\n{\"b\": [1, // one\n 2]}".into(), "line 2, column 11: JSON and YAML have no comments with //"),
    ];

    for (text, expected) in table {
        let message = objects(&text).expect_err(&text);
        assert!(message.contains(expected), "{text:?}: {message}");
    }

    let many = "a: 1\n---\n".repeat(OBJECTS_MAX + 1);
    assert_eq!(read(&many), Err(ManifestError::TooManyObjects));
    assert_eq!(read(&" ".repeat(BYTES_MAX + 1)), Err(ManifestError::TooLarge { bytes: BYTES_MAX + 1 }));

    let values = format!("{{\"a\": [{}1]}}\n", "1,".repeat(MAX_VALUES / 2));
    assert_eq!(read(&values.repeat(3)), Err(ManifestError::TooManyValues));
}

/// Text that other parsers could take for another type, and text with line breaks.
const AMBIGUOUS: [&str; 22] = [
    "yes",
    "off",
    "0644",
    "1e3",
    "null",
    "~",
    "",
    " x ",
    "2026-12-18",
    "12:30",
    "1_000",
    "0x1F",
    "- a",
    "a: b",
    "#",
    "<<",
    "a\nb\n",
    "\n a\n\n",
    "a\tb\r\n",
    "```",
    "---",
    "é\u{a0}",
];

fn value() -> impl Strategy<Value = Value> {
    let text = prop_oneof![
        proptest::sample::select(&AMBIGUOUS[..]).prop_map(str::to_owned),
        "[-a-c0-9 :,\\[\\]{}&*!|>'\"#%@`~\\\\\t\r\n._]{0,100}",
    ];
    let leaf = prop_oneof![
        text.prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<bool>().prop_map(Value::from)
    ];
    leaf.prop_recursive(4, 24, 4, |inner| {
        prop_oneof![
            proptest::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            proptest::collection::btree_map("[-a-z. /:#]{1,8}|yes|1|<<", inner, 0..4)
                .prop_map(|map| Value::Object(map.into_iter().collect())),
        ]
    })
}

proptest! {
    /// A written manifest is read back as the same objects.
    #[test]
    fn written_manifests_are_read(values in proptest::collection::vec(value(), 1..4)) {
        let objects: Vec<Value> = values.into_iter().map(|value| json!({"kind": "X", "spec": value})).collect();
        for format in [Format::Yaml, Format::Json] {
            let text = write(&objects, format);
            prop_assert_eq!(self::objects(&text), Ok(objects.clone()), "{}", text);
        }
    }

    /// No text causes a panic.
    #[test]
    fn any_text(text in "[-a-c :,\\[\\]{}\"#`~\\\\\t\n\u{a0}]{0,80}") {
        let _ = read(&text);
    }
}

#[test]
fn a_long_text_is_not_repeated_without_limit() {
    let long = "x".repeat(40_000);
    let aliases = |count| vec!["*a"; count].join(",");
    let document = format!("a: &a {long}\nb: [{}]\n---\n", aliases(50));

    for text in [
        format!("a: &a {long}\nb: [{}]", vec!["{*a : 1}"; 100].join(",")),
        format!("a: &a\n  ? {long}\n  : 1\nb: [{}]", aliases(100)),
        document.repeat(2),
        document.repeat(5) + "{}",
    ] {
        let error = read(&text).map(drop).expect_err("too large").to_string();
        assert!(error.contains("aliases") || error.contains("the limit is"), "{error}");
    }

    let list = serde_json::json!({"apiVersion": long, "kind": "PodList", "items": [{}]});
    assert!(read(&list.to_string()).expect("a list")[0].parsed.value.get("apiVersion").is_none());
}
