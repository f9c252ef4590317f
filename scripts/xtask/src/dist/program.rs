//! Links quiltd and the chaos tests (a program that injects faults) statically.
//!
//! Only the final crate gets the flags for that, so all other crates are shared with a plain release build.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use quilt_build::command::capture_output;
use quilt_build::target::Target;

use super::files::Tree;
use crate::rocksdb;
use crate::workspace::Workspace;

/// The static forms of libraries that dependencies ask for as shared libraries. The linker takes the static form if it
/// finds that in an earlier directory.
const ARCHIVES: [&str; 7] = ["libstdc++.a", "libc.a", "libm.a", "libdl.a", "librt.a", "libpthread.a", "libutil.a"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Program {
    Quiltd,
    Chaos,
}

impl Program {
    pub(super) fn package(self) -> &'static str {
        match self {
            Self::Quiltd => "quiltd",
            Self::Chaos => "cluster-tests",
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Quiltd => "quiltd",
            Self::Chaos => "chaos",
        }
    }
}

/// Builds the program, and returns its path. With `flags` for the compiler, every crate of the program is compiled again.
pub(super) fn build_static(workspace: &Workspace, target: Target, program: Program, flags: &[&str]) -> Result<PathBuf> {
    let is_plain = target.is_native() && flags.is_empty();
    let results = workspace.target_directory.join(if is_plain { String::new() } else { target.triple() });
    let archives = Tree::create(results.join("static-libraries"))?;
    for name in ARCHIVES {
        let found = capture_output(Command::new(target.name_tool("g++")).arg(format!("-print-file-name={name}")))?;
        ensure!(found.starts_with('/'), "{name} is missing: install g++ and libc6-dev");
        std::os::unix::fs::symlink(found.trim(), archives.path(name)).with_context(|| format!("cannot link {name}"))?;
    }

    let mut cargo = workspace.cargo();
    cargo.envs(rocksdb::ensure_compiled(workspace, target)?);
    target.configure_cargo(cargo.arg("rustc"));
    if !flags.is_empty() {
        // With a named target, build scripts and macros do not get the flags.
        cargo.args(["--target", &target.triple()]).env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
    }
    cargo.args(["--locked", "--release", "--package", program.package(), "--bin", program.name(), "--"]);
    cargo.arg("-Ctarget-feature=+crt-static").arg(format!("-Lnative={}", archives.0.display()));

    // Only quiltd needs the changes to the static C library in `static_glibc.c`. The chaos tests resolve no host names,
    // and use the allocator of the C library.
    if program == Program::Quiltd {
        cargo.args(["-Clink-arg=scripts/xtask/src/dist/static_glibc.c", "-Clink-arg=-Wl,--wrap=__libc_init_first"]);
    }
    if target == Target::ARM64 {
        // Build jemalloc for pages of 2^16 bytes, because it refuses a kernel whose pages are larger than it was built
        // for. Pages on arm64 have 4, 16 or 64 KiB.
        cargo.env("JEMALLOC_SYS_WITH_LG_PAGE", "16");
        // Name the C libraries again, as a group. For arm64, rustc links with GNU ld, which does not go back to earlier
        // archives for the symbols that libstdc++ needs.
        cargo.arg("-Clink-arg=-Wl,--start-group,-lm,-lc,-lgcc_eh,-lgcc,--end-group");
    }

    let status = cargo.status().context("cannot run cargo")?;
    ensure!(status.success(), "the build failed; the compiler's message is above");

    let program = results.join("release").join(program.name());
    ensure!(is_static(&program), "{} needs a shared library, which readelf -d names", program.display());
    Ok(program)
}

/// Returns the absolute path of the program from `--binary`, and warns if it is not static.
pub(super) fn check_given(program: &Path) -> Result<PathBuf> {
    let program = program.canonicalize().with_context(|| format!("--binary: cannot find {}", program.display()))?;
    if !is_static(&program) {
        eprintln!("WARNING: {} is not static: it will not run in the image, nor on every host", program.display());
    }
    Ok(program)
}

fn is_static(program: &Path) -> bool {
    capture_output(Command::new("readelf").arg("-d").arg(program)).is_ok_and(|section| !section.contains("(NEEDED)"))
}
