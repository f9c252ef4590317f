//! `cargo xtask tidy`: checks the conventions that no compiler checks: module docs, file sizes, banned words, lint
//! settings, and citations.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result};

use crate::citations::{Citations, comment, dangling_reference};
use crate::manual;
use crate::workspace::{Workspace, fail_on, shown};

/// The most lines that a source file may have. Generated files are exempt.
const LINES_MAX: usize = 800;

/// Marks a generated file within its first lines.
const GENERATED: &str = "@generated";

/// Text that must not be in code, comments, documents or file names, in lower case, and what to do instead. A text is
/// found at the start of a word, also in camel case.
const BANNED: &[(&str, &str)] = &[
    ("todo!(", "finish it or leave it out"),
    ("unimplemented!(", "finish it or leave it out"),
    ("fixme", "fix it, or open an issue"),
    ("courier", "call it a forwarder"),
    ("exhibit", "call it a planted bug or a mutant"),
    ("gone on with", "say continued or used"),
    ("made anew", "say rebuilt or recreated"),
    ("made good", "say repaired"),
    ("mended", "say fixed or repaired"),
    ("refound", "say that a new epoch begins"),
    ("reign", "say leadership or term"),
    ("telling_due", "call it report_due"),
];

/// Names that do not describe the content of a file.
const VAGUE_NAMES: &[&str] = &["utils.rs", "util.rs", "helpers.rs", "helper.rs", "common.rs", "misc.rs", "manager.rs"];

pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    let root = &workspace.workspace_root;
    let files = workspace.files()?;
    let citations = Citations { root, files: &files };

    let mut errors = Vec::new();
    let mut documents = BTreeMap::new();
    for name in files.iter().filter(|name| is_checked(name)) {
        let text = read(&root.join(name))?;
        errors.extend(check_banned_words(name, &text));

        if name.ends_with(".md") {
            errors.extend(check_document(&citations, name, &text));
            documents.insert(name.as_str(), text);
            continue;
        }

        if name.ends_with(".rs") || name.ends_with(".js") {
            errors.extend(check_source(name, &text));
        }
        errors.extend(check_comments(&citations, name, &text));
    }

    for package in workspace.members() {
        errors.extend(check_manifest(root, &package.name, &package.manifest_path)?);
        errors.extend(check_tests_are_run(root, &package.manifest_path, &files)?);
    }
    errors.extend(check_crate_lints(root, &files)?);
    errors.extend(manual::check(&documents));
    errors.extend(check_architecture_page(workspace)?);

    fail_on(errors)
}

fn is_checked(name: &str) -> bool {
    let extension = Path::new(name).extension().and_then(|extension| extension.to_str());
    let is_script = extension.is_none() && ["scripts/", ".ci/"].iter().any(|dir| name.starts_with(dir));
    let is_text = extension.is_some_and(|extension| ["rs", "js", "md", "proto", "toml", "yml"].contains(&extension));
    (is_script || is_text) && !name.contains("/vendor/")
}

fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

fn is_generated(text: &str) -> bool {
    text.lines().take(5).any(|line| line.contains(GENERATED))
}

/// Checks the header comment, the length and the name of a source file.
fn check_source(name: &str, text: &str) -> Vec<String> {
    let mut errors = Vec::new();
    let first = text.lines().find(|line| !line.trim().is_empty());
    let mark = if name.ends_with(".js") { "//" } else { "//!" };
    if !first.is_some_and(|line| line.starts_with(mark)) {
        errors.push(format!("{name}: does not begin with {mark}: describe what the module is for"));
    }

    if is_generated(text) {
        return errors;
    }

    let lines = text.lines().count();
    if lines > LINES_MAX {
        errors.push(format!("{name}: has {lines} lines, but the limit is {LINES_MAX}: split it"));
    }

    let file = name.rsplit('/').next().unwrap_or(name);
    if VAGUE_NAMES.contains(&file) {
        errors.push(format!("{name}: the name does not describe the content"));
    }
    errors
}

