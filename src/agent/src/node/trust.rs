//! [`Trust`]: the CAs by which the agent recognises the control plane.
//!
//! When the control plane gets new CAs, the agent downloads them over a connection that the old CAs have verified. So
//! the old CAs can be retired without a visit to each host.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ring::digest::{SHA256, digest};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use tracing::{debug, info, warn};

use crate::control_plane::client::ControlPlane;
use crate::control_plane::replicas::http_client;
use crate::endpoint::kubelet::KubeletServer;
use crate::error::AgentError;
use crate::host::certificate::KubeletCertificate;
use crate::host::identity::{DataDirectory, Successor};

/// The time limit for a change of the CAs. Heartbeats wait for the change, and must not be delayed so long that the
/// node counts as dead.
const TIMEOUT: Duration = Duration::from_secs(10);

/// CA certificates in PEM format.
#[derive(Debug, Clone)]
pub(crate) struct Authority {
    /// SHA-256 of the file that the operator has given.
    given: String,
    pem: String,
    pub(crate) certificates: Vec<CertificateDer<'static>>,
}

fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes))
}

fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let found = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
    let found = found.map_err(|error| error.to_string())?;
    if found.is_empty() { Err("no certificate in PEM format found".to_owned()) } else { Ok(found) }
}

impl Authority {
    pub(crate) fn sha256(&self) -> String {
        sha256(self.pem.as_bytes())
    }

    /// Reads the CA file that the operator has given, or the CAs that have replaced that file since.
    pub(crate) fn read(file: &Path, data: &DataDirectory) -> Result<Self, AgentError> {
        let bytes = std::fs::read(file).map_err(AgentError::file(file))?;
        let given = sha256(&bytes);

        let successor = data.successor()?.filter(|successor| successor.given == given);
        let pem = successor.map_or_else(|| String::from_utf8_lossy(&bytes).into_owned(), |successor| successor.pem);
        let certificates =
            certificates(&pem).map_err(|reason| AgentError::Content { path: file.to_owned(), reason })?;
        Ok(Self { given, pem, certificates })
    }
}

pub(crate) struct Trust {
    data: Arc<DataDirectory>,
    control: ControlPlane,
    kubelet: KubeletServer,
    certificate: KubeletCertificate,
    /// SHA-256 of the CA file that the operator has given.
    given: String,
    /// SHA-256 of the CA file that the agent trusts, or of a newer one that it has declined because that file verifies
    /// no server.
    sha256: String,
}

impl Trust {
    pub(crate) fn new(
        data: Arc<DataDirectory>,
        control: ControlPlane,
        kubelet: KubeletServer,
        certificate: KubeletCertificate,
        authority: Authority,
    ) -> Self {
        let Authority { given, pem, .. } = authority;
        Self { data, control, kubelet, certificate, given, sha256: sha256(pem.as_bytes()) }
    }

    pub(crate) fn sha256(&self) -> &str {
        &self.sha256
    }

    /// Switches to the CAs of the control plane if they have changed. `current` is the SHA-256 of their file.
    pub(crate) async fn follow(&mut self, current: &str) {
        if current == self.sha256 {
            return;
        }

        match tokio::time::timeout(TIMEOUT, self.switch_to(current)).await {
            Ok(Ok(())) => current.clone_into(&mut self.sha256),
            Ok(Err(reason)) => warn!(%reason, "cannot follow a change of the CA: trying again"),
            Err(_elapsed) => debug!("the new CA did not arrive in time: trying again"),
        }
    }

    /// Downloads the new CAs, and trusts them from then on if they verify a server. If only the old CAs verify a
    /// server, keeps the old CAs and succeeds.
    async fn switch_to(&self, current: &str) -> Result<(), String> {
        let trusted = self.control.replicas.http();
        let pem = self.control.authority(&trusted).await.ok_or("no server has sent it")?;
        if sha256(pem.as_bytes()) != current {
            return Err("the servers do not have the same one yet".to_owned());
        }

        let certificates = certificates(&pem)?;
        let next = http_client(&certificates, self.control.replicas.given()).map_err(|error| error.to_string())?;
        if self.control.authority(&next).await.is_none() {
            // The new CAs have verified no server. That may only mean that the servers have just become unavailable, so
            // the old CAs are tried too.
            self.control.authority(&trusted).await.ok_or("no server responds any more")?;
            info!(
                "the servers have certificates of another CA than that of the control plane: trusting the same as before"
            );
            return Ok(());
        }

        self.kubelet.trust(&self.certificate, &certificates).map_err(|error| error.to_string())?;
        self.control.trust(next, certificates);

        let successor = Successor { given: self.given.clone(), pem };
        self.data.store_successor(&successor).map_err(|error| error.to_string())?;
        info!("trusting the new CA of the control plane");
        Ok(())
    }
}
