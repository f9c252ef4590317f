//! The encoding of text bodies. JSON and YAML are usually UTF-8, but some editors add a byte-order mark or write
//! UTF-16.

use std::borrow::Cow;

use super::DecodeError;

/// Returns the body as UTF-8 without a byte-order mark. The parsers check that it is valid UTF-8.
///
/// # Errors
/// UTF-32, and UTF-16 with an incomplete character.
pub fn utf8(body: &[u8]) -> Result<Cow<'_, [u8]>, DecodeError> {
    match body {
        [0xEF, 0xBB, 0xBF, text @ ..] => Ok(Cow::Borrowed(text)),
        [0xFF, 0xFE, 0, 0, ..] | [0, 0, 0xFE, 0xFF, ..] | [0, 0, 0, _, ..] => {
            Err(DecodeError::Encoding("UTF-32, which is not supported"))
        }
        [0xFF, 0xFE, text @ ..] => utf16(text, u16::from_le_bytes),
        [0xFE, 0xFF, text @ ..] => utf16(text, u16::from_be_bytes),
        // UTF-16 without a byte-order mark: JSON and YAML begin with an ASCII character, so one of the first two bytes
        // is zero.
        [first, 0, ..] if *first != 0 => utf16(body, u16::from_le_bytes),
        [0, first, ..] if *first != 0 => utf16(body, u16::from_be_bytes),
        _ => Ok(Cow::Borrowed(body)),
    }
}

/// Replaces each CR that ends a line alone with LF. Every offset in the text stays the same.
#[must_use]
pub fn replace_bare_returns(text: &str) -> Cow<'_, str> {
    let has_bare_return = text.split('\r').skip(1).any(|rest| !rest.starts_with('\n'));
    if !has_bare_return {
        return Cow::Borrowed(text);
    }

    let mut parts = text.split('\r');
    let mut replaced = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        replaced.push(if part.starts_with('\n') { '\r' } else { '\n' });
        replaced.push_str(part);
    }
    Cow::Owned(replaced)
}

fn utf16(text: &[u8], unit: fn([u8; 2]) -> u16) -> Result<Cow<'_, [u8]>, DecodeError> {
    let broken = || DecodeError::Encoding("UTF-16 with an incomplete character");
    let (pairs, rest) = text.as_chunks::<2>();
    if !rest.is_empty() {
        return Err(broken());
    }

    let letters: Result<String, _> = char::decode_utf16(pairs.iter().map(|pair| unit(*pair))).collect();
    Ok(Cow::Owned(letters.map_err(|_| broken())?.into_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bare_returns_are_replaced() {
        assert_eq!(replace_bare_returns("\ra\r\nb\r\r\nc\r"), "\na\r\nb\n\r\nc\n");
    }

    /// A text is the same in each encoding that editors write.
    #[test]
    fn encodings() {
        let text = "{\"a\": \"ä\u{1F600}\"}\r\n";
        let units = |to_bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(to_bytes).collect::<Vec<u8>>();
        let little = units(u16::to_le_bytes);
        let big = units(u16::to_be_bytes);
        let bodies = [
            text.as_bytes().to_vec(),
            [b"\xEF\xBB\xBF", text.as_bytes()].concat(),
            [&b"\xFF\xFE"[..], &little].concat(),
            [&b"\xFE\xFF"[..], &big].concat(),
            little,
            big,
        ];

        for body in bodies {
            assert_eq!(utf8(&body).as_deref(), Ok(text.as_bytes()), "{body:?}");
        }

        assert_eq!(utf8(b"").as_deref(), Ok(&b""[..]));
        for broken in [&b"\xFF\xFE{"[..], b"\xFF\xFE\x00\xD8", b"\xFF\xFE\0\0{\0\0\0"] {
            let error = utf8(broken).expect_err("refused").to_string();
            assert!(error.contains("UTF-8"), "{error}");
            assert!(error.contains("UTF-"), "{error}");
        }
    }
}
