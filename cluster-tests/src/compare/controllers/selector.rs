//! [`Selector`]: how the steps of a scenario choose objects. A selector means the same on quiltd and on Kubernetes,
//! whatever names their controllers generate. Its syntax is:
//!
//! ```text
//! Kind[/subresource] [NAME] [PATH=VALUE | PATH!=VALUE | ready | unready | terminating | live | first | last]...
//! ```
//!
//! Names, paths and values are matched in their normal form, in which placeholders replace what is random, and `*`
//! stands for any text. The second ReplicaSet, ControllerRevision or Job of `web` is `web-r2`, and a random suffix is
//! `?`. An absent field is empty. `first` and `last` take one object by name and then by age, and a terminating one
//! only if there is no other.

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use super::facts::Fields;
use crate::compare::matches;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct Selector {
    pub text: String,
    pub kind: String,
    pub subresource: Option<String>,
    pub pick: Pick,
    name: Option<String>,
    tests: Vec<FieldTest>,
}

/// Which of the matching objects a selector takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Pick {
    #[default]
    All,
    First,
    Last,
}

#[derive(Clone, Debug)]
struct FieldTest {
    path: String,
    pattern: String,
    is_negated: bool,
}

impl TryFrom<String> for Selector {
    type Error = anyhow::Error;

    fn try_from(text: String) -> Result<Self> {
        Self::parse(&text)
    }
}

impl Selector {
    pub(super) fn parse(text: &str) -> Result<Self> {
        let mut words = text.split_whitespace();
        let mut target = words.next().context("a selection begins with a kind")?.split('/').map(str::to_owned);
        let kind = target.next().unwrap_or_default();
        let mut selector = Self { text: text.to_owned(), kind, subresource: target.next(), ..Self::default() };

        for word in words.map(expand_word) {
            if let Some((path, pattern)) = word.split_once('=') {
                selector.tests.push(FieldTest {
                    path: path.trim_end_matches('!').to_owned(),
                    pattern: pattern.to_owned(),
                    is_negated: path.ends_with('!'),
                });
            } else if word == "first" {
                selector.pick = Pick::First;
            } else if word == "last" {
                selector.pick = Pick::Last;
            } else {
                ensure!(selector.name.is_none(), "`{text}` has two names");
                selector.name = Some(word.to_owned());
            }
        }

        Ok(selector)
    }

    /// Returns whether an object of the selector's kind passes its tests. `name` is the object's name with placeholders
    /// for its generated parts.
    pub(super) fn accepts(&self, name: &str, fields: &Fields) -> bool {
        let read = |path: &str| fields.get(path).map_or("", String::as_str);
        let is_named = |pattern: &String| matches(pattern, name) || matches(pattern, read("metadata.name"));

        self.name.as_ref().is_none_or(is_named)
            && self.tests.iter().all(|test| matches(&test.pattern, read(&test.path)) != test.is_negated)
    }
}

/// Returns the test that a shorthand stands for. Any other word stays as it is.
fn expand_word(word: &str) -> &str {
    match word {
        "ready" => "status.conditions.Ready.status=True",
        "unready" => "status.conditions.Ready.status!=True",
        "terminating" => "metadata.deletionTimestamp!=",
        "live" => "metadata.deletionTimestamp=",
        other => other,
    }
}
