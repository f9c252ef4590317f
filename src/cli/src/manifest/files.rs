//! [`Manifest`]: the documents of several files as one text, since they are applied in one transaction.

use std::path::{Path, PathBuf};

use anyhow::Context;
use quilt_host::exit::{Failure, hinted};
use quilt_host::input;
use quilt_values::document;
use quilt_values::manifest::{self, Document, ManifestError};

/// The extensions of the files that are read from a directory.
const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];

#[derive(Debug)]
pub(super) struct Manifest {
    pub(super) text: String,
    parts: Vec<Part>,
}

/// The part of the joined text that comes from one file.
#[derive(Debug)]
struct Part {
    file: String,
    /// The line of the joined text on which the part begins, counted from 1.
    begins: usize,
}

/// Whether to read the directories in a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Subdirectories {
    Read,
    Skip,
}

impl Manifest {
    /// Reads files and directories in the given order.
    pub(super) fn read(paths: &[PathBuf], subdirectories: Subdirectories) -> anyhow::Result<Self> {
        if paths.iter().filter(|path| input::is_stdin(path)).count() > 1 {
            return Err(Failure::Usage("standard input can be read only once".into()).into());
        }

        let mut files = Vec::new();
        for path in paths {
            gather(path, subdirectories, &mut files)?;
        }

        let text_of = |file: &PathBuf| Ok::<_, anyhow::Error>((input::name(file), input::read(file)?));
        Self::join(files.iter().map(text_of).collect::<Result<_, _>>()?)
    }

    /// Joins the texts of several files, each with its name.
    fn join(texts: Vec<(String, String)>) -> anyhow::Result<Self> {
        let mut joined = Self { text: String::new(), parts: Vec::new() };
        if let [(file, text)] = texts.as_slice() {
            manifest::read(text).map_err(|error| located(file, &error))?;
            joined.add(file.clone(), text);
            return Ok(joined);
        }

        let mut objects = Vec::new();
        for (file, text) in texts {
            let found = match manifest::read(&text) {
                Err(ManifestError::Empty) => continue,
                found => found.map_err(|error| located(&file, &error))?,
            };
            let text = if is_plain(&text) { text } else { as_json(&found) };
            joined.add(file, &text);
            objects.extend(found.into_iter().map(|document| document.parsed.value));
        }

        // The server parses the joined text, and `quiltd apply --prune` deletes objects that are not in it, including
        // any that the joining has lost. So check that the joined text has every object.
        let read = manifest::read(&joined.text)?;
        let is_same = read.iter().map(|document| &document.parsed.value).eq(&objects);
        anyhow::ensure!(is_same, "these files cannot be read as one text: pass them one by one");
        Ok(joined)
    }

    fn add(&mut self, file: String, text: &str) {
        if !self.text.is_empty() {
            if !self.text.ends_with('\n') {
                self.text.push('\n');
            }
            self.text.push_str("---\n");
        }

        let begins = self.text.matches('\n').count() + 1;
        self.parts.push(Part { file, begins });
        self.text.push_str(text);
    }

    /// Returns `FILE:LINE` for a line of the joined text.
    fn place(&self, line: usize) -> String {
        let part = self.parts.iter().rev().find(|part| part.begins <= line).or_else(|| self.parts.first());
        part.map_or_else(String::new, |part| format!("{}:{}", part.file, line.saturating_sub(part.begins) + 1))
    }

    /// Replaces `line N, column M` in a message about the joined text by the file with its line and column.
    pub(super) fn located(&self, message: &str) -> String {
        let mut located = String::with_capacity(message.len());
        let mut rest = message;
        while let Some(at) = rest.find(LINE) {
            let before = &rest[..at];
            let after = &rest[at + LINE.len()..];
            located.push_str(before);

            let is_word = !before.ends_with(char::is_alphanumeric);
            let position = if is_word { number(after) } else { None };
            match position {
                Some((line, tail)) => {
                    located.push_str(&self.place(line));
                    rest = tail;
                    if let Some((column, tail)) = tail.strip_prefix(", column ").and_then(number) {
                        located.push_str(&format!(":{column}"));
                        rest = tail;
                    }
                }
                None => {
                    located.push_str(LINE);
                    rest = after;
                }
            }
        }

        located + rest
    }
}

