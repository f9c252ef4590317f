//! Estimates from JSON text how much memory its parsed value takes. Small objects take a hundred times their text.

/// The first node of the B-tree of an object.
const OBJECT_BYTES: usize = 640;
/// The first four places of a list.
const LIST_BYTES: usize = 128;
/// A further place in either, with the spare ones.
const ENTRY_BYTES: usize = 64;
/// The smallest allocation.
const STRING_BYTES: usize = 32;

/// About the most that the value of `text` takes. It need not be valid JSON.
pub fn parsed_bytes(text: &[u8]) -> usize {
    let (mut total, mut rest) = (text.len(), text);
    while let [first, tail @ ..] = rest {
        rest = tail;
        total += match (first, tail.first()) {
            (b'{', Some(b'}')) | (b'[', Some(b']')) => 0,
            (b'{', _) => OBJECT_BYTES,
            (b'[', _) => LIST_BYTES,
            (b',', _) => ENTRY_BYTES,
            (b'"', _) => {
                rest = skip_string(rest);
                STRING_BYTES
            }
            _ => 0,
        };
    }
    total
}

/// What follows the next quote that is not escaped.
fn skip_string(mut text: &[u8]) -> &[u8] {
    loop {
        match text {
            [b'"', rest @ ..] => return rest,
            [b'\\', _, rest @ ..] | [_, rest @ ..] => text = rest,
            [] => return text,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn structure_counts_only_outside_of_strings() {
        for (text, structure) in [
            ("{}", 0),
            (r#"{"":0}"#, OBJECT_BYTES + STRING_BYTES),
            ("[[],1]", LIST_BYTES + ENTRY_BYTES),
            (r#""{[,\"{""#, STRING_BYTES),
            (r#""\\"{"#, STRING_BYTES + OBJECT_BYTES),
            (r#""{\"#, STRING_BYTES),
        ] {
            assert_eq!(parsed_bytes(text.as_bytes()), text.len() + structure, "{text}");
        }
    }
}
