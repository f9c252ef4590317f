//! Tests that every command of the README and of the pages below `docs/` works on a real control plane, run as a reader
//! would run it. It also checks that no page with commands lacks a test.

pub(crate) mod containers;

use std::path::Path;

use anyhow::{Context, Result, ensure};
use cluster_tests::pages::{self, Page};
use cluster_tests::reader;

fn pages() -> Result<Vec<Page>> {
    let (pages, complaints) = pages::all(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))?;
    ensure!(complaints.is_empty(), "{}", complaints.join("\n"));
    Ok(pages)
}

/// The part of the README that needs neither root nor a registry.
const README_WALK: &str = "README.md#..containers-and-undo";

/// The README's commands include a chaos run, which draws a chart. With `UPDATE=1`, that chart replaces the one that
/// the README shows.
#[tokio::test]
#[ignore = "needs kubectl, curl"]
async fn the_readme_walk_works() -> Result<()> {
    let read = reader::follow(&pages::load(README_WALK)?).await?;

    let printed = read.answers()?.concat();
    let path = printed.lines().find_map(|line| line.trim().strip_prefix("chart: ")).context("no chart is named")?;
    let chart = std::fs::read_to_string(path).with_context(|| format!("{path} cannot be read"))?;
    ensure!(chart.contains("kill the leader"), "the chart shows no fault:\n{chart}");

    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/chaos.svg"), chart)?;
    }
    Ok(())
}

/// The first tutorial, to which the README leads.
const WALK: &str = "docs/start/one-machine.md";

