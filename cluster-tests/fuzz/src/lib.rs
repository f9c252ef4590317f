//! `quilt-fuzz`: a fuzz target for each parser that this project implements. The tests run the targets on their seed
//! inputs, and `./scripts/fuzz` on the inputs that libFuzzer derives from the seeds. [`TARGETS`] lists them; each
//! module has the targets for one kind of input.
#![forbid(unsafe_code)]

mod backup;
mod dns;
mod documents;
mod patches;
mod schemas;
mod spdy;
mod texts;

use quilt_objects::apply::patch::PatchType;

pub struct Target {
    pub name: &'static str,
    /// Runs the parser on an input. Panics if the parser panics or breaks an invariant. `None` if the parser refuses
    /// the input.
    pub run: fn(&[u8]) -> Option<()>,
    /// Inputs that the parser accepts.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// A target whose seeds are the paragraphs of the file with its name.
macro_rules! target {
    ($name:literal, $run:expr) => {
        Target { name: $name, run: $run, seeds: || paragraphs(include_str!(concat!("../seeds/", $name, ".txt"))) }
    };
}

pub const TARGETS: &[Target] = &[
    target!("apply", patches::check_apply),
    Target { name: "backup", run: backup::check, seeds: backup::seeds },
    target!("cel", schemas::check_cel),
    target!("corefile", dns::check_settings),
    target!("cron", texts::check_cron),
    Target { name: "dns", run: dns::check, seeds: dns::seeds },
    target!("duration", texts::check_duration),
    target!("env-file", texts::check_env_file),
    target!("field-selector", texts::check_field_selector),
    target!("json", documents::check_json),
    target!("json-patch", |input| patches::check(PatchType::Json, input)),
    target!("jsonpath", texts::check_jsonpath),
    target!("jwt", texts::check_jwt),
    target!("label-selector", texts::check_label_selector),
    target!("merge-patch", |input| patches::check(PatchType::Merge, input)),
    target!("pattern", schemas::check_pattern),
    Target { name: "protobuf", run: documents::check_protobuf, seeds: documents::protobuf_seeds },
    target!("quantity", texts::check_quantity),
    target!("schema", schemas::check_schema),
    Target { name: "spdy", run: spdy::check, seeds: spdy::seeds },
    target!("stored-json", documents::check_stored_json),
    target!("strategic-patch", |input| patches::check(PatchType::Strategic, input)),
    target!("yaml", documents::check_yaml),
];

fn paragraphs(text: &str) -> Vec<Vec<u8>> {
    text.trim_end().split("\n\n").map(Vec::from).collect()
}

fn text(input: &[u8]) -> Option<&str> {
    std::str::from_utf8(input).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A seed that the parser refuses would test no invariant.
    #[test]
    fn every_target_accepts_its_seeds() {
        for target in TARGETS {
            for seed in (target.seeds)() {
                assert_eq!((target.run)(&seed), Some(()), "{}: {}", target.name, seed.escape_ascii());
            }
        }
    }
}
