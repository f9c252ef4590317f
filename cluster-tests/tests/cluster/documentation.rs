//! Every command of the README and of the pages below `docs/` runs on a real control plane, as a reader would run it.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use cluster_tests::pages::{self, Page};
use cluster_tests::reader;

fn pages() -> Result<Vec<Page>> {
    let (pages, complaints) = pages::all(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))?;
    ensure!(complaints.is_empty(), "{}", complaints.join("\n"));
    Ok(pages)
}

/// The page to which the README leads.
const WALK: &str = "docs/start/one-machine.md";

/// The first tutorial works from its first command to its last, and uses the commands that `quiltd dev` prints.
#[tokio::test]
async fn the_first_walk_is_what_dev_prints() -> Result<()> {
    let page = pages()?.into_iter().find(|page| page.name == WALK).context("the page exists")?;
    let read = reader::follow(&page).await?;
    let typed: Vec<String> = page.blocks.iter().map(|block| read.substitute(&block.text)).collect();
    let typed: Vec<&str> = typed.iter().flat_map(|text| text.lines()).map(str::trim).collect();
    let output = read.terminal_output().first().context("the page starts a cluster")?;
    let missing: Vec<&str> =
        output.lines().filter_map(|line| line.strip_prefix("  ")).filter(|command| !typed.contains(command)).collect();
    ensure!(missing.is_empty(), "{WALK} lacks commands that dev prints:\n{}", missing.join("\n"));
    let answers = read.answers()?;
    let last = answers.last().context("the page has commands")?;
    ensure!(last.lines().any(|line| line == "30"), "writes were lost with the killed leader: {last}");
    Ok(())
}

/// Each of the other pages works on its own.
#[tokio::test]
async fn pages_work() -> Result<()> {
    let mut failures = Vec::new();
    for page in pages()?.iter().filter(|page| page.name != WALK && !page.blocks.is_empty()) {
        if let Err(error) = reader::follow(page).await {
            failures.push(format!("{error:#}"));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    Ok(())
}

/// Messages that operators look up in a page, by a part that is the same each time.
const QUOTED: &[(&str, &str)] = &[
    ("docs/operate/recovery.md", "connection refused"),
    ("docs/operate/recovery.md", "did not respond in time"),
    ("docs/operate/recovery.md", "DISK_RESERVE"),
    ("docs/operate/chaos.md", "NOT RUN"),
    ("docs/operate/upgrading.md", "to run and support it"),
    ("docs/reference/kubernetes.md", "is not served by this control plane"),
    ("docs/reference/quilt-api.md", "choose another name or delete the old cluster"),
];

/// Pages quote messages as the code has them.
#[test]
fn quoted_messages_exist() -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let (mut directories, mut code) =
        (vec![root.join("src"), root.join("raft"), root.join("cluster-tests/src")], String::new());
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory)? {
            let path = entry?.path();
            if path.is_dir() {
                directories.push(path);
            } else if path.extension().is_some_and(|ending| ending == "rs") {
                code += &std::fs::read_to_string(path)?;
            }
        }
    }
    for (page, message) in QUOTED {
        ensure!(std::fs::read_to_string(root.join(page))?.contains(message), "{page} does not quote {message:?}");
        ensure!(code.contains(message), "{page} quotes {message:?}, which is not in the code");
    }
    Ok(())
}

/// A failing command is reported with its place, its output and its exit code. Only the state of the shell is passed on
/// from one command to the next.
#[tokio::test]
async fn a_failing_command_is_reported() -> Result<()> {
    let text = "# Page\n\n```sh\nexport WORD=kept\ncd ..\n```\n\nthen\n\n```sh\necho \"$WORD\"\npwd | grep -v clone\n(exit 7)\necho not reached\n```\n";
    let (page, complaints) = pages::read("docs/page.md", text);
    ensure!(complaints.is_empty(), "{complaints:?}");
    let error = reader::follow(&page).await.err().context("it fails")?;
    let message = format!("{error:#}");
    for word in ["docs/page.md:11", "line 13", "exit code 7", "kept\n"] {
        ensure!(message.contains(word), "{word} is missing: {message}");
    }
    ensure!(!message.contains("not reached\n── ") || message.matches("not reached").count() == 1, "{message}");
    if let Some((_, kept)) = message.rsplit_once("its directory is kept: ") {
        std::fs::remove_dir_all(kept.trim())?;
    }
    Ok(())
}

/// A page fails for an unset variable, a failure on the left of a pipe, and a missing program.
#[tokio::test]
async fn the_shell_is_strict() -> Result<()> {
    for command in ["echo \"$NOT_SET\"", "false | cat", "no-such-program --now", "exit 0", "for i in 1; do\n"] {
        let (page, _) = pages::read("docs/page.md", &format!("```sh\n{command}\n```\n"));
        let error = reader::follow(&page).await.err().with_context(|| format!("{command} passed"))?;
        let message = format!("{error:#}");
        ensure!(message.starts_with("docs/page.md:2: line "), "{message}");
        if let Some((_, kept)) = message.rsplit_once("its directory is kept: ") {
            std::fs::remove_dir_all(kept.trim())?;
        }
    }
    Ok(())
}