const LINE: &str = "line ";

/// The number at the beginning of a text, and what follows it.
fn number(text: &str) -> Option<(usize, &str)> {
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    Some((text[..end].parse().ok()?, &text[end..]))
}

/// Returns the error with the name of its file, and for a syntax error also with the line and column.
fn located(file: &str, error: &ManifestError) -> anyhow::Error {
    match error {
        ManifestError::Syntax { line, column, problem } => anyhow::anyhow!("{file}:{line}:{column}: {problem}"),
        other => anyhow::anyhow!("{file}: {other}"),
    }
}

/// Whether `text` can be joined unchanged with the documents of other files. It cannot if it has YAML directives (`%`)
/// or end markers (`...`), or if it is not only YAML, such as a Markdown page with a manifest in it.
fn is_plain(text: &str) -> bool {
    let is_special = |line: &str| line.starts_with('%') || line.starts_with("...");
    !text.lines().any(is_special) && document::yaml_documents(text.as_bytes()).is_ok()
}

/// Returns the objects as JSON, each on the line number at which it began in its file, so that errors name the right
/// line.
fn as_json(documents: &[Document]) -> String {
    let mut text = String::new();
    let mut line = 1;
    for document in documents {
        text.extend(std::iter::repeat_n('\n', document.line.saturating_sub(line)));
        line = line.max(document.line);
        text.push_str(&document.parsed.value.to_string());
    }
    text
}

fn gather(path: &Path, subdirectories: Subdirectories, files: &mut Vec<PathBuf>) -> anyhow::Result<()> {
    if input::is_stdin(path) || !path.is_dir() {
        files.push(path.to_owned());
        return Ok(());
    }

    let before = files.len();
    walk(path, subdirectories, files)?;
    if files.len() == before {
        let failure = Failure::NotFound(format!("directory '{}' has no .yaml, .yml or .json files", path.display()));
        return Err(match subdirectories {
            Subdirectories::Skip => hinted(failure, "add -R to read its subdirectories"),
            Subdirectories::Read => failure.into(),
        });
    }
    Ok(())
}

