//! Checks that the links, paths, pages and decision records that documents and comments cite exist in the repository.

use std::path::{Component, Path, PathBuf};

/// Directories at the root. A word that begins with one of them is a path.
const TOP: &[&str] = &["proto/", "storage/", "raft/", "src/", "cluster-tests/", "scripts/", "docs/", ".ci/"];

/// Works outside of the repository, whose sections may be cited.
const EXTERNAL: &[&str] = &["RFC ", "dissertation", "manual", "specification"];

/// The files of the repository, against which citations are checked.
pub(crate) struct Citations<'a> {
    pub(crate) root: &'a Path,
    pub(crate) files: &'a [String],
}

impl Citations<'_> {
    /// Returns the broken citations in one line of a document or comment in the file `name`.
    pub(crate) fn check(&self, name: &str, line: &str) -> Vec<String> {
        let dir = Path::new(name).parent().unwrap_or_else(|| Path::new(""));
        let broken = links(line).filter(|target| !self.root.join(resolve(dir, target)).exists());
        let mut errors: Vec<String> = broken.map(|target| format!("the link to {target} is broken")).collect();

        errors.extend(paths(line).filter(|path| !self.exists(path)).map(|path| format!("{path} does not exist")));

        let unknown = decisions(line).filter(|number| !self.has_decision(*number));
        errors.extend(unknown.map(|number| format!("there is no decision {number}")));

        errors
    }

    /// Whether a cited path exists. A Markdown page may be cited by its file name alone, and a decision record by its
    /// number, as in `docs/decisions/0007`.
    fn exists(&self, path: &str) -> bool {
        let number = path.strip_prefix("docs/decisions/").and_then(|number| number.parse().ok());
        number.is_some_and(|number| self.has_decision(number))
            || self.root.join(path).exists()
            || self.files.iter().any(|file| file.rsplit('/').next() == Some(path))
    }

    fn has_decision(&self, number: u32) -> bool {
        let start = format!("docs/decisions/{number:04}-");
        self.files.iter().any(|file| file.starts_with(&start))
    }
}

/// Finds a reference in a comment that a reader cannot follow, such as a section number without a document. Returns the
/// remedy.
pub(crate) fn dangling_reference(comment: &str) -> Option<&'static str> {
    let followed_by_digit = |word: &str| {
        let mut rest = comment.split(word).skip(1);
        rest.any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
    };
    if followed_by_digit("§") || followed_by_digit("architecture D") {
        return Some("state the fact itself, or cite a page under docs/");
    }

    let is_external = EXTERNAL.iter().any(|work| comment.contains(work));
    let cites_section = ["section ", "sections ", "Section "].into_iter().any(followed_by_digit);
    (cites_section && !is_external).then_some("name the work that has this section, or state the fact itself")
}

/// Returns the comment in a line of the source file `name`, if there is one.
pub(crate) fn comment<'a>(name: &str, line: &'a str) -> Option<&'a str> {
    let line = line.trim_start();
    if [".rs", ".js", ".proto"].iter().any(|ending| name.ends_with(ending)) {
        return line.strip_prefix("//").or_else(|| line.split_once(" // ").map(|(_, comment)| comment));
    }
    line.strip_prefix('#')
}

/// Returns the targets of Markdown links to files. The module `manual` checks anchors, and rustdoc checks links to
/// items.
fn links(line: &str) -> impl Iterator<Item = &str> {
    let targets = line.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next()).map(str::trim);
    let is_external = |target: &str| ["://", "mailto:", "::"].iter().any(|mark| target.contains(mark));
    targets.filter(move |target| !is_external(target) && target.contains(['/', '.']))
}

/// Resolves the target of a link in a file of `dir` to a path from the root.
pub(crate) fn resolve(dir: &Path, target: &str) -> PathBuf {
    let mut path = PathBuf::new();
    for part in dir.join(target).components() {
        match part {
            Component::ParentDir => {
                path.pop();
            }
            Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
            Component::Normal(name) => path.push(name),
        }
    }
    path
}

/// Returns the paths from the root and the names of pages in a line. Words with patterns or placeholders are skipped,
/// and so are links.
fn paths(line: &str) -> impl Iterator<Item = &str> {
    let words = line.split(|c: char| c.is_whitespace() || "`'\"()[]{},;".contains(c));
    let words = words.map(|word| word.trim_end_matches(['.', ':', '/']).trim_start_matches("./"));

    let is_plain = |word: &&str| word.chars().all(|c| c.is_ascii_alphanumeric() || "/.-_".contains(c));
    let is_page = |word: &str| word.strip_suffix(".md").is_some_and(|name| !name.is_empty() && !name.contains('/'));
    words.filter(is_plain).filter(move |word| is_page(word) || TOP.iter().any(|top| word.starts_with(top)))
}

/// Returns the numbers of the decision records that a line cites, as in "decision 22".
fn decisions(line: &str) -> impl Iterator<Item = u32> {
    let cited = line.split("decision ").skip(1);
    cited.filter_map(|rest| rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_files_pages_and_decisions_are_found() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("docs/decisions")).unwrap();
        let files = ["docs/a.md", "docs/decisions/0007-x.md"].map(str::to_owned);
        for file in &files {
            std::fs::write(dir.path().join(file), "").unwrap();
        }

        let citations = Citations { root: dir.path(), files: &files };
        let errors = |line: &str| citations.check("docs/start/b.md", line);

        for valid in [
            "see [a](../a.md#top), [web](https://example.org/x), [here](#there) and [`Item`](crate::Item)",
            "in `docs/a.md`, `docs/*.md`, src/<kind>.rs, docs/ and a.md",
            "see docs/a.md.",
            "decision 7, docs/decisions/0007, and a decision about 8",
        ] {
            assert_eq!(errors(valid), Vec::<String>::new(), "{valid}");
        }

        for (wrong, error) in [
            ("see [a](a.md)", "the link to a.md is broken"),
            ("in `docs/missing.md`", "docs/missing.md does not exist"),
            ("as missing.md says", "missing.md does not exist"),
            ("by decision 8", "there is no decision 8"),
        ] {
            assert_eq!(errors(wrong), [error], "{wrong}");
        }
    }

    #[test]
    fn references_to_nothing_are_refused() {
        for dangling in ["sealed (architecture D5)", "as §3 says", "house style, section 5"] {
            assert!(dangling_reference(dangling).is_some(), "{dangling}");
        }

        for valid in
            ["Raft dissertation, section 6.3", "RFC 9110, section 13", "the architecture Does", "a section of it"]
        {
            assert_eq!(dangling_reference(valid), None, "{valid}");
        }
    }

    #[test]
    fn comments_are_found_in_all_kinds_of_files() {
        assert_eq!(comment("a.rs", "    /// text"), Some("/ text"));
        assert_eq!(comment("a.rs", "f(); // text"), Some("text"));
        assert_eq!(comment("a.rs", "let url = \"https://x\";"), None);
        assert_eq!(comment("a.toml", "# text"), Some(" text"));
    }
}
