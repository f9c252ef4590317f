//! The lexer of CEL: splits the text of an expression into tokens.

use super::syntax::{Literal, SyntaxError};

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Token {
    /// Names, and the words `true`, `false`, `null` and `in`.
    Name(String),
    Literal(Literal),
    /// An `int` literal without its sign. It is a `u64`, because the absolute value of the smallest `int` does not fit
    /// an `i64`.
    Int(u64),
    /// An operator, a bracket or other punctuation.
    Mark(&'static str),
    End,
}

pub(super) struct Lexer<'a> {
    text: &'a str,
    at: usize,
}

/// The texts of operators, brackets and other punctuation. Longer texts come first, so that the longest one matches.
const MARKS: [&str; 26] = [
    "&&", "||", "==", "!=", "<=", ">=", "<", ">", "!", "+", "-", "*", "/", "%", "?", ":", ".", ",", "(", ")", "[", "]",
    "{", "}", "=", "`",
];

impl<'a> Lexer<'a> {
    pub(super) const fn new(text: &'a str) -> Self {
        Self { text, at: 0 }
    }

    fn rest(&self) -> &'a str {
        self.text.get(self.at..).unwrap_or_default()
    }

    fn skip_space(&mut self) {
        loop {
            let rest = self.rest();
            let trimmed = rest.trim_start_matches([' ', '\t', '\r', '\n', '\u{c}']);
            self.at += rest.len() - trimmed.len();
            if !trimmed.starts_with("//") {
                return;
            }
            self.at += trimmed.find('\n').unwrap_or(trimmed.len());
        }
    }

    /// Returns the next token and the position at which it begins.
    pub(super) fn next(&mut self) -> Result<(Token, usize), SyntaxError> {
        self.skip_space();
        let at = self.at;
        let rest = self.rest();
        let Some(first) = rest.chars().next() else { return Ok((Token::End, at)) };

        if let Some(literal) = self.text_literal(rest)? {
            return Ok((Token::Literal(literal), at));
        }

        if first.is_ascii_alphabetic() || first == '_' {
            let length = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
            self.at += length;
            return Ok((Token::Name(rest.get(..length).unwrap_or_default().to_owned()), at));
        }

        let is_fraction = first == '.' && rest.as_bytes().get(1).is_some_and(u8::is_ascii_digit);
        if first.is_ascii_digit() || is_fraction {
            return Ok((self.number(rest)?, at));
        }

        let mark = MARKS.into_iter().find(|mark| rest.starts_with(mark) && !["=", "`"].contains(mark));
        let Some(mark) = mark else {
            return Err(SyntaxError::new(at, format!("Syntax error: token recognition error at: '{first}'")));
        };
        self.at += mark.len();
        Ok((Token::Mark(mark), at))
    }

    fn number(&mut self, text: &str) -> Result<Token, SyntaxError> {
        let digits = |text: &str| text.bytes().take_while(u8::is_ascii_digit).count();
        let at = self.at;

        if let Some(hex) = text.strip_prefix("0x") {
            let length = hex.bytes().take_while(u8::is_ascii_hexdigit).count();
            self.at += 2 + length;
            let value = u64::from_str_radix(hex.get(..length).unwrap_or_default(), 16);
            return self.whole(value.ok(), at);
        }

        let mut length = digits(text);
        let whole = length;
        let after = |length: usize| text.get(length..).unwrap_or_default();
        if after(length).starts_with('.') && digits(after(length + 1)) > 0 {
            length += 1 + digits(after(length + 1));
        }
        if after(length).starts_with(['e', 'E']) {
            let sign = usize::from(after(length + 1).starts_with(['+', '-']));
            let exponent = digits(after(length + 1 + sign));
            if exponent > 0 {
                length += 1 + sign + exponent;
            }
        }

        self.at += length;
        let number = text.get(..length).unwrap_or_default();
        if length == whole {
            return self.whole(number.parse().ok(), at);
        }

        let double = number.parse::<f64>().ok().filter(|double| double.is_finite());
        let double = double.ok_or_else(|| SyntaxError::new(at, "invalid double literal".into()))?;
        Ok(Token::Literal(Literal::Double(double)))
    }

    fn whole(&mut self, value: Option<u64>, at: usize) -> Result<Token, SyntaxError> {
        if self.rest().starts_with(['u', 'U']) {
            self.at += 1;
            let value = value.ok_or_else(|| SyntaxError::new(at, "invalid uint literal".into()))?;
            return Ok(Token::Literal(Literal::Uint(value)));
        }

        let value = value.filter(|value| *value <= i64::MIN.unsigned_abs());
        value.map(Token::Int).ok_or_else(|| SyntaxError::new(at, "invalid int literal".into()))
    }

    /// Reads the string or bytes literal at the start of `text`, if there is one.
    fn text_literal(&mut self, text: &str) -> Result<Option<Literal>, SyntaxError> {
        let at = self.at;
        let prefix = text.bytes().take(2).take_while(|byte| b"rRbB".contains(byte)).count();
        let (prefix, quoted) = text.split_at(prefix);
        let is_raw = prefix.contains(['r', 'R']);
        let is_bytes = prefix.contains(['b', 'B']);
        if !quoted.starts_with(['"', '\'']) || (prefix.len() == 2 && !(is_raw && is_bytes)) {
            return Ok(None);
        }

        let is_long = quoted.starts_with("\"\"\"") || quoted.starts_with("'''");
        let (quote, body) = quoted.split_at(if is_long { 3 } else { 1 });
        let unfinished =
            || SyntaxError::new(at, format!("Syntax error: token recognition error at: '{}'", first_line(text)));

        let mut out = Vec::new();
        let mut rest = body;
        loop {
            if let Some(after) = rest.strip_prefix(quote) {
                self.at += text.len() - after.len();
                break;
            }

            let first = rest.chars().next().ok_or_else(unfinished)?;
            let after = rest.get(first.len_utf8()..).unwrap_or_default();
            if first == '\\' && !is_raw {
                rest = unescape(after, is_bytes, &mut out).ok_or_else(unfinished)?;
                continue;
            }
            if first == '\\' && after.starts_with(quote) {
                // A raw string keeps the backslash, which still escapes a quote.
                out.push(b'\\');
                out.extend_from_slice(quote.get(..1).unwrap_or_default().as_bytes());
                rest = after.get(1..).unwrap_or_default();
                continue;
            }

            if matches!(first, '\n' | '\r') && !is_long {
                return Err(unfinished());
            }
            out.extend_from_slice(first.encode_utf8(&mut [0; 4]).as_bytes());
            rest = after;
        }

        if is_bytes {
            return Ok(Some(Literal::Bytes(out.into())));
        }
        let text = String::from_utf8(out).map_err(|_| unfinished())?;
        Ok(Some(Literal::Text(text.into())))
    }
}

