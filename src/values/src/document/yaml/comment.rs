//! Finds JavaScript comments (`//` and `/*`), which people write into JSON and YAML although neither format has them.

/// The error message for such a comment.
pub(super) const PROBLEM: &str = "JSON and YAML have no comments with // or /*: remove it, or begin it with \"#\"";

/// Returns the offset of the first comment in a text that is otherwise JSON. A YAML parser would often take the comment
/// for part of a value.
pub(super) fn in_json(text: &str) -> Option<usize> {
    let mut rest = text.trim_start();
    if !rest.starts_with(['{', '[', '/']) {
        return None;
    }

    loop {
        rest = rest.trim_start_matches(|next: char| next.is_whitespace() || "{}[]:,".contains(next));
        if starts_with_comment(rest) {
            return Some(text.len() - rest.len());
        }

        rest = match rest.strip_prefix('"') {
            Some(quoted) => after_quote(quoted)?,
            None if rest.starts_with('#') => rest.split_once('\n')?.1,
            None => after_literal(rest)?,
        };
    }
}

/// Returns the line and column of a whole-line comment on `line`, where the parser has failed, or on the non-blank line
/// before it.
pub(super) fn before(text: &str, line: usize) -> Option<(usize, usize)> {
    let lines: Vec<&str> = text.lines().take(line).collect();
    let near = lines.iter().enumerate().rev().filter(|(_, line)| !line.trim().is_empty()).take(2);
    let (index, line) = near.filter(|(_, line)| starts_with_comment(line.trim_start())).last()?;
    Some((index + 1, line.chars().take_while(|next| next.is_whitespace()).count() + 1))
}

/// Whether `text` begins with a comment. An unclosed `/*` is not a comment but a URL path, as in `nonResourceURLs:
/// [/*]` of an RBAC role.
fn starts_with_comment(text: &str) -> bool {
    text.starts_with("//") || text.strip_prefix("/*").is_some_and(|rest| rest.contains("*/"))
}

/// Returns the text after the quote that closes the string in which `text` begins.
fn after_quote(mut text: &str) -> Option<&str> {
    loop {
        let mut rest = text.get(text.find(['"', '\\'])?..)?.chars();
        if rest.next() == Some('"') {
            return Some(rest.as_str());
        }
        rest.next();
        text = rest.as_str();
    }
}

/// Returns the text after the number, boolean or null with which `text` begins.
fn after_literal(text: &str) -> Option<&str> {
    let rest = text.trim_start_matches(|next: char| next.is_ascii_alphanumeric() || "+-.".contains(next));
    let word = text.strip_suffix(rest)?;
    (matches!(word, "true" | "false" | "null") || word.parse::<f64>().is_ok()).then_some(rest)
}
