//! Expands the templates in the requests of the noisy-neighbour test. `{name}` is replaced by a variable. `<N*TEXT>`
//! repeats a text N times, with its first `#` replaced by the index, so `<3*a#,>` is `a0,a1,a2,`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use anyhow::{Context, Result};
use regex::{Captures, Regex};

pub(super) type Variables = BTreeMap<String, String>;

static VARIABLE: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\{([a-z_]+)\.*\}").expect("the pattern is valid"));
static REPETITION: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"<([0-9]+)\*([^>]*)>").expect("the pattern is valid"));

pub(super) fn expand(template: &str, variables: &Variables) -> Result<String> {
    let look_up = |found: &Captures<'_>| {
        variables.get(&found[1]).cloned().with_context(|| format!("the variable {} has no value", &found[0]))
    };
    let with_values = replace_all(&VARIABLE, template, look_up)?;
    replace_all(&REPETITION, &with_values, repeat_text)
}

fn repeat_text(found: &Captures<'_>) -> Result<String> {
    let count: usize = found[1].parse()?;
    Ok(match found[2].split_once('#') {
        Some((start, end)) => (0..count).map(|index| format!("{start}{index}{end}")).collect(),
        None => found[2].repeat(count),
    })
}

/// Works like [`Regex::replace_all`], with a replacement that can fail.
fn replace_all(pattern: &Regex, text: &str, replace: impl Fn(&Captures<'_>) -> Result<String>) -> Result<String> {
    let mut replaced = String::new();
    let mut copied = 0;
    for found in pattern.captures_iter(text) {
        let whole = found.get(0).context("a match has a range")?;
        replaced.push_str(&text[copied..whole.start()]);
        replaced.push_str(&replace(&found)?);
        copied = whole.end();
    }

    replaced.push_str(&text[copied..]);
    Ok(replaced)
}
