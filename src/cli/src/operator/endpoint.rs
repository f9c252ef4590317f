//! `quiltd operator endpoint`: manages the *shared names*, which are in the certificates of all replicas, and the
//! *floating address* (VIP), an IP address that one ready replica at a time holds.

use std::net::Ipv4Addr;
use std::num::NonZeroU16;
use std::time::{Duration, Instant};

use clap::Subcommand;
use quilt_api_types::Verbatim;
use quilt_api_types::operators::{self, NewName, NewVip, Vip};
use quilt_host::exit::{Failure, Hinted};
use quilt_host::identity::names;
use quilt_host::output;
use quilt_host::tls::reported;
use reqwest::Method;
use serde::Serialize;

use crate::client::Connection;
use crate::confirm::Confirm;
use crate::format::Output;
use crate::listing::cell;

const PATH: &str = "/api/admin/endpoint";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const HOLDER_TIMEOUT: Duration = Duration::from_secs(30);

/// Give all replicas a shared name: a load balancer's name, a DNS name with a record for each replica, or a floating IP
/// address that one replica at a time holds.
///
/// The names are in the replicated state. Every replica puts them into its certificate within seconds and without a
/// restart. So does a replica that joins or is restored later.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd operator endpoint set api.example.org\n  quiltd operator endpoint list")]
pub(crate) struct Endpoint {
    #[command(subcommand)]
    verb: EndpointVerb,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Subcommand)]
enum EndpointVerb {
    /// Put a name into the certificates of all replicas, and into new kubeconfigs. Earlier names stay valid.
    #[command(
        after_help = "Examples:\n  quiltd operator endpoint set api.example.org\n  quiltd operator endpoint set 10.0.0.100:443\n  quiltd operator endpoint set --vip 10.0.0.100"
    )]
    Set {
        /// DNS name or IP address, with :PORT if clients use another port than the replicas' API port.
        #[arg(value_parser = endpoint, required_unless_present = "vip")]
        name: Option<(String, Option<NonZeroU16>)>,
        /// Let one ready replica at a time hold this unused IPv4 address of the replicas' network. New kubeconfigs use
        /// the address, unless a name is given too.
        #[arg(long, value_parser = quilt_host::machine::parse_floating_address, value_name = "IP")]
        vip: Option<Ipv4Addr>,
        #[command(flatten)]
        output: Output,
    },
    /// Put a name into the certificates of all replicas, but not into kubeconfigs.
    #[command(after_help = "Examples:\n  quiltd operator endpoint add api.internal")]
    Add {
        /// DNS name or IP address.
        #[arg(value_parser = names::parse)]
        name: String,
        #[command(flatten)]
        output: Output,
    },
    /// List the shared names, and which replica holds the floating address (set --vip).
    #[command(
        visible_alias = "show",
        after_help = "Examples:\n  quiltd operator endpoint list\n  quiltd operator endpoint list -o jsonpath={.url}"
    )]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Take a name out of the certificates, or give up the floating address. Clients that use the name or address can
    /// no longer connect. Asks for confirmation.
    #[command(after_help = "Examples:\n  quiltd operator endpoint remove api.example.org --yes")]
    Remove {
        /// DNS name or IP address, as listed.
        #[arg(value_parser = endpoint)]
        name: (String, Option<NonZeroU16>),
        /// Print what would change, and change nothing.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        confirm: Confirm,
    },
}

/// Parses `NAME[:PORT]`, also as the URL that `list` shows.
fn endpoint(text: &str) -> Result<(String, Option<NonZeroU16>), String> {
    let text = text.strip_prefix("https://").map_or(text, |rest| rest.trim_end_matches('/'));
    let with_port = || {
        let (name, port) = text.rsplit_once(':')?;
        Some((names::parse(name).ok()?, Some(port.parse().ok()?)))
    };
    let parsed = names::parse(text).ok().map(|name| (name, None)).or_else(with_port);
    parsed.ok_or_else(|| "expected NAME or NAME:PORT, such as api.example.org or 10.0.0.100:443".into())
}

