//! Compares two versions of an object, and lists the changed fields in a form for people to read. Secret values are
//! masked, and long values are cut.
//!
//! The new version may come from a *manifest*, the objects that a client has sent. Defaults and allocated values that
//! the manifest does not name are not listed as changes, although they are stored.
//!
//! The work is charged to the request's *allowance*, its budget of time and memory. When that runs out, the comparison
//! ends early without an error. The caller gets the error the next time that it charges the allowance.

mod lines;

use quilt_api_types::manifests::FieldChange;
use quilt_objects::kinds::Kind;
use quilt_shares::allowance;
use quilt_values::document::parsed_bytes;
use quilt_values::field;
use quilt_values::well_known::{LAST_APPLIED, UPDATED_AT};
use serde_json::{Map, Value};

use crate::store::records;

/// Shown instead of a secret value.
pub const MASK: &str = "***";

/// The most characters that are shown of one value or path.
const CHARACTERS_MAX: usize = 1_000;
/// A string, or a list whose items are compared by position, is shown whole up to this size. Beyond it, only the
/// changed lines or items are shown.
const WHOLE_BYTES_MAX: usize = 200;
/// The most changed lines or items that are shown for one string or list.
const PLACES_MAX: usize = 100;
/// Longer lists are compared by position, because matching items by their keys takes quadratic time.
const ITEMS_MAX: usize = 500;
/// A text with more lines is compared as one line.
const LINES_MAX: usize = 100_000;
/// The changes of one object beyond this number, or beyond this much memory, are only counted.
const CHANGES_MAX: usize = 1_000;
const CHANGES_BYTES_MAX: usize = 1 << 20;
/// The most work that is spent on the lists of one object; further lists are shown as a whole. The work needs a limit
/// because each level of nested lists repeats it for everything below that level. The unit is the time to parse one
/// byte.
const LIST_WORK_MAX: usize = 8 << 20;

/// Metadata that the control plane writes with each change.
const OWN_METADATA: [&str; 6] =
    ["creationTimestamp", "generation", "managedFields", "resourceVersion", "selfLink", "uid"];

/// The sets of keys that can identify the items of a list, in the order in which they are tried. A set fits only if
/// every item has its first key.
const IDENTITIES: [&[&str]; 6] =
    [&["name"], &["mountPath"], &["port", "protocol"], &["containerPort", "protocol"], &["key"], &["type"]];

/// Returns the changes between two versions of an object. `sent` is the object as the manifest has it.
pub fn changes(kind: &Kind, old: &Value, new: &Value, sent: &Value) -> Vec<FieldChange> {
    compare(&records::sensitive(kind), kind.subresource("status").is_none(), old, new, sent).changes
}

/// Returns all changes between two stored versions of an object.
pub fn between(kind: &Kind, old: &Value, new: &Value, with_status: bool) -> Vec<FieldChange> {
    between_masking(&records::sensitive(kind), old, new, with_status).changes
}

/// The changes of one object, with their cost.
#[derive(Default)]
pub(crate) struct Comparison {
    pub(crate) changes: Vec<FieldChange>,
    /// The approximate memory that the changes take.
    pub(crate) bytes: usize,
    /// The work spent on lists, in the unit of [`LIST_WORK_MAX`].
    pub(crate) list_work: usize,
}

/// Compares like [`between`], for a caller that has no [`Kind`] but knows the names of its sensitive fields.
pub(crate) fn between_masking(sensitive: &[&str], old: &Value, new: &Value, with_status: bool) -> Comparison {
    let mut found = compare(sensitive, with_status, old, new, new);

    // The annotation of `kubectl apply` only repeats the other changes.
    let last_applied = format!("metadata.annotations{}", step(LAST_APPLIED));
    found.changes.retain(|change| change.path != last_applied);
    found
}

/// Returns the entry that stands for changes which are not shown.
pub(crate) fn mark_omission(remark: &str) -> FieldChange {
    FieldChange { path: "…".into(), from: "…".into(), to: format!("… ({remark})").into() }
}

