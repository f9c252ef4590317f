//! Reads parts of stored JSON without building a document.
//!
//! The input is canonical JSON as this crate writes it: it has no white space, and it is not validated again. Other
//! input gives `None` or meaningless parts, but never a panic.

use std::borrow::Cow;

use wide::u8x16;

/// Iterates over the members of an object: the name as it is written between its quotes, and the value as JSON.
pub fn members(json: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let mut reader = Reader::new(json);
    let is_object = reader.take(b'{');
    std::iter::from_fn(move || if is_object && reader.has_next(b'}')? { reader.member() } else { None })
}

/// Iterates over the items of a list, as JSON.
pub fn elements(json: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut reader = Reader::new(json);
    let is_list = reader.take(b'[');
    std::iter::from_fn(move || if is_list && reader.has_next(b']')? { reader.value() } else { None })
}

/// The value of one member of an object, as JSON.
#[must_use]
pub fn member<'a>(json: &'a [u8], name: &str) -> Option<&'a [u8]> {
    find(json, &[name])
}

/// Returns the value at `path` as JSON, which may be `null`. The text after that value is not read.
#[must_use]
pub fn find<'a>(json: &'a [u8], path: &[&str]) -> Option<&'a [u8]> {
    let mut reader = Reader::new(json);
    for name in path {
        if !reader.take(b'{') {
            return None;
        }

        loop {
            if !reader.has_next(b'}')? {
                return None;
            }
            if reader.name()?.is(name) {
                break;
            }
            reader.value()?;
        }
    }

    reader.value()
}

/// The text of a JSON string; `None` for any other value.
#[must_use]
pub fn text(json: &[u8]) -> Option<Cow<'_, str>> {
    Reader::new(json).string()?.text()
}

/// A JSON string.
#[derive(Clone, Copy)]
pub struct Quoted<'a> {
    /// The string as JSON, including its quotes.
    json: &'a [u8],
    has_escapes: bool,
}

impl<'a> Quoted<'a> {
    fn written(self) -> &'a [u8] {
        if let [_, written @ .., _] = self.json { written } else { &[] }
    }

    /// Returns the unescaped bytes, which are not checked to be UTF-8.
    #[inline]
    pub fn bytes(self) -> Option<Cow<'a, [u8]>> {
        if self.has_escapes { Some(self.text()?.into_owned().into_bytes().into()) } else { Some(self.written().into()) }
    }

    pub fn text(self) -> Option<Cow<'a, str>> {
        if self.has_escapes {
            serde_json::from_slice::<String>(self.json).ok().map(Cow::Owned)
        } else {
            std::str::from_utf8(self.written()).ok().map(Cow::Borrowed)
        }
    }

    #[inline]
    pub fn is(self, text: &str) -> bool {
        if self.has_escapes { self.text().is_some_and(|own| own == text) } else { self.written() == text.as_bytes() }
    }
}

/// A position in JSON, for reading it in one pass.
#[derive(Clone, Copy)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    pub fn new(json: &'a [u8]) -> Self {
        Self { rest: json }
    }

    #[inline]
    pub fn peek(self) -> Option<u8> {
        self.rest.first().copied()
    }

    /// Consumes `byte` if it comes next, and returns whether it did.
    #[inline]
    pub fn take(&mut self, byte: u8) -> bool {
        match self.rest {
            [first, rest @ ..] if *first == byte => {
                self.rest = rest;
                true
            }
            _ => false,
        }
    }

    /// Whether the object or list that ends with `end` has another entry. Consumes the comma or the closing bracket.
    #[inline]
    pub fn has_next(&mut self, end: u8) -> Option<bool> {
        self.peek()?;
        Some(self.take(b',') || !self.take(end))
    }

    /// Returns the bytes that were consumed since the position `earlier`.
    pub fn since(self, earlier: Self) -> Option<&'a [u8]> {
        earlier.rest.get(..earlier.rest.len().checked_sub(self.rest.len())?)
    }

    #[inline]
    pub fn string(&mut self) -> Option<Quoted<'a>> {
        if self.peek()? != b'"' {
            return None;
        }

        let (end, has_escapes) = find_string_end(self.rest, 1)?;
        Some(Quoted { json: self.advance(end)?, has_escapes })
    }

    /// Consumes the name of a member and its colon, and returns the name.
    #[inline]
    pub fn name(&mut self) -> Option<Quoted<'a>> {
        let name = self.string()?;
        self.take(b':').then_some(name)
    }

    fn member(&mut self) -> Option<(&'a [u8], &'a [u8])> {
        Some((self.name()?.written(), self.value()?))
    }

    /// Consumes the next value and returns it as JSON, which is never empty.
    pub fn value(&mut self) -> Option<&'a [u8]> {
        let end = match self.peek()? {
            b'"' => find_string_end(self.rest, 1)?.0,
            b'{' | b'[' => find_closing_bracket(self.rest)?,
            b',' | b'}' | b']' => return None,
            _ => self.rest.iter().position(|byte| matches!(byte, b',' | b'}' | b']')).unwrap_or(self.rest.len()),
        };
        self.advance(end)
    }

    #[inline]
    fn advance(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(taken)
    }
}

