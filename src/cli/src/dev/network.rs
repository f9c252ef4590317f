//! [`Network`]: a network namespace for each agent with containers, and a bridge that joins them to this machine.
//!
//! ```text
//! this machine   quiltdev0  10.241.0.254/24      masquerades what leaves the bridge, in the table `ip quiltdev0`
//!                  ├─ quiltdev0-1 ── eth0 10.241.0.1   node-1, in /run/quiltd-dev/0/node-1
//!                  └─ quiltdev0-2 ── eth0 10.241.0.2   node-2
//! ```
//!
//! Each `quiltd dev` on this machine has its own network, with a number (0 in the diagram) that decides the subnet and
//! all names. The network's directory in `/run/quiltd-dev` is locked while that `quiltd dev` runs. Agents share the
//! machine's mount namespace, so that a restarted agent sees the mounts that its containerd has made.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use ipnet::Ipv4Net;
use quilt_host::exit::Hinted;
use quilt_host::output;
use quilt_host::tls::files;
use rustix::mount::{UnmountFlags, unmount};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::dev::layout::{Directory, agent_name};

/// The directory with a subdirectory for each network. It is locked while the number for a new network is chosen, and
/// while the networks of a killed `quiltd dev` are removed.
const NETWORKS: &str = "/run/quiltd-dev";
const OWNER_FILE: &str = "owner.json";
const IP_FORWARD: &str = "/proc/sys/net/ipv4/ip_forward";

/// The first three bytes of each range from which /24 subnets are taken. There are several, since a VPN may have a
/// route to a whole private range.
const RANGES: [[u8; 3]; 3] = [[10, 241, 0], [172, 30, 0], [192, 168, 192]];
const SUBNETS_PER_RANGE: u8 = 64;

/// The `quiltd dev` that has made a network.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct NetworkOwner {
    pub(crate) dir: PathBuf,
    pub(crate) is_temporary: bool,
    pub(crate) agents: u16,
}

pub(crate) struct Network {
    number: usize,
    subnet: Ipv4Net,
    pub(crate) owner: NetworkOwner,
    _lock: File,
}

impl Network {
    pub(crate) fn create(dir: &Directory, agents: u16) -> anyhow::Result<Self> {
        let hint = "run it as root on a host that allows network namespaces; in a container, with --privileged";
        let owner = NetworkOwner { dir: dir.path.clone(), is_temporary: dir.is_temporary, agents };
        let network = Self::reserve(owner)?;
        if let Err(error) = network.connect() {
            let _reported_at_the_next_start = network.remove();
            return Err(error.context("cannot create the network of the agents")).hint(hint);
        }
        Ok(network)
    }

    fn reserve(owner: NetworkOwner) -> anyhow::Result<Self> {
        files::private_dir(Path::new(NETWORKS))?;
        let all = File::open(NETWORKS)?;
        all.lock()?;

        let routes = run("ip -4 route show table all", "")?;
        let free =
            subnets().enumerate().find(|(number, subnet)| !directory(*number).exists() && is_free(*subnet, &routes));
        let (number, subnet) = free
            .context("this host has routes to all subnets that the agents can have")
            .hint("free a subnet of 256 addresses in 10.241.0.0/18, 172.30.0.0/18 or 192.168.192.0/18")?;

        files::private_dir(&directory(number))?;
        let lock = File::open(directory(number))?;
        lock.lock()?;
        files::write_private(&directory(number).join(OWNER_FILE), &serde_json::to_vec(&owner)?)?;
        Ok(Self { number, subnet, owner, _lock: lock })
    }

    /// Returns the networks whose `quiltd dev` was killed, and a lock that keeps any other `quiltd dev` from creating
    /// or removing networks meanwhile.
    pub(crate) fn abandoned() -> anyhow::Result<Option<(Vec<Self>, File)>> {
        let all = match File::open(NETWORKS) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            all => all.with_context(|| format!("cannot read '{NETWORKS}'")).hint("run it as root")?,
        };
        all.lock()?;