fn compare(sensitive: &[&str], with_status: bool, old: &Value, new: &Value, sent: &Value) -> Comparison {
    let mut walk = DiffWalk::default();
    for field in keys(Some(old), Some(new)) {
        if matches!(field, "apiVersion" | "kind") || (field == "status" && !with_status) {
            continue;
        }

        walk.is_masked = sensitive.contains(&field);
        // For secret fields, treat every new value as sent: a Secret's `stringData` is stored as `data`, so the
        // manifest cannot show which stored keys it has set.
        let sent = if walk.is_masked { new } else { sent };
        let members = Versions { old: old.get(field), new: new.get(field), sent: sent.get(field) };
        if field == "metadata" {
            walk.visit_metadata(members, !sensitive.is_empty());
        } else {
            walk.visit_child(&format!(".{field}"), members);
        }
    }

    if walk.omitted > 0 {
        walk.found.changes.push(mark_omission(&format!("{} more changes", walk.omitted)));
    }
    walk.found
}

/// The value at one path in the old object, the new object and the manifest. Null counts as absent.
#[derive(Clone, Copy)]
struct Versions<'a> {
    old: Option<&'a Value>,
    new: Option<&'a Value>,
    sent: Option<&'a Value>,
}

impl<'a> Versions<'a> {
    fn member(self, key: &str) -> Self {
        let member = |value: Option<&'a Value>| value?.get(key);
        Self { old: member(self.old), new: member(self.new), sent: member(self.sent) }
    }
}

/// A depth-first walk over two versions of an object, which collects their differences.
#[derive(Default)]
struct DiffWalk {
    /// The path of the value that is being visited.
    path: String,
    /// Whether that value is secret.
    is_masked: bool,
    found: Comparison,
    /// The number of changes that were only counted.
    omitted: usize,
}

impl DiffWalk {
    fn visit_metadata(&mut self, versions: Versions<'_>, has_secrets: bool) {
        for field in keys(versions.old, versions.new).filter(|field| !OWN_METADATA.contains(field)) {
            let members = versions.member(field);
            if field != "annotations" {
                self.visit_child(&format!(".metadata.{field}"), members);
                continue;
            }
            for name in keys(members.old, members.new).filter(|name| *name != UPDATED_AT) {
                self.is_masked = has_secrets && name == LAST_APPLIED;
                self.visit_child(&format!(".metadata.annotations{}", step(name)), members.member(name));
            }
            self.is_masked = false;
        }
    }

    fn visit_child(&mut self, step: &str, versions: Versions<'_>) {
        let length = self.path.len();
        self.path.push_str(step);
        self.visit(versions);
        self.path.truncate(length);
    }

    fn visit(&mut self, versions: Versions<'_>) {
        if allowance::charge_step().is_err() {
            return;
        }

        match (non_null(versions.old), non_null(versions.new)) {
            (None, None) => {}
            (Some(old), Some(new)) if old == new => {}
            // Check the allowance again, because the test for equality above may have read most of the object.
            (Some(Value::Object(_) | Value::Array(_)), _) if allowance::charge().is_err() => {}
            (Some(Value::Object(_)), Some(Value::Object(_))) => {
                for key in keys(versions.old, versions.new) {
                    self.visit_child(&step(key), versions.member(key));
                }
            }
            (Some(Value::Array(old)), Some(Value::Array(new))) => {
                let sent = versions.sent.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
                self.visit_items(old, new, sent, versions);
            }
            (Some(Value::String(old)), Some(Value::String(new))) if self.is_long(old.len().max(new.len())) => {
                self.visit_lines(old, new);
            }
            // A new value that is not in the manifest is a default, or was allocated.
            (None, Some(_)) if non_null(versions.sent).is_none() => {}
            _ => self.record_change(versions),
        }
    }

    /// Compares two lists. Their items are matched by their keys if possible, and otherwise by position.
    fn visit_items(&mut self, old: &[Value], new: &[Value], sent: &[Value], versions: Versions<'_>) {
        let is_short = [old, new, sent].into_iter().all(|list| list.len() <= ITEMS_MAX);
        let identity = if is_short { find_identity(&[old, new]) } else { None };
        let Some(identity) = identity else { return self.visit_items_by_position(old, new, versions) };
        let can_afford = self.try_spend_work(estimate_matching(identity, [old, new, sent]));
        if !can_afford {
            return self.visit_items_by_position(old, new, versions);
        }

        let in_list = |list: &'_ [Value], item: &Value| list.iter().position(|other| is_same(identity, other, item));
        // Report a new order as a change. It matters in many lists, such as those of init containers and of variables.
        if !new.iter().filter_map(|item| in_list(old, item)).is_sorted() {
            let order = |list: &[Value]| cut(&list.iter().map(|item| label(identity, item)).collect());
            let old = order(old);
            let new = order(new);
            self.record_change(Versions { old: Some(&old), new: Some(&new), sent: None });
        }

        let removed = old.iter().filter(|item| in_list(new, item).is_none());
        for item in new.iter().chain(removed) {
            let find = |list: &'_ [Value]| in_list(list, item);
            let members = Versions {
                old: find(old).and_then(|at| old.get(at)),
                new: find(new).and_then(|at| new.get(at)),
                sent: find(sent).and_then(|at| sent.get(at)),
            };
            self.visit_child(&format!("[{}]", label(identity, item)), members);
        }
    }