/// Returns a mask with one bit for each of the block's 32 bytes, set where the byte equals `byte`.
#[inline]
fn mark_bytes(block: [u8x16; 2], byte: u8) -> u32 {
    let [low, high] = block.map(|half| half.simd_eq(u8x16::splat(byte)).to_bitmask());
    low | high << 16
}

/// Pads the last bytes of the JSON with zeros to a whole block.
#[cold]
fn pad_block(bytes: &[u8]) -> [u8; 32] {
    let mut block = [0; 32];
    block.iter_mut().zip(bytes).for_each(|(to, from)| *to = *from);
    block
}

/// Returns the offset after the bracket that closes the one at the start of `json`. Like simdjson, it classifies blocks
/// of 32 bytes into bit masks.
fn find_closing_bracket(json: &[u8]) -> Option<usize> {
    let mut depth = 0;
    // All bits are set if the block begins within a string.
    let mut in_string = 0_u32;
    // A bit for each escaped byte. Bit 0 is carried over if the previous block ended with an escaping backslash.
    let mut escaped = 0_u64;

    for (number, bytes) in json.chunks(32).enumerate() {
        let block: [u8x16; 2] = wide::bytemuck::cast(bytes.first_chunk().copied().unwrap_or_else(|| pad_block(bytes)));

        let mut backslashes = u64::from(mark_bytes(block, b'\\')) & !escaped;
        while backslashes != 0 {
            let first = backslashes.isolate_lowest_one();
            escaped |= first << 1;
            backslashes &= !(first | first << 1);
        }

        #[expect(clippy::cast_possible_truncation, reason = "the last bit is for the next block")]
        let quotes = mark_bytes(block, b'"') & !(escaped as u32);
        // Prefix XOR: each quote inverts the bits after it, which leaves the bytes within strings set.
        let strings = [1, 2, 4, 8, 16].into_iter().fold(quotes, |bits, shift| bits ^ bits << shift) ^ in_string;
        in_string = (strings.cast_signed() >> 31).cast_unsigned();
        escaped >>= 32;

        // Square and curly brackets differ only in bit 0x20. Set it, so that comparing with `{` and `}` finds both
        // kinds.
        let block = block.map(|half| half | u8x16::splat(0x20));
        let opening = mark_bytes(block, b'{') & !strings;
        let mut brackets = opening | mark_bytes(block, b'}') & !strings;
        while brackets != 0 {
            let at = brackets.trailing_zeros();
            depth += i64::from(opening >> at & 1) * 2 - 1;
            if depth == 0 {
                return Some(number * 32 + at as usize + 1);
            }
            brackets &= brackets - 1;
        }
    }

    None
}

/// Returns the offset after the quote that ends the string whose content begins at `at`, and whether the string has
/// escapes.
#[inline]
fn find_string_end(json: &[u8], mut at: usize) -> Option<(usize, bool)> {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    // Sets the high bit of the first byte of `word` that equals `byte`, and of none before it.
    let mark = |word: u64, byte: u8| {
        let difference = word ^ (ONES * u64::from(byte));
        difference.wrapping_sub(ONES) & !difference & (ONES << 7)
    };

    let mut has_escapes = false;
    loop {
        // Skip eight bytes at a time up to the next quote or backslash.
        if let Some(chunk) = json.get(at..)?.first_chunk::<8>() {
            let word = u64::from_le_bytes(*chunk);
            let marks = mark(word, b'"') | mark(word, b'\\');
            if marks == 0 {
                at += 8;
                continue;
            }
            at += (marks.trailing_zeros() / 8) as usize;
        }

        match *json.get(at)? {
            b'"' => return Some((at + 1, has_escapes)),
            b'\\' => {
                at += 2;
                has_escapes = true;
            }
            _ => at += 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The scanner agrees with a full parser, wherever quotes, backslashes and brackets fall within a block of bytes
    /// that is read at once.
    #[test]
    fn parts_are_those_that_a_parser_finds() {
        for padding in 0..70 {
            for odd in ["", "\"", "\\", "\\\"", "\\\\", "}],{[", "ä\n", "#!]"] {
                let word = format!("{}{odd}", "x".repeat(padding));
                let list = json!([word, {"a": [word, {}]}, -1.5, null, []]);
                let object = json!({"#": list, "y": {&word: word, "z": true}, "z": word}).to_string();
                let json = object.as_bytes();

                assert_eq!(find(json, &["y", &word]).and_then(text).as_deref(), Some(&*word), "{object}");
                assert_eq!(member(json, "z").and_then(text).as_deref(), Some(&*word), "{object}");
                assert_eq!(find(json, &["y", "z"]), Some(&b"true"[..]));
                assert_eq!(members(json).map(|(name, _)| name).collect::<Vec<_>>(), [b"#", b"y", b"z"]);

                let items = elements(member(json, "#").expect("a list"));
                let items = items.map(|item| serde_json::from_slice::<serde_json::Value>(item).expect("JSON"));
                assert_eq!(items.collect::<serde_json::Value>(), list);

                for absent in [&["a"][..], &["#", "a"], &["z", "z"], &["y", "a"]] {
                    assert_eq!(find(json, absent), None, "{absent:?}");
                }
                assert!((0..json.len()).all(|length| find(&json[..length], &[]).is_none()));
            }
        }
    }
}
