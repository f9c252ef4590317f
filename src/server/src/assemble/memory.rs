//! How much memory this process may use, and how much it uses.

use std::path::Path;

use quilt_host::allocator::AllocatorControl;
use quilt_host::options::Options;
use quilt_kube_api::gate::Resources;

/// The configured limit. Without one the host's memory, or less if the cgroup of this process or one above it has a limit.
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

fn limit_below(root: &Path) -> Option<u64> {
    let read = |path: &Path| std::fs::read_to_string(root.join(path)).unwrap_or_default();
    let mut limits = Vec::from_iter(field_bytes(&read(Path::new("proc/meminfo")), "MemTotal:"));
    for line in read(Path::new("proc/self/cgroup")).lines() {
        let (mount, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("sys/fs/cgroup", "memory.max", group),
            [_, "memory", group] => ("sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
            _ => continue,
        };
        let groups = Path::new(group.trim_start_matches('/')).ancestors();
        limits.extend(
            groups.filter_map(|group| read(&Path::new(mount).join(group).join(file)).trim().parse::<u64>().ok()),
        );
    }
    limits.into_iter().min()
}

/// Without the pages of files, which the kernel can take back.
pub(super) fn used_bytes() -> Option<u64> {
    field_bytes(&std::fs::read_to_string("/proc/self/status").ok()?, "RssAnon:")
}

/// Reads a line such as `MemTotal: 1024 kB`.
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
