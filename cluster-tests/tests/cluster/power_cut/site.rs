//! [`Site`]: hosts with a [`Disk`] and a replica each, and the writes that their replicas have acknowledged.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cluster_tests::binary;
use cluster_tests::cli::Cli;
use cluster_tests::client::{CONFIG_MAPS, Client, Credential};
use cluster_tests::cluster::free_address;
use cluster_tests::process::{Process, ProcessState};
use cluster_tests::wait::{LIMIT, until};
use quilt_test_support::Rng;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::disk::{Disk, Journal, run};
use super::trace::Tracer;

/// The ConfigMap to which each write adds a key.
pub(super) const LEDGER: &str = "ledger";

/// The random bytes of a large write, which the log cannot compress.
pub(super) const LARGE: usize = 700_000;

pub(super) struct Host {
    pub(super) disk: Disk,
    /// The replica, or a command that works on its directory.
    pub(super) process: Process,
    pub(super) listen: String,
    pub(super) peer: String,
    /// Flags of the replica beside its directory and addresses.
    pub(super) flags: Vec<String>,
}

impl Host {
    pub(super) fn data(&self) -> PathBuf {
        self.disk.path().join("data")
    }

    /// Starts `quiltd` with the words of `line`, and with the directory and the addresses of this host.
    pub(super) fn start_command(&mut self, line: &str) -> Result<()> {
        let own = format!("--data-dir={} --listen={} --peer-listen={}", self.data().display(), self.listen, self.peer);
        self.process.arguments = line.split_whitespace().chain(own.split(' ')).map(str::to_owned).collect();
        self.process.start().map(drop)
    }

    pub(super) async fn run_command(&mut self, line: &str) -> Result<()> {
        self.start_command(line)?;
        let ended = self.process.wait_for_exit(LIMIT).await?;
        ensure!(ended.status.success(), "quiltd {line}: {}", ended.last_words);
        Ok(())
    }

    pub(super) fn start(&mut self) -> Result<()> {
        self.start_command(&format!("server {}", self.flags.join(" ")))
    }

    pub(super) fn is_running(&self) -> bool {
        self.process.state() != ProcessState::Absent
    }

    pub(super) fn check_data(&self) -> Result<Output> {
        let mut check = Command::new(&self.process.program);
        Ok(check.args(["operator", "data", "check", "--data-dir"]).arg(self.data()).output()?)
    }
}

/// What the replicas have promised.
#[derive(Clone, Debug, Default)]
pub(super) struct Promises {
    /// The number of the last write that was sent.
    sent: u64,
    acknowledged: Vec<u64>,
    pub(super) has_backup: bool,
    pub(super) is_restored: bool,
}

pub(super) struct Site {
    pub(super) dir: PathBuf,
    pub(super) hosts: Vec<Host>,
    /// The host whose steps are recorded.
    pub(super) traced: usize,
    pub(super) tracer: Arc<Tracer>,
    /// The file with the admin key.
    pub(super) admin_key: PathBuf,
    pub(super) promises: Promises,
    /// The promises when the data was saved.
    saved: Promises,
}

impl Site {
    pub(super) fn create(hosts: usize) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("quiltd-test-").tempdir()?.keep().canonicalize()?;
        // The loop files are in memory, so that the machine's own disk has no part in the test.
        let images = dir.join("images");
        fs::create_dir(&images)?;
        mount("images", &images, "tmpfs", MountFlags::empty(), None)?;

        let socket = dir.join("steps");
        let tracer = Tracer::listen(&socket)?;
        // LD_PRELOAD cannot name a path with a space, which the path of the repository may have.
        let shim = dir.join("shim.so");
        std::os::unix::fs::symlink(std::path::absolute(binary::shim()?)?, &shim)?;

