//! Comments as in JavaScript, which people write into JSON and YAML although neither has them.

/// What an error says about one.
pub(super) const PROBLEM: &str = "JSON and YAML have no comments with // or /*: remove it, or begin it with \"#\"";

/// Offset of the first comment in a text that is otherwise JSON. A YAML parser would often take it for part of a value.
pub(super) fn in_json(text: &str) -> Option<usize> {
    let mut rest = text.trim_start();
    if !rest.starts_with(['{', '[', '/']) {
        return None;
    }
    loop {
        rest = rest.trim_start_matches(|next: char| next.is_whitespace() || "{}[]:,".contains(next));
        if begins(rest) {
            return Some(text.len() - rest.len());
        }
        rest = match rest.strip_prefix('"') {
            Some(quoted) => after_quote(quoted)?,
            None if rest.starts_with('#') => rest.split_once('\n')?.1,
            None => after_literal(rest)?,
        };
    }
}

/// Line and column of a comment that has a line of its own and runs into `line`, where the parser has failed.
pub(super) fn before(text: &str, line: usize) -> Option<(usize, usize)> {
    let lines: Vec<&str> = text.lines().take(line).collect();
    let near = lines.iter().enumerate().rev().filter(|(_, line)| !line.trim().is_empty()).take(2);
    let (index, line) = near.filter(|(_, line)| begins(line.trim_start())).last()?;
    Some((index + 1, line.chars().take_while(|next| next.is_whitespace()).count() + 1))
}

/// `/*` without an end is a path, such as `[/*]` in a role.
fn begins(text: &str) -> bool {
    text.starts_with("//") || text.strip_prefix("/*").is_some_and(|rest| rest.contains("*/"))
}

/// What follows the quote that closes `text`.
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

/// What follows the number, boolean or null with which `text` begins.
fn after_literal(text: &str) -> Option<&str> {
    let rest = text.trim_start_matches(|next: char| next.is_ascii_alphanumeric() || "+-.".contains(next));
    let word = text.strip_suffix(rest)?;
    (matches!(word, "true" | "false" | "null") || word.parse::<f64>().is_ok()).then_some(rest)
}
