//! Reads the README and the pages below `docs/`, and finds their commands in fenced `sh` blocks, so that tests can run
//! them. Commands in other places are reported as *complaints*, since they would not be tested. An `output` block shows
//! what the `sh` block before it prints.

use std::path::Path;

use anyhow::{Context, Result, ensure};

// The pages, and parts of pages, that several modules name. They have the form that `load` takes.
pub const THREE_HOSTS: &str = "docs/start/three-hosts.md";
pub const MORE_HOSTS: &str = "docs/start/another-node.md";
pub const LOGINS: &str = "docs/operate/logins.md";
pub const REMOVAL: &str = "docs/operate/removal.md";
pub const LOCAL_BACKUPS: &str = "docs/operate/backup.md";
pub const LOCAL_RESTORES: &str = "docs/operate/restore.md";
pub const S3_BACKUPS: &str = "docs/operate/backup-s3.md";
pub const REHEARSAL: &str = "docs/operate/rehearsal.md";
pub const TOTAL_LOSS: &str = "docs/operate/total-loss.md";
pub const VOLUME_BACKUPS: &str = "docs/operate/backup-volumes.md";
pub const VOLUME_RESTORES: &str = "docs/operate/restore-volumes.md";
pub const DATABASE: &str = "docs/operate/database.md";
pub const FLOATING_ADDRESS: &str = "docs/operate/floating-address.md";
pub const BUG_REPORT: &str = "docs/operate/bug-report.md";
pub const DELETED_NAMESPACE: &str = "docs/operate/undo.md#..undo-a-command";

/// A line counts as a command if it begins with one of these words and has arguments.
const COMMANDS: &[&str] =
    &["$", "quiltd", "kubectl", "curl", "cargo", "export", "sudo", "apt-get", "systemctl", "kill", "scp", "ssh"];

/// The languages of fenced blocks that are only read, not run.
const READ_ONLY_LANGUAGES: &[&str] = &["text", "json", "yaml", "toml", "rust", "proto", "mermaid"];

/// The commands of one Markdown page.
#[derive(Debug, PartialEq, Eq)]
pub struct Page {
    /// The page's path, relative to the root of the repository.
    pub name: String,
    /// The `sh` blocks, in the page's order.
    pub blocks: Vec<Block>,
}

/// One fenced `sh` block.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Block {
    /// The line number of the block's first command, counted from 1.
    pub line: usize,
    /// The commands, without the indentation of the fence.
    pub text: String,
    /// The text that the commands must print, see [`matches_output`].
    pub output: Option<String>,
}

/// The wildcard of `output` blocks. It matches any text within a line, or any number of lines if it stands alone.
const ANY: &str = "…";

/// Whether a block has printed what the page shows. Empty lines and the number of spaces between words do not count.
#[must_use]
pub fn matches_output(shown: &str, printed: &str) -> bool {
    let lines = |text: &str| -> Vec<String> {
        let lines = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
        lines.filter(|line| !line.is_empty()).collect()
    };
    matches_lines(&lines(shown), &lines(printed))
}

fn matches_lines(shown: &[String], printed: &[String]) -> bool {
    match (shown, printed) {
        ([any, rest @ ..], _) if any == ANY => (0..=printed.len()).any(|skip| matches_lines(rest, &printed[skip..])),
        ([line, shown @ ..], [first, printed @ ..]) => matches_text(first, line, ANY) && matches_lines(shown, printed),
        _ => shown.is_empty() && printed.is_empty(),
    }
}

/// Whether a text matches a pattern whose wildcard is `any`.
pub(crate) fn matches_text(text: &str, pattern: &str, any: &str) -> bool {
    let Some((start, pattern)) = pattern.split_once(any) else { return text == pattern };
    let (middle, end) = pattern.rsplit_once(any).unwrap_or(("", pattern));

    let between = text.strip_prefix(start).and_then(|rest| rest.strip_suffix(end));
    between
        .and_then(|between| middle.split(any).try_fold(between, |rest, part| Some(rest.split_once(part)?.1)))
        .is_some()
}