    /// Counts `work` against [`LIST_WORK_MAX`]. Returns false, and counts nothing, if it does not fit.
    const fn try_spend_work(&mut self, work: usize) -> bool {
        let is_left = self.found.list_work + work <= LIST_WORK_MAX;
        if is_left {
            self.found.list_work += work;
        }
        is_left
    }

    /// Whether only the changed parts of a value are shown. Never for a secret value: the positions of its changes
    /// would reveal something about it.
    const fn is_long(&self, bytes: usize) -> bool {
        bytes > WHOLE_BYTES_MAX && !self.is_masked
    }

    fn visit_items_by_position(&mut self, old: &[Value], new: &[Value], versions: Versions<'_>) {
        let can_afford = self.try_spend_work(old.iter().chain(new).map(field::size).sum());
        if !can_afford {
            return self.record_change(versions);
        }

        let texts = [old, new].map(|list| Vec::from_iter(list.iter().map(Value::to_string)));
        if !texts.iter().any(|texts| self.is_long(texts.iter().map(String::len).sum())) {
            return self.record_change(versions);
        }

        let places = lines::compare(&texts[0], &texts[1]);
        drop(texts);

        self.visit_places(&places, |walk, from, to| {
            let old = from.map(|at| &old[at]);
            let new = to.map(|at| &new[at]);
            walk.visit_child(&format!("[{}]", to.or(from).unwrap_or_default()), Versions { old, new, sent: new });
        });
    }

    /// Compares two long strings line by line.
    fn visit_lines(&mut self, old: &str, new: &str) {
        let is_split = [old, new].iter().all(|text| text.split('\n').nth(LINES_MAX).is_none());
        let [old, new] = [old, new].map(|text| if is_split { text.split('\n').collect() } else { vec![text] });

        self.visit_places(&lines::compare(&old, &new), |walk, from, to| {
            let [from_text, to_text] = match (from.map(|at| old[at]), to.map(|at| new[at])) {
                (Some(old), Some(new)) if walk.is_long(old.len().max(new.len())) => {
                    lines::trim_common(old, new).map(|text| Some(Value::from(text)))
                }
                (old, new) => [old, new].map(|line| line.map(Value::from)),
            };

            let length = walk.path.len();
            if old.len().max(new.len()) > 1 {
                walk.path.push_str(&format!(" line {}", to.or(from).unwrap_or_default() + 1));
            }
            walk.record_change(Versions { old: from_text.as_ref(), new: to_text.as_ref(), sent: None });
            walk.path.truncate(length);
        });
    }

    /// Calls `each` with the old and the new index of the first [`PLACES_MAX`] differences, and counts the rest.
    fn visit_places(
        &mut self,
        places: &[(Option<usize>, Option<usize>)],
        mut each: impl FnMut(&mut Self, Option<usize>, Option<usize>),
    ) {
        for (from, to) in places.iter().take(PLACES_MAX) {
            each(self, *from, *to);
        }

        let rest = places.len().saturating_sub(PLACES_MAX);
        if rest > 0 {
            let old = Value::from("…");
            let new = Value::from(format!("… ({rest} more changes)"));
            self.record_change(Versions { old: Some(&old), new: Some(&new), sent: None });
        }
    }

