//! Finds the GPUs of the host by their device files, and selects the files that a container gets.
//!
//! A GPU is `/dev/nvidiaN` or `/dev/dri/renderDN`, and its id is the name of that file.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use quilt_api_types::nodes::Gpu;
use quilt_values::quantity::Quantity;
use quilt_values::well_known::{GPU, GPU_IDS};

use crate::host::facts::read_text;
use crate::pod::{Container, Pod};

const NVIDIA: &str = "nvidia";
/// The names of vendors, by their PCI ID.
const VENDORS: [(&str, &str); 3] = [("0x10de", NVIDIA), ("0x1002", "amd"), ("0x8086", "intel")];
const NVIDIA_CONTROLS: [&str; 4] = ["nvidiactl", "nvidia-uvm", "nvidia-uvm-tools", "nvidia-modeset"];

pub(crate) fn inventory() -> Vec<Gpu> {
    find(Path::new("/")).into_iter().map(|(gpu, _files)| gpu).collect()
}

/// Returns the device files for the container's share of the GPUs that the scheduler has assigned to the Pod.
pub(crate) fn devices(pod: &Pod, container: &Container) -> Result<Vec<PathBuf>, String> {
    devices_below(Path::new("/"), pod, container)
}

fn devices_below(root: &Path, pod: &Pod, container: &Container) -> Result<Vec<PathBuf>, String> {
    let wanted = count(container);
    if wanted == 0 {
        return Ok(Vec::new());
    }

    // The GPUs are handed out in the order of the containers. An init container that is not a sidecar has ended when
    // the next container starts, so its GPUs are free again.
    let init = pod.spec.init_containers.iter().map(|other| (other, Pod::is_sidecar(other)));
    let main = pod.spec.containers.iter().map(|other| (other, true));
    let mut taken = 0_usize;
    for (other, keeps_running) in init.chain(main).take_while(|(other, _)| other.name != container.name) {
        if keeps_running {
            taken = taken.saturating_add(count(other));
        }
    }

    let assigned = pod.metadata.annotations.get(GPU_IDS).into_iter().flat_map(|ids| ids.split(','));
    let ids: Vec<&str> = assigned.skip(taken).take(wanted).collect();
    if ids.len() < wanted {
        return Err(format!("only the scheduler assigns {GPU}: select the node with nodeSelector instead of nodeName"));
    }

    let found = find(root);
    let mut devices = Vec::new();
    for id in ids {
        let files = found.iter().find_map(|(gpu, files)| (gpu.id == id).then_some(files));
        devices.extend_from_slice(files.ok_or_else(|| format!("the node has no GPU \"{id}\" any more"))?);
    }

    devices.sort();
    devices.dedup();
    Ok(devices)
}

fn count(container: &Container) -> usize {
    let amount = container.resources.limits.get(GPU).or_else(|| container.resources.requests.get(GPU));
    amount.and_then(|amount| usize::try_from(Quantity::from_value(amount).ok()?.value()).ok()).unwrap_or(0)
}

/// Finds each GPU below `root`, with all device files that a program needs to use it.
fn find(root: &Path) -> Vec<(Gpu, Vec<PathBuf>)> {
    let dev = root.join("dev");
    let mut found = Vec::new();
    for (index, path) in list_numbered(&dev, NVIDIA) {
        let model = nvidia_model(root, index);
        let driver_version = read_text(root.join("sys/module/nvidia/version"));
        let gpu = Gpu { model, driver_version, ..describe(&path, Some(NVIDIA), Some(index)) };
        found.push((gpu, NVIDIA_CONTROLS.iter().map(|name| dev.join(name)).chain([path]).collect::<Vec<_>>()));
    }

    let has_nvidia_driver = !found.is_empty();
    for (index, path) in list_numbered(&dev.join("dri"), "renderD") {
        let device = root.join(format!("sys/class/drm/renderD{index}/device"));
        let vendor = read_text(device.join("vendor"));
        let vendor = VENDORS.iter().find(|(id, _)| vendor.as_deref() == Some(*id)).map(|(_, name)| *name);
        if vendor == Some(NVIDIA) && has_nvidia_driver {
            continue;
        }

        let card = list_numbered(&device.join("drm"), "card").first().map(|(index, _)| *index);
        let gpu = Gpu { model: read_text(device.join("product_name")), ..describe(&path, vendor, card) };
        let card = card.map(|index| dev.join(format!("dri/card{index}")));
        let compute = matches!(vendor, None | Some("amd")).then(|| dev.join("kfd"));
        found.push((gpu, [path].into_iter().chain(card).chain(compute).collect()));
    }

    for (_, files) in &mut found {
        files.retain(|file| file.exists());
    }
    found
}

