//! Collects the licences of all software that is linked into a program, for the file `THIRD-PARTY`. Each text appears
//! once.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use quilt_build::command::capture_output;
use quilt_build::target::Target;

use super::files::{list_directory, read_text};
use super::program::Program;
use crate::workspace::{Workspace, shown};

/// How the names of files with licences begin.
const NAMES: [&str; 5] = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE"];

/// How many levels of subdirectories are searched for licences. Two levels reach the C libraries that crates bundle.
const DEPTH: usize = 2;

const GLIBC_LICENCES: [&str; 2] = ["/usr/share/doc/libc6/copyright", "/usr/share/common-licenses/LGPL-2.1"];

pub(super) fn collect_notices(workspace: &Workspace, target: Target, program: Program) -> Result<String> {
    let package =
        if target.is_native() { "libc-dev-bin" } else { &format!("libc6-dev-{}-cross", target.debian_name()?) };
    let glibc = capture_output(Command::new("dpkg-query").args(["--show", "--showformat=${Version}", package]))?;
    // Keep only the version of the source package: a package for cross builds appends a suffix that begins with
    // `cross`.
    let glibc = glibc.split("cross").next().unwrap_or_default();

    let mut notices = format!(
        "{} contains the following software. To link it with another GNU C Library, build it from its sources.\n\n\
         GNU C Library, from the source package glibc {glibc}: LGPL-2.1-or-later\n\
         libstdc++ and libgcc: GPL-3.0-or-later WITH GCC-exception-3.1\n\
         Rust's standard library: MIT OR Apache-2.0\n",
        program.name()
    );

    let mut texts = BTreeMap::<String, Vec<String>>::new();
    for path in GLIBC_LICENCES {
        texts.insert(read_text(Path::new(path))?, vec!["GNU C Library".to_owned()]);
    }

    if program == Program::Quiltd {
        notices += "The descriptions of the Kubernetes API, by the Kubernetes Authors: Apache-2.0\n";
        notices += "RocksDB, of its two licences: Apache-2.0\n";
        // Its crate has no file with the licence, only this line in its sources.
        notices += "boringtun, Copyright (c) 2019 Cloudflare, Inc. All rights reserved: BSD-3-Clause, whose conditions \
                    and disclaimer are below for curve25519-dalek\n";
        let vendor = workspace.workspace_root.join("src/server/console/vendor");
        notices += &read_text(&vendor.join("VERSIONS"))?;
        for path in find_licences(&vendor, DEPTH)? {
            texts.entry(read_text(&path)?).or_default().push(format!("web console, {}", shown(&vendor, &path)));
        }
    }

    let arguments =
        ["tree", "--locked", "--package", program.package(), "--edges=normal,no-proc-macro", "--prefix=none"];
    let tree = capture_output(workspace.cargo().args(arguments).args(["--target", &target.triple()]))?;
    // The lines of our own crates end with a path, so they match no name below and are left out.
    let linked: BTreeSet<&str> = tree.lines().collect();
    for package in &workspace.packages {
        let name = format!("{} v{}", package.name, package.version);
        if !linked.contains(name.as_str()) {
            continue;
        }

        writeln!(notices, "{name}: {}", package.license.as_ref().with_context(|| format!("{name} has no licence"))?)?;
        let directory = package.manifest_path.parent().context("a manifest has a directory")?;
        for path in find_licences(directory, DEPTH)? {
            texts.entry(read_text(&path)?).or_default().push(format!("{name}, {}", shown(directory, &path)));
        }
    }

    for (text, users) in texts {
        writeln!(notices, "\n{}\n{}\n\n{}", "=".repeat(80), users.join("\n"), text.trim_end())?;
    }
    Ok(notices)
}

fn find_licences(directory: &Path, depth: usize) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for path in list_directory(directory)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_uppercase();
        if path.is_dir() && depth > 0 {
            found.extend(find_licences(&path, depth - 1)?);
        } else if path.is_file() && NAMES.iter().any(|start| name.starts_with(start)) {
            found.push(path);
        }
    }
    Ok(found)
}