    /// Adds a change at the current path, or only counts it if there are too many.
    fn record_change(&mut self, versions: Versions<'_>) {
        let Versions { old, new, sent } = versions;
        if self.found.changes.len() >= CHANGES_MAX || self.found.bytes >= CHANGES_BYTES_MAX {
            self.omitted += 1;
            return;
        }

        // A new object or list is shown without the defaults that it gets.
        let is_nested = new.is_some_and(|new| new.is_object() || new.is_array());
        let to = if is_nested { non_null(sent).or(new) } else { new };
        let shown = |value: Option<&Value>| match non_null(value) {
            None => Value::Null,
            Some(_) if self.is_masked => MASK.into(),
            Some(value) => cut(value),
        };

        // The path is cut too, because every change below a long key repeats that key.
        let path = self.path.trim_start_matches('.');
        let path = path[..path.floor_char_boundary(CHARACTERS_MAX)].to_owned();
        let change = FieldChange { path, from: shown(old), to: shown(to) };

        let measure = |value: &Value| parsed_bytes(value.to_string().as_bytes());
        self.found.bytes += size_of::<FieldChange>() + change.path.len() + measure(&change.from) + measure(&change.to);
        self.found.changes.push(change);
    }
}

/// Returns the work of comparing the `keys` of each item with those of all items of another list.
fn estimate_matching(keys: &[&str], lists: [&[Value]; 3]) -> usize {
    /// Comparing this many bytes takes about as long as parsing one.
    const BYTES_PER_WORK: usize = 8;

    let longest = lists.iter().map(|list| list.len()).max().unwrap_or_default();
    let values = lists.into_iter().flatten().flat_map(|item| keys.iter().filter_map(|key| item.get(*key)));
    longest * values.map(|value| 1 + field::size(value) / BYTES_PER_WORK).sum::<usize>()
}

fn non_null(value: Option<&Value>) -> Option<&Value> {
    value.filter(|value| !value.is_null())
}

/// Returns the keys of both objects, sorted and without duplicates.
fn keys<'a>(old: Option<&'a Value>, new: Option<&'a Value>) -> impl Iterator<Item = &'a str> + use<'a> {
    let keys_in = |value: Option<&'a Value>| value.and_then(Value::as_object).into_iter().flat_map(Map::keys);
    let keys: std::collections::BTreeSet<&str> = keys_in(old).chain(keys_in(new)).map(String::as_str).collect();
    keys.into_iter()
}

/// Returns the segment of a path that leads to the member `key`: `.key`, or `[key]` if it contains a dot or a slash.
pub(crate) fn step(key: &str) -> String {
    if key.contains(['.', '/']) { format!("[{key}]") } else { format!(".{key}") }
}

/// Returns the first set of keys that distinguishes the items within each of the lists.
pub(crate) fn find_identity(lists: &[&[Value]]) -> Option<&'static [&'static str]> {
    IDENTITIES.into_iter().find(|keys| lists.iter().all(|items| identifies(keys, items)))
}

/// Whether these keys distinguish all items of a list.
fn identifies(keys: &[&str], items: &[Value]) -> bool {
    let Some(first) = keys.first() else { return false };
    let mut labels = std::collections::BTreeSet::new();
    for item in items {
        if non_null(item.get(*first)).is_none() {
            return false;
        }
        let is_unique = labels.insert(label(keys, item));
        if !is_unique {
            return false;
        }
    }

    true
}

/// Whether both items have the same identity. Keys after the first may be missing, since a manifest can omit those with
/// defaults.
fn is_same(keys: &[&str], one: &Value, other: &Value) -> bool {
    keys.iter().all(|key| match (one.get(*key), other.get(*key)) {
        (Some(one), Some(other)) => one == other,
        _ => keys.first() != Some(key),
    })
}

/// Returns the name of an item in a path: the values of its `keys`, such as `80/TCP`.
pub(crate) fn label(keys: &[&str], item: &Value) -> String {
    let values = keys.iter().filter_map(|key| item.get(*key));
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    values.map(text).collect::<Vec<_>>().join("/")
}

/// Shortens long texts. An object or list that is too long is shown as text.
fn cut(value: &Value) -> Value {
    let text = match value {
        Value::String(text) => text.clone(),
        Value::Object(_) | Value::Array(_) => value.to_string(),
        _ => return value.clone(),
    };
    match text.char_indices().nth(CHARACTERS_MAX) {
        None => value.clone(),
        Some((end, _)) => format!("{}… ({} bytes)", &text[..end], text.len()).into(),
    }
}