/// Reads all pages, the README first, and returns them with the complaints about them.
pub fn all(root: &Path) -> Result<(Vec<Page>, Vec<String>)> {
    let mut names = Vec::new();
    for path in crate::files::walk(&root.join("docs"))? {
        if path.extension().is_some_and(|ending| ending == "md") {
            names.push(path.strip_prefix(root)?.to_string_lossy().into_owned());
        }
    }
    names.sort();
    names.insert(0, "README.md".to_owned());

    let mut pages = Vec::new();
    let mut complaints = Vec::new();
    for name in names {
        let text = std::fs::read_to_string(root.join(&name)).with_context(|| format!("{name} cannot be read"))?;
        let (page, wrong) = read(&name, &text);
        pages.push(page);
        complaints.extend(wrong);
    }

    Ok((pages, complaints))
}

/// Reads a page of this repository, or a part of one.
///
/// `PATH#FROM..TO` is the part from the heading with the anchor `FROM` up to the heading `TO`. Without `FROM` the part
/// begins with the page, and without `TO` it ends with the page.
pub fn load(part: &str) -> Result<Page> {
    let (name, range) = part.split_once('#').unwrap_or((part, ".."));
    read_part(name, &read_text(name)?, range)
}

/// Reads what a link leads to: for `PATH#ANCHOR` that section with its subsections, and for `PATH` the whole page.
pub fn load_section(link: &str) -> Result<Page> {
    match link.split_once('#') {
        Some((name, anchor)) => read_section(name, &read_text(name)?, anchor),
        None => load(link),
    }
}

/// Reads the text of a page of this repository.
pub fn read_text(name: &str) -> Result<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(name);
    std::fs::read_to_string(path).with_context(|| format!("{name} cannot be read"))
}

fn read_section(name: &str, text: &str, anchor: &str) -> Result<Page> {
    let headings = text.lines().filter_map(|line| Some((make_anchor(line)?, line.find(' ')?)));
    let mut headings = headings.skip_while(|(found, _)| found != anchor);
    let (_, depth) = headings.next().with_context(|| format!("{name} has no heading for #{anchor}"))?;

    let (end, _) = headings.find(|(_, other)| *other <= depth).unwrap_or_default();
    read_part(name, text, &format!("{anchor}..{end}"))
}

fn read_part(name: &str, text: &str, range: &str) -> Result<Page> {
    let (from, to) = range.split_once("..").with_context(|| format!("{name}#{range}: expected FROM..TO"))?;
    let find_line = |anchor: &str, default: usize| {
        if anchor.is_empty() {
            return Ok(default);
        }
        let line = text.lines().position(|line| make_anchor(line).is_some_and(|found| found == anchor));
        line.with_context(|| format!("{name} has no heading for #{anchor}"))
    };
    let lines = find_line(from, 0)?..find_line(to, usize::MAX)?;

    let (mut page, complaints) = read(name, text);
    ensure!(complaints.is_empty(), "{}", complaints.join("\n"));

    page.blocks.retain(|block| lines.contains(&block.line));
    ensure!(!page.blocks.is_empty(), "{name}#{range} has no commands");
    Ok(page)
}

/// Returns the anchor of a line, if the line is the heading of a section.
fn make_anchor(line: &str) -> Option<String> {
    let title = line.strip_prefix("##")?.trim_start_matches('#').strip_prefix(' ')?;
    Some(title.to_lowercase().replace(' ', "-").replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), ""))
}

