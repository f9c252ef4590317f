//! Finds out how much memory this process may use, and how much it uses.

use std::path::Path;

use procfs::{FromRead, ProcessCGroups};
use quilt_host::allocator::AllocatorControl;
use quilt_host::options::Options;
use quilt_kube_api::gate::Resources;

/// Returns the configured memory limit. Without one, it returns the host's memory, or less if the cgroup of this process
/// or one of its ancestors has a limit.
pub(super) fn limit_bytes(options: &Options) -> Option<u64> {
    options.memory_limit_bytes.or_else(|| limit_below(Path::new("/")))
}

pub(super) fn describe_resources(options: &Options) -> Resources {
    let usual = Resources::default();
    let allocator = AllocatorControl::get();
    Resources {
        memory_bytes: limit_bytes(options).unwrap_or(usual.memory_bytes),
        configured_memory_bytes: options.memory_limit_bytes,
        thread_memory: allocator.read_thread_bytes,
        use_shared_arena: allocator.use_shared_arena,
        ..usual
    }
}

/// Returns the lowest of the host's memory and the limits of this process's cgroups. `root` stands for `/`.
fn limit_below(root: &Path) -> Option<u64> {
    let read = |path: &Path| std::fs::read_to_string(root.join(path)).unwrap_or_default();

    let mut limits = Vec::new();
    if let Some(host_bytes) = field_bytes(&read(Path::new("proc/meminfo")), "MemTotal:") {
        limits.push(host_bytes);
    }

    let cgroups = ProcessCGroups::from_file(root.join("proc/self/cgroup"));
    for cgroup in cgroups.into_iter().flatten() {
        // Version 2 of cgroups names no controller.
        let (mount, file) = match cgroup.controllers.as_slice() {
            [] => ("sys/fs/cgroup", "memory.max"),
            [controller] if controller == "memory" => ("sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => continue,
        };

        for group in Path::new(cgroup.pathname.trim_start_matches('/')).ancestors() {
            if let Ok(limit) = read(&Path::new(mount).join(group).join(file)).trim().parse::<u64>() {
                limits.push(limit);
            }
        }
    }

    limits.into_iter().min()
}

/// Returns the resident memory of this process without the pages of files, which the kernel can take back.
pub(super) fn used_bytes() -> Option<u64> {
    field_bytes(&std::fs::read_to_string("/proc/self/status").ok()?, "RssAnon:")
}

/// Reads a line such as `MemTotal: 1024 kB`. The parsers of `procfs` are not used for these files: they fail if any of
/// many other fields is missing, which would silently leave the process without a memory limit.
fn field_bytes(text: &str, name: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name))?;
    value.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1 << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_counts() {
        let root = std::env::temp_dir().join(format!("quiltd-memory-{}", uuid::Uuid::new_v4()));
        for (path, text, expected) in [
            ("proc/meminfo", "MemTotal:        8 kB\nMemFree: 1 kB\n", 8192),
            ("proc/self/cgroup", "4:memory:/old\n0::/system.slice/quiltd.service\n", 8192),
            ("sys/fs/cgroup/system.slice/quiltd.service/memory.max", "max\n", 8192),
            ("sys/fs/cgroup/system.slice/memory.max", "4096\n", 4096),
            ("sys/fs/cgroup/memory/old/memory.limit_in_bytes", "9223372036854771712\n", 4096),
            // In a container, its own cgroup is the root of the mount.
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "2048\n", 2048),
        ] {
            let path = root.join(path);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("created");
            std::fs::write(path, text).expect("written");
            assert_eq!(limit_below(&root), Some(expected), "{text}");
        }
        std::fs::remove_dir_all(root).expect("removed");

        assert!(used_bytes().is_some_and(|used| used > 0));
        assert!(used_bytes() < limit_below(Path::new("/")));
    }
}