/// The files of a directory whose name is `prefix` and a number, in order.
fn list_numbered(directory: &Path, prefix: &str) -> Vec<(u32, PathBuf)> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut files: Vec<(u32, PathBuf)> = entries
        .filter_map(|entry| Some((entry.file_name().to_str()?.strip_prefix(prefix)?.parse().ok()?, entry.path())))
        .collect();
    files.sort();
    files
}

fn describe(path: &Path, vendor: Option<&str>, card_index: Option<u32>) -> Gpu {
    let device = path.metadata().ok().map(|metadata| metadata.rdev());
    Gpu {
        id: path.file_name().unwrap_or_default().display().to_string(),
        vendor: vendor.map(str::to_owned),
        device_path: Some(path.display().to_string()),
        card_index: card_index.map(Into::into),
        major: device.map(|device| rustix::fs::major(device).into()),
        minor: device.map(|device| rustix::fs::minor(device).into()),
        ..Gpu::default()
    }
}

fn nvidia_model(root: &Path, minor: u32) -> Option<String> {
    std::fs::read_dir(root.join("proc/driver/nvidia/gpus")).ok()?.flatten().find_map(|entry| {
        let text = read_text(entry.path().join("information"))?;
        let field = |name: &str| text.lines().find_map(|line| Some(line.strip_prefix(name)?.trim().to_owned()));
        let is_this_device = field("Device Minor:") == Some(minor.to_string());
        if is_this_device { field("Model:") } else { None }
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn host() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        let devices = "nvidia0 nvidia1 nvidiactl nvidia-uvm kfd dri/renderD128 dri/renderD129 dri/card0 dri/card1";
        let devices = devices.split(' ').map(|name| (format!("dev/{name}"), ""));
        let facts = [
            ("sys/class/drm/renderD128/device/vendor", "0x10de\n"),
            ("sys/class/drm/renderD129/device/vendor", "0x1002\n"),
            ("sys/class/drm/renderD129/device/drm/card1", ""),
            ("proc/driver/nvidia/gpus/0000:01:00.0/information", "Model: \t NVIDIA L4\nDevice Minor: \t 1\n"),
        ];

        for (path, text) in devices.chain(facts.map(|(path, text)| (path.to_owned(), text))) {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }

        root
    }

    /// An NVIDIA card also has a render device, which must not count as a second GPU.
    #[test]
    fn each_gpu_is_found_once() {
        let found: Vec<Value> =
            find(host().path()).iter().map(|(gpu, _)| json!([gpu.id, gpu.vendor, gpu.model])).collect();

        let expected =
            json!([["nvidia0", "nvidia", null], ["nvidia1", "nvidia", "NVIDIA L4"], ["renderD129", "amd", null]]);
        assert_eq!(json!(found), expected);
    }

    #[test]
    fn containers_get_only_their_share() {
        let root = host();
        let container = |name: &str, gpus: &str| json!({"name": name, "resources": {"limits": {GPU: gpus}}});
        let shares = |annotations: Value| {
            let pod = Pod::parse(&json!({
                "metadata": {"namespace": "default", "name": "web", "uid": "u-1", "annotations": annotations},
                "spec": {"initContainers": [container("i", "1")],
                    "containers": [container("a", "1"), container("b", "0"), container("c", "1")]},
            }))
            .unwrap();
            let share = |container| {
                let files = devices_below(root.path(), &pod, container).ok()?;
                Some(files.iter().map(|file| file.file_name().unwrap().to_str().unwrap()).collect::<Vec<_>>().join(" "))
            };
            json!(pod.spec.all_containers().map(share).collect::<Vec<_>>())
        };

        let nvidia = "nvidia-uvm nvidia1 nvidiactl";
        assert_eq!(shares(json!({GPU_IDS: "nvidia1,renderD129"})), json!([nvidia, nvidia, "", "card1 renderD129 kfd"]));
        assert_eq!(shares(json!({GPU_IDS: "kfd,nvidia7"})), json!([null, null, "", null]));
        assert_eq!(shares(json!({})), json!([null, null, "", null]));
    }
}