fn check_banned_words(name: &str, text: &str) -> Vec<String> {
    // This file has to contain the words.
    if name.ends_with("xtask/src/tidy.rs") {
        return Vec::new();
    }

    let lines = text.lines().enumerate().map(|(number, line)| (format!("{name}:{}", number + 1), line));
    let mut errors = Vec::new();
    for (place, line) in std::iter::once((name.to_owned(), name)).chain(lines) {
        let found = BANNED.iter().filter(|(word, _)| has_word(line, word));
        errors.extend(found.map(|(word, remedy)| format!("{place}: \"{word}\": {remedy}")));
    }
    errors
}

/// Whether a word of `line` begins with `start`, which is in lower case.
fn has_word(line: &str, start: &str) -> bool {
    line.to_ascii_lowercase().match_indices(start).any(|(at, _)| {
        let (before, word) = line.split_at(at);
        let is_upper = word.starts_with(|c: char| c.is_ascii_uppercase());
        before.chars().next_back().is_none_or(|last| !last.is_alphabetic() || (is_upper && last.is_lowercase()))
    })
}

fn check_comments(citations: &Citations<'_>, name: &str, text: &str) -> Vec<String> {
    let mut errors = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let Some(comment) = comment(name, line) else { continue };
        let mut found = citations.check(name, comment);
        if let Some(remedy) = dangling_reference(comment) {
            found.push(format!("dangling reference: {remedy}"));
        }
        errors.extend(found.into_iter().map(|error| format!("{name}:{}: {error}", number + 1)));
    }
    errors
}

/// Checks that a crate uses the lints of the workspace, and forbids unsafe code.
fn check_manifest(root: &Path, package: &str, path: &Path) -> Result<Vec<String>> {
    let text = read(path)?;
    let name = shown(root, path);
    let mut errors = Vec::new();

    // The crate of the features has no code to lint. It needs a table of its own to allow its unused dependencies.
    let has_lints = text.split("[lints]").nth(1).is_some_and(|rest| rest.trim_start().starts_with("workspace = true"));
    if !has_lints && package != crate::features::CRATE {
        errors.push(format!("{name}: has no [lints] workspace = true"));
    }

    // Exempt the crates of the cluster tests, whose shims need unsafe code to inject faults. No other crate needs it.
    if package.starts_with("cluster-tests") {
        return Ok(errors);
    }

    let dir = path.parent().context("a manifest has a directory")?;
    for root_file in ["src/lib.rs", "src/main.rs"] {
        let source = dir.join(root_file);
        if source.exists() && !read(&source)?.contains("#![forbid(unsafe_code)]") {
            errors.push(format!("{}: has no #![forbid(unsafe_code)]", shown(root, &source)));
        }
    }
    Ok(errors)
}

/// Checks that a crate with `test = false` in its manifest has no unit tests, which would never run.
fn check_tests_are_run(root: &Path, manifest: &Path, files: &[String]) -> Result<Vec<String>> {
    if !read(manifest)?.lines().any(|line| line.starts_with("test = false")) {
        return Ok(Vec::new());
    }

    let sources = manifest.with_file_name("src");
    let mut errors = Vec::new();
    for name in files.iter().filter(|name| root.join(name).starts_with(&sources)) {
        let text = read(&root.join(name))?;
        if ["#[test]", "#[tokio::test"].iter().any(|attribute| text.contains(attribute)) {
            errors.push(format!("{name}: its tests never run: remove test = false from {}", shown(root, manifest)));
        }
    }
    Ok(errors)
}

/// Checks that the `clippy.toml` of each crate repeats the bans of the `clippy.toml` at the root. Clippy reads only the
/// nearest of these files.
fn check_crate_lints(root: &Path, files: &[String]) -> Result<Vec<String>> {
    let bans = |text: &str| -> BTreeSet<String> {
        let paths = text.split("path = \"").skip(1).filter_map(|rest| rest.split('"').next());
        paths.map(str::to_owned).collect()
    };
    let required = bans(&read(&root.join("clippy.toml"))?);

    let mut errors = Vec::new();
    for name in files.iter().filter(|name| name.ends_with("/clippy.toml")) {
        let repeated = bans(&read(&root.join(name))?);
        for missing in required.difference(&repeated) {
            errors.push(format!("{name}: does not repeat the ban of {missing} in the clippy.toml at the root"));
        }
    }
    Ok(errors)
}

