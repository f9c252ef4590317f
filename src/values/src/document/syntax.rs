//! Describes what is wrong with invalid JSON, for the people who wrote it: line, column and cause.

/// Quotation marks that word processors and chat programs put in place of `"`.
const TYPOGRAPHIC_QUOTES: [char; 10] = ['“', '”', '„', '‟', '«', '»', '‘', '’', '‚', '‛'];

/// Describes an error of the parser.
pub(super) fn cause(text: &[u8], error: &serde_json::Error) -> String {
    let text = match std::str::from_utf8(text) {
        Ok(text) => text,
        Err(error) => {
            let valid = String::from_utf8_lossy(text.get(..error.valid_up_to()).unwrap_or_default());
            return at(&valid, valid.len(), "invalid UTF-8: save the file as UTF-8");
        }
    };
    if error.is_eof() {
        return at(text, text.len(), "the text ends before all braces, brackets and quotes are closed");
    }

    let offset = last_read_offset(text, error);
    let found = text[offset..].chars().next();
    let before = text[..offset].trim_end().chars().next_back();
    let line = text[..offset].rsplit('\n').next().unwrap_or_default();
    let begins_value = matches!(before, Some('{' | ',' | ':' | '[') | None);

    let problem = match found {
        Some(quote) if TYPOGRAPHIC_QUOTES.contains(&quote) => format!("{quote} is not a quote of JSON: write \""),
        Some('\'') => "text needs double quotes".into(),
        Some('}' | ']') if before == Some(',') => "a comma after the last value: remove it".into(),
        Some('/' | '#') => "JSON has no comments: remove it".into(),
        Some(letter) if !letter.is_ascii() && (letter.is_whitespace() || is_invisible(letter)) => {
            format!("an invisible character (U+{:04X}): remove it", u32::from(letter))
        }
        // A string that was opened with `"` and closed with a typographic quote runs on to the next `"`, so the parser
        // fails later in the line.
        _ if line.contains(TYPOGRAPHIC_QUOTES) => {
            format!("{}; this line has quotation marks other than \"", message(error))
        }
        Some(letter) if (letter.is_alphabetic() && begins_value) || message(error) == "expected ident" => {
            "text needs double quotes; only true, false and null are written without".into()
        }
        _ => message(error),
    };

    at(text, offset, &problem)
}

/// Describes the duplicate key that the parser has just read.
pub(super) fn duplicate(text: &[u8], error: &serde_json::Error) -> String {
    let text = String::from_utf8_lossy(text);

    // The key ends with the last quote that the parser has read.
    let read = text.get(..=last_read_offset(&text, error)).unwrap_or(&text);
    let end = read.rfind('"').unwrap_or_default();
    let is_escaped = |quote: usize| {
        let slashes = text[..quote].bytes().rev().take_while(|byte| *byte == b'\\').count();
        slashes % 2 == 1
    };
    let begin = text[..end].rmatch_indices('"').map(|(quote, _)| quote).find(|quote| !is_escaped(*quote));
    let begin = begin.unwrap_or_default();

    let key: String = text[begin..].chars().skip(1).take(64).take_while(|letter| *letter != '"').collect();
    at(&text, begin, &format!("the key \"{key}\" occurs twice in this object"))
}

fn is_invisible(letter: char) -> bool {
    matches!(letter, '\u{200B}'..='\u{200F}' | '\u{202A}'..='\u{202E}' | '\u{2060}'..='\u{2064}' | '\u{FEFF}')
}

/// Returns the parser's own description of the error, without the position.
fn message(error: &serde_json::Error) -> String {
    let text = error.to_string();
    text.rfind(" at line ").map_or(text.as_str(), |end| &text[..end]).to_owned()
}

/// Returns the offset of the last character that the parser has read. The parser counts columns in bytes.
fn last_read_offset(text: &str, error: &serde_json::Error) -> usize {
    let lines_before = error.line().saturating_sub(1);
    let line = text.split_inclusive('\n').take(lines_before).map(str::len).sum::<usize>();
    text.floor_char_boundary((line + error.column().saturating_sub(1)).min(text.len()))
}

