//! Arranges the help that clap generates: the commands of `quiltd --help` in groups by task, and the common flags of
//! `quiltd setup` in groups by topic.

use std::fmt::Write as _;

use clap::{Arg, ArgAction, Command};

use crate::setup::STORED_FLAGS;

/// The end of `quiltd --help`. The examples are commands of the manual's first pages.
pub(super) const AFTER_HELP: &str = "Examples:
  quiltd setup host --install-packages    # make this host a cluster
  quiltd setup token host                 # print a token for the next host
  quiltd setup token login                # print a token for your own machine
  quiltd login --join-file -              # paste that token there
  quiltd status --wait                    # wait until the control plane is healthy
  quiltd addon enable traefik             # serve Ingresses
  quiltd ui                               # open the web console
  quiltd undo last                        # take the last change back

Exit codes: 0 success, 1 failure, 2 usage error, 3 not found, 4 unavailable or no leader, 5 refused as unsafe, 6 timeout.";

/// The tasks, each with its commands and a summary that fits on their line.
const TASKS: &[(&str, &[(&str, &str)])] = &[
    (
        "Get started",
        &[
            ("setup", "Make this host part of a cluster, or print a token for another host"),
            ("login", "Connect quiltd and kubectl on this machine to a control plane"),
            ("status", "Show the health of the control plane"),
            ("ui", "Open the web console in a browser"),
            ("migrate", "Move from k3s: list what will break, and move namespaces"),
            ("dev", "Try quiltd on this machine, without installing anything"),
        ],
    ),
    (
        "Run applications",
        &[
            ("apply", "Create and change Kubernetes objects from files, in one transaction"),
            ("diff", "Show what apply would change"),
            ("export", "Print the objects of an application"),
            ("addon", "Enable and disable add-ons, such as Traefik"),
            ("image", "Import, list and remove the images of this node"),
            ("workload", "Run replicated commands or containers without a manifest"),
            ("placement", "Show where Pods run"),
        ],
    ),
    (
        "Undo and back up",
        &[
            ("history", "Show who changed what and when"),
            ("undo", "Take back a command of kubectl, Helm or another program"),
            ("restore", "Take one cluster back to an earlier point, or clone it"),
            ("backup", "Back up and restore the control plane and volumes"),
        ],
    ),
    (
        "Look after hosts",
        &[
            ("host", "List the hosts, and remove a lost one with its replica, node and keys"),
            ("node", "List, drain and delete nodes"),
            ("operator", "Manage replicas, upgrades, certificates and admin keys"),
            ("config", "Show and check the configuration of this host"),
            ("uninstall", "Take this host out of its cluster, and remove quiltd from it"),
        ],
    ),
    (
        "Give others access",
        &[
            ("kubeconfig", "Print a kubeconfig for a cluster or a user"),
            ("tenant", "Manage tenants, their keys and their budgets"),
            ("cluster", "Manage clusters, and their settings such as WireGuard"),
        ],
    ),
    (
        "Run the services without setup",
        &[
            ("server", "Run a replica of the control plane"),
            ("agent", "Run the agent of a node"),
            ("init", "Create keys and certificates for the first replicas"),
            ("token", "Manage tokens for server --join; for a host, use setup token"),
        ],
    ),
    (
        "Tools",
        &[
            ("proxy", "Forward a local address to a replica that is ready"),
            ("exec-credential", "Serve kubectl as the plugin of kubeconfig --failover"),
            ("envtest", "Stand in for etcd and kube-apiserver in the tests of an operator"),
            ("completions", "Print a completion script for a shell"),
            ("man-pages", "Write a man page for each command"),
            ("version", "Print the version"),
            ("help", "Print the help of a command, with examples"),
        ],
    ),
];

/// The flags that `quiltd setup … --help` shows under each heading, if the command has them. Of the other settings it
/// shows none.
const SETUP_TOPICS: &[(&str, &[&str])] = &[
    ("Set up and join", &["install-packages", "join-file", "dry-run"]),
    ("Names and addresses", &["node-name", "node-ip", "node-external-ip", "tls-san"]),
    ("The cluster", &["pod-cidr", "service-cidr", "addon", "addon-dir"]),
    (
        "The node",
        &["runtime", "node-label", "node-taint", "registries-file", "default-local-storage-path", "system-reserved"],
    ),
];

pub(super) trait ArrangeHelp {
    fn arrange_help(self) -> Self;
}

impl ArrangeHelp for Command {
    fn arrange_help(self) -> Self {
        let template = build_template(&self);
        let arrange = |command: Command| match command.get_name() {
            "setup" => command.mut_subcommands(shorten_setup),
            _ => command,
        };
        self.help_template(template).mut_subcommands(arrange)
    }
}

/// Returns clap's template for `quiltd --help`. clap itself can only list all commands under one heading.
fn build_template(program: &Command) -> String {
    let heading = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();

    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (task, commands) in TASKS {
        let _ = writeln!(template, "\n{heading}{task}:{heading:#}");
        for (name, summary) in *commands {
            let _ = writeln!(template, "  {literal}{name:<17}{literal:#}{summary}");
        }
    }
    template + &format!("\n{heading}Options:{heading:#}\n{{options}}{{after-help}}")
}

/// Makes `--help` of a command of `quiltd setup` show only the common settings. `quiltd help setup …` still shows all.
fn shorten_setup(mut command: Command) -> Command {
    let is_setting = |flag: &Arg| flag.get_help_heading() == Some(STORED_FLAGS);
    if !command.get_arguments().any(is_setting) {
        return command;
    }

    // clap orders the headings as their first flags, and `mut_arg` moves a flag to the end.
    for (topic, names) in SETUP_TOPICS {
        for (order, name) in names.iter().enumerate() {
            let Some(id) = find_flag(&command, name).map(|flag| flag.get_id().clone()) else { continue };
            command = command.mut_arg(id, |flag| flag.help_heading(*topic).display_order(order).hide_env(true));
        }
    }
    let rare: Vec<_> = command.get_arguments().filter(|flag| is_setting(flag)).map(Arg::get_id).cloned().collect();
    for id in rare {
        command = command.mut_arg(id, |flag| flag.hide_short_help(true));
    }

    let description = command.get_long_about().cloned().unwrap_or_default();
    let all = format!("Print the common flags; for all, run: quiltd help setup {}", command.get_name());
    command
        .disable_help_flag(true)
        .arg(Arg::new("help").short('h').long("help").action(ArgAction::HelpShort).help(all))
        .before_help(description)
        .help_template("{before-help}{usage-heading} {usage}\n\n{all-args}{after-help}")
}

fn find_flag<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|flag| flag.get_long_and_visible_aliases().is_some_and(|names| names.contains(&name)))
}

#[cfg(test)]
mod tests;
