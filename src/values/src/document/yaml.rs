//! Parses YAML like Kubernetes' own tools, which follow YAML 1.1: `0644` is an octal number and `yes` a boolean.
//!
//! Every route that accepts manifests uses this parser. Errors name the line, the column and the cause.

mod cause;
mod comment;
mod lines;
mod repair;
mod scalar;

use std::collections::HashMap;

use quilt_shares::allowance;
use serde_json::{Map, Value};
use serde_saphyr::granit_parser::{self, Event, Marker, Parser, ScalarStyle, ScanError, Tag};

pub use lines::{YamlStep, yaml_line};

use super::parse::Parsed;
use super::{DecodeError, MAX_BODY_BYTES, MAX_DEPTH, MAX_FIELD_ERRORS, MAX_VALUES, Place, syntax, text};

/// Maximum number of values that aliases (`*name`) may repeat. Nested aliases multiply: without a limit, a few hundred
/// bytes expand to gigabytes.
const ALIASED_VALUES_MAX: usize = 1_000;

/// Maximum number of places at which a text is rewritten to accept what Kubernetes' parser accepts. The text is parsed
/// again after each repair.
const REPAIRS_MAX: usize = 100;

const KEY_BYTES_SHOWN: usize = 256;

/// Parses a body with one document.
///
/// # Errors
/// Invalid YAML, no document or several, and more values or levels than a JSON body may have.
pub fn yaml(body: &[u8]) -> Result<Parsed, DecodeError> {
    // Programs usually send JSON, which has a faster parser. Floats and repeated keys follow other rules in YAML, so
    // bodies that have them go to the YAML parser.
    if body.starts_with(b"{\"")
        && body.len() <= MAX_BODY_BYTES
        && let Ok(value) = super::parse_unique(body)
        && !has_float(&value)
    {
        return Ok(value.into());
    }

    let mut documents = yaml_documents(body)?.into_iter();
    match (documents.next(), documents.next()) {
        (Some(document), None) => Ok(document.parsed),
        (None, _) => Err(DecodeError::NoDocument),
        (Some(_), Some(second)) => Err(DecodeError::Yaml {
            line: second.line,
            column: 1,
            problem: "a second document begins here, but a request may have only one object".into(),
        }),
    }
}

fn has_float(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(has_float),
        Value::Object(map) => map.values().any(has_float),
        _ => value.is_number() && !value.is_i64(),
    }
}

/// One document of a manifest.
#[derive(Clone, Debug, PartialEq)]
pub struct YamlDocument {
    /// The line on which the document begins, counted from 1.
    pub line: usize,
    pub parsed: Parsed,
}

/// Parses all documents of a manifest. Skips those that are empty or have only comments.
///
/// # Errors
/// Invalid YAML, and more values or levels than a JSON body may have.
pub fn yaml_documents(body: &[u8]) -> Result<Vec<YamlDocument>, DecodeError> {
    documents_up_to(body, MAX_BODY_BYTES)
}

/// Parses like [`yaml_documents`], but with a size limit of `bytes_max`.
pub(crate) fn documents_up_to(body: &[u8], bytes_max: usize) -> Result<Vec<YamlDocument>, DecodeError> {
    if body.len() > bytes_max {
        return Err(DecodeError::TooLarge { bytes: body.len() });
    }

    let bytes = text::utf8(body)?;
    let text = std::str::from_utf8(&bytes).map_err(|error| not_utf8(&bytes, error))?;
    let text = &*text::replace_bare_returns(text);
    if let Some(offset) = comment::in_json(text) {
        return Err(error_at(text, offset, comment::PROBLEM));
    }

    let first = match read_documents(text)? {
        Ok(documents) => return Ok(documents),
        Err(error) => error,
    };

    let mut repaired = repair::repair(text, &first);
    // The attempts are limited so that together they read about `bytes_max` bytes.
    for _ in 0..REPAIRS_MAX.min(bytes_max / text.len().max(1)) {
        let Some(next) = repaired else { break };
        match read_documents(&next)? {
            Ok(documents) => return Ok(documents),
            Err(error) => repaired = repair::repair(&next, &error),
        }
    }

    Err(cause::error(text, &first))
}

