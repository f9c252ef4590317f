//! Restarts this process in place: it checks the program that is now installed at the path from which the process was
//! started, and executes that program with the same arguments.
//!
//! The *feature level* is the version of the commands and formats that the replicas use.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use quilt_agent::AgentOptions;
use quilt_storage::Home;
use rustix::process::{Pid, WaitOptions, waitpid};
use serde::Deserialize;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

use super::plan::OLDEST_RELEASE_LEVEL;

/// The time limit for checking the installed program. It is short, because an agent sends no heartbeat during the
/// check, and its node has to stay ready.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
/// How much of the output of a failed check is reported.
const REASON_CHARS_MAX: usize = 600;
const REAP_INTERVAL: Duration = Duration::from_secs(1);
/// The lowest feature level at which a rolling restart into this release is allowed.
///
/// This release of quiltd always uses the features of that level. If a lower level were in force, replicas of the
/// previous release would not use them, and so would behave differently from the replicas that have already restarted.
const ROLLING_LEVEL_MIN: u32 = 2;

static PATH: OnceLock<PathBuf> = OnceLock::new();
static IS_REQUESTED: AtomicBool = AtomicBool::new(false);

#[derive(Clone, Copy)]
pub enum Role {
    /// A replica, with the feature level that is in force.
    Replica(u32),
    Agent,
}

/// The output of `quiltd version`.
#[derive(Deserialize)]
struct Version {
    quiltd: String,
    /// The highest feature level that the program supports. Releases before quiltd 0.3.0 do not print it.
    feature_level: Option<u32>,
}

/// Returns the path by which this process was started. Symbolic links stay unresolved, since an upgrade may change
/// them. The result is cached, and the first call has to come before an upgrade replaces the program's file.
pub fn locate() -> &'static Path {
    PATH.get_or_init(|| {
        let called = PathBuf::from(std::env::args_os().next().unwrap_or_default());

        let Ok(running) = std::env::current_exe() else { return called };
        let search_path = std::env::var_os("PATH").unwrap_or_default();
        let searched = std::env::split_paths(&search_path).map(|directory| directory.join(&called));
        let mut paths = std::path::absolute(&called).into_iter().chain(searched);
        paths.find(|path| path.canonicalize().is_ok_and(|file| file == running)).unwrap_or(running)
    })
}

fn arguments() -> impl Iterator<Item = OsString> {
    std::env::args_os().skip(1)
}

/// Fails unless the installed file runs, can read the data, and accepts the configuration.
pub async fn check_installed(role: Role) -> anyhow::Result<()> {
    let checked = tokio::time::timeout(CHECK_TIMEOUT, Box::pin(check_file(locate(), role))).await;
    checked.ok().with_context(|| format!("'{}' does not answer within {CHECK_TIMEOUT:?}", locate().display()))?
}

async fn check_file(path: &Path, role: Role) -> anyhow::Result<()> {
    let file = path.display();
    let printed = run_check(Command::new(path).args(["version", "-o", "json"])).await;
    let printed = printed.with_context(|| format!("'{file}' does not run"))?;
    let Version { quiltd, feature_level } =
        serde_json::from_slice(&printed).ok().with_context(|| format!("'{file}' is not quiltd"))?;

    let supported = feature_level.unwrap_or(0);
    ensure!(
        supported >= OLDEST_RELEASE_LEVEL,
        "'{file}' is quiltd {quiltd}, which is too old to run beside this release"
    );
    if let Role::Replica(in_force) = role {
        ensure!(
            supported >= in_force,
            "'{file}' is quiltd {quiltd}, which supports feature level {supported}, and the data is at level {in_force}"
        );
    }

    let mut check = Command::new(path);
    check.args(arguments()).env(crate::config::CHECK_ONLY, "1");
    run_check(&mut check).await.with_context(|| format!("'{file}' refuses the configuration")).map(drop)
}

/// Fails if the feature level in a replica's data directory is too low for a rolling restart into this program. The
/// installed program runs this when the running replica checks it, and not at a normal start.
pub fn check_data_level(data_dir: &Path) -> anyhow::Result<()> {
    let Some(in_force) = Home::feature_level_of(data_dir)? else { return Ok(()) };

    ensure!(
        in_force >= ROLLING_LEVEL_MIN,
        "the control plane is at feature level {in_force}, and a rolling restart into this release needs level \
         {ROLLING_LEVEL_MIN}: finalize the earlier upgrade first, with quiltd operator finalize"
    );
    Ok(())
}