/// Adds the files of a directory in the order of their names. Links to directories are not followed, so there are no
/// cycles.
fn walk(directory: &Path, subdirectories: Subdirectories, files: &mut Vec<PathBuf>) -> anyhow::Result<()> {
    let cannot_read = || format!("cannot read directory '{}'", directory.display());
    let entries = std::fs::read_dir(directory).with_context(cannot_read)?;
    let mut entries = entries.collect::<Result<Vec<_>, _>>().with_context(cannot_read)?;
    entries.sort_by_key(std::fs::DirEntry::file_name);

    for entry in entries {
        let path = entry.path();
        if entry.file_type().with_context(cannot_read)?.is_dir() {
            if subdirectories == Subdirectories::Read {
                walk(&path, subdirectories, files)?;
            }
        } else if path.extension().is_some_and(|found| EXTENSIONS.iter().any(|extension| found == *extension)) {
            files.push(path);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A directory with these files.
    fn directory(files: &[(&str, &str)]) -> PathBuf {
        let directory = std::env::temp_dir().join(format!("quiltd-manifest-{}", uuid::Uuid::new_v4()));
        for (name, text) in files {
            let path = directory.join(name);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            std::fs::write(path, text).expect("a file");
        }
        directory
    }

    /// A directory stands for its manifests in the order of their names.
    #[test]
    fn directories_are_read_in_order() {
        let root = directory(&[
            ("b.yaml", "b: 1"),
            ("a.json", "{\"a\": 1}"),
            ("c.txt", "-"),
            ("aa/x.yml", "x: 1"),
            ("empty/README", ""),
        ]);
        let names = |paths: &[&str], subdirectories| {
            let paths: Vec<PathBuf> = paths.iter().map(|path| root.join(path)).collect();
            let manifest = Manifest::read(&paths, subdirectories).map_err(|error| error.to_string())?;
            let shown =
                |part: &Part| part.file.strip_prefix(&format!("{}/", root.display())).expect("inside").to_owned();
            Ok::<_, String>(manifest.parts.iter().map(shown).collect::<Vec<_>>())
        };

        assert_eq!(names(&[""], Subdirectories::Skip).expect("files"), ["a.json", "b.yaml"]);
        assert_eq!(names(&[""], Subdirectories::Read).expect("files"), ["a.json", "aa/x.yml", "b.yaml"]);
        assert_eq!(names(&["b.yaml", "aa"], Subdirectories::Skip).expect("files"), ["b.yaml", "aa/x.yml"]);
        assert!(
            names(&["empty"], Subdirectories::Skip)
                .expect_err("empty")
                .ends_with("hint: add -R to read its subdirectories")
        );
        assert!(names(&["d.yaml"], Subdirectories::Skip).expect_err("missing").ends_with("not found"));
        std::fs::remove_dir_all(root).expect("removes");
    }

    /// The documents of all files are one text, whatever the files begin and end with, and each line leads back to its
    /// file.
    #[test]
    fn lines_lead_back_to_their_files() {
        let files = [
            ("1.yaml", "a: 1"),
            ("2.yaml", "# comment\n---\nb: 1\n---\n\nc: 1\n---\n"),
            ("3.json", "{\n\"d\": 1}\n{\"e\": 1}{\"f\": 1}"),
            ("4.yaml", "%YAML 1.1\n---\ng: 0644\n...\n"),
            ("5.yaml", "# nothing\n"),
            ("6.md", "A page\n\n```yaml\nh: 1\n---\ni: 1\n```\n"),
            ("7.yaml", "kind: List\nitems:\n- {j: 1}\n- {k: 1}\n"),
        ];

        let texts = files.map(|(file, text)| (file.to_owned(), text.to_owned())).to_vec();
        let manifest = Manifest::join(texts).expect("valid");
        let documents = manifest::read(&manifest.text).expect("valid");
        let places: Vec<String> = documents.iter().map(|document| manifest.place(document.line)).collect();

        let expected = [
            "1.yaml:1", "2.yaml:3", "2.yaml:6", "3.json:1", "3.json:3", "3.json:3", "4.yaml:3", "6.md:4", "6.md:6",
            "7.yaml:1", "7.yaml:1",
        ];
        assert_eq!(places, expected, "{}", manifest.text);
        assert_eq!(documents[6].parsed.value, serde_json::json!({"g": 420}));
    }

    #[test]
    fn files_without_objects_are_refused() {
        let join = |texts: &[(&str, &str)]| {
            let texts = texts.iter().map(|(file, text)| ((*file).to_owned(), (*text).to_owned()));
            Manifest::join(texts.collect()).map(|_| ()).map_err(|error| error.to_string())
        };

        assert!(join(&[("a.yaml", "# nothing")]).expect_err("empty").starts_with("a.yaml: the manifest has no object"));
        assert!(join(&[("a.yaml", ""), ("b.yaml", "")]).expect_err("empty").contains("has no object"));
        let wrong = join(&[("a.yaml", "a: 1"), ("b.yaml", "b: 1\nc: @x\n")]).expect_err("invalid");
        assert!(wrong.starts_with("b.yaml:2:4: "), "{wrong}");
    }

    #[test]
    fn positions_in_messages_are_replaced() {
        let mut manifest = Manifest { text: String::new(), parts: Vec::new() };
        manifest.add("a.yaml".into(), "a: 1\nb: 2\n");
        manifest.add("b.yaml".into(), "c: 1\nd: 2\n");
        let located = |message: &str| manifest.located(message);

        assert_eq!(located("line 5, column 3: expected a key"), "b.yaml:2:3: expected a key");
        assert_eq!(located("repeated: line 1 and line 4"), "repeated: a.yaml:1 and b.yaml:1");
        for same in ["pipeline 5", "line x", "a new line ", "", "line 99999999999999999999999"] {
            assert_eq!(located(same), same);
        }
        assert_eq!(manifest.place(0), "a.yaml:1");
    }
}
