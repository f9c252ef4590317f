//! Estimates from JSON text how much memory its parsed value takes. A small JSON object can take a hundred times as
//! many bytes as its text.

/// The size of the first B-tree node of an object.
const OBJECT_BYTES: usize = 640;
/// The size of the first four slots of a list.
const LIST_BYTES: usize = 128;
/// The size of each further entry of an object or list, including spare capacity.
const ENTRY_BYTES: usize = 64;
/// The smallest allocation.
const STRING_BYTES: usize = 32;

/// Enough memory to parse any one object that the API accepts.
pub const OBJECT_PARSED_BYTES_MAX: usize = 192 << 20;
/// The memory allowed per byte of text. Ordinary objects take about 16 times their text.
const EXPANSION_MAX: usize = 24;

/// Returns the memory limit for objects that are parsed at the same time, given the total length of their text.
pub const fn parsed_bytes_max(text_bytes: usize) -> usize {
    OBJECT_PARSED_BYTES_MAX.saturating_add(text_bytes.saturating_mul(EXPANSION_MAX))
}

/// Whether these texts may all be parsed at once.
pub fn fit_when_parsed<'a>(texts: impl Iterator<Item = &'a [u8]> + Clone) -> bool {
    let text_bytes = texts.clone().map(<[u8]>::len).sum::<usize>();
    // Fast path: short texts fit even if every byte opens an object.
    text_bytes < OBJECT_PARSED_BYTES_MAX / OBJECT_BYTES
        || texts.map(parsed_bytes).sum::<usize>() <= parsed_bytes_max(text_bytes)
}

/// The error message for texts that fail [`fit_when_parsed`].
pub const TOO_MANY_VALUES: &str =
    "the objects that this has to read at once hold too many small values: delete the largest";

/// Estimates the most memory that the parsed value of `text` takes. The text need not be valid JSON.
pub fn parsed_bytes(text: &[u8]) -> usize {
    let mut total = text.len();
    let mut rest = text;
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

/// Returns the text after the next quote that is not escaped.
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
    fn only_many_small_values_do_not_fit() {
        let dense = r#"{"":0},"#.repeat(100_000);
        let plain = format!("{:?}", "x".repeat(700_000));
        for (text, count, fits) in [(&dense, 1, true), (&dense, 4, false), (&plain, 4, true)] {
            assert_eq!(fit_when_parsed(std::iter::repeat_n(text.as_bytes(), count)), fits, "{count}");
        }
    }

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