/// Runs a command and returns its standard output. If it fails, the error is its standard error in one line.
async fn run_check(command: &mut Command) -> anyhow::Result<Vec<u8>> {
    let output = command.env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).kill_on_drop(true).output().await?;
    let printed = String::from_utf8_lossy(&output.stderr);

    let error = printed.split_once("error: ").map_or(&*printed, |(_, error)| error);
    let lines: Vec<&str> = error.lines().map(str::trim).take_while(|line| !line.is_empty()).collect();
    let reason: String = lines.join("; ").chars().take(REASON_CHARS_MAX).collect();

    ensure!(output.status.success(), if reason.is_empty() { output.status.to_string() } else { reason });
    Ok(output.stdout)
}

/// Makes [`execute_if_requested`] replace this process. SIGTERM or SIGINT before that withdraws the request, so that
/// the process stops instead.
pub fn request_restart() -> anyhow::Result<()> {
    // The signals are awaited on a separate runtime, because the caller's runtime ends before the process does.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (listening, started) = std::sync::mpsc::channel();
    std::thread::Builder::new().spawn(move || {
        runtime.block_on(async {
            let mut terminate = signal(SignalKind::terminate())?;
            let mut interrupt = signal(SignalKind::interrupt())?;
            IS_REQUESTED.store(true, Ordering::SeqCst);
            let _ = listening.send(());
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            IS_REQUESTED.store(false, Ordering::SeqCst);
            std::io::Result::Ok(())
        })
    })?;

    started.recv().context("cannot wait for signals")?;
    tracing::info!(program = %locate().display(), "restarting on request");
    Ok(())
}

/// Executes the installed program, if a restart was requested. Call it after a clean shutdown.
pub fn execute_if_requested() -> anyhow::Result<()> {
    if !IS_REQUESTED.load(Ordering::SeqCst) {
        return Ok(());
    }

    let error = std::process::Command::new(locate()).args(arguments()).exec();
    Err(error).with_context(|| format!("cannot execute '{}'", locate().display()))
}

/// Lets an agent restart on request. Call it before the agent starts a process.
pub fn offer_to_agent(options: &mut AgentOptions) {
    locate();
    reap_inherited_children();
    options.prepare_restart = Some(|| {
        Box::pin(async {
            check_installed(Role::Agent).await.and_then(|()| request_restart()).map_err(|error| format!("{error:#}"))
        })
    });
}

/// Reaps the children that this process has kept across `exec`: containerd and the processes that supervise containers.
/// They would otherwise stay as zombies when they end.
fn reap_inherited_children() {
    let is_running_child = |pid: &Pid| matches!(waitpid(Some(*pid), WaitOptions::NOHANG), Ok(None));
    let processes = procfs::process::all_processes().into_iter().flatten().flatten();
    let pids = processes.filter_map(|process| Pid::from_raw(process.pid));
    let mut children: Vec<Pid> = pids.filter(is_running_child).collect();

    std::thread::spawn(move || {
        while !children.is_empty() {
            std::thread::sleep(REAP_INTERVAL);
            children.retain(is_running_child);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rolling_restart_needs_level_2() {
        let dir = std::env::temp_dir().join(format!("quiltd-level-{}", uuid::Uuid::new_v4()));
        std::fs::create_dir(&dir).expect("created");
        check_data_level(&dir).expect("an empty directory has no level");

        let check = |fields: &str| {
            let identity = format!("{fields}\ncluster = c\nreplica = 1\nepoch = 0\n");
            std::fs::write(dir.join("identity"), identity).expect("written");
            check_data_level(&dir)
        };

        for fields in ["format = 3", "format = 4\nfeature_level = 1"] {
            let refusal = check(fields).expect_err("the level is below 2").to_string();
            assert!(refusal.contains("finalize the earlier upgrade first"), "{refusal}");
        }
        for fields in ["format = 4\nfeature_level = 2", "format = 4\nfeature_level = 4"] {
            check(fields).expect("the level is high enough");
        }

        std::fs::remove_dir_all(&dir).expect("removed");
    }
}