/// Parses `text` once. The inner error is a syntax error, which a repair may remove; the outer error is final.
fn read_documents(text: &str) -> Result<Result<Vec<YamlDocument>, ScanError>, DecodeError> {
    let options = granit_parser::options! { emit_comments: false };
    let mut documents = Vec::new();
    let mut builder = DocumentBuilder::default();
    let mut values = 0;

    for next in Parser::new_from_str_with_options(text, options) {
        let (event, span) = match next {
            Ok(next) => next,
            Err(error) => return Ok(Err(error)),
        };
        match event {
            Event::DocumentStart { .. } => {
                builder = DocumentBuilder { values, aliased_bytes: builder.aliased_bytes, ..DocumentBuilder::default() }
            }
            Event::DocumentEnd { .. } => {
                if let Some((_, first)) = builder.events.first().filter(|(event, _)| !is_empty(event)) {
                    let line = first.line();
                    let value = builder.build_value(&mut 0, &Place::ROOT, 0)?;
                    documents
                        .push(YamlDocument { line, parsed: Parsed { value, ..std::mem::take(&mut builder.found) } });
                }
                values = builder.values;
            }
            Event::Scalar {
                value,
                style: style @ (ScalarStyle::Literal { .. } | ScalarStyle::Folded { .. }),
                anchor_id,
                tag,
                ..
            } => {
                // If the text ends in this block scalar without a line break, the parser adds one. Remove it again.
                let cut = span.end.byte_offset() == Some(text.len()) && !text.ends_with('\n');
                let value = if cut { value.trim_end_matches('\n').to_owned().into() } else { value };
                builder.push(Event::new_scalar(value, style, anchor_id, tag), span.start)?;
            }
            event => builder.push(event, span.start)?,
        }
    }

    Ok(Ok(documents))
}

fn not_utf8(bytes: &[u8], error: std::str::Utf8Error) -> DecodeError {
    let valid = String::from_utf8_lossy(bytes.get(..error.valid_up_to()).unwrap_or_default());
    error_at(&valid, valid.len(), "invalid UTF-8: save the file as UTF-8")
}

fn error_at(text: &str, offset: usize, problem: &str) -> DecodeError {
    let (line, column) = syntax::line_and_column(text, offset);
    DecodeError::Yaml { line, column, problem: problem.into() }
}

/// Whether the event is an absent value, which the parser reports as empty text or `~`.
fn is_empty(event: &Event<'_>) -> bool {
    matches!(event, Event::Scalar { value, style, tag: None, .. } if style.is_plain() && matches!(&**value, "" | "~"))
}

/// The events of one document. An alias reads the events of its target again, so nothing is copied in advance.
#[derive(Default)]
struct DocumentBuilder<'a> {
    events: Vec<(Event<'a>, Marker)>,
    /// The index in `events` at which the value of each anchor (`&name`) begins, by the number that the parser gives
    /// the anchor.
    anchors: HashMap<usize, usize>,
    /// The indexes in `events` at which the lists and objects that are being read begin.
    open: Vec<usize>,
    /// The number of aliases that are being read.
    aliases: usize,
    /// The number of values that aliases have repeated in this document.
    aliased_values: usize,
    /// The bytes of text that aliases have repeated in this document and all earlier ones.
    aliased_bytes: usize,
    /// The number of values built in this document and all earlier ones.
    values: usize,
    /// The duplicate keys found so far. Its `value` is unused.
    found: Parsed,
}

impl<'a> DocumentBuilder<'a> {
    fn push(&mut self, event: Event<'a>, at: Marker) -> Result<(), DecodeError> {
        let anchor = match &event {
            Event::Scalar { anchor_id, .. }
            | Event::SequenceStart { anchor_id, .. }
            | Event::MappingStart { anchor_id, .. } => *anchor_id,
            Event::Alias { .. } | Event::SequenceEnd { .. } | Event::MappingEnd { .. } => 0,
            _ => return Ok(()),
        };

        allowance::charge_step()?;
        // Allow three events per value, because keys and the ends of lists and objects are events too.
        if self.events.len() >= 3 * MAX_VALUES {
            return Err(DecodeError::TooMany);
        }

        if anchor > 0 {
            self.anchors.insert(anchor, self.events.len());
        }
        self.events.push((event, at));
        Ok(())
    }

    /// Builds the value that begins at event `at`, and moves `at` past it.
    fn build_value(&mut self, at: &mut usize, place: &Place<'_>, depth: usize) -> Result<Value, DecodeError> {
        let begin = *at;
        let Some((event, marker)) = self.events.get(begin).cloned() else {
            return Err(DecodeError::NoDocument); // the parser always completes a node
        };
        *at += 1;
        self.count(&event, marker)?;

        match event {
            Event::Scalar { value: text, style, tag, .. } => {
                scalar::value(&text, style, tag.as_deref()).map_err(|problem| error(marker, problem))
            }
            Event::Alias { anchor_id: anchor, .. } => {
                let mut target = self.target(anchor, marker)?;
                self.aliases += 1;
                let value = self.build_value(&mut target, place, depth);
                self.aliases -= 1;
                value
            }
            Event::SequenceStart { .. } => {
                self.enter(begin, depth)?;
                let mut items = Vec::new();
                while !self.take_end(at) {
                    items.push(self.build_value(at, &place.index(items.len()), depth + 1)?);
                }
                Ok(Value::Array(items))
            }
            _ => {
                self.enter(begin, depth)?;
                self.object(at, place, depth + 1).map(Value::Object)
            }
        }
    }

