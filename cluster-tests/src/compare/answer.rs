//! [`Answer`]: a reply in a normal form, without the parts that must differ between two servers, such as uids and
//! times. Comparing the answer of Kubernetes ("upstream") with quiltd's gives [`Finding`]s.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::{Captures, Regex};
use serde_json::{Value, json};

use super::hash;
use super::server::Reply;
use super::suite::{Base, Case, Group};
use super::types::text;

/// Regular expressions for the parts that must differ, with their replacements: quiltd's release, and the values that a
/// server draws at random or reads from its clock. The times in the test objects are before 2025 and their uids are
/// words, so those stay.
const VARYING: [(&str, &str); 11] = [
    (r#"\+quilt\.[0-9][^"]*"#, "+quilt.<release>"),
    ("[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "<uid>"),
    ("20(2[5-9]|[3-9][0-9])-[0-9-]{5}T[0-9:]{8}", "<time>"),
    (r"<time>\.[0-9]+", "<time>.<fraction>"),
    (r#"(esourceVersion\\?": ?\\?"|ResourceVersion in record \()[0-9]+"#, "$1<version>"),
    ("(kube-api-access|generated)-[a-z0-9]{5}", "$1-<random>"),
    ("0xc[0-9a-f]{9}", "<pointer>"),
    ("X509SHA256=[0-9a-f]+", "X509SHA256=<hash>"),
    (r#""(token|continue|serverAddress)":"[^"]+""#, r#""$1":"<$1>""#),
    (r#"([" (])[0-9]+y([0-9]+d)?([" ])"#, "$1<years>$3"),
    (r#"([" (])<years>","[0-9]+y([0-9]+d)?""#, r#"$1<years>","<years>""#),
];

static PATTERNS: LazyLock<Vec<Regex>> = LazyLock::new(|| VARYING.iter().map(|(pattern, _)| compile(pattern)).collect());
/// Matches the cluster IPs and the node ports that a server allocates for a Service.
static ALLOCATED: LazyLock<Regex> = LazyLock::new(|| compile(r#""10\.96\.[0-9]+\.[0-9]+"|odePort":(3[0-9]{4})"#));
static AGE: LazyLock<Regex> = LazyLock::new(|| compile("^([0-9]+m)?[0-9]+[sm]$"));

fn compile(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the pattern is valid")
}

/// The ways in which quiltd's answer can differ from upstream's, from the worst to the least.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Class {
    /// quiltd accepts a request that upstream refuses.
    Acceptance,
    /// quiltd refuses a request that upstream accepts.
    Refusal,
    /// Both succeed, with different values.
    Value,
    /// Both succeed or both refuse, with different status codes.
    Code,
    /// Both refuse, because of different fields.
    Fields,
    /// Both succeed, with different `managedFields`.
    Owners,
    /// Both refuse, in different words.
    Wording,
    /// The warnings differ.
    Warnings,
}

impl Class {
    pub(super) const ALL: [Self; 8] = [
        Self::Acceptance,
        Self::Refusal,
        Self::Value,
        Self::Code,
        Self::Fields,
        Self::Owners,
        Self::Wording,
        Self::Warnings,
    ];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Acceptance => "accepted",
            Self::Refusal => "refused",
            Self::Value => "value",
            Self::Code => "code",
            Self::Fields => "fields",
            Self::Owners => "owners",
            Self::Wording => "wording",
            Self::Warnings => "warnings",
        }
    }

    /// Returns the class of a difference in each part of an answer with this status code.
    const fn of_parts(code: u16) -> [Self; 3] {
        if code < 300 {
            [Self::Value, Self::Owners, Self::Warnings]
        } else {
            [Self::Fields, Self::Wording, Self::Warnings]
        }
    }

    /// Returns the class of a difference between two status codes, if they differ.
    const fn of_codes(upstream: u16, ours: u16) -> Option<Self> {
        match (upstream < 300, ours < 300) {
            (false, true) => Some(Self::Acceptance),
            (true, false) => Some(Self::Refusal),
            _ if upstream != ours => Some(Self::Code),
            _ => None,
        }
    }
}

/// One difference between two answers.
#[derive(Debug, Clone)]
pub(super) struct Finding {
    pub class: Class,
    pub place: String,
    pub upstream: String,
    pub ours: String,
}

/// One part of an answer, as texts keyed by their place, such as a JSON path.
type Part = BTreeMap<String, String>;

#[derive(Debug)]
pub(super) struct Answer {
    code: u16,
    /// The parts of a success are the object's values, its `managedFields` and the warnings. The parts of a refusal are
    /// the fields that it blames, its wording and the warnings.
    parts: [Part; 3],
    pub message: String,
}

/// The status code of an answer and a hash of each part, which is enough to tell in which classes another answer
/// differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Digest {
    pub code: u16,
    pub parts: [u32; 3],
}

impl Answer {
    pub(super) fn new(reply: &Reply, group: &Group, case: &Case) -> Self {
        let mut body = hide_varying(&reply.body);
        if group.kind() == "Service" {
            body = hide_allocated(&body, group, case);
        }

        let body = serde_json::from_str::<Value>(&body).unwrap_or_else(|_| json!({"message": body}));
        let message = text(&body["message"]).to_owned();
        let (first, second) = if reply.code < 300 { split_success(body) } else { split_refusal(body) };
        let warnings = reply.warnings.iter().map(|warning| (hide_varying(warning), "sent".to_owned())).collect();
        Self { code: reply.code, parts: [first, second, warnings], message }
    }

    pub(super) fn digest(&self) -> Digest {
        let hash_part = |part: &Part| if part.is_empty() { 0 } else { (hash(&json!(part).to_string()) >> 40) as u32 };
        Digest { code: self.code, parts: self.parts.each_ref().map(hash_part) }
    }

    /// Returns how `ours` differs from this answer of upstream, the worst difference first.
    pub(super) fn compare(&self, ours: &Self) -> Vec<Finding> {
        if let Some(class) = Class::of_codes(self.code, ours.code) {
            let refusal = if class == Class::Refusal { ours } else { self };
            let place = refusal.parts[0].keys().next().cloned().unwrap_or_default();
            let show = |answer: &Self| format!("{} {}", answer.code, answer.message);
            return vec![Finding { class, place, upstream: show(self), ours: show(ours) }];
        }

        let mut findings = Vec::new();
        for (class, (left, right)) in Class::of_parts(self.code).into_iter().zip(self.parts.iter().zip(&ours.parts)) {
            if left == right {
                continue;
            }

            let places: BTreeSet<&String> = left.keys().chain(right.keys()).collect();
            for place in places.into_iter().filter(|place| left.get(*place) != right.get(*place)) {
                // If two refusals blame different fields, that is already a finding. So skip the differences in wording
                // that follow from it: a cause that only one has, and the message, which lists all causes.
                let is_in_both = left.contains_key(place) && right.contains_key(place);
                if class == Class::Wording && self.parts[0] != ours.parts[0] && (!is_in_both || place == "message") {
                    continue;
                }

                let words = |answer: &Self, part: &Part| {
                    let part = if class == Class::Fields { answer.parts[1].get(place) } else { part.get(place) };
                    part.map_or("absent", String::as_str).to_owned()
                };
                findings.push(Finding {
                    class,
                    place: place.clone(),
                    upstream: words(self, left),
                    ours: words(ours, right),
                });
            }
        }
        findings
    }
}

impl Digest {
    /// Returns the hash of the part that a class is about, or the status code for the other classes.
    pub(super) fn hash_of(&self, class: Class) -> u32 {
        let part = Class::of_parts(self.code).iter().position(|own| *own == class);
        part.map_or_else(|| u32::from(self.code), |part| self.parts[part])
    }

    /// Returns the classes in which `ours` differs from this answer of upstream.
    pub(super) fn compare(&self, ours: &Self) -> Vec<Class> {
        let parts = Class::of_parts(self.code).into_iter().zip(self.parts.iter().zip(&ours.parts));
        let differing = parts.filter(|(_, (left, right))| left != right).map(|(class, _)| class);
        Class::of_codes(self.code, ours.code).map_or_else(|| differing.collect(), |class| vec![class])
    }
}

/// Replaces the addresses and node ports that the server has allocated for a Service. Those that the request has
/// chosen, or that the object already has, stay, since they must be the same on both servers.
fn hide_allocated(body: &str, group: &Group, case: &Case) -> String {
    let stored = if case.from == Some(Base::Object) { &Value::Null } else { &group.object };
    let mut sent = group.object.clone();
    for (pointer, value) in &case.set {
        super::mutation::set(&mut sent, pointer, value);
    }
    let given = json!([sent, stored, case.body]).to_string();

    let hide = |found: &Captures<'_>| match found.get(1) {
        _ if given.contains(&found[0]) => found[0].to_owned(),
        Some(_port) => r#"odePort":"<allocated>""#.to_owned(),
        None => r#""<allocated>""#.to_owned(),
    };
    ALLOCATED.replace_all(body, hide).into_owned()
}

fn hide_varying(text: &str) -> String {
    let mut text = text.to_owned();
    for (pattern, (_, replacement)) in PATTERNS.iter().zip(VARYING) {
        text = pattern.replace_all(&text, replacement).into_owned();
    }
    text
}

/// Splits the body of a success into its values and its `managedFields`. Ages in tables are hidden.
fn split_success(mut body: Value) -> (Part, Part) {
    let mut values = Part::new();
    let mut owners = Part::new();

    let columns = body["columnDefinitions"].as_array().map_or(&[][..], Vec::as_slice);
    // Without a column `Age`, use the cell after the last column, where the table of IPAddresses has the age.
    let age = columns.iter().position(|column| column["name"] == "Age").unwrap_or(columns.len());
    for row in body.get_mut("rows").and_then(Value::as_array_mut).into_iter().flatten() {
        if let Some(cell) = row.pointer_mut(&format!("/cells/{age}")).filter(|cell| AGE.is_match(text(cell))) {
            *cell = json!("<age>");
        }
    }

    flatten(&body, &mut String::new(), &mut values, &mut owners);
    (values, owners)
}

/// Splits the `Status` of a refusal into the fields that it blames and its words.
fn split_refusal(mut body: Value) -> (Part, Part) {
    let causes = body.pointer_mut("/details/causes").map(Value::take).unwrap_or_default();
    let mut causes: Vec<[&str; 3]> = (causes.as_array().into_iter().flatten())
        .map(|cause| ["field", "reason", "message"].map(|key| text(&cause[key])))
        .collect();
    // The causes are sorted, since upstream finds them in the random order of Go's maps. The longest come first, since
    // the text of each is replaced in the message below, and may contain that of a shorter one.
    causes.sort_by_key(|cause| (std::cmp::Reverse(cause[0].len() + cause[2].len()), *cause));
    let count = causes.len();
    causes.dedup();

    let mut fields = Part::new();
    let mut words = Part::new();
    flatten(&body, &mut String::new(), &mut words, &mut Part::new());
    words.remove("details.causes");
    if count > causes.len() {
        words.insert("repeated causes".to_owned(), (count - causes.len()).to_string());
    }

    let mut message = text(&body["message"]).to_owned();
    for [field, reason, said] in causes {
        message = message.replace(&format!("{field}: {said}"), "<cause>");
        fields.insert(format!("cause {field}"), String::new());
        words.entry(format!("cause {field}")).or_default().push_str(&format!("{said} ({reason}) "));
    }

    words.insert("message".to_owned(), message);
    (fields, words)
}

/// Adds each scalar, empty list and empty object under its path. What is in `managedFields` goes to `owners`.
fn flatten(value: &Value, path: &mut String, values: &mut Part, owners: &mut Part) {
    let length = path.len();
    match value {
        // The entries are keyed by manager instead of by index, since servers sort them by the time of each write.
        Value::Array(entries) if path.ends_with("managedFields") => {
            for entry in entries {
                let [manager, operation, subresource] =
                    ["manager", "operation", "subresource"].map(|key| text(&entry[key]));
                flatten(entry, &mut format!("{path}[{manager} {operation} {subresource}]"), owners, &mut Part::new());
            }
        }
        Value::Array(items) if !items.is_empty() => {
            for (index, item) in items.iter().enumerate() {
                path.push_str(&format!("[{index}]"));
                flatten(item, path, values, owners);
                path.truncate(length);
            }
        }
        Value::Object(fields) if !fields.is_empty() => {
            for (name, field) in fields {
                path.push_str(if length == 0 { "" } else { "." });
                path.push_str(name);
                flatten(field, path, values, owners);
                path.truncate(length);
            }
        }
        _ => drop(values.insert(path.clone(), value.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(code: u16, body: &Value) -> Answer {
        let reply = Reply { code, warnings: Vec::new(), body: body.to_string() };
        Answer::new(&reply, &Group::default(), &Case::default())
    }

    fn refusal(causes: &[(&str, &str)]) -> Answer {
        let message: Vec<String> = causes.iter().map(|(field, said)| format!("{field}: {said}")).collect();
        let causes: Vec<Value> = causes.iter().map(|(field, said)| json!({"field": field, "message": said})).collect();
        answer(422, &json!({"message": message.join(", "), "details": {"causes": causes}}))
    }

    #[test]
    fn only_what_must_differ_is_ignored() {
        let at = |time: &str| answer(201, &json!({"time": time}));
        let owned = |manager: &str| answer(201, &json!({"managedFields": [{"manager": manager}]}));
        for (upstream, ours, expected) in [
            (at("2026-01-01T00:00:00Z"), at("2027-02-03T04:05:06Z"), None),
            (at("2020-01-01T00:00:00Z"), at("2020-01-01T00:00:01Z"), Some(Class::Value)),
            (answer(201, &json!({"a": 1, "b": {}})), answer(201, &json!({"a": 1})), Some(Class::Value)),
            (owned("a"), owned("b"), Some(Class::Owners)),
            (refusal(&[("a", "x"), ("b", "y")]), refusal(&[("b", "y"), ("a", "x")]), None),
            (refusal(&[("a", "x")]), refusal(&[("a", "y")]), Some(Class::Wording)),
            (refusal(&[("a", "x")]), refusal(&[("b", "x")]), Some(Class::Fields)),
            (refusal(&[("a", "x")]), answer(400, &json!({})), Some(Class::Code)),
            (refusal(&[("a", "x")]), owned("a"), Some(Class::Acceptance)),
            (owned("a"), refusal(&[("a", "x")]), Some(Class::Refusal)),
        ] {
            assert_eq!(upstream.compare(&ours).first().map(|finding| finding.class), expected, "{upstream:?}");
            assert_eq!(upstream.digest().compare(&ours.digest()).first().copied(), expected, "{upstream:?}");
        }
    }
}