/// The first tutorial works from its first command to its last, and uses the commands that `quiltd dev` prints.
#[tokio::test]
#[ignore = "needs kubectl"]
async fn the_first_walk_is_what_dev_prints() -> Result<()> {
    let page = pages::load(WALK)?;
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

/// The page that `kubelets.rs` follows, on hosts with containers.
const KUBELETS: &str = "docs/start/kubelets.md";

/// The pages whose commands are run by tests in other modules, such as `backups` and `keys`.
const TESTED_ELSEWHERE: &[&str] = &[
    "docs/extend/releasing.md",
    "docs/operate/keys.md",
    "docs/operate/monitoring.md",
    "docs/start/install.md",
    crate::provider::PAGE,
    crate::cri::wireguard::PAGE,
    crate::public_name::PAGE,
    crate::setup::on_hosts::PAGE,
    pages::LOCAL_BACKUPS,
    pages::LOCAL_RESTORES,
    pages::S3_BACKUPS,
    pages::REHEARSAL,
    pages::TOTAL_LOSS,
    pages::VOLUME_BACKUPS,
    pages::VOLUME_RESTORES,
    pages::DATABASE,
    pages::FLOATING_ADDRESS,
    pages::BUG_REPORT,
    pages::DELETED_NAMESPACE,
];

/// Runs the commands of these pages, or parts of pages, one after the other in one shell.
async fn follow(names: &[&str]) -> Result<()> {
    let mut blocks = Vec::new();
    for name in names {
        blocks.extend(pages::load(name)?.blocks);
    }

    let joined = Page { name: names.join(" or "), blocks };
    reader::follow(&joined).await.map(drop)
}

/// Makes a test for each list of pages. The first page of a list works on its own, and each further page continues from
/// the previous one.
macro_rules! page_tests {
    ($(#[$needs:meta] $test:ident: [$($page:expr),+],)*) => {
        const TESTED: &[&str] = &[README_WALK, WALK, KUBELETS, containers::README, containers::NODES, $($($page),+),*];

        mod page {
            use cluster_tests::pages;

            $(#[tokio::test]
            #[$needs]
            async fn $test() -> anyhow::Result<()> {
                super::follow(&[$($page),+]).await
            })*
        }
    };
}

page_tests! {
    #[ignore = "needs kubectl"]
    extend_a_controller: ["docs/extend/a-controller.md"],
    #[ignore = "needs kubectl"]
    extend_a_feature: ["docs/extend/a-feature.md"],
    #[ignore = "needs kubectl"]
    extend_a_kind: ["docs/extend/a-kind.md"],
    #[ignore = "needs kubectl"]
    extend_a_route: ["docs/extend/a-route.md"],
    #[ignore = "needs kubectl"]
    extend_simulation: ["docs/extend/simulation.md"],
    #[ignore = "needs kubectl"]
    extend_tests: ["docs/extend/tests.md"],
    #[ignore = "needs kubectl, curl, openssl"]
    operate_access: ["docs/operate/access.md"],
    #[ignore = "needs kubectl"]
    operate_audit: ["docs/operate/audit.md"],
    #[ignore = "needs kubectl"]
    operate_budgets: ["docs/operate/budgets.md"],
    #[ignore = "needs kubectl"]
    operate_chaos: ["docs/operate/chaos.md"],
    #[ignore = "needs kubectl"]
    operate_configuration: ["docs/operate/configuration.md"],
    #[ignore = "needs kubectl, curl"]
    operate_console: ["docs/operate/console.md"],
    #[ignore = "needs kubectl"]
    operate_external_logins: ["docs/operate/external-logins.md"],
    #[ignore = "needs kubectl, curl"]
    operate_failover: ["docs/operate/failover.md"],
    #[ignore = "needs kubectl"]
    operate_history: ["docs/operate/history.md"],
    #[ignore = "needs kubectl, curl"]
    operate_one_address: ["docs/operate/one-address.md"],
    #[ignore = "needs kubectl"]
    operate_pod_security: ["docs/operate/pod-security.md"],
    #[ignore = "needs kubectl"]
    operate_recovery: ["docs/operate/recovery.md", "docs/operate/damaged-data.md", "docs/operate/lost-quorum.md"],
    #[ignore = "needs kubectl"]
    operate_replicas: ["docs/operate/replicas.md", "docs/operate/certificates.md"],
    #[ignore = "needs kubectl"]
    operate_restore_objects: ["docs/operate/restore-objects.md"],
    #[ignore = "needs kubectl, curl"]
    operate_service_accounts: ["docs/operate/service-accounts.md"],
    #[ignore = "needs kubectl"]
    operate_tenants: ["docs/operate/tenants.md"],
    #[ignore = "needs kubectl"]
    operate_troubleshooting: ["docs/operate/troubleshooting.md"],
    #[ignore = "needs kubectl"]
    operate_undelete: ["docs/operate/undelete.md"],
    #[ignore = "needs kubectl"]
    operate_undo: ["docs/operate/undo.md#undo-a-command.."],
    #[ignore = "needs kubectl"]
    operate_upgrading: [pages::THREE_HOSTS, "docs/operate/upgrading.md"],
    #[ignore = "needs kubectl"]
    reference_custom_resources: ["docs/reference/custom-resources.md"],
    #[ignore = "needs kubectl"]
    reference_envtest: ["docs/reference/envtest.md"],
    #[ignore = "needs kubectl, curl"]
    reference_health: ["docs/reference/health.md"],
    #[ignore = "needs kubectl"]
    reference_kubernetes: ["docs/reference/kubernetes.md"],
    #[ignore = "needs kubectl, curl"]
    reference_manifests: ["docs/reference/manifests.md"],
    #[ignore = "needs kubectl, curl"]
    reference_metrics: ["docs/reference/metrics.md"],
    #[ignore = "needs kubectl, curl"]
    reference_quilt_api: ["docs/reference/quilt-api.md"],
    #[ignore = "needs kubectl"]
    reference_rate_limits: ["docs/reference/rate-limits.md"],
    #[ignore = "needs kubectl"]
    start_agents: ["docs/start/agents.md", "docs/operate/agents.md"],
    #[ignore = "needs kubectl"]
    start_daily_work: ["docs/start/daily-work.md"],
    #[ignore = "needs kubectl"]
    start_provisioning: ["docs/start/provisioning.md"],
    #[ignore = "needs kubectl"]
    start_three_hosts: [pages::THREE_HOSTS],
    #[ignore = "needs kubectl"]
    start_another_node: [pages::MORE_HOSTS, pages::LOGINS],
    #[ignore = "needs kubectl"]
    operate_removal: [pages::REMOVAL],
}

/// The page about upgrading also works after a replica was replaced, when a replica's ID no longer equals the number of
/// its host.
#[tokio::test]
#[ignore = "needs kubectl"]
async fn upgrading_works_after_a_replacement() -> Result<()> {
    follow(&["docs/operate/replicas.md", "docs/operate/certificates.md", "docs/operate/upgrading.md"]).await
}

/// Fails if one of these pages, or parts of pages, has a block of commands that no test runs.
fn check_tested(pages: &[Page]) -> Result<()> {
    let parts: Vec<Page> = TESTED
        .iter()
        .chain(TESTED_ELSEWHERE)
        .chain(&crate::first_cluster::PAGES)
        .copied()
        .map(pages::load)
        .collect::<Result<_>>()?;

    for page in pages {
        for block in &page.blocks {
            let is_tested = parts.iter().any(|part| part.name == page.name && part.blocks.contains(block));
            ensure!(is_tested, "{}:{}: no test runs this block: add its page to page_tests!", page.name, block.line);
        }
    }
    Ok(())
}

#[test]
fn every_page_with_commands_has_a_test() -> Result<()> {
    check_tested(&pages()?)
}

/// The manual's page "What did you lose?" has a table. Each link in that table leads to a section that has commands,
/// all of which a test runs.
#[test]
fn every_page_for_a_loss_has_a_test() -> Result<()> {
    let text = pages::read_text("docs/operate/lost.md")?;
    let rows: Vec<_> = text.lines().filter(|line| line.starts_with('|')).skip(2).collect();
    ensure!(!rows.is_empty(), "the page has no table");

    let mut sections = Vec::new();
    for row in rows {
        let links: Vec<_> = row.split("](").skip(1).filter_map(|rest| rest.split(')').next()).collect();
        ensure!(!links.is_empty(), "this row has no link: {row}");
        for link in links {
            sections.push(pages::load_section(&format!("docs/operate/{link}"))?);
        }
    }
    check_tested(&sections)
}

#[tokio::test]
#[ignore = "follows the page that the variable PAGE names; needs kubectl"]
async fn one_page() -> Result<()> {
    let page = std::env::var_os("PAGE").context("PAGE is not set")?;
    follow(&[&page.to_string_lossy()]).await
}

/// A page fails if a block prints something other than what the page shows.
#[tokio::test]
#[ignore = "needs kubectl"]
async fn output_is_compared() -> Result<()> {
    let page = |command: &str| {
        let text = format!("```sh\n{command} || echo \"exit code $?\"\n```\n\n```output\nexit code 4\n```\n");
        pages::read("docs/page.md", &text).0
    };

    reader::follow(&page("(exit 4)")).await?;
    let message = failure_of(&page("true")).await?;
    ensure!(message.starts_with("docs/page.md:2: the page shows:\nexit code 4"), "{message}");
    Ok(())
}

/// Follows a page that must fail, and returns the error's text.
async fn failure_of(page: &Page) -> Result<String> {
    let error = reader::follow(page).await.err().with_context(|| format!("{page:?} passed"))?;

    let message = format!("{error:#}");
    if let Some((_, kept)) = message.rsplit_once("its directory is kept: ") {
        std::fs::remove_dir_all(kept.trim())?;
    }
    Ok(message)
}

/// For each page, the constant parts of the messages that operators look up there.
const QUOTED: &[(&str, &[&str])] = &[
    ("docs/operate/recovery.md", &["connection refused", "did not respond in time", "DISK_RESERVE"]),
    ("docs/operate/chaos.md", &["NOT RUN"]),
    (
        "docs/operate/troubleshooting.md",
        &[
            "cannot verify its certificate",
            "a valid admin key is required",
            "a valid credential is required",
            "has used up the limit",
            "start every replica with --node-allow CIDR",
            "the request to node",
            "has no effect here yet",
            "the control plane refused the join token",
            "is already in use in this cluster",
            "was removed from its cluster",
            "is not from the control plane",
            "was refused without a reason",
            "has never accepted this node",
            "this host cannot run containers",
            "whose containers may still run",
            "cannot register yet",
        ],
    ),
    ("docs/operate/upgrading.md", &["to run and support it"]),
    ("docs/reference/quilt-api.md", &["choose another name or delete the old cluster"]),
];

/// Pages quote messages exactly as they are in the code.
#[test]
fn quoted_messages_exist() -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut directories = vec![root.join("src"), root.join("raft"), root.join("cluster-tests/src")];

    let mut code = String::new();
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

    for (page, messages) in QUOTED {
        let text = std::fs::read_to_string(root.join(page))?;
        for message in *messages {
            ensure!(text.contains(message), "{page} does not quote {message:?}");
            ensure!(code.contains(message), "{page} quotes {message:?}, which is not in the code");
        }
    }
    Ok(())
}

/// A failing command is reported with its place, its output and its exit code. Only the state of the shell is passed on
/// from one command to the next.
#[tokio::test]
#[ignore = "needs kubectl"]
async fn a_failing_command_is_reported() -> Result<()> {
    let text = "# Page\n\n```sh\nexport WORD=kept\ncd ..\n```\n\nthen\n\n```sh\necho \"$WORD\"\npwd | grep -v clone\n(exit 7)\necho not reached\n```\n";
    let (page, complaints) = pages::read("docs/page.md", text);
    ensure!(complaints.is_empty(), "{complaints:?}");

    let message = failure_of(&page).await?;
    for word in ["docs/page.md:11", "line 13", "exit code 7", "kept\n"] {
        ensure!(message.contains(word), "{word} is missing: {message}");
    }
    ensure!(!message.contains("not reached\n── ") || message.matches("not reached").count() == 1, "{message}");
    Ok(())
}

/// A page fails for an unset variable, a failure on the left of a pipe, and a missing program.
#[tokio::test]
#[ignore = "needs kubectl"]
async fn the_shell_is_strict() -> Result<()> {
    for command in ["echo \"$NOT_SET\"", "false | cat", "no-such-program --now", "exit 0", "for i in 1; do\n"] {
        let (page, _) = pages::read("docs/page.md", &format!("```sh\n{command}\n```\n"));
        let message = failure_of(&page).await?;
        ensure!(message.starts_with("docs/page.md:2: line "), "{message}");
    }
    Ok(())
}