/// Reads one page. There is a complaint for each command that would not be tested.
#[must_use]
pub fn read(name: &str, text: &str) -> (Page, Vec<String>) {
    let mut page = Page { name: name.to_owned(), blocks: Vec::new() };
    let mut complaints = Vec::new();
    let mut open: Option<Fence> = None;

    for (number, line) in text.lines().enumerate() {
        let at = number + 1;
        let marks = line.trim_start().chars().take_while(|c| *c == '`').count();
        match &mut open {
            Some(fence) if marks >= fence.marks && line.trim().chars().all(|c| c == '`') => {
                if let Some(block) = fence.block.take() {
                    page.blocks.push(block);
                }
                open = None;
            }
            Some(Fence { is_output: true, .. }) => {
                if let Some(output) = page.blocks.last_mut().and_then(|block| block.output.as_mut()) {
                    output.extend([line, "\n"]);
                }
            }
            Some(fence) => match &mut fence.block {
                Some(block) => {
                    complaints.extend(find_flaws(line).into_iter().map(|flaw| format!("{name}:{at}: {flaw}")));

                    let indent = fence.indent.min(measure_indent(line));
                    block.text.push_str(line.get(indent..).unwrap_or(line));
                    block.text.push('\n');
                }
                None if is_command(line) => {
                    complaints.push(format!("{name}:{at}: this command is not tested: put it into a ```sh block"));
                }
                None => {}
            },
            None if marks >= 3 => {
                let language = line.trim().trim_start_matches('`').trim();
                let runs = language == "sh";
                let is_output = language == "output";

                if is_output {
                    match page.blocks.last_mut().filter(|block| block.output.is_none()) {
                        Some(block) => block.output = Some(String::new()),
                        None => complaints.push(format!("{name}:{at}: this output belongs to no ```sh block")),
                    }
                } else if !runs && !READ_ONLY_LANGUAGES.contains(&language) {
                    let known = READ_ONLY_LANGUAGES.join(", ");
                    complaints.push(format!("{name}:{at}: ```{language} is not tested: use ```sh, or one of {known}"));
                }

                let block = runs.then(|| Block { line: at + 1, ..Block::default() });
                open = Some(Fence { marks, indent: measure_indent(line), block, is_output });
            }
            None if line.starts_with("    ") && is_command(line) => {
                complaints.push(format!("{name}:{at}: this command is not tested: put it into a ```sh block"));
            }
            None => {}
        }
    }

    if open.is_some() {
        complaints.push(format!("{name}: its last block is not closed"));
    }
    (page, complaints)
}

/// A fenced block whose end has not been read yet.
struct Fence {
    /// The number of backticks that opened the block.
    marks: usize,
    indent: usize,
    /// The commands so far, if this is an `sh` block.
    block: Option<Block>,
    is_output: bool,
}

fn measure_indent(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

/// Returns the reasons why a line of an `sh` block would hide a failure or swallow other lines.
fn find_flaws(line: &str) -> Vec<&'static str> {
    let mut flaws = Vec::new();
    if has_ssh_reading_stdin(line) {
        flaws.push("ssh reads the commands after it if the block is piped into a shell: use ssh -n");
    }
    if line.contains("|| [ $?") {
        flaws.push("this also passes if the command succeeds: print $? and show the output");
    }
    flaws
}

/// Whether a line starts ssh so that it reads the input of the shell.
fn has_ssh_reading_stdin(line: &str) -> bool {
    let mut words = line.split(|c: char| c.is_whitespace() || "(;`".contains(c)).skip_while(|word| *word != "ssh");
    let is_redirected = line.split_whitespace().nth_back(1) == Some("<") && !line.ends_with(['\'', '"']);
    let has_own_input = line.contains("<<") || line.contains(" | ssh ") || is_redirected;
    words.next().is_some() && words.next() != Some("-n") && !has_own_input
}