impl Endpoint {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match &self.verb {
            EndpointVerb::Set { name, vip, output } => {
                let vip = vip.map(|ip| self.set_vip(ip)).transpose()?;
                let (name, port) = name.clone().or_else(|| Some((vip?.ip, None))).unwrap_or_default();
                self.add(&NewName { name, is_endpoint: true, port }, output)
            }
            EndpointVerb::Add { name, output } => {
                self.add(&NewName { name: name.clone(), ..NewName::default() }, output)
            }
            EndpointVerb::List { output } => {
                output.show(&self.request(&Method::GET, PATH, &())?, |shared| table(shared))
            }
            EndpointVerb::Remove { name: (name, _), dry_run, confirm } => {
                let shared = self.request(&Method::GET, PATH, &())?;
                if !shared.names.contains(name) {
                    return Err(Failure::NotFound(format!("{name} is not a shared name")))
                        .hint("quiltd operator endpoint list shows them");
                }

                let is_floating = shared.vip.as_ref().is_some_and(|vip| vip.ip == *name);
                let place =
                    if is_floating { "out of the certificates and off the network" } else { "out of the certificates" };
                if *dry_run {
                    output::line(&format!("would take {name} {place}"));
                    return Ok(());
                }

                confirm.ask(&format!("take {name} {place}, so that clients can no longer use it?"))?;
                self.request(&Method::DELETE, &format!("{PATH}/names/{name}"), &())?;
                output::line(&format!("{name} is taken {place} within seconds"));
                Ok(())
            }
        }
    }

    /// Stores the floating address, and waits until a replica holds it.
    fn set_vip(&self, ip: Ipv4Addr) -> anyhow::Result<Vip> {
        self.request(&Method::PUT, &format!("{PATH}/vip"), &NewVip { ip: ip.to_string() })?;
        output::note(&format!("waiting for a replica to take {ip}"));

        let started = Instant::now();
        let replicas = self.connection.status()?.members.len();
        let vip = loop {
            let vip = self.request(&Method::GET, PATH, &())?.vip.clone().unwrap_or_default();
            if vip.holder.is_some() || vip.problems.len() >= replicas || started.elapsed() > HOLDER_TIMEOUT {
                break vip;
            }
            std::thread::sleep(POLL_INTERVAL);
        };

        warn_of_problems(&vip);
        let error = match vip.holder {
            Some(holder) => {
                output::note(&format!("replica {holder} holds {ip}"));
                return Ok(vip);
            }
            None if vip.problems.len() >= replicas => anyhow::anyhow!("no replica can hold {ip}"),
            None => Failure::TimedOut(format!("no replica has taken {ip} within {HOLDER_TIMEOUT:?}")).into(),
        };
        Err(error).hint(format!("fix the cause and repeat this, or undo it: quiltd operator endpoint remove {ip}"))
    }

    fn add(&self, body: &NewName, output: &Output) -> anyhow::Result<()> {
        let name = &body.name;
        let shared = self.request(&Method::POST, &format!("{PATH}/names"), body)?;

        // Warn of serving certificates that the operator has installed, because replicas cannot add the name to those.
        // If the status cannot be read, skip the warning rather than fail, because the name is already stored.
        for (id, certificate) in self.connection.status().iter().flat_map(|status| reported::reported(status)) {
            if certificate.name == "serving" && certificate.renewed_from.is_none() {
                output::note(&format!("warning: you installed the certificate of replica {id}: add {name} yourself"));
            }
        }

        output.show(&shared, |shared| {
            let url = kubeconfig_url(shared, name);
            let kubeconfigs = url.map(|url| format!("; new kubeconfigs use {url}")).unwrap_or_default();
            let public =
                if url.is_some() && shared.public_certificate.is_some() { ", and its public certificate" } else { "" };
            output::line(&format!("{name} is in the certificates of all replicas within seconds{kubeconfigs}{public}"));
        })
    }

    fn request(
        &self,
        method: &Method,
        path: &str,
        body: &impl Serialize,
    ) -> anyhow::Result<Verbatim<operators::Endpoint>> {
        self.connection.request(method, path, body)
    }
}

/// Returns the server URL of new kubeconfigs, if `name` is the shared name that they use.
fn kubeconfig_url<'a>(shared: &'a operators::Endpoint, name: &str) -> Option<&'a str> {
    if shared.endpoint.as_deref() == Some(name) { shared.url.as_deref() } else { None }
}

fn table(shared: &operators::Endpoint) {
    let columns = if shared.vip.is_some() { 3 } else { 2 };
    let row = |name: &String| {
        let vip = shared.vip.as_ref().filter(|vip| vip.ip == *name);
        let holder = vip.map(|vip| vip.holder.map_or_else(|| "none known".to_owned(), |id| format!("replica {id}")));
        [name.clone(), cell(kubeconfig_url(shared, name)), cell(holder)][..columns].to_vec()
    };

    output::table(&["NAME", "IN KUBECONFIGS", "HOLDER"][..columns], &shared.names.iter().map(row).collect::<Vec<_>>());
    shared.vip.iter().for_each(warn_of_problems);
}

fn warn_of_problems(Vip { ip, problems, .. }: &Vip) {
    for (id, problem) in problems {
        output::note(&format!("warning: replica {id} cannot hold {ip}: {problem}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_parsed() {
        for (text, name, port) in
            [("Api", "api", 0), ("https://api:443/", "api", 443), ("fd00::1", "fd00::1", 0), ("[::2]:1", "::2", 1)]
        {
            assert_eq!(endpoint(text), Ok((name.to_owned(), NonZeroU16::new(port))));
        }

        for wrong in ["", "api:", "api:0", "api:65536", "http://api", "https://api/path"] {
            assert!(endpoint(wrong).is_err(), "{wrong}");
        }
    }
}
