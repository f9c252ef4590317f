//! Compiles RocksDB as a unity build: a few large translation units, each of which includes many source files. Their
//! common headers are then parsed once for each unit instead of once for each file. RocksDB supports this (`make
//! unity_test`).
//!
//! The flags are the same that the build script of `librocksdb-sys` uses for Linux with the feature `lz4`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use anyhow::{Context, Result, bail};

use super::Sources;
use crate::memory;
use crate::target::Target;

/// The two ways to split the sources: the number of translation units, and how much memory the compiler takes for the
/// largest unit. Fewer units take less time in all, but more memory each: two compilers at once fit into 5 GB with 6
/// units, and into 3 GB with 12.
const SPLITS: [(usize, u64); 2] = [(6, 2_200 << 20), (12, 1_400 << 20)];

/// Parts of RocksDB that quiltd never calls, by the beginning of their paths. The linker drops unused code together
/// with its references, so these parts need not be compiled. If one becomes necessary, the linker names the missing
/// symbols.
const UNREACHABLE: [&str; 11] = [
    "db/db_impl/db_impl_follower",
    "test_util/",
    "tools/",
    "utilities/blob_db/",
    "utilities/cache_dump_load",
    "utilities/env_mirror",
    "utilities/fault_injection_",
    "utilities/persistent_cache/",
    "utilities/secondary_index/",
    "utilities/simulator_cache/",
    "utilities/sorted_run_builder/",
];

/// The source of RocksDB's CRC32C, for CPUs with and without instructions for it. It replaces [`CHECKSUM_FILES`].
const CHECKSUM: &str = include_str!("checksum.cc");
const CHECKSUM_FILES: [&str; 2] = ["util/crc32c.cc", "util/crc32c_arm64.cc"];

/// Compiles everything in `scratch`, and leaves the archive there.
pub(super) fn compile(sources: &Sources, target: Target, scratch: &Path) -> Result<()> {
    let (count, jobs) = split(memory::count_cpus(), memory::read_available());
    let units = units(sources, count, scratch)?;

    let next = AtomicUsize::new(0);
    let done = AtomicUsize::new(0);
    let work = || -> Result<()> {
        while let Some(unit) = units.get(next.fetch_add(1, Ordering::Relaxed)) {
            let compiled = compile_unit(sources, target, unit);
            if compiled.is_err() {
                // Stop all workers from beginning another unit.
                next.store(units.len(), Ordering::Relaxed);
            }
            compiled?;
            eprintln!("   RocksDB: {} of {} parts compiled", done.fetch_add(1, Ordering::Relaxed) + 1, units.len());
        }
        Ok(())
    };

    thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs).map(|_| scope.spawn(work)).collect();
        workers
            .into_iter()
            .try_for_each(|worker| worker.join().map_err(|_panic| anyhow::anyhow!("a worker panicked"))?)
    })?;

    archive(target, scratch, &units)
}

/// Returns how many units to make, and how many to compile at once: one for each processor, or as many as the free
/// memory holds.
fn split(processors: usize, free: Option<u64>) -> (usize, usize) {
    let [fewer, more] = SPLITS;
    // Choose the smaller number of units only if it gives each processor two. Otherwise some processors would soon be
    // idle.
    let suits = fewer.0 >= processors * 2 && free.is_none_or(|free| free >= fewer.1 * processors as u64);
    let (units, unit_bytes) = if suits { fewer } else { more };
    (units, memory::fit_jobs(processors, free, unit_bytes))
}

/// Writes the source files of the units into `scratch`. Returns their paths, with the slowest to compile first.
fn units(sources: &Sources, count: usize, scratch: &Path) -> Result<Vec<PathBuf>> {
    let list = sources.sys.join("rocksdb_lib_sources.txt");
    let list = std::fs::read_to_string(&list).with_context(|| format!("reading {}", list.display()))?;

    let mut files = Vec::new();
    for file in list.split_whitespace() {
        // `librocksdb-sys` has a build_version.cc of its own.
        let is_replaced = CHECKSUM_FILES.contains(&file) || file == "util/build_version.cc";
        if !is_replaced && !UNREACHABLE.iter().any(|start| file.starts_with(start)) {
            let path = sources.sys.join("rocksdb").join(file);
            let size = std::fs::metadata(&path).with_context(|| format!("reading {}", path.display()))?.len();
            files.push((file, size));
        }
    }

    let mut units: Vec<(u64, String)> = groups(&files, count)
        .into_iter()
        .map(|group| {
            let text = group.iter().map(|(file, _)| format!("#include \"{file}\"\n")).collect();
            (group.iter().map(|(_, size)| size).sum(), text)
        })
        .collect();
    units.sort_by_key(|(size, _)| std::cmp::Reverse(*size));

    let texts = units.into_iter().map(|(_, text)| text);
    let texts = texts.chain([CHECKSUM.to_owned(), "#include \"build_version.cc\"\n".to_owned()]);
    let write = |(number, text): (usize, String)| {
        let path = scratch.join(format!("unit-{number:02}.cc"));
        std::fs::write(&path, text).with_context(|| format!("writing {}", path.display()))?;
        Ok(path)
    };
    texts.enumerate().map(write).collect()
}

