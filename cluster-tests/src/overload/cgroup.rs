//! [`MemoryCgroup`]: a cgroup with a memory limit, in version 1 or 2, in which a process can be started.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::process::Process;

const MOUNT: &str = "/sys/fs/cgroup";

/// The cgroup is removed when this is dropped, so its processes have to end first.
pub(super) struct MemoryCgroup {
    directory: PathBuf,
}

impl MemoryCgroup {
    /// Creates a cgroup whose processes are killed beyond `bytes`. They get no swap.
    pub(super) fn create(name: &str, bytes: u64) -> Result<Self> {
        let is_version_2 = Path::new(MOUNT).join("cgroup.controllers").exists();
        let parent = if is_version_2 { prepare_root()? } else { find_own_of_version_1()? };
        let directory = parent.join(format!("quiltd-{name}-{}", std::process::id()));
        fs::create_dir(&directory).with_context(|| format!("cannot create the cgroup {}", directory.display()))?;
        let cgroup = Self { directory };

        let (limit, swap, swap_bytes) = if is_version_2 {
            ("memory.max", "memory.swap.max", 0)
        } else {
            ("memory.limit_in_bytes", "memory.memsw.limit_in_bytes", bytes)
        };
        cgroup.set(limit, bytes)?;
        // A kernel that does not account for swap lacks the file.
        if cgroup.directory.join(swap).exists() {
            cgroup.set(swap, swap_bytes)?;
        }
        Ok(cgroup)
    }

    fn set(&self, file: &str, value: u64) -> Result<()> {
        let path = self.directory.join(file);
        fs::write(&path, value.to_string()).with_context(|| format!("cannot write {}", path.display()))
    }

    /// Makes the next start of `process` happen in this cgroup. Moving it later would be too late: a replica reads its
    /// limit when it starts.
    pub(super) fn enclose(&self, process: &mut Process) {
        let members = self.directory.join("cgroup.procs").display().to_string();
        process.wrap("sh", &["-c", r#"echo $$ > "$0" && exec "$@""#, &members]);
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        let _left_behind = fs::remove_dir(&self.directory);
    }
}

/// Returns the root cgroup of version 2, with the controller enabled for its children. Any other cgroup that has
/// processes cannot hand controllers down.
fn prepare_root() -> Result<PathBuf> {
    fs::write(Path::new(MOUNT).join("cgroup.subtree_control"), "+memory")
        .context("cannot enable the cgroup controller memory. In a container, first move its processes to a cgroup below the root")?;
    Ok(MOUNT.into())
}

/// Returns the memory cgroup of this process, whose limit then applies to the new one too.
fn find_own_of_version_1() -> Result<PathBuf> {
    let cgroups = fs::read_to_string("/proc/self/cgroup")?;
    let (_, path) =
        cgroups.lines().find_map(|line| line.split_once(":memory:/")).context("there is no memory cgroup")?;

    // In a container the hierarchy may be mounted from the cgroup of this process.
    let hierarchy = Path::new(MOUNT).join("memory");
    let own = hierarchy.join(path);
    Ok(if own.exists() { own } else { hierarchy })
}