/// Checks that the overview of the code names every crate.
fn check_architecture_page(workspace: &Workspace) -> Result<Vec<String>> {
    let text = read(&workspace.workspace_root.join("docs/architecture.md"))?;
    let missing = workspace.members().filter(|package| package.name != "xtask" && !text.contains(&package.name));
    Ok(missing.map(|package| format!("docs/architecture.md does not mention {}", package.name)).collect())
}

/// Checks the citations in the prose of a Markdown file, and that the scripts in its code blocks exist.
fn check_document(citations: &Citations<'_>, name: &str, text: &str) -> Vec<String> {
    let mut errors = Vec::new();
    let mut in_code_block = false;
    for (number, line) in text.lines().enumerate() {
        let at = number + 1;
        if line.trim_start().starts_with("```") {
            in_code_block = !in_code_block;
        } else if in_code_block {
            let command = line.trim_start().trim_start_matches("$ ").split_whitespace().next().unwrap_or_default();
            if command.starts_with("./scripts/") && !citations.root.join(command).exists() {
                errors.push(format!("{name}:{at}: the command {command} does not exist"));
            }
        } else {
            errors.extend(citations.check(name, line).into_iter().map(|error| format!("{name}:{at}: {error}")));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_conventions_are_checked() {
        assert!(check_source("a/b.rs", "//! What it is.\nfn f() {}\n").is_empty());
        assert_eq!(check_source("a/b.rs", "fn f() {}\n").len(), 1);
        assert!(check_source("a/b.js", "// What it is.\nf();\n").is_empty());
        assert_eq!(check_source("a/b.js", "f();\n").len(), 1);
        assert_eq!(check_source("a/utils.rs", "//! x\n").len(), 1);

        let long = format!("//! x\n{}", "// y\n".repeat(LINES_MAX));
        assert_eq!(check_source("a/b.rs", &long).len(), 1);
        assert!(check_source("a/b.rs", &long.replacen("// y", "// @generated", 1)).is_empty());
    }

    #[test]
    fn banned_words_are_found_at_the_start_of_a_word() {
        assert_eq!(check_banned_words("a/b.rs", "fn f() { todo!() }\n// FIXME").len(), 2);

        for line in ["EndOfReign", "end_of_reign", "its Reign"] {
            assert!(has_word(line, "reign"), "{line}");
        }
        for line in ["foreign", "FOREIGN", "sovereignty"] {
            assert!(!has_word(line, "reign"), "{line}");
        }
    }

    #[test]
    fn tests_that_never_run_are_found() {
        let dir = tempfile::tempdir().unwrap();
        let manifest = dir.path().join("Cargo.toml");
        std::fs::create_dir(dir.path().join("src")).unwrap();
        std::fs::write(dir.path().join("src/lib.rs"), "#[test]\nfn it_works() {}\n").unwrap();

        for (setting, count) in [("test = false", 1), ("doctest = false", 0)] {
            std::fs::write(&manifest, format!("[lib]\n{setting}\n")).unwrap();
            let errors = check_tests_are_run(dir.path(), &manifest, &["src/lib.rs".to_owned()]).unwrap();
            assert_eq!(errors.len(), count, "{setting}");
        }
    }

    #[test]
    fn citations_are_checked_outside_of_code_blocks() {
        let dir = tempfile::tempdir().unwrap();
        let citations = Citations { root: dir.path(), files: &[] };

        assert_eq!(check_document(&citations, "docs/a.md", "in `docs/missing.md`").len(), 1);
        assert_eq!(check_document(&citations, "docs/a.md", "```sh\ncat docs/missing.md\n```").len(), 0);
        assert_eq!(check_document(&citations, "docs/a.md", "```sh\n./scripts/missing\n```").len(), 1);
        assert_eq!(
            check_comments(&citations, "a.rs", "//! see docs/missing.md, §3\nlet path = \"docs/missing.md\";").len(),
            2
        );
    }
}
