//! Prints parts of Pods and workloads in errors as Kubernetes does, which prints its Go structs.
//!
//! A *shape* lists the fields of such a struct. The file `pod.shapes` defines the shapes by name, and `$NAME` in a
//! shape refers to another shape.

use quilt_values::{field, go_struct};
use serde_json::Value;

use crate::rules::validate::tables::{Findings, Subject};

const SHAPES: &str = include_str!("../../../../kinds/rules/pod.shapes");
/// The size of the largest value that is printed as a Go struct. That form is long, since it includes every absent
/// field.
const SHOWN_BYTES_MAX: usize = 32 * 1024;

/// Returns the shape `name` with its references to other shapes expanded. Empty if there is no such shape.
pub(in crate::rules::validate) fn expand(name: &str) -> String {
    let mut lines = SHAPES.lines().skip_while(|line| line.split(' ').next() != Some(name));
    let first = lines.next().into_iter().flat_map(|line| line.split(' ').skip(1));
    let words = first.chain(lines.take_while(|line| line.starts_with('\t')).flat_map(str::split_whitespace));

    let expand_word = |word: &str| match word.strip_prefix('$') {
        Some(other) => format!("{{ {} }} ", expand(other)),
        None => format!("{word} "),
    };
    words.map(expand_word).collect()
}

/// Copies the settings of host namespaces into the security context, where Kubernetes' internal struct has them.
fn arrange_spec(spec: &Value) -> Value {
    let mut arranged = spec.clone();
    for field in ["hostNetwork", "hostPID", "hostIPC", "shareProcessNamespace", "hostUsers"] {
        field::set_or_remove(&mut arranged, &["securityContext", field], spec.get(field).cloned());
    }
    arranged
}

/// Returns the diff between two Pod specs, with a line break before it. Empty if a spec is too large to be shown.
pub(super) fn diff_specs(old: &Value, new: &Value) -> String {
    if [old, new].iter().any(|spec| spec.to_string().len() > SHOWN_BYTES_MAX) {
        return String::new();
    }
    go_struct::diff(&arrange_spec(old), &arrange_spec(new), &expand("spec"))
}

/// Rewrites the latest errors about the checked value, or about one of its fields, so that they print the value as a Go
/// struct. The name of the value's field selects the shape.
pub(super) fn show_struct(subject: &Subject<'_>, findings: &mut Findings) {
    let Some(last) = findings.errors.last() else { return };

    let at = subject.path().to_string();
    let is_profile = at.ends_with("seccompProfile");
    let field = if is_profile { format!("{at}.localhostProfile") } else { at.clone() };
    if last.field != field {
        return;
    }

    let mut value = subject.value.clone();
    let name = match at.rsplit('.').next().and_then(|last| last.split('[').next()).unwrap_or_default() {
        _ if is_profile => "profile",
        "updateStrategy" if subject.object["spec"].get("podManagementPolicy").is_some() => "statefulStrategy",
        "template" => {
            value = subject.value["metadata"].clone();
            field::set(&mut value, &["spec"], arrange_spec(&subject.value["spec"]));
            "template"
        }
        name => name,
    };

    let plain = subject.value.to_string();
    if plain.len() > SHOWN_BYTES_MAX {
        return;
    }

    let shown = format!("value: {}", go_struct::show(&value, &expand(name)).unwrap_or_default());
    let part = subject.value[if is_profile { "localhostProfile" } else { "type" }].to_string();
    for error in findings.errors.iter_mut().rev().take_while(|error| error.field == field) {
        error.body = error.body.replacen(&format!("value: {plain}"), &shown, 1);
        error.body = error.body.replacen(&format!("value: {part}:"), &format!("{shown}:"), 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_named_shape_exists() {
        let lines = SHAPES.lines().filter(|line| !line.starts_with('#'));
        for name in lines.flat_map(str::split_whitespace).filter_map(|word| word.strip_prefix('$')) {
            assert_ne!(expand(name), "", "{name}");
        }
    }
}