/// Prefixes `problem` with the line and column of `offset`.
fn at(text: &str, offset: usize, problem: &str) -> String {
    let (line, column) = line_and_column(text, offset);
    format!("line {line}, column {column}: {problem}")
}

/// Returns the line and column of `offset`. Both count from 1, and the column counts characters.
pub(super) fn line_and_column(text: &str, offset: usize) -> (usize, usize) {
    let before = &text[..offset];
    let line = before.matches('\n').count() + 1;
    let column = before.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
    (line, column)
}

#[cfg(test)]
mod tests {
    use crate::document::{parse, parse_unique};

    fn problem(text: &str) -> String {
        let text = parse_unique(text.as_bytes()).expect_err(text).to_string();
        text.strip_prefix("the body is not valid JSON: ").expect("a syntax error").to_owned()
    }

    /// The mistakes that people make are named, at their place.
    #[test]
    fn mistakes_are_named_with_line_and_column() {
        for (text, expected) in [
            ("{\n  \"a\": 1,\n}", "line 3, column 1: a comma after the last value: remove it"),
            ("[1, 2, ]", "line 1, column 8: a comma after the last value: remove it"),
            ("{\"a\": 1, // one\n \"b\": 2}", "line 1, column 10: JSON has no comments: remove it"),
            ("{\n  # one\n  \"a\": 1}", "line 2, column 3: JSON has no comments: remove it"),
            ("{“a”: 1}", "line 1, column 2: “ is not a quote of JSON: write \""),
            ("{\"ä\": “b”}", "line 1, column 7: “ is not a quote of JSON: write \""),
            ("{'a': 1}", "line 1, column 2: text needs double quotes"),
            ("{\"a\": 1,\n \"a\": 2}", "line 2, column 2: the key \"a\" occurs twice in this object"),
            ("{\"b\": {\"ä\": 1, \"ä\" : 2}}", "line 1, column 16: the key \"ä\" occurs twice in this object"),
            ("{\"a\":\u{a0}1}", "line 1, column 6: an invisible character (U+00A0): remove it"),
            ("{name: 1}", "line 1, column 2: text needs double quotes; only true, false and null are written without"),
            ("[nope]", "line 1, column 3: text needs double quotes; only true, false and null are written without"),
            ("{\"a\": 1", "line 1, column 8: the text ends before all braces, brackets and quotes are closed"),
            ("{\"a\" 1}", "line 1, column 6: expected `:`"),
            ("{\"a\": 1 \"b\": 2}", "line 1, column 9: expected `,` or `}`"),
        ] {
            assert_eq!(problem(text), expected, "{text}");
        }

        let half = problem("{\"name”: \"x\"}");
        assert!(half.ends_with("this line has quotation marks other than \""), "{half}");

        let latin = parse_unique(b"{\n\"a\": \"\xe4\"}").expect_err("not UTF-8").to_string();
        assert!(latin.ends_with("line 2, column 7: invalid UTF-8: save the file as UTF-8"), "{latin}");
    }

    /// A duplicate key is an error only if the caller asks for unique keys; otherwise its last value wins. Equal keys
    /// of different objects are not duplicates.
    #[test]
    fn duplicates_are_refused_only_on_request() {
        let parsed = parse(br#"{"a": 1, "a": 2}"#).expect("accepted");
        assert_eq!(parsed.value, serde_json::json!({"a": 2}));
        assert_eq!(parsed.duplicates, ["a"]);

        assert!(parse_unique(br#"{"a": {"b": 1}, "c": {"b": 1}, "b": [{"a": 1}, {"a": 1}]}"#).is_ok());
    }

    /// Each text is described without a panic, wherever it is cut.
    #[test]
    fn no_position_panics() {
        let text = "{\"ä\\\"\": [“x”, {\"\\u00e4\\\"\" : 1, \"ä\\\"\" : 2,\r\n}], \u{feff}\"b\": 'c' /* \u{1F600} */}";
        for from in 0..text.len() {
            for to in from..text.len() {
                let _ = parse_unique(&text.as_bytes()[from..to]).map_err(|error| error.to_string());
            }
        }
    }
}
