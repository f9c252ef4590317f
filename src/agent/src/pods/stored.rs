//! The ConfigMaps, Secrets and tokens of a pod in a private file, with which an agent that was restarted can start
//! containers while the control plane is down.

use std::io;
use std::path::Path;

use crate::assignment::Materials;
use crate::durable;
use crate::tokens::Tokens;

const FILE: &str = "materials.json";

/// `pod` is the directory of the pod.
pub(super) fn write(pod: &Path, materials: &Materials, tokens: &Tokens) -> io::Result<()> {
    let (file, bytes) = (pod.join(FILE), serde_json::to_vec(&(materials, tokens))?);
    if durable::read_optional(&file)?.as_ref() == Some(&bytes) {
        return Ok(());
    }
    durable::replace_unsynced(&file, &bytes)
}

pub(super) fn read(pod: &Path) -> Option<(Materials, Tokens)> {
    serde_json::from_slice(&std::fs::read(pod.join(FILE)).ok()?).ok()
}

pub(super) fn remove(pod: &Path) -> io::Result<()> {
    durable::remove_optional(&pod.join(FILE))
}
