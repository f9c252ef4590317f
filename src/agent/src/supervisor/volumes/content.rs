//! Collects the contents of a volume whose files the agent writes: keys of ConfigMaps and Secrets, service account
//! tokens, and fields of the Pod (the downward API).

use quilt_values::references::TooLarge;

use crate::pod::assignment::Tokens;
use crate::runtime::volumes::PodVolume;
use crate::runtime::volumes::files::{Files, downward_items, list_sources};
use crate::supervisor::environment::{NodeFields, pod_field};
use crate::supervisor::resources::resource_field;

/// Returns the files of all sources of the volume that exist.
///
/// `bytes_left` limits the files of the downward API over all volumes of the pod, and is reduced by their size.
pub(super) fn collect_files(
    volume: PodVolume<'_>,
    tokens: &Tokens,
    node: NodeFields<'_>,
    bytes_left: &mut usize,
) -> Result<Files, String> {
    let PodVolume { volume, pod, references } = volume;

    let mut files = Files::new();
    for (path, content) in references.files(&volume.name).into_iter().flatten() {
        files.insert(path.clone(), content.0.clone());
    }
    for (path, token) in tokens.get(&volume.name).into_iter().flatten() {
        files.insert(path.clone(), token.clone().into());
    }

    for item in list_sources(volume).iter().flat_map(downward_items) {
        let field = item.field_ref.as_ref().map_or("", |field| &field.field_path);
        let value = match &item.resource_field_ref {
            Some(reference) => resource_field(pod, None, reference, node.allocatable),
            None => pod_field(pod, field, node).ok_or_else(|| format!("field \"{field}\" is not supported")),
        };
        let value = value.map_err(|reason| format!("volume \"{}\": {reason}", volume.name))?;

        *bytes_left = bytes_left.checked_sub(value.len()).ok_or_else(|| TooLarge.to_string())?;
        files.insert(item.path.clone(), value.into());
    }

    Ok(files)
}
