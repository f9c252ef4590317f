//! Tests of the command line. One generates the text of `docs/reference/commands.md` from the command-line parser, and
//! fails if the page in the repository differs.

use std::fmt::Write as _;

use clap::{Arg, CommandFactory};

use super::tests::each;

const INTRODUCTION: &str = "# Commands, options and environment variables\n\n\
    Written by a test from the texts that `quiltd help COMMAND` shows, which also has examples. An option overrides \
    its variable.\n\n";
const OPTIONS: &str = "| option | variable | default | meaning |\n| --- | --- | --- | --- |\n";

/// With the environment variable `UPDATE=1`, this test rewrites the page.
#[test]
fn the_page_has_every_flag() {
    quilt_test_support::page::check("docs/reference/commands.md", &page().expect("writing to a string"));
}

/// Scripts that were written for quiltd 0.2.0 use these flags.
#[test]
fn renamed_flags_are_still_accepted() {
    for line in [
        "node drain a --patience 1m",
        "workload create a --patience 1m",
        "operator raft promote 4 --patience 1m",
        "operator certs rotate --authorities",
        "operator restart --restart-command true",
    ] {
        let words = std::iter::once("quiltd").chain(line.split(' '));
        assert!(super::Cli::command().try_get_matches_from(words).is_ok(), "{line}");
    }
}

fn page() -> Result<String, std::fmt::Error> {
    let mut commands = String::new();
    let mut shared = Vec::new();
    let mut own = String::new();
    each(&super::Cli::command(), "quiltd", &mut |words, command| {
        if let Some(verb) = words.strip_prefix("quiltd operator snapshot") {
            if verb.is_empty() {
                commands.push_str(&format!("| `{words}` | Another name of `quiltd backup` |\n"));
            }
            return;
        }

        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        if !command.is_subcommand_required_set() {
            let names = command.get_positionals().map(|it| format!(" {}", it.get_id().as_str().to_uppercase()));
            commands.push_str(&format!("| `{words}{}` | {about} |\n", names.collect::<String>()));
        }

        let is_own_option = |it: &&Arg| {
            let is_rare_setting = it.get_help_heading() == Some(super::setup::STORED_FLAGS);
            !it.is_positional() && !it.is_hide_set() && !is_rare_setting && it.get_id() != "help"
        };
        let (global, options): (Vec<&Arg>, Vec<&Arg>) =
            command.get_arguments().filter(is_own_option).partition(|it| it.is_global_set());
        for row in global.into_iter().map(row) {
            if !shared.contains(&row) {
                shared.push(row);
            }
        }
        if !options.is_empty() {
            own.push_str(&format!("\n## {words}\n\n{OPTIONS}{}", options.into_iter().map(row).collect::<String>()));
        }
    });

    let codes = super::help::AFTER_HELP.lines().last().unwrap_or_default();
    let mut page = INTRODUCTION.to_owned();
    writeln!(page, "| command | what it does |\n| --- | --- |\n{commands}\n{codes}")?;
    write!(page, "\n## Options of several commands\n\n{OPTIONS}{}{own}", shared.concat())?;
    Ok(page)
}

fn row(argument: &Arg) -> String {
    let mut value = String::new();
    let mut default = String::new();
    if argument.get_action().takes_values() {
        value = argument.get_value_names().into_iter().flatten().map(|name| format!(" {name}")).collect();
        default = argument.get_default_values().iter().map(|value| format!("`{}`", value.to_string_lossy())).collect();
    }
    let variable = argument.get_env().map(|name| format!("`{}`", name.to_string_lossy())).unwrap_or_default();
    let help = argument.get_help().map(ToString::to_string).unwrap_or_default().replace('|', "\\|");
    format!("| `--{}{value}` | {variable} | {default} | {help} |\n", argument.get_long().unwrap_or_default())
}
