//! Finds the line of a value in YAML text, for messages about values that the parser accepts.

use serde_saphyr::granit_parser::{self, Event, Parser};

use super::is_empty;

/// One step from a value to a part of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum YamlStep {
    Key(String),
    Index(usize),
}

/// Returns the line, counted from 1, of the value at `path` in the first non-empty document. If the value is missing,
/// returns the line of the nearest enclosing value.
#[must_use]
pub fn yaml_line(text: &str, path: &[YamlStep]) -> Option<usize> {
    let options = granit_parser::options! { emit_comments: false };
    let mut events = Vec::new();
    for next in Parser::new_from_str_with_options(text, options) {
        let (event, span) = next.ok()?;
        match event {
            Event::DocumentEnd { .. } if events.first().is_none_or(|(first, _)| is_empty(first)) => events.clear(),
            Event::DocumentEnd { .. } => break,
            Event::Scalar { .. }
            | Event::Alias { .. }
            | Event::SequenceStart { .. }
            | Event::SequenceEnd { .. }
            | Event::MappingStart { .. }
            | Event::MappingEnd { .. } => events.push((event, span.start.line())),
            _ => {}
        }
    }

    let mut at = 0;
    let mut line = events.first()?.1;
    for step in path {
        let Some(child) = find_child(&events, at, step) else { break };
        (at, line) = child;
    }
    Some(line)
}

type Events<'a> = [(Event<'a>, usize)];

/// Returns the event index and the line of the child that `step` selects in the value at `at`.
fn find_child(events: &Events<'_>, at: usize, step: &YamlStep) -> Option<(usize, usize)> {
    match (&events.get(at)?.0, step) {
        (Event::MappingStart { .. }, YamlStep::Key(name)) => {
            let mut key = at + 1;
            loop {
                let (event, line) = events.get(key)?;
                let value = end(events, key);
                match event {
                    Event::MappingEnd { .. } => return None,
                    Event::Scalar { value: text, .. } if **text == **name => return Some((value, *line)),
                    _ => key = end(events, value),
                }
            }
        }
        (Event::SequenceStart { .. }, YamlStep::Index(index)) => {
            let mut item = at + 1;
            for _ in 0..*index {
                if matches!(events.get(item)?.0, Event::SequenceEnd { .. }) {
                    return None;
                }
                item = end(events, item);
            }

            let (event, line) = events.get(item)?;
            (!matches!(event, Event::SequenceEnd { .. })).then_some((item, *line))
        }
        _ => None,
    }
}

/// Returns the index of the first event after the value at `at`.
fn end(events: &Events<'_>, at: usize) -> usize {
    let mut depth = 0_usize;
    let mut next = at;
    while let Some((event, _)) = events.get(next) {
        next += 1;
        match event {
            Event::SequenceStart { .. } | Event::MappingStart { .. } => depth += 1,
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth == 0 {
            break;
        }
    }
    next
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A key or item has the line on which it begins, and a missing value has the line of its parent.
    #[test]
    fn values_are_found() {
        let text = "---\n# nothing\n---\na:\n  - b: {c: 1,\n      d: 2}\n    e: [x,\n      y]\n  - - f\nkey: text\n";
        let key = |name: &str| YamlStep::Key(name.into());
        let first = YamlStep::Index(0);
        let second = YamlStep::Index(1);
        let table = [
            (vec![], 4),
            (vec![key("a")], 4),
            (vec![key("a"), first.clone()], 5),
            (vec![key("a"), first.clone(), key("b"), key("d")], 6),
            (vec![key("a"), first.clone(), key("e"), second.clone()], 8),
            (vec![key("a"), first.clone(), key("missing"), key("d")], 5),
            (vec![key("a"), second.clone(), first], 9),
            (vec![key("a"), YamlStep::Index(7)], 4),
            (vec![key("key"), second], 10),
        ];

        for (path, line) in table {
            assert_eq!(yaml_line(text, &path), Some(line), "{path:?}");
        }

        assert_eq!(yaml_line("", &[]), None);
        assert_eq!(yaml_line("a: [", &[]), None);
    }
}
