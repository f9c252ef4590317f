//! Detects two hosts that act as one node, such as a virtual machine and its copy.
//!
//! A host chooses a new ID when it boots, and sends it with its heartbeats. A copy also has a new ID, and so cannot be
//! told from a reboot at first. So a new ID is always accepted, and its host is refused as a copy later, if a host with
//! an earlier ID turns out to be still alive.
//!
//! A plain heartbeat with an earlier ID does not prove that its host is alive: it may have been sent before a reboot,
//! and have waited in a replica that hung. So that heartbeat is refused, and the host proves that it is alive by
//! repeating the heartbeat with `is_alive`.
//!
//! Two annotations of the Node list the accepted IDs, the current one last, and the refused IDs.

use quilt_api_types::agents::HostClaim;
use quilt_kube_api::http::problem::{Code, Problem};
use quilt_values::field;
use quilt_values::well_known::{HOSTS, REFUSED_HOSTS};
use serde_json::Value;

use crate::response::refuse::{self, clip};

/// The maximum number of IDs in each of the two lists. It is therefore also the most copies that can be detected if
/// they start at once.
const HOSTS_MAX: usize = 32;
const ID_BYTES_MAX: usize = 32;

fn read_ids<'a>(node: &'a Value, annotation: &str) -> Vec<&'a str> {
    field::text_or_empty(node, &["metadata", "annotations", annotation]).split_whitespace().collect()
}

/// Makes the host the current one of the Node.
///
/// # Errors
/// 409 if a later host has replaced this one or if this one is refused as a copy, and 400 for an invalid ID.
pub(crate) fn claim_node(node: &mut Value, host: &HostClaim) -> Result<(), Problem> {
    let id = host.id.as_str();
    if !(1..=ID_BYTES_MAX).contains(&id.len()) || !id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        let expected = format!("1 to {ID_BYTES_MAX} letters and digits");
        return Err(refuse::invalid("host.id", format!("host.id must have {expected}"), &[&expected], clip(id)));
    }

    let mut hosts = read_ids(node, HOSTS);
    let mut refused = read_ids(node, REFUSED_HOSTS);
    match hosts.iter().position(|known| *known == id) {
        // The current host.
        Some(at) if at + 1 == hosts.len() => return Ok(()),
        // A replaced host has proved that it is alive, so the hosts that were accepted after it are copies.
        Some(at) if host.is_alive == Some(true) => refused.extend(hosts.drain(at + 1..)),
        Some(_) => {
            let problem = refuse::with(Code::Conflict, "another host has sent a heartbeat for this node");
            return Err(problem.hint("repeat the heartbeat with host.is_alive to keep the node"));
        }
        None if refused.contains(&id) => {
            let problem = refuse::with(Code::NameTaken, "another host runs this node, and did so first");
            return Err(problem.hint("if this host is the copy, run quiltd agent reset, and join it as a new node"));
        }
        None => hosts.push(id),
    }

    let [hosts, refused] = [hosts, refused].map(|ids| ids[ids.len().saturating_sub(HOSTS_MAX)..].join(" "));
    for (annotation, ids) in [(HOSTS, hosts), (REFUSED_HOSTS, refused)] {
        field::set_or_remove(node, &["metadata", "annotations", annotation], (!ids.is_empty()).then(|| ids.into()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In `heartbeats`, each word is a heartbeat of that host, with `!` if it sets `is_alive`. The answers are `ok`,
    /// `?` for a host that was replaced, and `no` for a host that is refused.
    #[test]
    fn a_newcomer_is_refused_only_while_an_earlier_host_is_alive() {
        for (case, heartbeats, answers) in [
            ("reboots", "a a b b c", "ok ok ok ok ok"),
            ("a late heartbeat from before a reboot", "a b a b b", "ok ok ? ok ok"),
            ("a copy", "a b a a! b b! a", "ok ok ? ok no no ok"),
            ("two copies", "a b c b b! c a a! b c", "ok ok ok ? ok no ? ok no no"),
            ("a reboot after a copy", "a b a! d b d", "ok ok ok ok no ok"),
        ] {
            let mut node = serde_json::json!({});
            let answer = |word: &str| {
                let id = word.trim_end_matches('!').to_owned();
                let is_alive = Some(word.ends_with('!'));
                match claim_node(&mut node, &HostClaim { id, is_alive, is_waiting: None }) {
                    Ok(()) => "ok",
                    Err(problem) if problem.to_string().contains("did so first") => "no",
                    Err(_) => "?",
                }
            };

            assert_eq!(heartbeats.split(' ').map(answer).collect::<Vec<_>>().join(" "), answers, "{case}");
        }
    }
}
