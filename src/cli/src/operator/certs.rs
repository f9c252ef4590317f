//! `quiltd operator certs`: lists and renews the certificates of the replicas, replaces and retires their CAs, and
//! revokes client certificates.

use std::time::{Duration, Instant};

use clap::Subcommand;
use quilt_api_types::operators::Revoked;
use quilt_api_types::status::{Certificate, Status};
use quilt_host::exit::{Failure, hinted};
use quilt_host::output;
use quilt_host::tls::reported;
use quilt_host::tls::validity::{self, Validity};
use quilt_kube_api::control_plane::AgentsWithout;
use reqwest::Method;
use serde_json::json;

use crate::client::Connection;
use crate::confirm::Confirm;
use crate::format::Output;
use crate::listing::{cell, timestamp};

/// The time until a new CA shows in the status: replicas look for new CAs every 10 s, and report their certificates
/// every 10 s.
const FIRST_CHANGE: Duration = Duration::from_secs(21);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(90);

/// List the certificates of all replicas, or renew them now.
///
/// Replicas renew their certificates by themselves after a third of their validity, without a restart.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd operator certs list --ca ca.crt --token-file admin.key\n  quiltd operator certs rotate --ca ca.crt --token-file admin.key"
)]
pub(crate) struct Certs {
    #[command(subcommand)]
    verb: CertsVerb,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Subcommand)]
enum CertsVerb {
    /// List the certificates, with the dates on which they expire and are renewed.
    #[command(after_help = "Examples:\n  quiltd operator certs list --ca ca.crt --token-file admin.key")]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Make all replicas renew their certificates within seconds. Open connections continue.
    ///
    /// With --replace-cas the CAs are replaced too, which also happens by itself, years before they expire. Clients
    /// that only trust the earlier CA are served until that CA expires. Give them the new ca.crt before then.
    #[command(
        after_help = "Examples:\n  quiltd operator certs rotate --ca ca.crt --token-file admin.key\n  quiltd operator certs rotate --replace-cas --ca ca.crt --token-file admin.key"
    )]
    Rotate {
        /// Also replace the CAs.
        #[arg(long, alias = "authorities")]
        replace_cas: bool,
    },
    /// Revoke all client certificates of a cluster, on every replica. Kubelets and people then need new ones.
    #[command(
        after_help = "Examples:\n  quiltd operator certs revoke-clients default --yes --ca ca.crt --token-file admin.key"
    )]
    RevokeClients {
        /// ID of the cluster.
        #[arg(value_name = "CLUSTER")]
        cluster: String,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Stop trusting the CAs that were replaced. Clients that only know a replaced CA are refused from then on.
    #[command(after_help = "Examples:\n  quiltd operator certs retire --yes --ca ca.crt --token-file admin.key")]
    Retire {
        #[command(flatten)]
        confirm: Confirm,
    },
}

impl Certs {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self.verb {
            CertsVerb::List { output } => {
                let status = self.connection.status()?;
                let agents = self.connection.agents()?;
                let mut shown = status.json().clone();
                shown["agents"] = json!(agents);
                output.show(&shown, |_| table(&status, &agents))
            }
            CertsVerb::Rotate { replace_cas: true } => self.connection.replace_cas(),
            CertsVerb::RevokeClients { cluster, confirm } => {
                confirm.ask(&format!("Revoke all client certificates of cluster {cluster}?"))?;
                let path = format!("/api/admin/certificates/clients/{cluster}");
                let Revoked { revoked } = self.connection.request(&Method::DELETE, &path, &())?;
                output::note(if revoked { "all its client certificates are revoked" } else { "it has issued none" });
                Ok(())
            }
            CertsVerb::Retire { confirm } => {
                let agents = without_ca(&self.connection.agents()?);
                let agents = agents.map(|agents| format!("{agents}, and would stop. ")).unwrap_or_default();
                confirm.ask(&format!("{agents}Refuse clients that only trust an earlier CA?"))?;
                self.connection.execute(&Method::POST, "/api/admin/certificates/retire-ca", &())?;
                output::note("only the current CAs are trusted");
                Ok(())
            }
            CertsVerb::Rotate { replace_cas: false } => {
                self.connection.execute(&Method::POST, "/api/admin/certificates/renew", &())?;
                output::line("all replicas renew their certificates within 10 s; see quiltd operator certs list");
                Ok(())
            }
        }
    }
}

