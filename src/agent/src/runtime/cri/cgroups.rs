//! [`Cgroups`]: limits and removes the cgroup of each pod, with cgroup v1 or v2, directly or through systemd.
//!
//! The container runtime creates the pod's cgroup as the parent of its containers' cgroups, but neither limits nor
//! removes it.

mod counters;
mod oom;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use quilt_values::quantity::Quantity;
use tokio::process::Command;

pub(super) use oom::OomWatch;

use crate::runtime::Resize;
use crate::runtime::cri::api;
use crate::runtime::cri::resources::{CPU_PERIOD, CgroupLimits};
use crate::runtime::statistics::Counter;

const MOUNT: &str = "/sys/fs/cgroup";
/// The directory to which `systemctl set-property --runtime` writes.
const SYSTEMD_PROPERTIES: &str = "/run/systemd/system.control";

#[derive(Debug)]
pub(super) struct Cgroups {
    mount: PathBuf,
    /// The name of the cgroup that contains all pods of this agent, and none of another agent or a kubelet on this
    /// host.
    root: String,
    is_v2: bool,
    uses_systemd: bool,
}

impl Cgroups {
    pub(super) fn new(data_dir: &Path, uses_systemd: bool) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, data_dir.as_os_str().as_encoded_bytes());
        let root = format!("kubepods_{}", hex::encode(&digest.as_ref()[..4]));
        Self { mount: MOUNT.into(), root, is_v2: Path::new(MOUNT).join("cgroup.controllers").exists(), uses_systemd }
    }

    /// Returns the path of a pod's cgroup within each hierarchy.
    pub(super) fn parent(&self, uid: &str) -> String {
        let root = self.root();
        if self.uses_systemd {
            // Replace the dashes of the uid, because systemd reads a dash in the name of a slice as a level of nesting.
            format!("{root}/{}-pod{}.slice", self.root, uid.replace('-', "_"))
        } else {
            format!("{root}/pod{uid}")
        }
    }

    pub(super) fn root(&self) -> String {
        format!("/{}{}", self.root, if self.uses_systemd { ".slice" } else { "" })
    }

    /// Adds the settings that depend on the host's cgroups. A container's memory and swap together may not exceed its
    /// memory limit, and with v2 an OOM kill ends all of the container's processes.
    pub(super) fn complete(&self, resources: &mut api::LinuxContainerResources) {
        if self.is_v2 || self.mount.join("memory/memory.memsw.limit_in_bytes").exists() {
            resources.memory_swap_limit_in_bytes = resources.memory_limit_in_bytes;
        }

        if self.is_v2 {
            resources.unified.insert("memory.oom.group".to_owned(), "1".to_owned());
            // Also set `memory.swap.max`, if the kernel has that file. Only then does runc pass the swap limit to
            // systemd, which would otherwise allow swap again at its next reload.
            if resources.memory_limit_in_bytes > 0 && self.mount.join("system.slice/memory.swap.max").exists() {
                resources.unified.insert("memory.swap.max".to_owned(), "0".to_owned());
            }
        }
    }

    /// Sets the limits of a pod whose sandbox runs. If the pod has a memory limit and uses more than the new limit, the
    /// old limit stays: the resize that lowers it has to wait until the pod uses less.
    pub(super) async fn limit_pod(&self, uid: &str, mut limits: CgroupLimits) -> io::Result<()> {
        let cgroup = self.parent(uid);
        let now = self.read(&cgroup, &[Counter::Memory, Counter::InactiveFiles, Counter::MemoryLimit]);
        if let Some((used, _)) = now.get(Counter::WorkingSet).zip(now.get(Counter::MemoryLimit)) {
            limits.memory_bytes.take_if(|limit| limit.unsigned_abs() <= used);
        }

        self.limit(&cgroup, limits).await
    }

    /// Sets the limits of a pod in one of the two steps of a resize. Does nothing if the pod has no cgroup.
    ///
    /// The step `Raise` comes before the containers are resized, and lowers no limit. The step `Set` comes afterwards
    /// and writes the final values. It fails if it would lower the memory limit to the pod's current use or below.
    pub(super) async fn resize_pod(&self, uid: &str, mut limits: CgroupLimits, step: Resize) -> io::Result<()> {
        let cgroup = self.parent(uid);
        let now = self.read(&cgroup, &[Counter::Memory, Counter::InactiveFiles, Counter::MemoryLimit, Counter::Quota]);
        let Some(used) = now.get(Counter::WorkingSet) else { return Ok(()) };

        if step == Resize::Raise {
            // This step only raises limits. A limit of `None` is not written, and so stays as it is.
            let exceeds =
                |limit: &i64, counter, unit| now.get(counter).is_some_and(|known| limit.unsigned_abs() > known / unit);
            limits.cpu_quota = limits.cpu_quota.filter(|quota| exceeds(quota, Counter::Quota, 1000));
            limits.memory_bytes = limits.memory_bytes.filter(|bytes| exceeds(bytes, Counter::MemoryLimit, 1));
        } else if let Some(limit) = limits.memory_bytes.filter(|limit| limit.unsigned_abs() <= used)
            && now.get(Counter::MemoryLimit).is_none_or(|known| limit.unsigned_abs() < known)
        {
            return Err(io::Error::other(format!(
                "attempting to set pod memory limit ({limit}) below current usage ({used})"
            )));
        }

        self.limit(&cgroup, limits).await
    }

    /// The cgroups of all containers, by their id.
    pub(super) fn find_containers(&self) -> BTreeMap<String, String> {
        subdirectories(&self.locate("memory", &self.root())).iter().flat_map(|pod| self.list_children(pod)).collect()
    }

    pub(super) fn find_container(&self, uid: &str, id: &str) -> Option<String> {
        self.list_children(&self.locate("memory", &self.parent(uid)))
            .find_map(|(found, cgroup)| (found == id).then_some(cgroup))
    }

    /// Lists the containers in a pod's cgroup, as pairs of ID and cgroup. Runtimes name such a cgroup `ID` or
    /// `PREFIX-ID.scope`. The cgroup of CRI-O's monitor process, conmon, is left out.
    fn list_children(&self, pod: &Path) -> impl Iterator<Item = (String, String)> + use<> {
        let hierarchy = self.locate("memory", "");
        subdirectories(pod).into_iter().filter_map(move |directory| {
            let name = directory.file_name()?.to_str().filter(|name| !name.contains("conmon"))?;
            let id = name.trim_end_matches(".scope").rsplit('-').next()?;
            Some((id.to_owned(), format!("/{}", directory.strip_prefix(&hierarchy).ok()?.display())))
        })
    }

    /// Returns the directory of a cgroup. With v1 that is in the hierarchy of `controller`.
    fn locate(&self, controller: &str, cgroup: &str) -> PathBuf {
        self.mount.join(if self.is_v2 { "" } else { controller }).join(cgroup.trim_start_matches('/'))
    }

    /// Gives the cgroup of all pods the CPU weight of a request for all of the host's CPUs. With this weight the pods
    /// compete with the services of the host. That cgroup exists only while a sandbox runs.
    pub(super) async fn weigh_root(&self) -> io::Result<()> {
        let cpus = std::thread::available_parallelism().map_or(1, |cpus| i64::try_from(cpus.get()).unwrap_or(1));
        self.limit(&self.root(), CgroupLimits::new(Quantity::milli(cpus * 1000), None, None)).await
    }

    async fn limit(&self, cgroup: &str, limits: CgroupLimits) -> io::Result<()> {
        if self.uses_systemd {
            // Set the limits through systemd, which would overwrite values that are written to the files directly.
            return systemctl(&["set-property", "--runtime", unit(cgroup)], &properties(limits)).await;
        }

        self.files(cgroup, limits).into_iter().try_for_each(|(file, value)| {
            std::fs::write(&file, value).map_err(|error| io::Error::other(format!("{}: {error}", file.display())))
        })
    }

    /// Returns the files that set these limits, each with its new content.
    fn files(&self, cgroup: &str, limits: CgroupLimits) -> Vec<(PathBuf, String)> {
        let memory = limits.memory_bytes.map(|bytes| bytes.to_string());
        let files = if self.is_v2 {
            let quota = limits.cpu_quota.map(|quota| format!("{quota} {CPU_PERIOD}"));
            [
                (".", "cpu.weight", Some(limits.cpu_weight().to_string())),
                (".", "cpu.max", quota),
                (".", "memory.max", memory),
            ]
        } else {
            [
                ("cpu", "cpu.shares", Some(limits.cpu_shares.to_string())),
                ("cpu", "cpu.cfs_quota_us", limits.cpu_quota.map(|quota| quota.to_string())),
                ("memory", "memory.limit_in_bytes", memory),
            ]
        };

        let path = |hierarchy, file| self.mount.join(format!("{hierarchy}{cgroup}/{file}"));
        files.into_iter().filter_map(|(hierarchy, file, value)| Some((path(hierarchy, file), value?))).collect()
    }

    /// The uids of the pods that have a cgroup.
    pub(super) fn pods(&self) -> BTreeSet<String> {
        let uid = |directory: PathBuf| {
            let name = directory.file_name()?.to_str()?;
            let name = name.strip_prefix(&format!("{}-", self.root)).unwrap_or(name).strip_prefix("pod")?;
            Some(name.strip_suffix(".slice").map_or_else(|| name.to_owned(), |uid| uid.replace('_', "-")))
        };
        self.directories(&self.root()).iter().flat_map(|root| subdirectories(root)).filter_map(uid).collect()
    }

    /// Removes the cgroup of a pod. Fails if the pod still has processes.
    pub(super) async fn remove_pod(&self, uid: &str) -> io::Result<()> {
        self.remove(&self.parent(uid)).await
    }

    pub(super) async fn remove_all(&self) -> io::Result<()> {
        for uid in self.pods() {
            self.remove_pod(&uid).await?;
        }
        self.remove(&self.root()).await
    }

    async fn remove(&self, cgroup: &str) -> io::Result<()> {
        if self.uses_systemd && !self.directories(cgroup).is_empty() {
            systemctl(&["stop", unit(cgroup)], &[]).await?;
            // The properties are deleted directly, because `systemctl revert` would reload all units.
            let _absent = std::fs::remove_dir_all(format!("{SYSTEMD_PROPERTIES}/{}.d", unit(cgroup)));
        }

        // Remove the remaining directories, because with v1 there are hierarchies that systemd does not manage.
        self.directories(cgroup).iter().try_for_each(|directory| remove_tree(directory))
    }

    /// Returns the directories of a cgroup in all hierarchies in which it exists.
    fn directories(&self, cgroup: &str) -> Vec<PathBuf> {
        let hierarchies = if self.is_v2 { vec![self.mount.clone()] } else { subdirectories(&self.mount) };
        let directories = hierarchies.into_iter().map(|hierarchy| hierarchy.join(cgroup.trim_start_matches('/')));
        directories.filter(|directory| directory.exists()).collect()
    }
}