        let networks = subnets().enumerate().filter_map(|(number, subnet)| {
            let lock = File::open(directory(number)).ok().filter(|lock| lock.try_lock().is_ok())?;
            let owner = fs::read(directory(number).join(OWNER_FILE)).unwrap_or_default();
            Some(Self { number, subnet, owner: serde_json::from_slice(&owner).unwrap_or_default(), _lock: lock })
        });
        Ok(Some((networks.collect(), all)))
    }

    /// Returns the address of an agent. Agents are numbered from 1.
    pub(crate) fn address(&self, agent: u16) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.subnet.network().to_bits() + u32::from(agent))
    }

    /// The file of an agent's network namespace.
    pub(crate) fn namespace(&self, agent: u16) -> PathBuf {
        directory(self.number).join(agent_name(agent))
    }

    /// Returns the name of the bridge, which is also the name of the nftables table.
    fn bridge(&self) -> String {
        format!("quiltdev{}", self.number)
    }

    fn connect(&self) -> anyhow::Result<()> {
        let bridge = self.bridge();
        let subnet = self.subnet;
        let gateway = self.address(254);

        // The bridge gets a fixed MAC address, since it would otherwise change its address as ports are added.
        let mut links = format!(
            "link add {bridge} address 02:71:64:00:00:{:02x} up type bridge\naddress add {gateway}/24 dev {bridge}\n",
            self.number
        );
        for agent in 1..=self.owner.agents {
            let namespace = self.namespace(agent);
            File::create(&namespace)?;
            let namespace = namespace.display();
            run(&format!("unshare --net={namespace} true"), "")?;
            writeln!(links, "link add {bridge}-{agent} master {bridge} up type veth peer name eth0 netns {namespace}")?;
        }
        run("ip -batch -", &links)?;

        for agent in 1..=self.owner.agents {
            let links = format!(
                "link set lo up\naddress add {}/24 dev eth0\nlink set eth0 up\nroute add default via {gateway}\n",
                self.address(agent)
            );
            run(&format!("nsenter --net={} ip -batch -", self.namespace(agent).display()), &links)?;
        }

        let table = format!(
            "table ip {bridge} {{\n chain postrouting {{\n type nat hook postrouting priority 100\n \
             ip saddr {subnet} oifname != \"{bridge}\" masquerade\n }}\n}}\n"
        );
        run("nft -f -", &table)?;

        // Forwarding is never turned off again, since other programs may have come to rely on it.
        if fs::read_to_string(IP_FORWARD)?.trim() != "1" {
            fs::write(IP_FORWARD, "1").with_context(|| format!("cannot write '{IP_FORWARD}'"))?;
        }
        self.pass_firewall()
    }

    /// Lets the bridge's traffic pass the host's firewall, or warns. Docker and ufw drop forwarded packets. A rule in
    /// this network's own nftables table would not help, because a drop in one table overrules an accept in another.
    fn pass_firewall(&self) -> anyhow::Result<()> {
        if let Some((iptables, _)) = forward_rules().filter(|(_, rules)| rules.trim() != "-P FORWARD ACCEPT") {
            for rule in self.accept_rules() {
                run(&format!("{iptables} -w -I FORWARD {rule}"), "")?;
            }
        }

        let listing: Value = serde_json::from_str(&run("nft --json list chains", "")?).unwrap_or_default();
        for chain in listing["nftables"].as_array().into_iter().flatten().map(|item| &item["chain"]) {
            if chain["hook"] == "forward" && chain["policy"] == "drop" && chain["name"] != "FORWARD" {
                let [family, table, name] =
                    ["family", "table", "name"].map(|key| chain[key].as_str().unwrap_or_default());
                output::note(&format!(
                    "warning: a firewall drops what this host forwards, so pulls and Pods may not reach the outside. To \
                     allow it, run: nft insert rule {family} {table} {name} 'iifname \"quiltdev*\" accept'; nft insert \
                     rule {family} {table} {name} ct state established,related accept"
                ));
            }
        }
        Ok(())
    }

    fn accept_rules(&self) -> [String; 2] {
        let bridge = self.bridge();
        [format!("-i {bridge} -j ACCEPT"), format!("-o {bridge} -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT")]
    }

    /// Removes the network, even if it was only partly created. The links, routes and rules of the agents are deleted
    /// together with their namespaces.
    pub(crate) fn remove(&self) -> anyhow::Result<()> {
        let bridge = self.bridge();
        if let Some((iptables, rules)) = forward_rules() {
            for rule in self.accept_rules().iter().filter(|rule| rules.contains(*rule)) {
                run(&format!("{iptables} -w -D FORWARD {rule}"), "")?;
            }
        }

        let _never_made = run(&format!("nft delete table ip {bridge}"), "");
        let mut links = format!("link delete {bridge}\n");
        for agent in 1..=self.owner.agents {
            writeln!(links, "link delete {bridge}-{agent}")?;
        }
        let _never_made = run("ip -force -batch -", &links);
        for agent in 1..=self.owner.agents {
            let _never_made = unmount(self.namespace(agent), UnmountFlags::DETACH);
        }

        let directory = directory(self.number);
        match fs::remove_dir_all(&directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| format!("cannot remove '{}'", directory.display())),
        }
    }
}

