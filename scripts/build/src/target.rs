//! [`Target`]: the architecture that a program is built for, and Debian's tools for it.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::command::run;

/// The architectures for which quiltd is packaged, each with its name in Debian and OCI.
const PACKAGED: [(&str, Target); 2] = [("amd64", Target("x86_64")), ("arm64", Target::ARM64)];

/// An architecture, as `uname -m` names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target(pub &'static str);

impl Target {
    pub const NATIVE: Self = Self(std::env::consts::ARCH);
    pub const ARM64: Self = Self("aarch64");

    pub fn parse(text: &str) -> Result<Self> {
        let found = PACKAGED.into_iter().find(|(name, target)| [*name, target.0].contains(&text));
        Ok(found.context("expected amd64 or arm64")?.1)
    }

    pub fn debian_name(self) -> Result<&'static str> {
        let found = PACKAGED.into_iter().find(|(_, target)| *target == self);
        Ok(found.with_context(|| format!("there are no packages for {}", self.0))?.0)
    }

    pub fn is_native(self) -> bool {
        self == Self::NATIVE
    }

    pub fn triple(self) -> String {
        format!("{}-unknown-linux-gnu", self.0)
    }

    /// Returns the name of a tool of GCC or binutils for this architecture, such as `aarch64-linux-gnu-gcc`.
    pub fn name_tool(self, tool: &str) -> String {
        if self.is_native() { tool.to_owned() } else { format!("{}-linux-gnu-{tool}", self.0) }
    }

    /// Adds the target and its linker to `cargo build` or `cargo rustc`.
    pub fn configure_cargo(self, cargo: &mut Command) -> &mut Command {
        if !self.is_native() {
            let linker = format!("--config=target.{}.linker='{}'", self.triple(), self.name_tool("gcc"));
            cargo.args(["--target", &self.triple(), &linker]);
        }
        cargo
    }

    /// Returns the command that runs a static program of this architecture, in an emulator if necessary.
    pub fn prepare_command(self, program: &Path) -> Command {
        if self.is_native() {
            return Command::new(program);
        }

        let mut emulator = Command::new(format!("qemu-{}", self.0));
        emulator.arg(program);
        emulator
    }

    /// Checks the tools for a cross build. The error has the command that installs a missing tool.
    pub fn check_tools(self) -> Result<()> {
        if self.is_native() {
            return Ok(());
        }

        let name = self.debian_name()?;
        let triple = self.triple();
        let packages = format!("g++-{}-linux-gnu qemu-user", self.0.replace('_', "-"));
        for tool in [self.name_tool("g++"), format!("qemu-{}", self.0)] {
            run(Command::new(&tool).arg("--version")).with_context(|| {
                format!("--arch {name} needs {tool}; run: apt-get install --no-install-recommends {packages}")
            })?;
        }

        let library = Command::new("rustc").args(["--print=target-libdir", "--target", &triple]).output();
        let library = String::from_utf8(library.context("cannot run rustc")?.stdout)?;
        ensure!(
            Path::new(library.trim()).exists(),
            "--arch {name} needs Rust's standard library for it; run: rustup target add {triple}"
        );
        Ok(())
    }
}
