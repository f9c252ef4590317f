//! [`Node`]: a node whose agent makes backups with restic, and whose volumes are on a small tmpfs that the test can
//! fill.
//!
//! The tmpfs is mounted in a mount namespace of its own, so it disappears with the test.

use std::env::{join_paths, split_paths, var_os};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::Cluster;
use cluster_tests::files;
use cluster_tests::process::Process;
use cluster_tests::wait::LIMIT;
use rustix::process::Signal;

use crate::volumes::agents::prepare_agent;

/// The script that mounts the tmpfs, and then keeps its mount namespace alive.
const HOLD_DISK: &str =
    r#"mkdir -p -m 700 "$0" && mount -t tmpfs -o size=64m,mode=700 tmpfs "$0" && echo mounted && exec cat"#;
/// The free space of a disk with `Room::Narrow`, 17.5 MiB. That is too little for a restore, which has to leave 18 MiB
/// free. It is more than a quarter of the disk (16 MiB), below which the agent removes the retained data of deleted
/// claims.
const NARROW_BYTES: u64 = 35 << 19;
/// The file that takes up space on the disk.
const BALLAST: &str = ".ballast";
/// The agent's directories for volumes that are being filled, created or deleted.
const WORK_DIRECTORIES: [&str; 3] = [".fill", ".new", ".deleted"];

/// How much free space a node's disk has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Room {
    Ample,
    /// Too little for a restore, but enough to keep deleted data.
    Narrow,
    Full,
}

pub(super) struct Node {
    pub(super) agent: Process,
    pub(super) room: Room,
    /// The directory of all volumes, as a path through `/proc` into the mount namespace of the tmpfs.
    volumes: PathBuf,
    _disk_holder: Process,
}

impl Node {
    pub(super) async fn start(cluster: &Cluster, name: &str) -> Result<Self> {
        let data_dir = cluster.directory().join(name);
        let volumes = data_dir.join("volumes").display().to_string();
        let arguments = ["--mount", "sh", "-c", HOLD_DISK, &volumes].map(str::to_owned).to_vec();
        let mut holder = Process::new("unshare".into(), arguments, data_dir.with_extension("disk.log"));
        let pid = holder.start()?;
        holder.wait_for_output("mounted").await?;

        let mut agent = prepare_agent(cluster, name).await?;
        agent.program = agent.program.canonicalize()?;
        agent.wrap("nsenter", &[&format!("--mount=/proc/{pid}/ns/mnt")]);
        agent.arguments.push("--on-shutdown=stop".to_owned());
        add_restic(&mut agent, &data_dir.with_extension("bin"))?;
        agent.start()?;

        Ok(Self {
            agent,
            room: Room::Ample,
            volumes: format!("/proc/{pid}/root{volumes}").into(),
            _disk_holder: holder,
        })
    }

    pub(super) fn locate(&self, handle: &str) -> PathBuf {
        self.volumes.join(handle)
    }

    pub(super) fn list_handles(&self) -> Vec<String> {
        list_names(&self.volumes).into_iter().filter(|name| !name.starts_with('.')).collect()
    }

    pub(super) fn list_unfinished_work(&self) -> Vec<String> {
        let list = |directory| {
            list_names(&self.volumes.join(directory)).into_iter().map(move |it| format!("{directory}/{it}"))
        };
        WORK_DIRECTORIES.into_iter().flat_map(list).collect()
    }

    pub(super) fn set_room(&mut self, room: Room) -> Result<()> {
        self.room = room;
        let mut ballast = fs::File::create(self.volumes.join(BALLAST))?;
        let disk = rustix::fs::statvfs(&self.volumes)?;

        match room {
            Room::Ample => {}
            Room::Narrow => {
                let bytes = disk.f_bavail * disk.f_frsize - NARROW_BYTES;
                rustix::fs::fallocate(&ballast, rustix::fs::FallocateFlags::empty(), 0, bytes)?;
            }
            Room::Full => {
                self.empty_cache()?;
                let ended = io::copy(&mut io::repeat(0), &mut ballast);
                ensure!(ended.as_ref().is_err_and(|error| error.kind() == ErrorKind::StorageFull), "{ended:?}");
            }
        }
        Ok(())
    }

    /// Removes the files of restic's cache, so that restic has to write to the full disk before it can read a backup.
    /// The directories stay, since restic would otherwise run without a cache.
    fn empty_cache(&self) -> Result<()> {
        let has_hash = |path: &PathBuf| path.file_name().is_some_and(|name| name.len() == 64);
        for path in files::walk(&self.volumes.join(".cache")).unwrap_or_default() {
            if has_hash(&path) && path.is_file() {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

/// Stops the agent gracefully, since a killed agent would leave its Pods running.
impl Drop for Node {
    fn drop(&mut self) {
        let _gone = self.agent.signal(Signal::CONT).and_then(|()| self.agent.signal(Signal::TERM));
        let start = Instant::now();
        while self.agent.is_alive() && start.elapsed() < LIMIT {
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

/// Puts restic on the agent's `PATH`, through a link in `directory`. The other programs in `$QUILTD_NODE_PROGRAMS` are
/// left out, since they may not run on this machine.
fn add_restic(agent: &mut Process, directory: &Path) -> Result<()> {
    let programs = var_os("QUILTD_NODE_PROGRAMS")
        .context("this test needs restic: set QUILTD_NODE_PROGRAMS to what `cargo xtask nodes` prints")?;
    fs::create_dir(directory)?;
    std::os::unix::fs::symlink(Path::new(&programs).join("usr/bin/restic"), directory.join("restic"))?;

    let inherited = var_os("PATH").unwrap_or_default();
    let path = join_paths(std::iter::once(directory.to_owned()).chain(split_paths(&inherited)))?;
    agent.environment.insert("PATH".to_owned(), path);
    Ok(())
}

fn list_names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}