        let create_host = |number: usize| {
            let name = format!("host-{}", number + 1);
            let mut process = Process::new(binary::quiltd()?, Vec::new(), dir.join(&name).with_extension("log"));
            process.environment.insert("LD_PRELOAD".into(), shim.clone().into());
            process.environment.insert("QUILT_FAULT_STEPS".into(), socket.clone().into());

            let disk = Disk::create(images.join(&name), dir.join(&name))?;
            Ok(Host { disk, process, listen: free_address(1)?, peer: free_address(1)?, flags: Vec::new() })
        };
        let hosts = (0..hosts).map(create_host).collect::<Result<_>>()?;

        let admin_key = dir.join("admin.key");
        Ok(Self { dir, hosts, traced: 0, tracer, admin_key, promises: Promises::default(), saved: Promises::default() })
    }

    /// Deletes all files of the site. A failed test leaves the logs.
    pub(super) async fn remove(mut self) -> Result<()> {
        self.kill_all().await?;
        for host in self.hosts.drain(..) {
            host.disk.unmount().await?;
        }

        unmount(self.dir.join("images"), UnmountFlags::DETACH)?;
        Ok(fs::remove_dir_all(&self.dir)?)
    }

    pub(super) fn all(&self) -> Vec<usize> {
        (0..self.hosts.len()).collect()
    }

    pub(super) fn untraced(&self) -> Vec<usize> {
        self.all().into_iter().filter(|host| *host != self.traced).collect()
    }

    pub(super) fn traced_host(&mut self) -> &mut Host {
        &mut self.hosts[self.traced]
    }

    /// Returns the value of `--initial-cluster` for the first `count` hosts.
    pub(super) fn members(&self, count: usize) -> String {
        let members = (1..).zip(&self.hosts[..count]).map(|(id, host)| format!("{id}={}", host.peer));
        members.collect::<Vec<_>>().join(",")
    }

    /// Gives the first `count` hosts the keys of a new control plane.
    pub(super) fn init(&mut self, count: usize) -> Result<()> {
        let out = self.dir.join("init");
        let members = self.members(count);
        run(Command::new(binary::quiltd()?).args(["init", "--initial-cluster", &members, "--out"]).arg(&out))?;

        for (id, host) in (1..).zip(&self.hosts[..count]) {
            copy(&out.join(format!("replica-{id}")), &host.data())?;
        }
        self.admin_key = out.join("admin.key");
        Ok(())
    }

    pub(super) fn trace(&self) {
        self.tracer.begin(self.hosts[self.traced].disk.path());
    }

    /// Saves the data of all hosts, on which nothing runs.
    pub(super) fn save(&mut self) -> Result<()> {
        for host in self.hosts.iter().filter(|host| host.data().exists()) {
            copy(&host.data(), &host.disk.path().with_extension("saved"))?;
        }
        self.saved = self.promises.clone();
        Ok(())
    }

    /// Gives every host a new disk with the saved data, and an empty log.
    pub(super) async fn reset(&mut self) -> Result<()> {
        self.kill_all().await?;
        for host in &self.hosts {
            host.disk.erase().await?;
            fs::write(&host.process.log, "")?;

            let saved = host.disk.path().with_extension("saved");
            if saved.exists() {
                copy(&saved, &host.data())?;
                host.disk.sync()?;
            }
        }
        self.promises = self.saved.clone();
        Ok(())
    }

    /// Starts the replicas of these hosts, and waits until they are ready.
    pub(super) async fn start(&mut self, hosts: &[usize]) -> Result<()> {
        for host in hosts {
            self.hosts[*host].start()?;
        }
        self.wait_ready(hosts).await
    }

    /// Waits until replicas are ready, and fails at once if any replica ends.
    pub(super) async fn wait_ready(&self, hosts: &[usize]) -> Result<()> {
        for host in hosts {
            let ended = until("the replica is ready", || async {
                if let Some(ended) = self.hosts.iter().find(|host| host.is_running() && !host.process.is_alive()) {
                    return Ok(Some(ended));
                }
                self.client(*host)?.get("/readyz").await?.expect(200).map(|_| None)
            });
            if let Some(ended) = ended.await? {
                bail!("a replica has ended: {}", ended.process.last_words());
            }
        }
        Ok(())
    }

    /// Stops replicas gracefully.
    pub(super) async fn stop(&mut self, hosts: &[usize]) -> Result<()> {
        for host in hosts {
            self.hosts[*host].process.signal(Signal::TERM)?;
        }
        for host in hosts {
            self.hosts[*host].process.wait_for_exit(LIMIT).await?;
        }
        Ok(())
    }

    /// Kills what runs on these hosts at the same moment.
    async fn kill(&mut self, hosts: &[usize]) -> Result<()> {
        let running: Vec<usize> = hosts.iter().copied().filter(|host| self.hosts[*host].is_running()).collect();
        for host in &running {
            self.hosts[*host].process.signal(Signal::KILL)?;
        }
        for host in running {
            self.hosts[host].process.wait_for_exit(LIMIT).await?;
        }
        Ok(())
    }

    pub(super) async fn kill_all(&mut self) -> Result<()> {
        self.kill(&self.all()).await
    }

    /// Takes the power from these hosts, and gives it back. A kill writes nothing to the disk, and comes first so that
    /// no replica sees its disk fail.
    pub(super) async fn cut_power(&mut self, hosts: &[usize], journal: Journal) -> Result<()> {
        self.kill(hosts).await?;
        for host in hosts {
            let journal = if *host == self.traced { journal } else { Journal::Dropped };
            self.hosts[*host].disk.cut_power(journal)?;
            self.hosts[*host].disk.power_on().await?;
        }
        Ok(())
    }

    pub(super) fn client(&self, host: usize) -> Result<Client> {
        let host = &self.hosts[host];
        let ca = fs::read_to_string(host.data().join("tls/ca.crt"))?;
        let key = fs::read_to_string(&self.admin_key)?.trim().to_owned();
        Client::new(&format!("https://{}", host.listen), &ca, Credential::Bearer(key))
    }

    pub(super) fn cli(&self, host: usize) -> Cli {
        Cli::at(&format!("https://{}", self.hosts[host].listen), &self.admin_key.with_file_name("ca.crt"))
    }

    pub(super) async fn status(&self, host: usize) -> Result<Value> {
        self.client(host)?.get("/api/admin/status").await?.expect(200)
    }

    pub(super) async fn wait_for_status(&self, host: usize, is_wanted: impl Fn(&Value) -> bool) -> Result<()> {
        self.client(host)?.wait_until("a status", "/api/admin/status", is_wanted).await.map(drop)
    }

    /// Writes through a replica until that is acknowledged. The write has `bytes` of random padding.
    pub(super) async fn write(&mut self, host: usize, bytes: usize) -> Result<()> {
        self.promises.sent += 1;
        let number = self.promises.sent;
        let padding = BASE64_STANDARD.encode(Rng::new(number).bytes(bytes));
        let ledger = json!({"metadata": {"name": LEDGER}, "data": {format!("write-{number}"): "", "padding": padding}});

        let client = self.client(host)?;
        until("a write", || async {
            let patched = client.patch(&format!("{CONFIG_MAPS}/{LEDGER}"), &ledger).await?;
            if patched.status == 404 {
                client.post(CONFIG_MAPS, &ledger).await?.expect(201)
            } else {
                patched.expect(200)
            }
        })
        .await?;

        self.promises.acknowledged.push(number);
        Ok(())
    }

    /// Checks that a replica has every acknowledged write, and returns the keys of all its writes.
    pub(super) async fn check_writes(&self, host: usize) -> Result<Vec<String>> {
        let ledger = self.client(host)?.wait_for(&format!("{CONFIG_MAPS}/{LEDGER}"), 200).await?;
        let keys: Vec<String> = ledger["data"].as_object().context("the ledger has data")?.keys().cloned().collect();

        for number in &self.promises.acknowledged {
            ensure!(keys.contains(&format!("write-{number}")), "host {} has lost the write {number}", host + 1);
        }
        Ok(keys)
    }
}

/// Copies a directory with its modes and hard links.
fn copy(from: &Path, to: &Path) -> Result<()> {
    run(Command::new("cp").arg("-aT").args([from, to]))
}