/// Whether `new` differs from `old` only in that its `managedFields` list keys under `data` instead of `stringData`.
///
/// When quiltd 0.2.0 applied a manifest, it listed a Secret's keys under `stringData` in `managedFields`. Correcting
/// that alone is not worth a write.
pub fn only_renames_string_data(kind: &Kind, old: &Value, new: &Value) -> bool {
    let renamed = |secret: &Value| {
        let mut secret = secret.clone();
        field::remove(&mut secret, &["metadata", "resourceVersion"]);
        for entry in field::items_mut(&mut secret, &["metadata", "managedFields"]) {
            field::remove(entry, &["time"]);
            if let Some(Value::Object(keys)) = field::remove(entry, &["fieldsV1", "f:stringData"])
                && let Some(data) = field::ensure_map(entry, &["fieldsV1", "f:data"])
            {
                data.extend(keys);
            }
        }
        secret
    };

    kind.group.is_empty() && kind.kind == "Secret" && renamed(old) == renamed(new)
}

#[cfg(test)]
mod tests {
    use quilt_objects::kinds::registry::registry;
    use serde_json::json;

    use super::*;

    fn shown(group: &str, name: &str, old: &Value, new: &Value, sent: &Value) -> Vec<(String, Value, Value)> {
        let kind = registry().kind(group, "v1", name).expect("a kind");
        changes(kind, old, new, sent).into_iter().map(|FieldChange { path, from, to }| (path, from, to)).collect()
    }

    /// Items are compared by their identity. Defaults, allocated values and what the control plane writes are left out.
    #[test]
    fn fields_of_an_update() {
        let container = |name: &str, image: &str| json!({"name": name, "image": image, "imagePullPolicy": "Always"});
        let old = json!({
            "metadata": {"resourceVersion": "1", "generation": 1, "labels": {"a": "1"}},
            "spec": {"replicas": 1, "template": {"spec": {"containers": [container("a", "a:1"), container("b", "b:1")]}}},
            "status": {"replicas": 1},
        });
        let new = json!({
            "metadata": {"resourceVersion": "2", "generation": 2, "labels": {"x.y/z": "2"}},
            "spec": {"replicas": 3, "paused": false, "template": {"spec": {"containers": [container("c", "c:1"), container("a", "a:2")]}}},
            "status": {"replicas": 2},
        });
        let sent = json!({
            "metadata": {"labels": {"x.y/z": "2"}},
            "spec": {"replicas": 3, "template": {"spec": {"containers": [{"name": "c", "image": "c:1"}, {"name": "a", "image": "a:2"}]}}},
        });

        let at = "spec.template.spec.containers";
        assert_eq!(
            shown("apps", "Deployment", &old, &new, &sent),
            [
                ("metadata.labels.a".into(), json!("1"), Value::Null),
                ("metadata.labels[x.y/z]".into(), Value::Null, json!("2")),
                ("spec.replicas".into(), json!(1), json!(3)),
                (format!("{at}[c]"), Value::Null, json!({"name": "c", "image": "c:1"})),
                (format!("{at}[a].image"), json!("a:1"), json!("a:2")),
                (format!("{at}[b]"), container("b", "b:1"), Value::Null),
            ]
        );
    }

    /// Ports without a name are identified by number and protocol, although the manifest omits the protocol.
    #[test]
    fn ports_of_a_service() {
        let old =
            json!({"spec": {"clusterIP": "10.0.0.1", "ports": [{"port": 80, "protocol": "TCP", "nodePort": 30001}]}});
        let mut new = old.clone();
        new["spec"]["ports"] = json!([
            {"port": 80, "protocol": "TCP", "nodePort": 30001, "targetPort": 8080},
            {"port": 53, "protocol": "UDP", "nodePort": 30002},
        ]);
        let sent = json!({"spec": {"ports": [{"port": 80, "targetPort": 8080}, {"port": 53, "protocol": "UDP"}]}});

        assert_eq!(
            shown("", "Service", &old, &new, &sent),
            [
                ("spec.ports[80/TCP].targetPort".into(), Value::Null, json!(8080)),
                ("spec.ports[53/UDP]".into(), Value::Null, json!({"port": 53, "protocol": "UDP"})),
            ]
        );
    }

