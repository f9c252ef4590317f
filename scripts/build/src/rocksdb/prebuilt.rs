//! Merges conda-forge's RocksDB and the libraries that it refers to into one static library.
//!
//! The result is kept in the build cache. A program that links it needs no file of that cache at run time, so tests can
//! copy the program to other hosts.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use super::{ARCHIVE, Sources};
use crate::command::run;
use crate::package::PinnedFile;
use crate::target::Target;

/// The static libraries to merge. After a change, raise the number after `prebuilt` in the name of the cache entry,
/// which `ensure_any` in the parent module builds. LZ4 is missing here because the crate `lz4-sys` provides it.
const LIBRARIES: [PinnedFile; 4] = [
    PinnedFile {
        package: "linux-64/rocksdb-11.8.1-h5280e37_1_default.conda",
        sha256: "00c1c04f682a110b5be390e407f855a08104dc24645c69c52114fdcd6ee58489",
        file: "lib/librocksdb.a",
    },
    // The C++ standard libraries of Debian 12 and Ubuntu 22.04 are too old for this build of RocksDB.
    PinnedFile {
        package: "noarch/libstdcxx-devel_linux-64-14.4.0-ha5b54cb_107.conda",
        sha256: "a518b2878cecd324082d334d36907156b68074b18736c111b15ff34efcb22aaf",
        file: "lib/gcc/x86_64-conda-linux-gnu/14.4.0/libstdc++.a",
    },
    PinnedFile {
        package: "linux-64/zstd-static-1.5.7-hc11d045_6.conda",
        sha256: "b9d4c25a176e8abdbe57b8fd139cddeaeaa9bc15b30dbd45c7a5baef2aee7fab",
        file: "lib/libzstd.a",
    },
    PinnedFile {
        package: "linux-64/zlib-1.3.2-h25fd6f3_3.conda",
        sha256: "16080a1c7724f7d25727cdc23c7658e0cec2db52448c1dc0c33467ee2c6e1c62",
        file: "lib/libz.a",
    },
];

/// The source of Snappy, which the prebuilt RocksDB also refers to. quiltd never calls Snappy, so it is compiled
/// without optimisation.
const SNAPPY: &str = include_str!("snappy.cc");

pub(super) fn exists_for(target: Target) -> bool {
    target.is_native() && cfg!(all(target_arch = "x86_64", target_os = "linux", target_env = "gnu"))
}

/// Writes [`ARCHIVE`] into `scratch`.
pub(super) fn download(sources: &Sources, scratch: &Path) -> Result<()> {
    eprintln!("Downloading RocksDB from conda-forge: 34 MB, only once");
    let mut script = format!("create {ARCHIVE}\n");

    for (number, library) in LIBRARIES.iter().enumerate() {
        // Rename the library, because a script of ar cannot name a file with a plus sign, such as `libstdc++.a`.
        let name = format!("part{number}.a");
        std::fs::rename(library.download(scratch)?, scratch.join(&name))?;
        script += &format!("addlib {name}\n");
    }

    std::fs::write(scratch.join("snappy.cc"), SNAPPY).context("cannot write snappy.cc")?;
    run(Command::new("g++")
        .current_dir(scratch)
        .args(["-c", "snappy.cc", "-fPIC", "-DNDEBUG", "-I"])
        .arg(&sources.sys))?;
    script += "addmod snappy.o\n";

    let script_file = scratch.join("merge.mri");
    std::fs::write(&script_file, script + "save\nend\n").context("cannot write the script for ar")?;
    run(Command::new("ar").current_dir(scratch).arg("-M").stdin(File::open(script_file)?))?;
    run(Command::new("strip").current_dir(scratch).args(["--strip-debug", ARCHIVE]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_package_has_the_version_of_the_bindings() {
        let (_, version) = crate::rocksdb::VERSION.split_once('+').unwrap();
        assert!(LIBRARIES[0].package.contains(&format!("/rocksdb-{version}-")));
    }
}
