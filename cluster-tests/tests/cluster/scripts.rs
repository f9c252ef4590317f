//! Tests the scripts in `scripts/` on a machine that lacks programs: what they print, and that they change nothing
//! without consent.

use std::collections::BTreeSet;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

/// The programs that the scripts use and that every machine has.
const USUAL: &[&str] = &["bash", "env", "dirname", "sed", "cat", "head", "cut", "mkdir"];

/// A simulated machine: a directory with the only programs on the scripts' `PATH`.
struct Machine {
    directory: TempDir,
}

impl Machine {
    /// A Debian machine without compiler and Rust.
    fn bare() -> Result<Self> {
        let machine = Self { directory: tempfile::Builder::new().prefix("quiltd-machine-").tempdir()? };
        std::fs::create_dir(machine.path("bin"))?;

        let path = std::env::var_os("PATH").context("there is a PATH")?;
        for name in USUAL {
            let found = std::env::split_paths(&path).map(|dir| dir.join(name)).find(|file| file.is_file());
            symlink(found.with_context(|| format!("{name} is not on the PATH"))?, machine.path("bin").join(name))?;
        }

        machine.with("uname", "echo Plan9 pdp11")?.with("id", "echo 1000")?.with("apt-get", APT_GET)
    }

    /// A machine on which every build succeeds at once.
    fn with_compilers() -> Result<Self> {
        let toolchain = include_str!("../../../rust-toolchain.toml");
        let channel = toolchain.lines().find_map(|line| line.strip_prefix("channel = ")).context("a channel is set")?;

        let machine = Self::bare()?.with("g++", "exit 0")?.with("make", "exit 0")?.with("python3", "exit 0")?;
        machine.with("cargo", "exit 0")?.with("rustc", &format!("echo rustc {channel} '(of today)'"))
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.directory.path().join(name)
    }

    /// Adds a program.
    fn with(self, name: &str, script: &str) -> Result<Self> {
        let program = self.path("bin").join(name);
        std::fs::write(&program, format!("#!/usr/bin/env bash\n{script}\n"))?;
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755))?;
        Ok(self)
    }

    /// Runs a script of the repository without a terminal.
    fn run(&self, script: &str, arguments: &[&str]) -> Result<Output> {
        Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts").join(script))
            .args(arguments)
            .env_clear()
            .env("PATH", self.path("bin"))
            .env("HOME", self.path("home"))
            // The scripts look for libclang outside the `PATH`.
            .env("LIBCLANG_PATH", "/usr/lib")
            .env("CARGO_TARGET_DIR", self.path("target"))
            .env("LOG", self.path("log"))
            .stdin(Stdio::null())
            .output()
            .with_context(|| format!("{script} cannot be run"))
    }

    /// Returns the logged calls of `apt-get`.
    fn installed(&self) -> String {
        std::fs::read_to_string(self.path("log")).unwrap_or_default()
    }
}

const APT_GET: &str = r#"echo "$*" >> "$LOG""#;
const PACKAGES: &str = "g++ make curl ca-certificates";

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Without root, and without a sudo that needs no password, `scripts/dev` and `scripts/test` exit with 2 and print one
/// command for root to run. They install nothing.
#[test]
fn an_ordinary_user_gets_one_command() -> Result<()> {
    let asks_for_a_password = r#"[ "$1" = --non-interactive ] && exit 1; echo "sudo $*" >> "$LOG""#;
    for machine in [Machine::bare()?, Machine::bare()?.with("sudo", asks_for_a_password)?] {
        for (script, arguments) in [("dev", ["--yes"].as_slice()), ("dev", &[]), ("test", &["--yes"]), ("test", &[])] {
            let expected = format!(
                "This machine lacks: {PACKAGES}. As root, run: apt-get update && apt-get install --yes \
                 --no-install-recommends {PACKAGES}\n"
            );
            let output = machine.run(script, arguments)?;

            ensure!(output.status.code() == Some(2), "{script}: {output:?}");
            ensure!(stderr(&output) == expected, "{script}: {output:?}");
            ensure!(machine.installed().is_empty(), "{script} did: {}", machine.installed());
        }
    }
    Ok(())
}

/// Returns the long flags in a help text, except `--help`.
fn flags(help: &str) -> BTreeSet<String> {
    let words = help.lines().filter_map(|line| line.split_whitespace().find(|word| word.starts_with('-')));
    words.filter(|word| word.starts_with("--") && *word != "--help").map(str::to_owned).collect()
}

