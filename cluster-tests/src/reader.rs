//! Runs the commands of a page of the manual, as its reader would. All code blocks run in order in one real shell. A
//! command that runs until it is stopped gets a *terminal*: a background process with an output file of its own.
//!
//! The shell is strict: a failing command, an unset variable or a broken pipe ends the page, and its line is reported.
//! It has its own home and working directory, and none of the environment of the test. Hosts in the pages are
//! directories with their own `/etc`, `/var/lib` and `/usr/local/bin`. The *stand-ins* are the scripts in
//! `cluster-tests/stand-ins`, which replace programs such as `ssh` and `systemctl`.

use std::env::var_os;
use std::fmt::Write;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use crate::cluster::Manifest;
use crate::pages::{self, Block, Page};
use crate::process::{is_alive, signal};
use crate::rules::{self, Awaits, Places, Step, Terminal};
use crate::wait::LIMIT;
use crate::{binary, loopback, panics};

/// The time limit of a code block, which is far above what any block needs.
const BLOCK_LIMIT: Duration = Duration::from_secs(240);
/// How long a command in a terminal may take to stop.
const STOP_LIMIT: Duration = Duration::from_secs(30);

/// The command that starts the cluster of `docs/start/one-machine.md`, for pages that use it without starting it.
const DEV_CLUSTER: &str = "./scripts/dev --dir /tmp/quilt --restart\n";

/// The number of simulated hosts.
const HOSTS: u8 = 9;

