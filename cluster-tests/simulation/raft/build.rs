//! Generates the gRPC service between replicas as `quilt-raft` does, and copies the sources of that crate. It plants
//! bugs in the copy, to test that the simulation catches them.

#[expect(unreachable_pub, reason = "the library exports it")]
#[path = "src/mutants.rs"]
mod mutants;

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs};

use mutants::{MUTANTS, Mutant};

const SOURCES: &str = "../../../raft/src";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rustc-check-cfg=cfg(simulated)");
    println!("cargo::rustc-cfg=simulated");
    println!("cargo::rerun-if-changed=../../../proto/proto");
    println!("cargo::rerun-if-changed={SOURCES}");
    println!("cargo::rerun-if-changed=src/mutants.rs");

    let files = protox::compile(["../../../proto/proto/peer.proto"], ["../../../proto/proto"])?;
    tonic_prost_build::configure()
        .bytes(".")
        .extern_path(".quilt.state.v1", "::quilt_proto::state")
        .compile_fds(files)?;

    let copy = PathBuf::from(env::var_os("OUT_DIR").ok_or("cargo sets OUT_DIR")?).join("raft");
    if copy.exists() {
        fs::remove_dir_all(&copy)?;
    }
    copy_sources(Path::new(""), &copy)?;

    for mutant in MUTANTS.iter().filter(|mutant| !copy.join(mutant.file).exists()) {
        println!("cargo::error=planted bug {:?}: there is no raft/src/{}", mutant.name, mutant.file);
    }
    Ok(())
}

fn copy_sources(directory: &Path, copy: &Path) -> Result<(), Box<dyn Error>> {
    fs::create_dir_all(copy.join(directory))?;
    for entry in fs::read_dir(Path::new(SOURCES).join(directory))? {
        let entry = entry?;
        let file = directory.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_sources(&file, copy)?;
            continue;
        }

        let mut text = fs::read_to_string(entry.path())?;
        if file == Path::new("lib.rs") {
            text = without_inner_attributes(&text);
        }

        let target = copy.join(&file);
        fs::write(&target, mutated(&file, text))?;
        // An editor that follows a compiler error here must not change the copy.
        let mut permissions = fs::metadata(&target)?.permissions();
        permissions.set_readonly(true);
        fs::set_permissions(&target, permissions)?;
    }
    Ok(())
}

/// Blanks the inner attributes, which `include!` does not take. Their lines stay, so that line numbers are those of the
/// original.
fn without_inner_attributes(text: &str) -> String {
    let kept = |line: &'_ str| if line.starts_with("//!") || line.starts_with("#![") { "\n" } else { line }.to_owned();
    text.split_inclusive('\n').map(kept).collect()
}

/// Returns the text of a file with its planted bugs, each behind a condition that switches it on at run time.
fn mutated(file: &Path, mut text: String) -> String {
    let mutants: Vec<&Mutant> = MUTANTS.iter().filter(|mutant| file == Path::new(mutant.file)).collect();
    let mut done = Vec::new();
    for Mutant { name, original, .. } in &mutants {
        if done.contains(original) {
            continue;
        }
        done.push(original);

        let found = text.matches(original).count();
        if found != 1 {
            let file = file.display();
            println!(
                "cargo::error=planted bug {name:?} no longer fits: raft/src/{file} has {found} times instead of once: {original}"
            );
            println!("cargo::error=adapt it in cluster-tests/simulation/raft/src/mutants.rs to what the code is now");
            continue;
        }

        let same_place = mutants.iter().filter(|mutant| mutant.original == *original);
        // The mutated code goes on one line, so that line numbers stay.
        let switched: String = same_place
            .map(|Mutant { name, mutated, .. }| {
                format!("if crate::switch::is_on({name:?}) {{ {} }} else ", mutated.replace('\n', " "))
            })
            .collect();
        text = text.replace(original, &format!("{switched}{{ {original} }}"));
    }
    text
}