/// Lists the subdirectories of a directory, without symbolic links.
fn subdirectories(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()).collect()
}

fn remove_tree(cgroup: &Path) -> io::Result<()> {
    subdirectories(cgroup).iter().try_for_each(|child| remove_tree(child))?;
    match std::fs::remove_dir(cgroup) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(io::Error::other(format!("{}: {error}", cgroup.display())))
        }
        _ => Ok(()),
    }
}

fn unit(cgroup: &str) -> &str {
    cgroup.rsplit('/').next().unwrap_or(cgroup)
}

/// Returns the limits as properties of a systemd unit. A quota is rounded up to a whole percent.
fn properties(limits: CgroupLimits) -> Vec<String> {
    let quota = limits.cpu_quota.map(|quota| format!("CPUQuota={}%", (quota - 1) / (CPU_PERIOD / 100) + 1));
    let memory = limits.memory_bytes.map(|bytes| format!("MemoryMax={bytes}"));
    [Some(format!("CPUWeight={}", limits.cpu_weight())), quota, memory].into_iter().flatten().collect()
}

async fn systemctl(command: &[&str], properties: &[String]) -> io::Result<()> {
    let output = Command::new("systemctl").args(command).args(properties).output().await?;
    if output.status.success() {
        return Ok(());
    }

    let error = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("systemctl {}: {}", command.join(" "), error.trim())))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: CgroupLimits = CgroupLimits { cpu_shares: 1024, cpu_quota: Some(20_500), memory_bytes: Some(4096) };

    #[test]
    fn limits_for_each_version_and_driver() {
        let files = |is_v2| {
            let cgroups = Cgroups { mount: "/m".into(), root: "r".into(), is_v2, uses_systemd: false };
            let files = cgroups.files(&cgroups.parent("u"), LIMITS).into_iter();
            files.map(|(file, value)| format!("{}={value}", file.display())).collect::<Vec<_>>()
        };

        let v1 = [
            "cpu/r/podu/cpu.shares=1024",
            "cpu/r/podu/cpu.cfs_quota_us=20500",
            "memory/r/podu/memory.limit_in_bytes=4096",
        ];
        assert_eq!(files(false), v1.map(|file| format!("/m/{file}")));

        let v2 = ["cpu.weight=39", "cpu.max=20500 100000", "memory.max=4096"];
        assert_eq!(files(true), v2.map(|file| format!("/m/./r/podu/{file}")));
        assert_eq!(properties(LIMITS), ["CPUWeight=39", "CPUQuota=21%", "MemoryMax=4096"]);
    }

    #[test]
    fn systemd_learns_that_a_limited_container_gets_no_swap() {
        let mount = tempfile::tempdir().expect("a directory");
        let cgroups = Cgroups { mount: mount.path().into(), root: "r".into(), is_v2: true, uses_systemd: true };
        let swap = |memory_limit_in_bytes| {
            let mut resources = api::LinuxContainerResources { memory_limit_in_bytes, ..Default::default() };
            cgroups.complete(&mut resources);
            resources.unified.remove("memory.swap.max")
        };

        assert_eq!(swap(4096), None);
        std::fs::create_dir_all(mount.path().join("system.slice/memory.swap.max")).expect("creates");
        assert_eq!(swap(0), None);
        assert_eq!(swap(4096), Some("0".to_owned()));
    }

    #[test]
    fn pods_are_found_by_their_cgroups() {
        for (is_v2, uses_systemd, directory) in [
            (true, true, "r.slice/r-podu_1.slice"),
            (true, false, "r/podu-1"),
            (false, true, "cpu/r.slice/r-podu_1.slice"),
            (false, false, "cpu/r/podu-1"),
        ] {
            let mount = tempfile::tempdir().expect("a directory");
            let cgroups = Cgroups { mount: mount.path().into(), root: "r".into(), is_v2, uses_systemd };
            std::fs::create_dir_all(mount.path().join(directory)).expect("a cgroup");

            assert_eq!(cgroups.directories(&cgroups.parent("u-1")), [mount.path().join(directory)]);
            assert_eq!(cgroups.pods(), BTreeSet::from(["u-1".to_owned()]));
        }
    }
}
