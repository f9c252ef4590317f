//! Parses the files from which a container's `fileKeyRef` takes environment variables: lines of `NAME='value'`, as a
//! shell reads them.

use std::collections::BTreeMap;

/// Returns the variables by name. A quoted value may span several lines, and an unquoted value is the rest of its line.
/// If a name is repeated, its first value wins.
///
/// # Errors
/// A malformed line. The message has the line's number but not its text, which may be secret.
pub fn parse(text: &str) -> Result<BTreeMap<String, String>, String> {
    let mut variables = BTreeMap::new();
    let mut rest = text.trim_start_matches('\u{feff}').trim_start();

    while !rest.is_empty() {
        let fail = |why: &str| format!("line {} {why}", text[..text.len() - rest.len()].matches('\n').count() + 1);
        let (line, mut next) = rest.split_once('\n').unwrap_or((rest, ""));
        if !line.starts_with('#') {
            let named =
                line.split_once('=').filter(|(name, _)| !name.is_empty() && !name.ends_with(char::is_whitespace));
            let (name, mut value) = named.ok_or_else(|| fail("must have the form NAME='value'"))?;

            if let Some(quoted) = rest[name.len() + 1..].strip_prefix('\'') {
                let (inside, after) =
                    quoted.split_once('\'').ok_or_else(|| fail("opens a quote that is not closed"))?;
                value = inside;

                let end;
                (end, next) = after.split_once('\n').unwrap_or((after, ""));
                if !end.trim().is_empty() && !end.trim_start().starts_with('#') {
                    return Err(fail("has text after its closing quote"));
                }
            } else {
                value = value.trim_end_matches('\r');
            }

            variables.entry(name.to_owned()).or_insert_with(|| value.to_owned());
        }

        rest = next.trim_start();
    }

    Ok(variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_read_as_people_save_them() {
        let text = "\u{feff}# A note\r\n\r\n  A='1' # one\r\nB=a b\r\nC='x\n#y=z'\nA=2\nD=";
        let expected = [("A", "1"), ("B", "a b"), ("C", "x\n#y=z"), ("D", "")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(parse(text), Ok(expected.into()));

        for (text, error) in [
            ("A=1\nsecret", "line 2 must have the form NAME='value'"),
            ("A = 1", "line 1 must have the form NAME='value'"),
            ("\nA='1\nB=2", "line 2 opens a quote that is not closed"),
            ("A='1'2", "line 1 has text after its closing quote"),
        ] {
            assert_eq!(parse(text), Err(error.to_owned()));
        }
    }
}