fn directory(number: usize) -> PathBuf {
    Path::new(NETWORKS).join(number.to_string())
}

/// Returns all subnets that a network can have, in the order of the networks' numbers.
fn subnets() -> impl Iterator<Item = Ipv4Net> {
    let range = |[a, b, c]: [u8; 3]| (0..SUBNETS_PER_RANGE).map(move |n| Ipv4Addr::new(a, b, c + n, 0));
    RANGES.into_iter().flat_map(range).map(|address| Ipv4Net::new_assert(address, 24))
}

/// Whether `subnet` overlaps nothing in `routes`, the output of `ip route`. Prefixes shorter than /8 stand for the
/// default route, and do not count.
fn is_free(subnet: Ipv4Net, routes: &str) -> bool {
    let parse = |word: &str| word.parse::<Ipv4Net>().ok().or_else(|| Some(word.parse::<Ipv4Addr>().ok()?.into()));
    let mut used = routes.split_whitespace().filter_map(parse).filter(|used| used.prefix_len() >= 8);
    !used.any(|used| used.contains(&subnet) || subnet.contains(&used))
}

/// Returns the name of this host's iptables program, if it has one, and the rules of its chain `FORWARD`.
fn forward_rules() -> Option<(&'static str, String)> {
    let list = |iptables| Some((iptables, run(&format!("{iptables} -w -S FORWARD"), "").ok()?));
    ["iptables", "iptables-nft"].into_iter().find_map(list)
}

/// Runs a command whose arguments have no spaces, and returns its output.
fn run(command: &str, input: &str) -> anyhow::Result<String> {
    let mut words = command.split(' ');
    let program = words.next().unwrap_or_default();
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    // Add the directories of system programs, which the PATH lacks after `su`.
    path.push(":/usr/sbin:/sbin");

    let mut child = Command::new(program)
        .args(words)
        .env("PATH", path)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        // Use a separate process group, so that a second Ctrl-C does not interrupt the clean-up.
        .process_group(0)
        .spawn()
        .with_context(|| format!("cannot run {program}"))?;

    let _shown_by_the_exit_status = child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes()));
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "`{command}` failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_subnet_is_the_first_without_a_route() {
        for (routes, expected) in [
            ("default via 10.0.0.254 dev eth0\n0.0.0.0/1 dev tun0\n10.0.0.0/24 dev eth0", "10.241.0.0/24"),
            ("10.241.0.0/24 dev quiltdev0\nlocal 10.241.1.7 dev eth1 table local", "10.241.2.0/24"),
            ("10.0.0.0/8 dev tun0\ndefault via 172.30.0.1 dev eth0 onlink", "172.30.1.0/24"),
            ("10.0.0.0/8 dev tun0\nunreachable 172.16.0.0/12", "192.168.192.0/24"),
        ] {
            let free = subnets().find(|subnet| is_free(*subnet, routes));
            assert_eq!(free.expect(routes).to_string(), expected);
        }
    }
}
