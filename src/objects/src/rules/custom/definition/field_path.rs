//! Resolves a JSON path, such as `.spec.size` or `.spec['size']`, in the schema of a custom kind.

use crate::kinds::crd::structural::{Additional, Structural};

/// Whether a path may use the notation `['name']`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Brackets {
    Allowed,
    Forbidden,
}

/// Returns the names on the way to a field, and the field's schema, which is `None` where any value is allowed.
///
/// # Errors
/// Invalid syntax, and fields that the schema does not have.
pub(crate) fn resolve<'s>(
    path: &str,
    schema: &'s Structural,
    brackets: Brackets,
) -> Result<(Vec<String>, Option<&'s Structural>), String> {
    let mut names = Vec::new();
    let mut place = Some(schema);
    let mut rest = path;
    while let Some(letter) = rest.chars().next() {
        let name;
        (name, rest) = match letter {
            '.' => {
                let after = rest.get(1..).unwrap_or_default();
                let end = after.find(['.', '[', ']']).filter(|end| *end > 0).unwrap_or(after.len());
                let (name, rest) = after.split_at_checked(end).unwrap_or((after, ""));
                if name.is_empty() {
                    return Err("unexpected end of JSON path".to_owned());
                }
                (name.to_owned(), rest)
            }
            '[' if brackets == Brackets::Forbidden => return Err("array notation is not allowed".to_owned()),
            '[' => parse_quoted_name(rest.get(1..).unwrap_or_default())?,
            _ => {
                return Err(format!(
                    "expected [ or . but got: {}",
                    rest.split(['.', '[', ']']).next().unwrap_or_default()
                ));
            }
        };

        let unknown = || "does not refer to a valid field".to_owned();
        let holder = place.ok_or_else(unknown)?;
        place = match &holder.additional {
            _ if !holder.properties.is_empty() => Some(holder.properties.get(&name).ok_or_else(unknown)?),
            Additional::Schema(values) => Some(&**values),
            Additional::Any => None,
            Additional::None => return Err(unknown()),
        };
        names.push(name);
    }

    Ok((names, place))
}

/// Parses `'name']`, which is the rest of `['name']` after the opening bracket. Returns the name and the text after the
/// closing bracket.
fn parse_quoted_name(text: &str) -> Result<(String, &str), String> {
    let inner = text.strip_prefix('\'').ok_or_else(|| {
        format!("expected single quoted string but got {}", text.split(['.', '[', ']']).next().unwrap_or_default())
    })?;

    let mut name = String::new();
    let mut letters = inner.char_indices();
    while let Some((at, letter)) = letters.next() {
        match letter {
            '\'' => {
                let rest = inner.get(at + 1..).unwrap_or_default();
                let after = rest.strip_prefix(']').ok_or("unexpected end of JSON path")?;
                return Ok((name, after));
            }
            '\\' => match letters.next() {
                Some((_, escaped @ ('\'' | '\\'))) => name.push(escaped),
                _ => return Err("invalid string literal: invalid escape sequence".to_owned()),
            },
            letter => name.push(letter),
        }
    }

    Err("unexpected end of JSON path".to_owned())
}
