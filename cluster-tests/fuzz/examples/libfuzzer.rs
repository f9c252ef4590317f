//! Runs the fuzz target that `QUILTD_FUZZ_TARGET` names under libFuzzer. If `QUILTD_FUZZ_DIR` is set, it instead writes
//! the seed inputs of every target to `TARGET/corpus/` in that directory, and prints the targets' names.
//! `./scripts/fuzz` builds and runs this program.
#![no_main]

use std::env::var_os;
use std::path::Path;
use std::sync::LazyLock;

use quilt_fuzz::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = var_os("QUILTD_FUZZ_TARGET").unwrap_or_default();
    TARGETS.iter().find(|target| name == target.name).expect("QUILTD_FUZZ_TARGET names a target")
});

#[expect(clippy::print_stdout, reason = "the script reads the names")]
fn write_seeds_if_asked() {
    let Some(dir) = var_os("QUILTD_FUZZ_DIR") else { return };
    for target in TARGETS {
        let corpus = Path::new(&dir).join(target.name).join("corpus");
        println!("{}", target.name);
        std::fs::create_dir_all(&corpus).expect("the directory is writable");
        for (number, seed) in (target.seeds)().iter().enumerate() {
            std::fs::write(corpus.join(format!("seed-{number}")), seed).expect("the directory is writable");
        }
    }
    std::process::exit(0);
}

libfuzzer_sys::fuzz_target!(init: write_seeds_if_asked(), |input: &[u8]| {
    (TARGET.run)(input);
});