/// A script that gives each host the packages of `cargo xtask dist`. They contain a link to the program `$1` instead of
/// a release build. `$2` is `install.sh`.
const DIST: &str = r#"mkdir -p dist/quiltd/bin; cd dist; ln -s "$1" quiltd/bin/quiltd; cp "$2" .
    for cpu in amd64 arm64; do tar czf quiltd-0-linux-$cpu.tar.gz quiltd; done; rm -r quiltd
    sha256sum *.tar.gz > SHA256SUMS; for home in ../hosts/*/root; do cp -r . "$home/dist"; done"#;
const INSTALL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/install.sh");

/// The stand-ins for the programs that access and manage hosts.
const HOST_PROGRAMS: &[(&str, &str)] = &[
    ("ssh", include_str!("../stand-ins/ssh")),
    ("scp", include_str!("../stand-ins/scp")),
    ("systemctl", include_str!("../stand-ins/systemctl")),
    ("journalctl", include_str!("../stand-ins/journalctl")),
];

/// The stand-in for cargo, for pages whose scripts build the project.
const CARGO: &str = include_str!("../stand-ins/cargo");

/// Makes the shell exit at the first failing command, and record the line of that command.
const STRICT: &str = "set -Eeuo pipefail; trap 'printf \"%s\\n\" \"$LINENO\" >\"$FAILED_LINE\"' ERR\n";

/// The shell, the terminals and the directory in which one page runs.
#[derive(Debug)]
pub struct Reader {
    page: String,
    directory: Option<TempDir>,
    places: Places,
    shell: Child,
    stdin: ChildStdin,
    /// The shell's standard output, on which it reports the end of a block or the pid of a terminal.
    replies: Lines<BufReader<ChildStdout>>,
    terminals: Vec<OpenTerminal>,
    /// The number of blocks that have been typed into the shell.
    steps: usize,
    /// The FIFO that is the standard input of all terminals. Closing it stops every `quiltd` that runs in a terminal.
    _hold: File,
}

/// A command that was started in a terminal.
#[derive(Debug)]
struct OpenTerminal {
    command: String,
    process: u32,
    output: PathBuf,
}

/// Runs all commands of a page.
pub async fn follow(page: &Page) -> Result<Read> {
    let mut reader = Reader::start(page)?;
    let result = reader.run_page(page).await;
    let stopped = reader.stop().await;

    let without_panic = match panics::find(&reader.places.root) {
        Some(found) => Err(anyhow!("a process has panicked:\n{found}")),
        None => Ok(()),
    };

    match without_panic.and(result).and(stopped) {
        Ok(()) => Ok(Read {
            directory: reader.directory.take(),
            terminal_output: reader.terminal_output(),
            places: reader.places.clone(),
        }),
        Err(error) => {
            let mut text = format!("{error:#}");
            for terminal in &reader.terminals {
                let output = tail(&terminal.output);
                let _infallible = write!(text, "\n── the last output of `{}`:\n{output}", terminal.command);
            }
            for log in reader.host_logs() {
                let _infallible = write!(text, "\n── the end of {}:\n{}", log.display(), tail(&log));
            }

            if let Some(directory) = reader.directory.take() {
                let _infallible = write!(text, "\nits directory is kept: {}", directory.keep().display());
            }

            Err(anyhow!(text))
        }
    }
}

/// The output and the directory of a page whose commands have all succeeded.
#[derive(Debug)]
pub struct Read {
    directory: Option<TempDir>,
    terminal_output: Vec<String>,
    places: Places,
}

impl Read {
    /// The output of each command in a terminal.
    #[must_use]
    pub fn terminal_output(&self) -> &[String] {
        &self.terminal_output
    }

    /// The output of each block, in order.
    pub fn answers(&self) -> Result<Vec<String>> {
        let mut files: Vec<PathBuf> =
            std::fs::read_dir(self.places.root.join("steps"))?.map(|entry| Ok(entry?.path())).collect::<Result<_>>()?;
        files.retain(|path| path.extension().is_some_and(|ending| ending == "out"));
        files.sort();
        Ok(files.iter().map(|path| read(path)).collect())
    }

    /// Replaces paths and addresses by those of this run.
    #[must_use]
    pub fn substitute(&self, text: &str) -> String {
        self.places.substitute(text)
    }

    #[must_use]
    pub fn directory(&self) -> Option<&Path> {
        self.directory.as_ref().map(TempDir::path)
    }
}

impl Reader {
    fn start(page: &Page) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("quiltd-page-").tempdir()?;
        let root = directory.path().canonicalize()?;
        create_hosts(&root)?;
        let quiltd = binary::quiltd()?;
        install_on_hosts(&root, &quiltd)?;

        let kubectl = which(&binary::kubectl()?)?;
        symlink(&kubectl, root.join("bin/kubectl"))?;
        // `quiltd dev` writes the script `/tmp/quilt/env`, which puts a `quiltd` on the PATH. A page that does not
        // source that script assumes an installed `quiltd`.
        if !mentions(page, "/tmp/quilt/env") {
            symlink(&quiltd, root.join("bin/quiltd"))?;
        }

        // The terminals' standard input. Nothing is ever written to it.
        let hold = root.join("hold");
        ensure!(std::process::Command::new("mkfifo").arg(&hold).status()?.success(), "mkfifo failed");
        let held = OpenOptions::new().read(true).write(true).open(&hold)?;

        let path = var_os("PATH").unwrap_or_else(|| "/usr/local/bin:/usr/bin:/bin".into());
        let mut shell = Command::new("bash")
            .args(["--noprofile", "--norc", "-s"])
            .current_dir(root.join("clone"))
            .env_clear()
            .env("PATH", format!("{}:{}", root.join("bin").display(), path.display()))
            .env("HOME", root.join("home"))
            .env("TMPDIR", root.join("tmp"))
            .env("LANG", "C.UTF-8")
            .env("FAILED_LINE", root.join("failed-line"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .kill_on_drop(true)
            .spawn()
            .context("bash cannot be run")?;
        let stdin = shell.stdin.take().context("standard input is piped")?;
        let replies = BufReader::new(shell.stdout.take().context("standard output is piped")?).lines();

        let xtask = quiltd.with_file_name("xtask");
        let clone = prepare_build(&root, &quiltd, &xtask, &kubectl)?;
        let [x, y] = loopback::reserve_network()?;
        let chaos = quiltd.with_file_name("chaos");
        let network = format!("127.{x}.{y}");
        let places = Places { xtask, chaos, clone, quiltd, network, ports: Vec::new(), root };

        Ok(Self {
            page: page.name.clone(),
            directory: Some(directory),
            places,
            shell,
            stdin,
            replies,
            terminals: Vec::new(),
            steps: 0,
            _hold: held,
        })
    }

    /// Runs a page, after setting up the cluster or the hosts that it uses but does not create.
    async fn run_page(&mut self, page: &Page) -> Result<()> {
        self.stdin.write_all(STRICT.as_bytes()).await?;

        let starts_cluster = |block: &Block| block.text.contains("quiltd dev") || block.text.contains("scripts/dev");
        if mentions(page, "/tmp/quilt") && !page.blocks.iter().any(starts_cluster) {
            self.run_block(&Block { line: 1, text: DEV_CLUSTER.into(), output: None }).await?;
        }

        let makes_hosts = |block: &Block| {
            ["quiltd init ", "install.sh server)", "install.sh host"].iter().any(|it| block.text.contains(it))
        };
        if mentions(page, "root@") && !page.blocks.iter().any(makes_hosts) {
            self.run_blocks(&pages::load(pages::THREE_HOSTS)?).await?;
        }

        self.run_blocks(page).await?;

        if let Some(block) = page.blocks.last()
            && matches!(rules::step(block, &self.places)?, Step::Terminal(_))
        {
            bail!("{}:{}: nothing after it shows that it works", self.page, block.line);
        }

        Ok(())
    }

    async fn run_blocks(&mut self, page: &Page) -> Result<()> {
        for block in &page.blocks {
            let place = format!("{}:{}", page.name, block.line);
            self.run_block(block).await.with_context(|| place)?;
        }
        Ok(())
    }

    /// Runs a block, and compares its output with the output that the page shows.
    async fn run_block(&mut self, block: &Block) -> Result<()> {
        let printed = match rules::step(block, &self.places)? {
            Step::Gate => String::new(),
            Step::Typed(text) => self.run_in_shell(block.line, &text).await?,
            Step::Terminal(terminal) => self.run_in_terminal(block.line, terminal).await?,
        };

        if let Some(shown) = &block.output {
            let shown = self.places.substitute(shown);
            ensure!(pages::matches_output(&shown, &printed), "the page shows:\n{shown}── but it printed:\n{printed}");
        }
        Ok(())
    }

    /// Runs a block in the shell, so that the next block has its variables. Returns its output.
    async fn run_in_shell(&mut self, line: usize, text: &str) -> Result<String> {
        self.steps += 1;
        let file = self.places.root.join(format!("steps/{:03}-line-{line}.sh", self.steps));
        let output = file.with_extension("out");
        // Leading empty lines make bash report the line numbers of the page.
        std::fs::write(&file, "\n".repeat(line - 1) + text)?;

        let command = format!(". {} </dev/null >{} 2>&1; echo done\n", file.display(), output.display());
        self.stdin.write_all(command.as_bytes()).await.context("the shell takes no more commands")?;
        let Ok(replies) = tokio::time::timeout(BLOCK_LIMIT, self.replies.next_line()).await else {
            bail!("still running after {BLOCK_LIMIT:?}\n{text}── output:\n{}", read(&output));
        };
        if replies? == Some("done".to_owned()) {
            return Ok(read(&output));
        }

        // The shell has exited, which means that a command failed.
        let status = self.shell.wait().await?;
        let at = read(&self.places.root.join("failed-line"));
        let at = if at.trim().is_empty() { line.to_string() } else { at.trim().to_owned() };
        bail!("line {at}: {}\n{text}── output:\n{}", describe_exit(status), read(&output));
    }

    /// Runs a command in the background with the shell's variables, and returns its output so far. The command is
    /// disowned, so that a `wait` in the page ignores it.
    async fn run_in_terminal(&mut self, line: usize, terminal: Terminal) -> Result<String> {
        let output = self.places.root.join(format!("steps/line-{line}.terminal"));
        let build = self.places.root.join("build.env");
        let place = terminal.at.map_or_else(String::new, |at| format!("cd '{}'; . {};", at.display(), build.display()));
        // `QUILTD_STOP_WITH_STDIN` makes quiltd stop when its standard input ends.
        let text = format!(
            "( {place} QUILTD_STOP_WITH_STDIN=1 exec {command} ) <{hold} >{output} 2>&1 &\necho $!\ndisown $!\n",
            command = terminal.command,
            hold = self.places.root.join("hold").display(),
            output = output.display(),
        );

        self.stdin.write_all(text.as_bytes()).await.context("the shell takes no more commands")?;
        let replies =
            tokio::time::timeout(BLOCK_LIMIT, self.replies.next_line()).await.context("the shell does not answer")?;
        let process = replies?.and_then(|replies| replies.parse().ok()).context("the shell prints no pid")?;

        let awaits = terminal.awaits;
        self.terminals.push(OpenTerminal { command: terminal.command.clone(), process, output: output.clone() });

        if awaits == Awaits::Ready {
            let started = Instant::now();
            while !read(&output).lines().any(|line| line == "ready") {
                ensure!(is_alive(process), "`{}` ended before it was ready", terminal.command);
                ensure!(started.elapsed() < LIMIT, "`{}` was not ready within {LIMIT:?}", terminal.command);
                tokio::time::sleep(Duration::from_millis(25)).await;
            }
            self.learn_ports(&read(&output))?;
        }

        Ok(read(&output))
    }

    /// Reads the ports of the replicas that `quiltd dev` has started. A line of its output names its directory.
    fn learn_ports(&mut self, terminal_output: &str) -> Result<()> {
        let directory =
            terminal_output.lines().find_map(|line| line.split_once("; data in ")).context("dev names no directory")?.1;
        let path = Path::new(directory).join("dev.json");
        let bytes = std::fs::read(&path).with_context(|| format!("{} cannot be read", path.display()))?;
        let manifest: Manifest = serde_json::from_slice(&bytes)?;

        let port =
            |url: &str| url.rsplit(':').next().and_then(|port| port.parse().ok()).context("an address has a port");
        self.places.ports =
            manifest.replicas.iter().map(|it| Ok((port(&it.api)?, port(&it.http)?))).collect::<Result<_>>()?;
        Ok(())
    }

    fn host_logs(&self) -> Vec<PathBuf> {
        let log = |host| self.places.root.join(format!("hosts/{host}/var/log/quiltd.log"));
        (1..=HOSTS).map(log).filter(|path| path.exists()).collect()
    }

    /// Returns the pids of the hosts' services, and of the local API proxies that `quiltd` has started while it ran as
    /// kubectl's credential plugin.
    fn services(&self) -> Vec<u32> {
        let root = &self.places.root;
        let states = |host| ["quiltd", "quiltd-agent"].map(|unit| root.join(format!("hosts/{host}/run/{unit}.pid")));
        let units = (1..=HOSTS).flat_map(states).filter_map(|path| read(&path).trim().parse().ok());

        let flag = format!("--state-dir\0{}/", root.display());
        let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let proxies = processes.filter(|process| read(&process.path().join("cmdline")).contains(&flag));
        let proxies = proxies.filter_map(|process| process.file_name().to_str()?.parse().ok());

        units.chain(proxies).filter(|process| is_alive(*process)).collect()
    }

    /// Stops the hosts' services, and then the terminals in reverse order. A process that has ended early is no error,
    /// since the commands after it succeeded.
    async fn stop(&mut self) -> Result<()> {
        let mut result = Ok(());
        let services = self.services();
        for process in &services {
            let _gone = signal(*process, Signal::TERM);
        }

        for process in services {
            result = result.and(self.terminate(process, "a host's service").await);
        }
        for terminal in self.terminals.iter().rev() {
            result = result.and(self.terminate(terminal.process, &terminal.command).await);
        }
        result
    }

    /// Sends SIGTERM and waits for the process to end. If it does not, kills it and fails.
    async fn terminate(&self, process: u32, what: &str) -> Result<()> {
        let _gone = signal(process, Signal::TERM);
        let started = Instant::now();
        while is_alive(process) && started.elapsed() < STOP_LIMIT {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }

        if is_alive(process) {
            let _gone = signal(process, Signal::KILL);
            bail!("{}: `{what}` did not stop within {STOP_LIMIT:?}", self.page);
        }
        Ok(())
    }

    fn terminal_output(&self) -> Vec<String> {
        self.terminals.iter().map(|terminal| read(&terminal.output)).collect()
    }
}

/// Creates the directories of the shell and of the hosts, and the stand-ins that access the hosts.
fn create_hosts(root: &Path) -> Result<()> {
    for name in ["bin", "home", "clone", "steps", "tmp", "etc", "var/lib"] {
        std::fs::create_dir_all(root.join(name))?;
    }
    for host in 1..=HOSTS {
        for name in ["root", "run", "etc/systemd/system", "usr/local/bin", "var/lib", "var/log"] {
            std::fs::create_dir_all(root.join(format!("hosts/{host}/{name}")))?;
        }
    }

    for (name, text) in HOST_PROGRAMS {
        write_executable(&root.join("bin").join(name), text)?;
    }

    Ok(())
}

/// Gives each host an installed `quiltd`, and the packages from which a page can install it again.
fn install_on_hosts(root: &Path, quiltd: &Path) -> Result<()> {
    for host in 1..=HOSTS {
        symlink(quiltd, root.join(format!("hosts/{host}/usr/local/bin/quiltd")))?;
    }

    let mut dist = std::process::Command::new("sh");
    dist.current_dir(root).args(["-ec", DIST, "sh"]).arg(quiltd).arg(INSTALL);
    ensure!(dist.status()?.success(), "cannot make the packages of the hosts");
    Ok(())
}

fn write_executable(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text)?;
    Ok(std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755))?)
}

/// Lets the repository's scripts find the programs that were built for these tests. Returns the root of the repository,
/// or `None` if the programs are not from a debug build with `xtask`.
fn prepare_build(root: &Path, quiltd: &Path, xtask: &Path, kubectl: &Path) -> Result<Option<PathBuf>> {
    let target = quiltd.parent().filter(|profile| profile.ends_with("debug")).and_then(Path::parent);
    let Some(target) = target else { return Ok(None) };
    if !xtask.is_file() {
        return Ok(None);
    }

    std::fs::create_dir_all(root.join("build"))?;
    write_executable(&root.join("build/cargo"), CARGO)?;

    let home = PathBuf::from(var_os("HOME").unwrap_or_else(|| "/".into()));
    let inherited_path = |name: &str, usual: &str| var_os(name).map_or_else(|| home.join(usual), PathBuf::from);
    let mut variables = vec![
        ("XTASK", xtask.to_owned()),
        ("REAL_CARGO", var_os("CARGO").map_or_else(|| which(Path::new("cargo")), |cargo| Ok(cargo.into()))?),
        ("CARGO_HOME", inherited_path("CARGO_HOME", ".cargo")),
        ("RUSTUP_HOME", inherited_path("RUSTUP_HOME", ".rustup")),
        ("CARGO_TARGET_DIR", target.to_owned()),
        ("QUILTD_KUBECTL", kubectl.to_owned()),
        ("QUILTD_CACHE", root.join("tmp")),
        // This directory has no RocksDB library. That is enough, since no command of a page links RocksDB.
        ("ROCKSDB_LIB_DIR", root.join("tmp")),
    ];
    for name in ["RUSTUP_TOOLCHAIN", "LIBCLANG_PATH"] {
        if let Some(value) = var_os(name) {
            variables.push((name, PathBuf::from(value)));
        }
    }

    let mut text = format!("export PATH='{}':$PATH\n", root.join("build").display());
    for (name, value) in variables {
        writeln!(text, "export {name}='{}'", value.display())?;
    }
    std::fs::write(root.join("build.env"), text)?;

    Ok(Some(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize()?))
}

fn mentions(page: &Page, word: &str) -> bool {
    page.blocks.iter().any(|block| block.text.contains(word))
}

fn which(program: &Path) -> Result<PathBuf> {
    if program.components().count() > 1 {
        return Ok(program.canonicalize()?);
    }

    let path = var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).map(|dir| dir.join(program)).find(|path| path.is_file());
    found.with_context(|| format!("{} is not on the PATH", program.display()))
}

/// Returns the text of a file, or an empty string if it cannot be read.
fn read(path: &Path) -> String {
    std::fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
}

/// Returns the last 20 lines of a file.
fn tail(path: &Path) -> String {
    let text = read(path);
    let lines: Vec<&str> = text.lines().collect();
    lines.get(lines.len().saturating_sub(20)..).unwrap_or_default().join("\n")
}

fn describe_exit(status: ExitStatus) -> String {
    status.code().map_or_else(|| status.to_string(), |code| format!("exit code {code}"))
}
