//! Parses the text of rule tables, whose format `docs/extend/a-rule.md` describes. Tabs nest the lines, and `;`
//! separates the rules on a line.

use std::collections::HashMap;
use std::iter::Peekable;
use std::str::FromStr;
use std::vec;

use quilt_values::field_error::FieldErrorReason;
use quilt_values::names;

use super::{Condition, Format, Item, Module, Presence, Rule, Rules, Section, Step, Tables, Test};

const FORMATS: [(&str, Format); 9] = [
    ("dns-label", names::dns1123_label),
    ("dns-subdomain", names::dns1123_subdomain),
    ("dns1035-label", names::dns1035_label),
    ("path-segment", names::path_segment),
    ("qualified-name", names::qualified_name),
    ("label-value", names::label_value),
    ("config-map-key", names::config_map_key),
    ("env-var-name", names::env_var_name),
    ("port-name", names::port_name),
];

const SINCE: &str = "since=";

/// The number of leading tabs of a line, and its text without them.
type Line = (usize, &'static str);

struct Parser<'a> {
    modules: &'a [&'a Module],
    set_names: HashMap<&'static str, usize>,
    lines: Peekable<vec::IntoIter<Line>>,
    /// The feature level (version of the control plane's behaviour) from which the rules in the current table apply,
    /// unless they have a `since=` of their own.
    since: Option<Rules>,
}

/// Parses the tables of all `modules`. An error quotes the faulty line.
pub(super) fn parse(modules: &[&Module]) -> Result<Tables, String> {
    let lines: Vec<Line> = (modules.iter().flat_map(|module| module.tables).flat_map(|table| table.lines()))
        .map(|line| (line.len() - line.trim_start_matches('\t').len(), line.trim()))
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
        .collect();

    // A block `set NAME` defines rules that other lines include with `use NAME`. A `use` may come before its set, so
    // the names are collected first.
    let mut set_names = HashMap::new();
    for (index, (_, line)) in lines.iter().filter(|(depth, line)| *depth == 0 && !line.starts_with(SINCE)).enumerate() {
        if line.strip_prefix("set ").is_some_and(|name| set_names.insert(name, index).is_some()) {
            return Err(format!("{line}: defined twice"));
        }
    }

    let mut parser = Parser { modules, set_names, lines: lines.into_iter().peekable(), since: None };
    let mut tables = Tables::default();
    while let Some((depth, line)) = parser.lines.next() {
        if let (0, Some(level)) = (depth, line.strip_prefix(SINCE)) {
            parser.since = Some(parse_level(level)?);
            continue;
        }

        let (section, api_version, kind) = match (depth, words(line).as_slice()) {
            (0, ["set", _]) => (None, "", ""),
            (0, ["kind", api_version, kind]) => (Some(Section::Kind), *api_version, *kind),
            (0, ["status", api_version, kind]) => (Some(Section::Status), *api_version, *kind),
            (0, ["defaults", api_version, kind]) => (Some(Section::Defaults), *api_version, *kind),
            _ => return Err(format!("{line}: expected kind, status, defaults or set, or fewer tabs")),
        };

        if let Some(section) = section {
            let versions = tables.kinds.entry((section, kind)).or_default();
            if versions.iter().any(|(known, _)| *known == api_version) {
                return Err(format!("{line}: defined twice"));
            }
            versions.push((api_version, tables.sets.len()));
        }

        tables.sets.push(parser.parse_block(1)?);
    }

    Ok(tables)
}