    fn object(&mut self, at: &mut usize, place: &Place<'_>, depth: usize) -> Result<Map<String, Value>, DecodeError> {
        let mut map = Map::new();
        let mut merged = Vec::new();

        while !self.take_end(at) {
            let (key, is_merge_key, marker) = self.key(at)?;
            let place = place.key(&key);
            let value = self.build_value(at, &place, depth)?;
            if is_merge_key {
                merged.push((value, marker));
                continue;
            }

            if map.contains_key(&key) && self.found.duplicates.len() < MAX_FIELD_ERRORS {
                let path = place.reported();
                if !self.found.duplicates.contains(&path) {
                    self.found.duplicates.push(path);
                    let line = marker.line();
                    let key = crate::shorten::shortened(&key, KEY_BYTES_SHOWN);
                    self.found.lines.push(format!("line {line}: key {key:?} already set in map"));
                }
            }
            map.insert(key, value);
        }

        // The object's own keys take precedence over merged ones, and earlier merged objects over later ones.
        for (value, marker) in merged {
            for source in if let Value::Array(items) = value { items } else { vec![value] } {
                let Value::Object(source) = source else {
                    return Err(error(marker, "<< can merge only objects and lists of objects"));
                };
                for (key, value) in source {
                    map.entry(key).or_insert(value);
                }
            }
        }

        Ok(map)
    }

    /// Reads the key at `at`. Returns its text, whether it is the merge key `<<`, and its position.
    fn key(&mut self, at: &mut usize) -> Result<(String, bool, Marker), DecodeError> {
        let Some((event, marker)) = self.events.get(*at).cloned() else { return Err(DecodeError::NoDocument) };
        *at += 1;

        let is_repeated = self.aliases > 0 || matches!(event, Event::Alias { .. });
        let target = match event {
            Event::Alias { anchor_id: anchor, .. } => {
                self.events.get(self.target(anchor, marker)?).map(|(event, _)| event.clone())
            }
            event => Some(event),
        };

        match target {
            Some(Event::Scalar { value: text, style, tag, .. }) => {
                self.count_aliased(0, if is_repeated { text.len() } else { 0 }, marker)?;
                let is_merge_key = text == "<<" && style.is_plain() && !tag.as_deref().is_some_and(is_text);
                Ok((text.into_owned(), is_merge_key, marker))
            }
            _ => Err(error(marker, "a key must be text, not a list or an object")),
        }
    }

    /// Returns the position of the first event of an anchor.
    fn target(&self, anchor: usize, alias: Marker) -> Result<usize, DecodeError> {
        let target = self.anchors.get(&anchor).ok_or_else(|| error(alias, "the alias has no anchor before it"))?;
        if self.open.contains(target) {
            return Err(error(alias, "the alias refers to an object or list that contains it"));
        }
        Ok(*target)
    }

    fn enter(&mut self, begin: usize, depth: usize) -> Result<(), DecodeError> {
        if depth >= MAX_DEPTH {
            return Err(DecodeError::TooDeep);
        }
        self.open.push(begin);
        Ok(())
    }

    /// Whether the innermost list or object ends at `at`. If it does, moves past its end.
    fn take_end(&mut self, at: &mut usize) -> bool {
        let has_ended =
            matches!(self.events.get(*at), None | Some((Event::SequenceEnd { .. } | Event::MappingEnd { .. }, _)));
        if has_ended {
            *at += 1;
            self.open.pop();
        }
        has_ended
    }

    fn count(&mut self, event: &Event<'_>, marker: Marker) -> Result<(), DecodeError> {
        allowance::charge_step()?;
        self.values += 1;
        if self.values > MAX_VALUES {
            return Err(DecodeError::TooMany);
        }

        let bytes = if let Event::Scalar { value: text, .. } = event { text.len() } else { 0 };
        if self.aliases > 0 { self.count_aliased(1, bytes, marker) } else { Ok(()) }
    }

    fn count_aliased(&mut self, values: usize, bytes: usize, marker: Marker) -> Result<(), DecodeError> {
        self.aliased_values += values;
        self.aliased_bytes += bytes;
        if self.aliased_values > ALIASED_VALUES_MAX || self.aliased_bytes > MAX_BODY_BYTES {
            let problem = format!("aliases (*name) repeat more than {ALIASED_VALUES_MAX} values: write them out");
            return Err(error(marker, problem));
        }
        Ok(())
    }
}

fn is_text(tag: &Tag) -> bool {
    tag.is_yaml_core_schema_tag("str")
}

fn error(at: Marker, problem: impl Into<String>) -> DecodeError {
    DecodeError::Yaml { line: at.line(), column: at.col() + 1, problem: problem.into() }
}

#[cfg(test)]
mod tests;