/// `--help` works on an empty machine, changes nothing there, and for `scripts/dev` and `scripts/chaos` lists the flags
/// of the programs that they start.
#[test]
fn help_needs_no_build() -> Result<()> {
    let machine = Machine::bare()?.with("id", "echo 0")?;
    for (script, flag) in [("dev", "--help"), ("dev", "-h"), ("test", "--help"), ("chaos", "--help"), ("fuzz", "-h")] {
        let output = machine.run(script, &["--yes", flag])?;
        ensure!(output.status.success(), "{script}: {output:?}");
        ensure!(output.stderr.is_empty(), "{script}: {output:?}");
        ensure!(String::from_utf8(output.stdout)?.contains(&format!("./scripts/{script} [--yes]")), "{script}");
    }

    for script in ["bench", "first-hour", "vm"] {
        let output = machine.run(script, &["--help"])?;
        ensure!(output.status.success(), "{script}: {output:?}");
        ensure!(String::from_utf8(output.stdout)?.contains(&format!("scripts/{script}")), "{script}");
    }
    ensure!(machine.installed().is_empty(), "it did: {}", machine.installed());

    let dev = Command::new(cluster_tests::binary::quiltd()?).args(["dev", "--help"]).output()?;
    let chaos = Command::new(env!("CARGO_BIN_EXE_chaos")).arg("-h").output()?;
    for (script, program) in [("dev", dev), ("chaos", chaos)] {
        let help = String::from_utf8(machine.run(script, &["--help"])?.stdout)?;
        let mut expected = flags(&String::from_utf8(program.stdout)?);
        expected.insert("--yes".to_owned());
        ensure!(flags(&help) == expected, "{:?} and {expected:?}", flags(&help));
    }
    Ok(())
}

/// A script that root runs asks for consent before it changes the system. Without a terminal nothing is changed.
#[test]
fn root_is_asked() -> Result<()> {
    let machine = Machine::bare()?.with("id", "echo 0")?;
    let output = machine.run("dev", &[])?;

    ensure!(output.status.code() == Some(2), "{output:?}");
    ensure!(stderr(&output).contains("Nothing was changed"), "{output:?}");
    ensure!(stderr(&output).contains(&format!("apt-get install --yes --no-install-recommends {PACKAGES}\n")));
    ensure!(machine.installed().is_empty(), "it did: {}", machine.installed());
    Ok(())
}

/// With `--yes` exactly the announced packages are installed, by root or with a sudo that needs no password. A script
/// that cannot get everything exits with 2.
#[test]
fn announced_packages_are_installed() -> Result<()> {
    let sudo = r#"[ "$1" = --non-interactive ] && exit 0; exec "$@""#;
    for machine in [Machine::bare()?.with("id", "echo 0")?, Machine::bare()?.with("sudo", sudo)?] {
        let output = machine.run("dev", &["--yes", "--dir", "/nowhere"])?;

        let done = format!("update -qq\ninstall --yes --no-install-recommends {PACKAGES}\n");
        ensure!(machine.installed() == done, "{}", machine.installed());
        let end = "There is no Rust here, and none is fetched for Plan9 pdp11. Install it, then run this again.\n";
        ensure!(output.status.code() == Some(2), "{output:?}");
        ensure!(stderr(&output).ends_with(end), "{output:?}");
    }
    Ok(())
}

/// Only root is offered the packages for containers, and only for a runtime that uses them. `scripts/dev` also starts
/// if those packages are not installed.
#[test]
fn containers_are_installed_for_their_runtimes() -> Result<()> {
    for (user, arguments, is_offered, is_installed) in [
        (0, "--yes --runtime auto", true, true),
        (0, "--runtime=cri --dir d --yes", true, true),
        (0, "--runtime auto", true, false),
        (0, "--yes --runtime process", false, false),
        (0, "--yes", false, false),
        (1000, "--yes --runtime auto", false, false),
    ] {
        let machine = Machine::with_compilers()?.with("id", &format!("echo {user}"))?.with("runc", "exit 0")?;
        let output = machine.run("dev", &arguments.split(' ').collect::<Vec<_>>())?;

        let install = "install --yes --no-install-recommends containerd nftables iproute2 ";
        ensure!(output.status.success(), "{arguments}: {output:?}");
        ensure!(stderr(&output).contains(install) == is_offered, "{arguments}: {output:?}");
        ensure!(machine.installed().contains(install) == is_installed, "{arguments}: {}", machine.installed());
    }
    Ok(())
}

/// On a system without `apt-get`, the script only names the missing packages.
#[test]
fn other_systems_get_a_list_of_packages() -> Result<()> {
    let machine = Machine::bare()?;
    std::fs::remove_file(machine.path("bin/apt-get"))?;

    let output = machine.run("test", &["--yes"])?;
    ensure!(output.status.code() == Some(2), "{output:?}");
    ensure!(stderr(&output).contains("Install their like"), "{output:?}");
    Ok(())
}

/// Without arguments, `scripts/test` asks for nothing but compilers. With `--all` it offers to install the other
/// programs that tests need, but goes on without them.
#[test]
fn programs_of_tests_are_optional() -> Result<()> {
    let machine = Machine::with_compilers()?.with("python3", "exit 1")?;
    for (arguments, is_offered) in [([].as_slice(), false), (&["--all"], true)] {
        let output = machine.run("test", arguments)?;
        ensure!(output.status.success(), "{output:?}");
        ensure!(stderr(&output).contains("python3-venv") == is_offered, "{output:?}");
    }
    Ok(())
}

#[test]
fn a_first_build_needs_free_space() -> Result<()> {
    let machine = Machine::with_compilers()?.with("stat", "echo '500000 * 4096'")?;
    let refused = machine.run("dev", &[])?;
    ensure!(refused.status.code() == Some(2), "{refused:?}");
    ensure!(stderr(&refused).contains("has only 2 GB free"), "{refused:?}");

    std::fs::create_dir(machine.path("target/debug"))?;
    let later = machine.run("dev", &[])?;
    ensure!(later.status.success(), "{later:?}");
    Ok(())
}