impl Parser<'_> {
    fn parse_block(&mut self, depth: usize) -> Result<Vec<Item>, String> {
        let mut items = Vec::new();
        while let Some((_, line)) = self.lines.next_if(|(own, _)| *own == depth) {
            let nested = self.parse_block(depth + 1)?;
            let has_else = self.lines.next_if_eq(&(depth, "else")).is_some();
            let otherwise = if has_else { self.parse_block(depth + 1)? } else { Vec::new() };
            items.push(self.parse_line(line, nested, otherwise).map_err(|problem| format!("{line}: {problem}"))?);
        }
        Ok(items)
    }

    fn parse_line(&self, line: &'static str, nested: Vec<Item>, otherwise: Vec<Item>) -> Result<Item, String> {
        let words = words(line);
        let Some((first, rest)) = words.split_first() else { return Err("empty".into()) };

        if *first == "if" {
            return Ok(Item::If {
                conditions: rest.iter().copied().map(parse_condition).collect::<Result<_, _>>()?,
                then: nested,
                otherwise,
            });
        }

        if !otherwise.is_empty() {
            return Err("else without if".into());
        }

        let (path, presence) = parse_path(first);
        let own = rest.split(|word| *word == ";").filter(|words| !words.is_empty()).map(|words| self.parse_rule(words));
        let own: Vec<Item> = own.collect::<Result<_, _>>()?;
        let checks_absent = matches!(presence, Presence::Always) || own.iter().any(Item::checks_absent);
        Ok(Item::Field { path, presence, own, nested, checks_absent })
    }

    fn parse_rule(&self, words: &[&'static str]) -> Result<Item, String> {
        if let ["default", json] = words {
            return serde_json::from_str(json).map(Item::Default).map_err(|error| error.to_string());
        }

        let mut message = None;
        let mut at = None;
        let mut reason = None;
        let mut since = None;
        let mut plain = Vec::new();
        for &word in words {
            match word.split_once('=') {
                _ if word.starts_with('"') => message = word.strip_prefix('"').and_then(|word| word.strip_suffix('"')),
                Some(("at", path)) => at = Some(path),
                Some(("as", "invalid")) => reason = Some(FieldErrorReason::Invalid),
                Some(("as", "forbidden")) => reason = Some(FieldErrorReason::Forbidden),
                Some(("as", "required")) => reason = Some(FieldErrorReason::Required),
                Some(("since", level)) => since = Some(parse_level(level)?),
                _ => plain.push(word),
            }
        }

        if let (Some(_), Some(word @ (&"use" | &"set" | &"default" | &"warn" | &"unchecked"))) = (since, plain.first())
        {
            return Err(format!("{word} takes no since=: put the line below `if @since=LEVEL`"));
        }
        let since = since.or(self.since).ok_or("the table must begin with since=LEVEL")?;

        let modules = || self.modules.iter();
        let test = match *plain.as_slice() {
            ["use", name] => {
                return self.set_names.get(name).copied().map(Item::Use).ok_or_else(|| "no such set".into());
            }
            ["check", name] => {
                return Ok(Item::Check { check: find(modules().flat_map(|module| module.checks), name)?, since });
            }
            ["set", name] => return find(modules().flat_map(|module| module.setters), name).map(Item::Set),
            ["warn"] => return message.map(Item::Warn).ok_or_else(|| "a warning needs a message".into()),
            ["unchecked"] => return Ok(Item::Unchecked),
            ["required"] => Test::Required,
            ["not-zero"] => Test::NotZero,
            ["forbidden"] => Test::Forbidden,
            ["invalid"] => Test::Invalid,
            ["one-of", "|"] => Test::OneOf(vec![""]),
            ["one-of", values] => Test::OneOf(values.split('|').collect()),
            ["min", min] => Test::Range { min: Some(parse_number(min)?), max: None },
            ["max", max] => Test::Range { min: None, max: Some(parse_number(max)?) },
            ["range", min, max] => Test::Range { min: Some(parse_number(min)?), max: Some(parse_number(max)?) },
            ["max-length", max] => Test::MaxLength(parse_number(max)?),
            ["max-items", max] => Test::MaxItems(parse_number(max)?),
            ["unique"] => Test::Unique(None),
            ["unique", key] => Test::Unique(Some(key)),
            ["is", name] => {
                Test::Format(find(FORMATS.iter().chain(modules().flat_map(|module| module.formats)), name)?)
            }
            ["immutable"] => Test::Immutable,
            ["immutable-once-set"] => Test::ImmutableOnceSet,
            _ => return Err(format!("unknown rule {plain:?}")),
        };

        Ok(Item::Rule(Rule { test, message, at, reason, since }))
    }
}

fn find<'a, T: Copy + 'a>(all: impl Iterator<Item = &'a (&'static str, T)>, name: &str) -> Result<T, String> {
    let mut found = all.filter(|(own, _)| *own == name);
    match (found.next(), found.next()) {
        (Some((_, function)), None) => Ok(*function),
        _ => Err(format!("{name} must be defined exactly once")),
    }
}

fn parse_number<T: FromStr>(word: &str) -> Result<T, String> {
    word.parse().map_err(|_| format!("{word} is not a number"))
}

fn parse_level(word: &str) -> Result<Rules, String> {
    parse_number(word).map(Rules::at)
}

/// Splits a line at spaces, and makes `;` a word. A quoted message extends to the first quote that ends the line or
/// stands before `;`, so it may contain other quotes.
fn words(mut line: &'static str) -> Vec<&'static str> {
    let mut words = Vec::new();
    while !line.is_empty() {
        let end = match line.as_bytes().first() {
            Some(b';') => Some(1),
            Some(b'"') => line.find("\"; ").map(|at| at + 1),
            _ => line.find([' ', ';']),
        };
        let (word, rest) = line.split_at(end.unwrap_or(line.len()));
        words.push(word);
        line = rest.trim_start();
    }
    words
}

fn parse_path(word: &'static str) -> (Vec<Step>, Presence) {
    let mut steps = Vec::new();
    for part in word.trim_end_matches(['!', '?']).split('.').filter(|part| !part.is_empty()) {
        let suffixes = [("[]", Step::Items), ("{}", Step::Values), ("{key}", Step::Keys)];
        let found = suffixes.into_iter().find_map(|(suffix, step)| Some((part.strip_suffix(suffix)?, Some(step))));
        let (name, step) = found.unwrap_or((part, None));
        if !name.is_empty() {
            steps.push(Step::Child(name));
        }
        if let Some(step) = step {
            steps.push(step);
        }
    }

    let presence = match (word.chars().last(), steps.last()) {
        (Some('!'), _) => Presence::Always,
        (Some('?'), _) | (_, None | Some(Step::Items | Step::Values | Step::Keys)) => Presence::Present,
        _ => Presence::NotEmpty,
    };
    (steps, presence)
}

fn parse_condition(word: &'static str) -> Result<Condition, String> {
    if let Some(level) = word.strip_prefix("@since=") {
        return parse_level(level).map(Condition::Since);
    }

    Ok(match word {
        "@create" => Condition::Create,
        "@update" => Condition::Update,
        "@change" => Condition::Change,
        _ if word.contains('@') => return Err(format!("unknown condition {word}")),
        _ => {
            let (path, values) = word.split_once('=').map_or((word, None), |(path, values)| (path, Some(values)));
            let is_negated = path.starts_with('!') || path.ends_with('!');
            let path = path.trim_matches('!');
            Condition::Field {
                is_absolute: path.starts_with('/'),
                path: path.split(['/', '.']).filter(|name| !name.is_empty()).collect(),
                values: values.into_iter().flat_map(|values| values.split('|')).collect(),
                is_negated,
            }
        }
    })
}
