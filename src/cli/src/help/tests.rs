//! Tests that the tables of the help agree with the commands, their flags and the manual.

use clap::{CommandFactory, Parser};

use super::*;
use crate::Cli;

/// Returns what `quiltd ARGUMENTS` prints as its help.
fn show(arguments: &str) -> String {
    let words = std::iter::once("quiltd").chain(arguments.split(' '));
    Cli::try_parse_from(words).expect_err("help is shown").to_string()
}

#[test]
fn every_visible_command_is_in_exactly_one_group() {
    let mut program = Cli::command();
    program.build();
    let mut visible: Vec<&str> =
        program.get_subcommands().filter(|it| !it.is_hide_set()).map(Command::get_name).collect();
    visible.sort_unstable();

    let mut grouped: Vec<&str> = TASKS.iter().flat_map(|(_, commands)| *commands).map(|(name, _)| *name).collect();
    grouped.sort_unstable();
    assert_eq!(grouped, visible, "correct TASKS");
}

#[test]
fn the_help_begins_with_the_first_task() {
    let help = show("--help");
    assert!(help.contains("<COMMAND>\n\nGet started:\n  setup  "), "{help}");
    assert!(help.contains("--version"), "{help}");
}

/// `examples_parse` checks that they parse.
#[test]
fn the_examples_stand_on_the_first_pages() {
    let pages = ["docs/start/one-host.md", "docs/start/application.md"].map(quilt_test_support::page::read).concat();
    // The script installs the program, and passes its arguments to `quiltd setup`.
    let pages = pages.replace("sh dist/install.sh", "quiltd setup");

    for line in AFTER_HELP.lines().filter(|line| line.starts_with("  ")) {
        let example = line.split('#').next().unwrap_or_default().trim();
        assert!(pages.contains(example), "no first page has `{example}`");
    }
}

#[test]
fn setup_host_has_every_flag_of_the_topics() {
    let help = show("setup host --help");
    for (topic, names) in SETUP_TOPICS {
        let section = help.split("\n\n").find(|section| section.starts_with(topic)).unwrap_or_default();
        for name in *names {
            assert!(section.contains(&format!("--{name}")), "{topic} lacks --{name}:\n{help}");
        }
    }
}

#[test]
fn the_help_of_setup_is_short_and_leads_to_the_rare_flags() {
    for (verb, rare) in [("host", "--audit-log-mode"), ("server", "--audit-log-mode"), ("agent", "--dns-port")] {
        let help = show(&format!("setup {verb} --help"));
        assert!(help.lines().count() <= 90, "{help}");
        assert!(!help.contains(rare), "{help}");

        let all = format!("help setup {verb}");
        assert!(help.contains(&all), "{help}");
        assert!(show(&all).contains(rare), "{all}");
    }
}