fn first_line(text: &str) -> &str {
    text.lines().next().unwrap_or_default()
}

/// Appends the character of an escape sequence, and returns the text after it. `None` if the sequence is invalid.
fn unescape<'a>(text: &'a str, is_bytes: bool, out: &mut Vec<u8>) -> Option<&'a str> {
    let first = text.chars().next()?;
    let after = text.get(first.len_utf8()..)?;
    let simple = match first {
        'a' => 7,
        'b' => 8,
        'f' => 12,
        'n' => b'\n',
        'r' => b'\r',
        't' => b'\t',
        'v' => 11,
        '\\' | '\'' | '"' | '`' | '?' => u8::try_from(first).ok()?,
        _ => {
            let (digits, radix, text) = match first {
                'x' | 'X' => (2, 16, after),
                'u' if !is_bytes => (4, 16, after),
                'U' if !is_bytes => (8, 16, after),
                '0'..='3' => (3, 8, text),
                _ => return None,
            };
            let number = text.get(..digits).filter(|number| !number.starts_with('+'))?;
            let value = u32::from_str_radix(number, radix).ok()?;
            if is_bytes {
                out.push(u8::try_from(value).ok()?);
            } else {
                out.extend_from_slice(char::from_u32(value)?.encode_utf8(&mut [0; 4]).as_bytes());
            }
            return text.get(digits..);
        }
    };
    out.push(simple);
    Some(after)
}
