//! The generator of `cargo xtask gen kinds`: combines the OpenAPI document, the Go types and the proto files of
//! Kubernetes into the table of kinds in `quilt-objects`.
//!
//! It downloads nothing, and fails if a field is missing in one of the three sources, unless the *overrides*, a
//! hand-written file of exceptions and additions, list that field.

mod emit;
mod go;
mod join;
mod overrides;
mod proto;
mod swagger;

use anyhow::{Context, Result, bail, ensure};

use crate::kinds::Args;

pub(crate) fn run(args: &Args) -> Result<()> {
    let overrides = overrides::Overrides::read(&args.overrides)?;
    let document = swagger::Document::read(&args.swagger)?;
    let mut packages = go::Packages::default();
    for folder in &args.go_types {
        packages.read(folder).with_context(|| format!("Go types in {}", folder.display()))?;
    }
    let messages = proto::Messages::read(&args.protos)?;

    let joined = join::join(&document, &packages, &messages, &overrides)?;
    if !joined.problems.is_empty() {
        bail!(
            "the sources contradict each other; fix the generator or list exceptions in the overrides:\n{}",
            joined.problems.join("\n")
        );
    }

    let types = emit::types(&args.version, &joined);
    let kinds = emit::kinds(&args.version, &document, &joined, &overrides)?;
    for (ending, text) in [("types", types), ("kinds", kinds)] {
        let path = args.out.join(format!("v{}.{ending}", args.version));
        if args.check {
            let present = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
            ensure!(present == text, "{} is not up to date: run without --check", path.display());
        } else {
            std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
        }
    }
    Ok(())
}
