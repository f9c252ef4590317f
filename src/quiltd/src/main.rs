//! `quiltd`: the highly available control plane for container hosts, in one binary. This crate only sets up the
//! allocator and connects the command line (`quilt-cli`) to the server (`quilt-server`).
#![forbid(unsafe_code)]

use std::process::ExitCode;
use std::sync::LazyLock;

use quilt_host::allocator::{AllocatorControl, AllocatorUsage};
use quilt_host::options::Servers;
use tikv_jemalloc_ctl::thread::{ThreadLocal, allocatedp, deallocatedp};
use tikv_jemalloc_ctl::{Access, AsName, epoch, stats};

/// jemalloc serves all memory, including that of C and C++ libraries (`docs/decisions/0033-allocator.md`). Its options
/// are in `allocator.c`.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    abort_on_panic();
    quilt_host::version::set_commit(env!("QUILTD_COMMIT"));
    AllocatorControl { read_usage, read_thread_bytes, use_shared_arena }.install();

    quilt_cli::run(Servers { replica: quilt_server::run_replica, api_only: quilt_server::run_api_only })
}

fn read_usage() -> Option<AllocatorUsage> {
    // Refresh jemalloc's statistics, which it adds up only when it is asked to.
    epoch::advance().ok()?;
    Some(AllocatorUsage {
        allocated_bytes: stats::allocated::read().ok()?,
        resident_bytes: stats::resident::read().ok()?,
    })
}

fn read_thread_bytes() -> u64 {
    thread_local! {
        static ALLOCATED: ThreadLocal<u64> = allocatedp::read().expect("jemalloc is built with its statistics");
        static FREED: ThreadLocal<u64> = deallocatedp::read().expect("jemalloc is built with its statistics");
    }
    ALLOCATED.with(|bytes| bytes.get()).wrapping_sub(FREED.with(|bytes| bytes.get()))
}

fn use_shared_arena() {
    static ARENA: LazyLock<Option<u32>> = LazyLock::new(|| b"arenas.create\0".name().read().ok());
    if let Some(arena) = *ARENA {
        let _only_saves_memory = b"thread.arena\0".name().write(arena);
    }
}

/// Makes a panic abort the process in every build, as it does in a release build. With unwinding, a panic would end
/// only its thread or task, and a replica would go on without it.
fn abort_on_panic() {
    let print_message = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print_message(panic);
        std::process::abort();
    }));
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use tikv_jemalloc_ctl::{Access, AsName};

    const SIGABRT: i32 = 6;

    #[test]
    fn threads_can_share_an_arena_that_no_cpu_has() {
        let switch = || -> u32 {
            super::use_shared_arena();
            drop(std::hint::black_box(vec![0_u8; 1 << 20]));
            b"thread.arena\0".name().read().unwrap()
        };

        let arena = std::thread::spawn(switch).join().unwrap();
        assert!(arena >= tikv_jemalloc_ctl::opt::narenas::read().unwrap());
        assert_eq!(std::thread::spawn(switch).join().unwrap(), arena);
    }

    #[test]
    fn the_memory_of_a_thread_is_counted_until_it_is_freed() {
        let before = super::read_thread_bytes();

        let buffer = std::hint::black_box(vec![0_u8; 1 << 20]);
        assert_eq!(super::read_thread_bytes().wrapping_sub(before), 1 << 20);

        drop(buffer);
        assert_eq!(super::read_thread_bytes(), before);
    }

    /// Whether the mapping with this buffer has asked for huge pages.
    fn wants_huge_pages(buffer: &[u8]) -> bool {
        let contains_buffer = |line: &str| {
            let (start, end) = line.split_once(' ')?.0.split_once('-')?;
            let range = usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?;
            Some(range.contains(&buffer.as_ptr().addr()))
        };

        let mappings = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let mut lines = mappings.lines().skip_while(|line| contains_buffer(line) != Some(true));
        let flags = lines.find_map(|line| line.strip_prefix("VmFlags:")).unwrap();
        flags.split_whitespace().any(|flag| flag == "hg")
    }

    /// jemalloc asks only if the kernel's setting is `madvise`.
    #[test]
    fn only_a_large_arena_asks_for_huge_pages() {
        let setting = std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled").unwrap_or_default();
        let options = b"opt.thp\0".name().read().map(|thp: &str| thp.to_owned()).unwrap();
        let has_to_ask = setting.contains("[madvise]") && options.starts_with("always");

        // A new arena has nothing but these buffers.
        let arena: u32 = b"arenas.create\0".name().read().unwrap();
        b"thread.arena\0".name().write(arena).unwrap();
        let buffers: Vec<Vec<u8>> = (0..16).map(|_| std::hint::black_box(vec![0; 1 << 20])).collect();

        assert!(!wants_huge_pages(&buffers[0]));
        assert_eq!(wants_huge_pages(&buffers[15]), has_to_ask);
    }

    #[test]
    fn a_panic_of_any_thread_ends_the_process() {
        if std::env::var_os("IS_CHILD_OF_TEST").is_some() {
            super::abort_on_panic();
            let _survived = std::thread::spawn(|| panic!("a planted bug")).join();
            return;
        }

        let mut child = Command::new("sh");
        child.args(["-c", r#"ulimit -c 0; exec "$0" --nocapture a_panic_of_any_thread"#]);
        let output = child.arg(std::env::current_exe().unwrap()).env("IS_CHILD_OF_TEST", "1").output().unwrap();

        assert_eq!(output.status.signal(), Some(SIGABRT), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("a planted bug"), "{output:?}");
    }
}
