//! Fuzz targets for patches and server-side apply. All of them change the same Deployment.

use std::sync::LazyLock;

use quilt_objects::apply::patch::{self, PatchType};
use quilt_objects::apply::{self, Force, Writer};
use quilt_objects::codec::decode::{self, FieldValidation};
use quilt_objects::kinds::Kind;
use quilt_objects::kinds::registry::registry;
use quilt_objects::rules::{hooks, validate};
use quilt_values::document;
use serde_json::Value;

use crate::documents::check_object;

/// The Deployment from the first seed of the JSON target, as it would be stored.
pub(crate) static DEPLOYMENT: LazyLock<Value> = LazyLock::new(|| {
    let seeds = crate::paragraphs(include_str!("../seeds/json.txt"));
    let mut object = decode::json(kind(), &seeds[0], FieldValidation::Strict).expect("a Deployment").object;
    hooks::complete(kind(), &mut object);
    apply::track(kind(), None, &mut object, writer("creator"));
    object
});

fn kind() -> &'static Kind {
    registry().kind("apps", "v1", "Deployment").expect("a built-in kind")
}

const fn writer(manager: &str) -> Writer<'_> {
    Writer { manager, subresource: "", now: "2026-01-01T00:00:00Z" }
}

/// Checks that a patched object passes `check_object`, as every decoded object must, and that a merge patch changes
/// nothing the second time.
pub(crate) fn check(patch_type: PatchType, input: &[u8]) -> Option<()> {
    let patch = |current| patch::apply(kind(), patch_type, current, input, FieldValidation::Warn);
    let patched = patch(&DEPLOYMENT).ok()?.object;
    let again = patch(&patched);
    if patch_type == PatchType::Merge {
        assert_eq!(again.expect("applied before").object, patched);
    }

    let mut tracked = patched.clone();
    apply::track(kind(), Some(&DEPLOYMENT), &mut tracked, writer("patcher"));
    let _errors = validate::update(kind(), &tracked, &DEPLOYMENT);
    check_object(kind(), patched);
    Some(())
}

/// Checks that applying a configuration a second time has no conflict, and changes nothing.
pub(crate) fn check_apply(input: &[u8]) -> Option<()> {
    let applied = apply::decode(kind(), document::parse(input).ok()?, FieldValidation::Warn).ok()?.object;
    let apply = |current, force| apply::apply(kind(), Some(current), &applied, writer("applier"), force);
    let once = apply(&DEPLOYMENT, Force::Take).ok()?;
    assert_eq!(apply(&once, Force::Refuse).as_ref(), Ok(&once));
    Some(())
}