fn is_command(line: &str) -> bool {
    let mut words = line.split_whitespace();
    let Some(first) = words.next() else { return false };
    // A program's name is not a command if it stands alone or its line has two spaces in a row, since tables and
    // directory listings have such lines.
    let has_arguments = words.next().is_some() && !line.trim_start().contains("  ");

    first.starts_with("./") || (COMMANDS.contains(&first) && has_arguments)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_has_the_blocks_between_its_headings() {
        let text = "```sh\na\n```\n## The `b`\n```sh\nb\n```\n### C\n```sh\nc\n```\n## End\n";
        for (range, commands) in [("..", "abc"), ("..the-b", "a"), ("the-b..c", "b"), ("the-b..", "bc")] {
            let page = read_part("a.md", text, range).expect("a part");
            assert_eq!(page.blocks.iter().map(|block| block.text.trim()).collect::<String>(), commands);
        }

        for wrong in ["c", "missing..", "..missing", "c..the-b", "end.."] {
            assert!(read_part("a.md", text, wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_section_ends_with_its_subsections() {
        let text = "## A\n### B\n```sh\nb\n```\n### Prose\n## C\n```sh\nc\n```\n";
        for (anchor, commands) in [("a", "b"), ("b", "b"), ("c", "c")] {
            let page = read_section("a.md", text, anchor).expect("a section");
            assert_eq!(page.blocks.iter().map(|block| block.text.trim()).collect::<String>(), commands);
        }

        for wrong in ["prose", "missing"] {
            assert!(read_section("a.md", text, wrong).is_err(), "{wrong}");
        }
    }

    /// Blocks are returned in order with the line of their first command, and only those with commands.
    #[test]
    fn blocks_are_read() {
        let text = "# A\n\n```sh\necho one\necho two\n```\n\n- a list:\n\n  ```sh\n  cat <<E\n    in\n  E\n  ```\n\n```text\nout\n```\n```output\n  in\n```\n";
        let (page, complaints) = read("a.md", text);
        assert_eq!(complaints, Vec::<String>::new());
        let blocks = vec![
            Block { line: 4, text: "echo one\necho two\n".into(), output: None },
            Block { line: 11, text: "cat <<E\n  in\nE\n".into(), output: Some("  in\n".into()) },
        ];

        assert_eq!(page, Page { name: "a.md".into(), blocks });
    }

    /// A block can be piped into a shell, so no ssh in it may read the following lines as its input.
    #[test]
    fn ssh_leaves_the_input_alone() {
        let wrong = |line: &str| read("a.md", &format!("```sh\n{line}\n```\n")).1.len();
        for line in [
            "ssh root@10.0.0.1 true",
            "for n in 1 2; do ssh root@10.0.0.$n true; done",
            "x=$(ssh root@10.0.0.1 id)",
            "a || ssh h b",
            "ssh h 'a < b'",
        ] {
            assert_eq!(wrong(line), 1, "{line}");
        }
        for line in [
            "ssh -n root@10.0.0.1 true",
            "ssh root@10.0.0.1 'cat > file' <<'END'\nx\nEND",
            "a | ssh h b",
            "ssh h a < b",
            "scp ssh.txt root@10.0.0.1:",
        ] {
            assert_eq!(wrong(line), 0, "{line}");
        }
    }

    #[test]
    fn output_is_compared_line_by_line() {
        let printed = "NAME   READY\nweb-1  1/1\n\nweb-2  0/1\nexit code 4\n";
        for shown in
            [printed, "NAME READY\nweb-… 1/1\n…2 …\nexit code 4", "…\nexit code 4", "NAME …\n…\n…0/1\n…\nexit…"]
        {
            assert!(matches_output(shown, printed), "{shown}");
        }
        for shown in
            ["", "NAME READY", "…\nexit code 0", "…\nexit code", "…\nweb-2 …\nweb-1 …\n…", "…\nexit code 4\nmore"]
        {
            assert!(!matches_output(shown, printed), "{shown}");
        }
    }

    #[test]
    fn checks_that_cannot_fail_are_named() {
        assert_eq!(read("a.md", "```sh\nquiltd status || [ $? = 4 ]\n```\n").1.len(), 1);
        assert_eq!(read("a.md", "```output\nok\n```\n").1.len(), 1);
    }

    /// A longer fence may contain a shorter one.
    #[test]
    fn fences_nest() {
        let (page, complaints) = read("a.md", "````text\n```sh\nx\n```\n````\n```sh\ny\n```\n");
        assert_eq!(complaints, Vec::<String>::new());
        assert_eq!(page.blocks, [Block { line: 7, text: "y\n".into(), output: None }]);
    }

    /// Commands are reported in blocks of another language, in blocks without a language, and by indentation.
    #[test]
    fn hidden_commands_are_named() {
        let wrong = |text: &str| read("a.md", text).1.len();
        assert_eq!(wrong("```bash\necho\n```\n"), 1);
        assert_eq!(wrong("```\nsome output\n```\n"), 1);
        assert_eq!(wrong("```text\nkubectl get pods\n```\n"), 1);
        assert_eq!(wrong("```text\n$ ls\n```\n"), 1);
        assert_eq!(wrong("so:\n\n    cargo xtask ci --yes\n"), 1);
        assert_eq!(wrong("```sh\necho\n"), 1);
        assert_eq!(wrong("```text\nkubectl   a client\nquiltd\n```\nkubectl get pods shows them\n"), 0);
    }
}
