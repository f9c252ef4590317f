//! Reads YAML and JSON that users have written. Errors name the file, the line and the column.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::Context;
use quilt_values::document::{self, DecodeError, MAX_BODY_BYTES, MAX_DEPTH, MAX_VALUES, YamlDocument};
use quilt_values::manifest::BYTES_MAX;

use crate::exit::{Failure, hinted};

/// Whether the path is `-`, which stands for standard input.
pub fn is_stdin(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Returns the name of a file for messages.
pub fn name(path: &Path) -> String {
    if is_stdin(path) { "standard input".to_owned() } else { path.display().to_string() }
}

/// Reads a file in any encoding that editors write. The text has no byte-order mark, and its lines end with LF or CR
/// LF.
pub fn read(path: &Path) -> anyhow::Result<String> {
    read_up_to(path, BYTES_MAX)
}

/// Reads a file like [`read`], with another size limit.
pub fn read_up_to(path: &Path, bytes_max: usize) -> anyhow::Result<String> {
    let name = name(path);
    let cannot_read = || format!("cannot read {name}");

    let mut bytes = Vec::new();
    let mut take = |from: &mut dyn Read| from.take(bytes_max as u64 + 1).read_to_end(&mut bytes);
    if is_stdin(path) {
        take(&mut std::io::stdin().lock()).with_context(cannot_read)?;
    } else {
        let mut file = File::open(path).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => Failure::NotFound(format!("file '{name}' not found")).into(),
            _ => anyhow::Error::from(error).context(cannot_read()),
        })?;
        take(&mut file).with_context(cannot_read)?;
    }
    anyhow::ensure!(bytes.len() <= bytes_max, "{name} has more than {bytes_max} bytes");

    let text = document::utf8(&bytes).map_err(|error| locate_error(&name, &error))?.into_owned();
    let text = String::from_utf8(text).map_err(|error| match document::yaml_documents(error.as_bytes()) {
        Err(error) => locate_error(&name, &error),
        Ok(_) => error.into(),
    })?;
    Ok(document::replace_bare_returns(&text).into_owned())
}

/// Parses the YAML documents of a text. `name` is the file's name for errors.
pub fn documents(name: &str, text: &str) -> anyhow::Result<Vec<YamlDocument>> {
    document::yaml_documents(text.as_bytes()).map_err(|error| {
        // Text that was copied from a web page often has no-break spaces.
        match text.lines().zip(1..).find(|(line, _)| line.contains(":\u{a0}")) {
            Some((_, line)) => hinted(locate_error(name, &error), format!("replace the no-break space in line {line}")),
            None => locate_error(name, &error),
        }
    })
}

fn locate_error(name: &str, error: &DecodeError) -> anyhow::Error {
    match error {
        DecodeError::Yaml { line, column, problem } => anyhow::anyhow!("{name}:{line}:{column}: {problem}"),
        DecodeError::TooLarge { bytes } => {
            anyhow::anyhow!("{name}: the text has {bytes} bytes, the limit is {MAX_BODY_BYTES}")
        }
        DecodeError::TooDeep => anyhow::anyhow!("{name}: the text nests deeper than {MAX_DEPTH} levels"),
        DecodeError::TooMany => anyhow::anyhow!("{name}: the text holds more than {MAX_VALUES} values"),
        DecodeError::Encoding(found) => anyhow::anyhow!("{name}: the text must be UTF-8, but it is {found}"),
        other => anyhow::anyhow!("{name}: {other}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_file_line_and_column() {
        let path = std::env::temp_dir().join(format!("quiltd-input-{}.yaml", uuid::Uuid::new_v4()));
        let name = path.display().to_string();
        let read_as = |bytes: &[u8]| {
            std::fs::write(&path, bytes).expect("a file");
            read(&path).map_err(|error| error.to_string())
        };

        assert_eq!(read_as(b"\xEF\xBB\xBFa: 1\n"), Ok("a: 1\n".to_owned()));
        assert_eq!(read_as(b"\xFF\xFEa\0:\0 \x001\0"), Ok("a: 1".to_owned()));
        assert_eq!(read_as(b"# a\rb=1\r"), Ok("# a\nb=1\n".to_owned()));

        let latin = read_as(b"a: 1\nb: \xE4\n").expect_err("not UTF-8");
        assert!(latin.starts_with(&format!("{name}:2:4: invalid UTF-8")), "{latin}");

        let wrong = documents("a.yaml", "a: 1\nb: [1\nc: 2\n").expect_err("invalid").to_string();
        assert!(wrong.starts_with("a.yaml:"), "{wrong}");

        std::fs::remove_file(&path).expect("removes");
        assert_eq!(read(&path).expect_err("missing").to_string(), format!("file '{name}' not found"));
    }
}
