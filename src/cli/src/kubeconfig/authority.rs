//! Chooses the CAs of a kubeconfig. `trusted` is the [CA file](roots) by which the command itself verifies the control
//! plane, and `public` says who serves a public certificate for the shared name.

use quilt_agent::roots;
use quilt_api_types::operators::PublicCertificate;
use quilt_host::http;

use super::DISCOVERY_TIMEOUT;
use crate::client::{Connection, block_on};

/// Returns the CAs for clients that connect to `server`. They are empty if clients must use those of their system,
/// because kubectl cannot use both.
pub(super) fn choose_for_server(
    connection: &Connection,
    trusted: String,
    public: Option<PublicCertificate>,
    server: &str,
) -> anyhow::Result<String> {
    if public.is_some() {
        let has_issuer = roots::has_other(&trusted) && !roots::includes_system(&trusted);
        return Ok(if has_issuer { trusted } else { String::new() });
    }

    // The name may have a public certificate of which the replicas know nothing.
    let file = add_own_ca(connection, trusted)?;
    Ok(if needs_system_cas(&file, server)? { String::new() } else { file })
}

/// Returns the CAs for clients of a local proxy. They verify the replicas themselves, while the proxy also probes the
/// public name.
pub(super) fn choose_for_failover(
    connection: &Connection,
    trusted: String,
    public: Option<PublicCertificate>,
) -> anyhow::Result<String> {
    let file = add_own_ca(connection, trusted)?;
    let lacks_issuer = public.is_some() && !roots::includes_system(&file) && !roots::has_other(&file);
    Ok(if lacks_issuer { format!("{}\n{}", file.trim_end(), roots::SYSTEM_LINE) } else { file })
}

/// Adds the control plane's own CA to a CA file that lacks it.
fn add_own_ca(connection: &Connection, trusted: String) -> anyhow::Result<String> {
    if roots::has_own(&trusted) {
        return Ok(trusted);
    }
    if connection.ca.is_none() {
        return connection.fetch_ca();
    }

    // The file may be all that clients need, and the command also works without an answer.
    let timeout = connection.timeout.min(DISCOVERY_TIMEOUT);
    Ok(Connection { timeout, ..connection.clone() }.fetch_ca().unwrap_or(trusted))
}

/// Whether `file` includes the CAs of the system, and `server` shows a certificate that its other CAs have not issued.
fn needs_system_cas(file: &str, server: &str) -> anyhow::Result<bool> {
    if !roots::includes_system(file) {
        return Ok(false);
    }

    let client = http::client(Some(&roots::without_system(file)), DISCOVERY_TIMEOUT)?;
    block_on(async {
        let response = client.get(format!("{server}/readyz")).send().await;
        Ok(response.is_err_and(|error| http::is_unknown_issuer(&error)))
    })
}
