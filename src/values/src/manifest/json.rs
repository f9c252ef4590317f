//! JSON in a manifest: documents one after the other, as tools write them, also among YAML documents.

use serde_json::Value;

use super::{BYTES_MAX, ManifestError};
use crate::document::{MAX_VALUES, YamlDocument, documents_up_to, parse};

/// A part of a text, preceded by its byte offset in that text.
type Piece<'a> = (usize, &'a str);

/// Parses a text with JSON documents. Returns `None` if it has none, so that the whole text can be parsed as YAML.
pub(super) fn documents(text: &str) -> Result<Option<Vec<YamlDocument>>, ManifestError> {
    let Some(pieces) = pieces(text) else { return Ok(None) };

    let mut documents = Vec::new();
    let mut values = 0;
    let mut bytes = 0;
    // `lines` counts the lines before offset `counted`. A text may have hundreds of thousands of pieces, so each line
    // is only counted once.
    let mut lines = 0;
    let mut counted = 0;
    for (at, piece) in &pieces {
        lines += text.get(counted..*at).unwrap_or_default().matches('\n').count();
        counted = *at;

        let found = match parse(piece.as_bytes()) {
            Ok(parsed) => vec![YamlDocument { line: 1, parsed }],
            // Fall back to YAML, which is less strict about quotes and commas, and whose errors say more.
            Err(_) => documents_up_to(piece.as_bytes(), BYTES_MAX).map_err(|error| {
                let before = text.get(..*at).unwrap_or_default();
                let column = before.chars().rev().take_while(|character| *character != '\n').count();
                shift_position(error.into(), lines, column)
            })?,
        };

        values += found.iter().map(|document| count(&document.parsed.value)).sum::<usize>();
        if values > MAX_VALUES {
            return Err(ManifestError::TooManyValues);
        }

        // YAML aliases can expand each piece, so the parsed sizes of all pieces are added up.
        bytes += found.iter().map(|document| crate::field::size(&document.parsed.value)).sum::<usize>();
        if bytes > 2 * BYTES_MAX {
            return Err(ManifestError::TooLarge { bytes });
        }

        documents.extend(found.into_iter().map(|found| YamlDocument { line: found.line + lines, ..found }));
    }

    Ok(Some(documents))
}

/// Converts the position of an error from its piece to the whole text. The piece begins after `lines` lines, and after
/// `characters` characters of its first line.
fn shift_position(mut error: ManifestError, lines: usize, characters: usize) -> ManifestError {
    if let ManifestError::Syntax { line, column, .. } = &mut error {
        *column += if *line == 1 { characters } else { 0 };
        *line += lines;
    }
    error
}

/// Counts the values in a document. Parsing has limited its depth, and so the recursion.
fn count(value: &Value) -> usize {
    1 + match value {
        Value::Array(items) => items.iter().map(count).sum(),
        Value::Object(map) => map.values().map(count).sum(),
        _ => 0,
    }
}

/// Splits a text into its JSON documents and the YAML between them. `None` without JSON.
fn pieces(text: &str) -> Option<Vec<Piece<'_>>> {
    let mut pieces = Vec::new();
    let mut has_json = false;
    let mut begin = 0;
    let mut at = 0;

    for line in text.split_inclusive('\n').chain(["---"]) {
        // Directives and explicit ends belong to YAML documents, which are parsed together.
        if line.starts_with('%') || line.starts_with("...") {
            return None;
        }

        if line.trim_end() == "---" {
            let part = text.get(begin..at).unwrap_or_default();
            match split(part) {
                Some(found) => {
                    has_json = true;
                    pieces.extend(found.into_iter().map(|(place, piece)| (begin + place, piece)));
                }
                None => pieces.push((begin, part)),
            }
            begin = at + line.len();
        }
        at += line.len();
    }

    has_json.then_some(pieces)
}

/// Splits a text into objects and arrays. `None` if it has anything else.
fn split(text: &str) -> Option<Vec<Piece<'_>>> {
    let mut pieces = Vec::new();
    let mut at = 0;
    loop {
        let rest = text.get(at..)?;
        let begin = at + rest.len() - rest.trim_start().len();
        let rest = rest.trim_start();
        if rest.is_empty() {
            return Some(pieces).filter(|pieces| !pieces.is_empty());
        }

        at = begin + length(rest)?;
        pieces.push((begin, text.get(begin..at)?));
    }
}

/// Returns the length of the object or array with which `text` begins. An unclosed one extends to the end of the text.
fn length(text: &str) -> Option<usize> {
    if !text.starts_with(['{', '[']) {
        return None;
    }

    let mut depth = 0_usize;
    let mut quoted = false;
    let mut escaped = false;
    for (at, byte) in text.bytes().enumerate() {
        match byte {
            _ if escaped => escaped = false,
            b'\\' if quoted => escaped = true,
            b'"' => quoted = !quoted,
            _ if quoted => {}
            b'{' | b'[' => depth += 1,
            b'}' | b']' => {
                depth -= 1;
                if depth == 0 {
                    return Some(at + 1);
                }
            }
            _ => {}
        }
    }

    Some(text.len())
}