impl Connection {
    /// Returns the agents that do not have the current CA.
    fn agents(&self) -> anyhow::Result<AgentsWithout> {
        self.get("/api/admin/certificates/agents")
    }

    /// Replaces the CAs, and waits until all replicas use the new ones.
    fn replace_cas(&self) -> anyhow::Result<()> {
        self.execute(&Method::POST, "/api/admin/certificates/replace-ca", &())?;

        let started = Instant::now();
        let mut shown = None;
        loop {
            let status = self.status()?;
            let (outdated, total) = reported::outdated(&status);
            let done = total - outdated.len();

            // Report success only after `FIRST_CHANGE`. Before that, `outdated` can be empty merely because the status
            // does not show the new CAs yet.
            if started.elapsed() > FIRST_CHANGE && outdated.is_empty() {
                output::line(
                    "all replicas use the new CAs; agents take them by themselves; give other clients the new ca.crt \
                     from GET /api/admin/ca",
                );
                return Ok(());
            }

            if !outdated.is_empty() && shown != Some(done) {
                shown = Some(done);
                output::note(&format!("{done} of {total} certificates are of the current CAs"));
            }

            if started.elapsed() > CHANGE_TIMEOUT {
                let names: Vec<String> =
                    outdated.iter().map(|(id, one)| format!("{} of replica {id}", one.name)).collect();
                let error = format!("still of an earlier CA: the certificates {}", names.join(", "));
                return Err(hinted(
                    Failure::TimedOut(error),
                    "they follow as soon as their replicas run; see quiltd status",
                ));
            }
            std::thread::sleep(Duration::from_secs(1));
        }
    }
}

fn table(status: &Status, agents: &AgentsWithout) {
    let now = validity::now();
    let rows = reported::reported(status).into_iter().map(|(id, certificate)| row(id, certificate, now));
    output::table(&["REPLICA", "CERTIFICATE", "CA", "EXPIRES", "DAYS LEFT", "RENEWED FROM"], &rows.collect::<Vec<_>>());
    if let Some(agents) = without_ca(agents) {
        output::note(&agents);
    }
}

/// A sentence about the agents that do not have the current CA, if there are any.
fn without_ca(AgentsWithout { agents, without, named }: &AgentsWithout) -> Option<String> {
    const SHOWN: usize = 5;

    if *without == 0 {
        return None;
    }
    let names = named.iter().take(SHOWN).map(String::as_str).collect::<Vec<_>>().join(", ");
    let more = if *without > SHOWN { ", …" } else { "" };
    Some(format!("{without} of {agents} agents do not have the current CA: {names}{more}"))
}

fn row(id: u64, Certificate { name, expires_at, renewed_from, authority }: Certificate, now: u64) -> Vec<String> {
    let days_left = Validity { expires_at }.days_left(now);
    let renewed_from = cell(renewed_from.map(date));
    vec![id.to_string(), name, authority, date(expires_at), days_left.to_string(), renewed_from]
}

fn date(seconds: u64) -> String {
    cell(timestamp(seconds).map(|time| time.strftime("%Y-%m-%d")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_without_the_ca_are_named() {
        let named = (1..=9).map(|number| format!("default/node-{number}")).collect();
        let text = without_ca(&AgentsWithout { agents: 20, without: 9, named }).expect("there are some");
        assert!(text.starts_with("9 of 20 agents do not have the current CA: default/node-1, "), "{text}");
        assert!(text.ends_with("default/node-5, …"), "{text}");
        assert_eq!(without_ca(&AgentsWithout { agents: 20, ..AgentsWithout::default() }), None);
    }

    #[test]
    fn certificates_are_shown_with_dates() {
        let certificate = Certificate {
            name: "peer".into(),
            expires_at: 1_831_536_000,
            renewed_from: Some(1_810_512_000),
            authority: "CA 2".into(),
        };
        assert_eq!(row(2, certificate, 1_800_000_000), ["2", "peer", "CA 2", "2028-01-15", "365", "2027-05-17"]);

        let authority =
            Certificate { name: "peer CA".into(), expires_at: 0, renewed_from: None, authority: "CA".into() };
        assert_eq!(row(1, authority, 5), ["1", "peer CA", "CA", "1970-01-01", "0", "-"]);
    }
}
