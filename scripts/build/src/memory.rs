//! Computes how many parallel jobs fit into the CPUs and the memory of this machine. In a container, `/proc/meminfo`
//! describes the host, so the cgroup's limit counts too.

use std::fs::read_to_string;
use std::path::Path;

/// Returns the number of CPUs that the cgroup allows, or fewer if the memory does not hold as many jobs of
/// `bytes_per_job` each.
pub fn count_jobs(bytes_per_job: u64) -> usize {
    fit_jobs(count_cpus(), read_available(), bytes_per_job)
}

pub fn count_cpus() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Returns how many of the wanted jobs the memory holds, but at least one.
pub(crate) fn fit_jobs(wanted: usize, available: Option<u64>, bytes_per_job: u64) -> usize {
    let fitting = available.and_then(|bytes| usize::try_from(bytes / bytes_per_job).ok());
    fitting.map_or(wanted, |fitting| fitting.clamp(1, wanted))
}

/// Returns how many bytes of memory the children of this process can use.
pub(crate) fn read_available() -> Option<u64> {
    read_available_below(Path::new("/"))
}

fn read_available_below(root: &Path) -> Option<u64> {
    let cgroups = read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    let limits = cgroups.lines().filter_map(|line| read_cgroup_limit(root, line));
    limits.chain(read_host_memory(root)).min()
}

fn read_host_memory(root: &Path) -> Option<u64> {
    let meminfo = read_to_string(root.join("proc/meminfo")).ok()?;
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
    let kibibytes: u64 = line.trim().strip_suffix(" kB")?.parse().ok()?;
    Some(kibibytes * 1024)
}

/// Returns the lowest limit of the cgroup in a line of `/proc/self/cgroup`, and of its ancestors.
fn read_cgroup_limit(root: &Path, line: &str) -> Option<u64> {
    let (_id, rest) = line.split_once(':')?;
    let (controllers, cgroup) = rest.split_once(":/")?;
    let (hierarchy, file) = match controllers {
        "" => ("sys/fs/cgroup", "memory.max"),
        "memory" => ("sys/fs/cgroup/memory", "memory.limit_in_bytes"),
        _ => return None,
    };

    // A container may have its own cgroup mounted as the root, which is the last ancestor.
    let files = Path::new(cgroup).ancestors().map(|ancestor| root.join(hierarchy).join(ancestor).join(file));
    files.filter_map(|file| read_to_string(file).ok()?.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_counts() {
        for (cgroup, file, limit, expected) in [
            ("0::/", "memory.max", "1000\n", 1000),
            ("0::/", "memory.max", "max\n", 4096),
            ("0::/", "memory.max", "9000\n", 4096),
            ("0::/user/shell", "user/memory.max", "1000\n", 1000),
            ("0::/user/shell", "other/memory.max", "1000\n", 4096),
            ("5:cpu:/\n4:memory:/docker/1", "memory/docker/1/memory.limit_in_bytes", "1000\n", 1000),
            ("4:memory:/docker/1", "memory/memory.limit_in_bytes", "1000\n", 1000),
        ] {
            let root = tempfile::tempdir().unwrap();
            for (name, text) in [
                ("proc/meminfo", "MemTotal:  8 kB\nMemAvailable:    4 kB\n"),
                ("proc/self/cgroup", cgroup),
                (&format!("sys/fs/cgroup/{file}"), limit),
            ] {
                let path = root.path().join(name);
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                std::fs::write(path, text).unwrap();
            }

            assert_eq!(read_available_below(root.path()), Some(expected), "{cgroup} with {file}");
        }
    }

    #[test]
    fn at_least_one_job_runs() {
        let jobs = [None, Some(900), Some(35), Some(1)].map(|available| fit_jobs(8, available, 10));
        assert_eq!(jobs, [8, 8, 3, 1]);
    }
}