    /// No value of a Secret is shown, wherever it is. Long texts are cut.
    #[test]
    fn secrets_and_long_texts() {
        let old =
            json!({"metadata": {"annotations": {LAST_APPLIED: "secret"}}, "data": {"a": "c2VjcmV0", "b": "b2xk"}});
        let new =
            json!({"metadata": {"annotations": {LAST_APPLIED: "secret2"}}, "data": {"a": "c2VjcmV0Mg==", "c": "bmV3"}});
        let sent = json!({"stringData": {"a": "secret2", "c": "new"}});
        let masked = json!(MASK);

        assert_eq!(
            shown("", "Secret", &old, &new, &sent),
            [
                ("data.a".into(), masked.clone(), masked.clone()),
                ("data.b".into(), masked.clone(), Value::Null),
                ("data.c".into(), Value::Null, masked.clone()),
                (format!("metadata.annotations[{LAST_APPLIED}]"), masked.clone(), masked),
            ]
        );

        let long = json!({"data": {"a": "ä".repeat(5_000)}});
        let changes = shown("", "ConfigMap", &json!({"data": {"a": "x"}}), &long, &long);
        assert_eq!(changes[0].2, format!("{}… (10000 bytes)", "ä".repeat(1_000)));
    }

    #[test]
    fn long_values_show_their_changed_lines_and_items() {
        let mut lines = Vec::from_iter((1..=200).map(|n| format!("option {n} = on")));
        let old = json!({"data": {"file": lines.join("\n"), "line": format!("{0}a{0}", "x".repeat(2_000))}});
        lines[149] = "option 150 = off".into();
        lines.remove(9);
        let new = json!({"data": {"file": lines.join("\n"), "line": format!("{0}b{0}", "x".repeat(2_000))}});

        let part = |letter: &str| json!(format!("…{0}{letter}{0}…", "x".repeat(30)));
        let expected = [
            ("data.file line 10".into(), json!("option 10 = on"), Value::Null),
            ("data.file line 149".into(), json!("option 150 = on"), json!("option 150 = off")),
            ("data.line".into(), part("a"), part("b")),
        ];
        assert_eq!(shown("", "ConfigMap", &old, &new, &new), expected);
        assert_eq!(shown("", "Secret", &old, &new, &new)[0], ("data.file".into(), json!(MASK), json!(MASK)));

        let rule = |name: &str| json!({"apiGroups": [name], "resources": [name], "verbs": [name]});
        let mut rules = Vec::from_iter((0..40).map(|n| rule(&n.to_string())));
        let old = json!({"rules": rules});
        rules.push(rule("*"));
        let new = json!({"rules": rules});

        let expected = ("rules[40]".to_owned(), Value::Null, rule("*"));
        assert_eq!(shown("rbac.authorization.k8s.io", "ClusterRole", &old, &new, &new), [expected]);
    }

    #[test]
    fn another_order_is_a_change() {
        let pod = |names: [&str; 2]| json!({"spec": {"initContainers": names.map(|name| json!({"name": name}))}});
        let old = pod(["a", "b"]);
        let new = pod(["b", "a"]);
        let expected = ("spec.initContainers".to_owned(), json!(["a", "b"]), json!(["b", "a"]));
        assert_eq!(shown("", "Pod", &old, &new, &new), [expected]);
    }

    #[test]
    fn many_changes_are_only_counted() {
        let build_members = |value| Value::from_iter((0..1_500).map(|at| (at.to_string(), value)));
        let [old, new] = [1, 2].map(|value| json!({"spec": build_members(value)}));
        let changes = between_masking(&[], &old, &new, true).changes;
        assert_eq!(changes[CHANGES_MAX..], [mark_omission("500 more changes")]);
    }

    #[test]
    fn deep_lists_of_a_long_text_are_not_followed_to_the_end() {
        let nest = |text: &str| (0..60).fold(json!(text.repeat(1_000_000)), |inner, _| Value::Array(vec![inner]));
        let [old, new] = ["a", "b"].map(|text| json!({"spec": nest(text)}));
        assert_eq!(between_masking(&[], &old, &new, true).changes[0].path, "spec[0][0][0][0]");
    }

    #[test]
    fn a_text_of_very_many_lines_is_one_change() {
        let [old, new] = ["a\n", "b\n"].map(|line| json!({"spec": line.repeat(LINES_MAX)}));
        assert_eq!(between_masking(&[], &old, &new, true).changes.len(), 1);
    }

    #[test]
    fn a_long_path_is_cut() {
        let [old, new] = [1, 2].map(|value| json!({"spec": {"x".repeat(10_000): {"a": value}}}));
        assert_eq!(shown("apps", "Deployment", &old, &new, &new)[0].0.len(), CHARACTERS_MAX);
    }
}
