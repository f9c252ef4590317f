//! Checks the manual as a whole: the length of each page, the two lists of pages (`docs/README.md` and
//! `docs/SUMMARY.md`), and that links also work on the site that mdBook builds from `docs/`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::citations::resolve;

/// The most words that a page may have, since a longer page has more than one topic. Code blocks and generated tables
/// do not count.
const WORDS_MAX: usize = 2_500;

/// The page that lists every flag. It is generated as a whole, and has no limit of words.
const COMMANDS: &str = "docs/reference/commands.md";

const INDEX: &str = "docs/README.md";
/// mdBook's table of contents. The site has only the pages that this file lists.
const SUMMARY: &str = "docs/SUMMARY.md";

/// Checks the texts of all Markdown files, which are given by their paths.
pub(crate) fn check(documents: &BTreeMap<&str, String>) -> Vec<String> {
    let mut errors = Vec::new();
    for (name, text) in documents {
        errors.extend(check_links(name, text, documents));

        let words = count_words(text);
        if name.starts_with("docs/") && *name != COMMANDS && words > WORDS_MAX {
            errors
                .push(format!("{name} has {words} words, but the limit is {WORDS_MAX}: give each topic its own page"));
        }
    }

    errors.extend(check_lists(documents));
    errors
}

/// Checks that each link of the document `name` stays on the site, and that its anchor belongs to a heading.
fn check_links(name: &str, text: &str, documents: &BTreeMap<&str, String>) -> Vec<String> {
    let mut errors = Vec::new();
    for link in find_links(name, text) {
        let line = link.line;
        let file = link.file.to_string_lossy();
        if name.starts_with("docs/") && !file.starts_with("docs/") {
            errors.push(format!("{name}:{line}: the site does not have {file}: name it without a link"));
        }

        if let (Some(anchor), Some(target)) = (link.anchor, documents.get(&*file))
            && !read_prose(target).any(|(_, line)| make_anchor(line).is_some_and(|found| found == anchor))
        {
            errors.push(format!("{name}:{line}: {file} has no heading for #{anchor}"));
        }
    }
    errors
}

/// Checks that `SUMMARY` lists all pages, and that `INDEX` lists all but the decision records in `docs/decisions/`.
fn check_lists(documents: &BTreeMap<&str, String>) -> Vec<String> {
    let all: Vec<&str> = documents.keys().copied().filter(|name| name.starts_with("docs/")).collect();
    let pages: Vec<&str> = all.iter().copied().filter(|name| !name.starts_with("docs/decisions/")).collect();

    let mut errors = Vec::new();
    for (list, names) in [(SUMMARY, &all), (INDEX, &pages)] {
        let links = find_links(list, documents.get(list).map_or("", String::as_str));
        for name in names {
            if ![list, SUMMARY].contains(name) && !links.iter().any(|link| link.file == Path::new(name)) {
                errors.push(format!("{list} does not list {name}"));
            }
        }
    }
    errors
}

/// Counts the words outside of code blocks and of the tables that tests generate.
fn count_words(text: &str) -> usize {
    let mut is_generated = false;
    let mut count = 0;
    for (_, line) in read_prose(text) {
        if line.starts_with("<!-- ") {
            is_generated = line.starts_with("<!-- table: ");
        } else if !is_generated {
            count += line.split_whitespace().filter(|word| word.contains(char::is_alphanumeric)).count();
        }
    }
    count
}

struct Link<'a> {
    line: usize,
    /// The target of the link, relative to the root of the repository.
    file: PathBuf,
    anchor: Option<&'a str>,
}

/// Returns the links of a document to files of the repository.
fn find_links<'a>(name: &str, text: &'a str) -> Vec<Link<'a>> {
    let dir = Path::new(name).parent().unwrap_or_else(|| Path::new(""));
    let mut links = Vec::new();
    for (line, prose) in read_prose(text) {
        let targets = prose.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for target in targets.filter(|target| !target.contains(':')) {
            let (path, anchor) = target.split_once('#').map_or((target, None), |(path, anchor)| (path, Some(anchor)));
            let file = if path.is_empty() { name.into() } else { resolve(dir, path) };
            links.push(Link { line, file, anchor });
        }
    }
    links
}

/// Returns the lines outside of fenced code blocks, with their numbers.
fn read_prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_fenced = false;
    (1..).zip(text.lines()).filter(move |(_, line)| {
        is_fenced ^= line.trim_start().starts_with("```");
        !is_fenced
    })
}

/// Returns the anchor of a heading, or `None` if the line is no heading.
fn make_anchor(line: &str) -> Option<String> {
    let title = line.strip_prefix('#')?.trim_start_matches('#').strip_prefix(' ')?;
    Some(title.to_lowercase().replace(' ', "-").replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_with(more: &[(&str, &str)]) -> Vec<String> {
        let lists = [(INDEX, "# Index\n[a](a.md)"), (SUMMARY, "[index](README.md) [a](a.md)")];
        check(&lists.iter().chain(more).map(|(name, text)| (*name, (*text).to_owned())).collect())
    }

    #[test]
    fn links_need_their_headings_and_stay_on_the_site() {
        let errors = |link: &str| {
            check_with(&[("docs/a.md", &format!("[x]({link})\n## The `local-path` class?\n```sh\n# comment\n```\n"))])
        };

        for valid in ["#the-local-path-class", "README.md#index", "https://example.org/#x"] {
            assert_eq!(errors(valid), [""; 0], "{valid}");
        }

        assert_eq!(errors("#comment"), ["docs/a.md:1: docs/a.md has no heading for #comment"]);
        assert_eq!(errors("README.md#x"), ["docs/a.md:1: docs/README.md has no heading for #x"]);
        assert_eq!(errors("../LICENSE"), ["docs/a.md:1: the site does not have LICENSE: name it without a link"]);
    }

    #[test]
    fn every_page_is_listed() {
        let missing = [SUMMARY, INDEX].map(|list| format!("{list} does not list docs/b.md"));
        assert_eq!(check_with(&[("docs/b.md", "")]), missing);
        assert_eq!(check_with(&[("docs/decisions/1.md", "")]), ["docs/SUMMARY.md does not list docs/decisions/1.md"]);
    }

    #[test]
    fn the_words_of_a_page_are_limited() {
        let is_too_long =
            |text: &str| check_with(&[("docs/a.md", text)]).iter().any(|error| error.contains("the limit"));
        let longest = "| word ".repeat(WORDS_MAX);

        assert!(!is_too_long(&longest));
        assert!(is_too_long(&format!("{longest} more")));
        assert!(!is_too_long(&format!("```sh\nmore\n```\n<!-- table: a -->\nmore\n<!-- end -->\n{longest}")));
        assert!(is_too_long(&format!("<!-- table: a -->\n<!-- end -->\n{longest} more")));
    }
}