/// Splits the files into at most `count` groups of about the same size. Adjacent files stay together, since they share
/// headers. The headers of each file are counted as a fixed number of bytes.
fn groups<'a>(files: &[(&'a str, u64)], count: usize) -> Vec<Vec<(&'a str, u64)>> {
    const HEADERS: u64 = 30_000;
    let total: u64 = files.iter().map(|(_, size)| size + HEADERS).sum();

    let mut groups = vec![Vec::new(); count];
    let mut before = 0;
    for file in files {
        let at = usize::try_from(before * count as u64 / total).unwrap_or(0);
        groups[at].push(*file);
        before += file.1 + HEADERS;
    }

    groups.retain(|group| !group.is_empty());
    groups
}

/// Returns the compiler flags of `librocksdb-sys`, but with warnings turned off.
fn flags() -> impl Iterator<Item = &'static str> {
    const FLAGS: &str = "-O3 -std=c++20 -fPIC -ffunction-sections -fdata-sections -w -include cstdint \
        -DNDEBUG=1 -DLZ4=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX -DROCKSDB_PLATFORM_POSIX \
        -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT \
        -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT";
    FLAGS.split_whitespace()
}

fn compile_unit(sources: &Sources, target: Target, unit: &Path) -> Result<()> {
    let rocksdb = sources.sys.join("rocksdb");
    let mut compiler = Command::new(target.name_tool("g++"));
    compiler.args(flags());
    for directory in [&rocksdb.join("include"), &rocksdb, &sources.lz4, &sources.sys] {
        compiler.arg("-I").arg(directory);
    }

    run(compiler.arg("-c").arg(unit).arg("-o").arg(unit.with_extension("o")))
}

fn archive(target: Target, scratch: &Path, units: &[PathBuf]) -> Result<()> {
    let archive = scratch.join(super::ARCHIVE);
    let objects = units.iter().map(|unit| unit.with_extension("o"));
    run(Command::new(target.name_tool("ar")).arg("crs").arg(&archive).args(objects))
}

/// Runs a compiler. Its messages go into the error, since the output of parallel compilers would be interleaved.
fn run(command: &mut Command) -> Result<()> {
    let program = command.get_program().to_owned();
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("running {}", program.display()))?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        let lines: Vec<&str> = said.lines().take(20).collect();
        bail!("{} ended with {}:\n{}", program.display(), output.status, lines.join("\n"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{groups, split};

    /// Every file is in one group, in order, and no group is much larger than another.
    #[test]
    fn groups_share_the_work() {
        let names: Vec<String> = (0..300).map(|number| format!("{number:03}.cc")).collect();
        let files: Vec<(&str, u64)> =
            names.iter().zip(0..).map(|(name, at)| (name.as_str(), at % 7 * 20_000)).collect();

        let groups = groups(&files, 12);

        assert_eq!(groups.len(), 12);
        assert!(groups.iter().all(|group| (22..=28).contains(&group.len())), "{groups:?}");
        assert_eq!(groups.concat(), files);
    }

    /// A machine with little memory makes more and smaller units, and compiles fewer at once if it must.
    #[test]
    fn units_fit_into_the_memory() {
        let gib = |count: u64| Some(count << 30);
        assert_eq!(
            [gib(16), gib(5), gib(3), gib(2), gib(1)].map(|free| split(2, free)),
            [(6, 2), (6, 2), (12, 2), (12, 1), (12, 1)]
        );
        assert_eq!(split(8, gib(64)), (12, 8), "work for all processors");
        assert_eq!(split(2, None), (6, 2));
    }
}
