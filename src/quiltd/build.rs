//! The build script: records the git commit, links the allocator's options, packs relocations, and writes a map of
//! function names for release builds.

use std::env;
use std::path::Path;
use std::process::Command;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    keep_function_names();
    pack_relocations();

    // Pass the C source to the linker. rustc links with the C compiler, which then also compiles that source.
    println!("cargo:rerun-if-changed=src/allocator.c");
    println!("cargo:rustc-link-arg-bins={}", env::current_dir()?.join("src/allocator.c").display());
    // Calls of `madvise` go to `__wrap_madvise` in that source.
    println!("cargo:rustc-link-arg-bins=-Wl,--wrap=madvise");

    println!("cargo:rustc-env=QUILTD_COMMIT={}", commit().as_deref().unwrap_or("unknown"));
    Ok(())
}

/// Returns the commit that is checked out. Sources without a repository can name theirs in `QUILTD_COMMIT`.
fn commit() -> Option<String> {
    println!("cargo:rerun-if-env-changed=QUILTD_COMMIT");
    if let Some(given) = env::var_os("QUILTD_COMMIT") {
        return given.into_string().ok();
    }

    // Run this script again when the reflog changes, which it does with every commit and checkout.
    if let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"]).filter(|log| Path::new(log).exists()) {
        println!("cargo:rerun-if-changed={log}");
    }

    // Give up unless git tracks this file. Otherwise, sources that were unpacked inside another repository would get
    // that repository's commit.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    git(&["rev-parse", "--short=7", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Has the linker write a map file for release builds. They have no symbols, so addresses in profiles and backtraces
/// are looked up in the map.
fn keep_function_names() {
    if env::var_os("PROFILE").is_some_and(|profile| profile == "release")
        && let Some(directory) = env::var_os("OUT_DIR")
    {
        println!("cargo:rustc-link-arg-bins=-Wl,-Map={}/quiltd.map", directory.display());
    }
}

/// Has the linker pack the table of relocations, which every process reads at its start, from megabytes to kilobytes.
/// glibc reads such a table from version 2.36 on, so this is done only for a program that uses the glibc of this host.
fn pack_relocations() {
    let has = |variable, text| env::var_os(variable).is_some_and(|value| value.to_string_lossy().contains(text));
    let is_static = has("CARGO_CFG_TARGET_FEATURE", "crt-static");
    let is_for_this_host = env::var_os("TARGET") == env::var_os("HOST");
    // The linkers for other targets have got the option much later.
    let has_option = has("TARGET", "x86_64-unknown-linux-gnu");
    let has_other_linker = env::var_os("RUSTC_LINKER").is_some() || has("CARGO_ENCODED_RUSTFLAGS", "link");

    if has_option
        && !has_other_linker
        && is_for_this_host
        && !is_static
        && read_glibc_version().is_some_and(|version| version >= (2, 36))
    {
        println!("cargo:rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
}

fn read_glibc_version() -> Option<(u32, u32)> {
    let output = Command::new("getconf").arg("GNU_LIBC_VERSION").output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let mut numbers = text.trim().strip_prefix("glibc ")?.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}
