//! [`Trust`]: the CAs by which the agent recognises the control plane.
//!
//! When the control plane gets new CAs, the agent downloads them over a connection that the old CAs have verified. So
//! the old CAs can be retired without a visit to each host.
//!
//! The agent may reach the control plane by a public name, whose certificate is of another CA: one in the operator's
//! file, or one of the system. It keeps trusting these, and downloads the control plane's own CAs in the same way. It
//! needs those for the replicas' own addresses, and for their client certificates.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ring::digest::{SHA256, digest};
use rustls_pki_types::CertificateDer;
use tracing::{debug, info, warn};

use crate::control_plane::client::ControlPlane;
use crate::control_plane::replicas::http_client;
use crate::control_plane::roots::{self, RootsError};
use crate::endpoint::kubelet::KubeletServer;
use crate::error::AgentError;
use crate::host::certificate::KubeletCertificate;
use crate::host::identity::{DataDirectory, Successor};

/// The time limit for a change of the CAs. Heartbeats wait for the change, and must not be delayed so long that the
/// node counts as dead.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The CAs that the agent trusts.
#[derive(Debug, Clone)]
pub(crate) struct Authority {
    /// The CA file that the operator has given.
    given: String,
    /// SHA-256 of the CAs that were downloaded last, or else of `given`.
    sha256: String,
    /// The CAs that verify servers.
    pub(crate) certificates: Vec<CertificateDer<'static>>,
    /// The same without the CAs of the system.
    written: Vec<CertificateDer<'static>>,
}

fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA256, bytes))
}

impl Authority {
    fn new(given: String, downloaded: Option<&str>) -> Result<Self, RootsError> {
        let file = downloaded.map_or_else(|| given.clone(), |pem| roots::update(&given, pem));
        let sha256 = sha256(downloaded.unwrap_or(&given).as_bytes());
        Ok(Self { given, sha256, certificates: roots::load(&file)?, written: roots::parse(&file)? })
    }

    pub(crate) fn sha256(&self) -> String {
        self.sha256.clone()
    }

    /// Reads the CA file that the operator has given, if any, and the CAs that were downloaded since.
    pub(crate) fn read(file: Option<&Path>, data: &DataDirectory) -> Result<Self, AgentError> {
        let given = match file {
            Some(file) => String::from_utf8_lossy(&std::fs::read(file).map_err(AgentError::file(file))?).into_owned(),
            None => roots::SYSTEM_LINE.to_owned(),
        };

        let successor = data.successor()?.filter(|successor| successor.given == sha256(given.as_bytes()));
        Self::new(given, successor.as_ref().map(|successor| successor.pem.as_str())).map_err(|error| match file {
            Some(file) => AgentError::Content { path: file.to_owned(), reason: error.to_string() },
            None => AgentError::Option { option: "--ca", reason: error.to_string() },
        })
    }

    /// Returns the CAs that may sign the client certificates of replicas. The CAs of the system never may.
    pub(crate) fn list_client_cas(&self, own: &KubeletCertificate) -> Vec<CertificateDer<'static>> {
        // rustls needs a CA. Until the first download, the agent's own certificate takes that place: it has signed
        // nothing, so every client certificate is refused.
        if self.written.is_empty() { vec![own.certificate()] } else { self.written.clone() }
    }
}

pub(crate) struct Trust {
    data: Arc<DataDirectory>,
    control: ControlPlane,
    kubelet: KubeletServer,
    certificate: KubeletCertificate,
    /// The CA file that the operator has given.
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
        let Authority { given, sha256, .. } = authority;
        Self { data, control, kubelet, certificate, given, sha256 }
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

        let authority = Authority::new(self.given.clone(), Some(&pem)).map_err(|error| error.to_string())?;
        let next =
            http_client(&authority.certificates, self.control.replicas.given()).map_err(|error| error.to_string())?;
        if self.control.authority(&next).await.is_none() {
            // The new CAs have verified no server. That may only mean that the servers have just become unavailable, so
            // the old CAs are tried too.
            self.control.authority(&trusted).await.ok_or("no server responds any more")?;
            info!(
                "the servers have certificates of another CA than that of the control plane: trusting the same as before"
            );
            return Ok(());
        }

        let client_cas = authority.list_client_cas(&self.certificate);
        self.kubelet.trust(&self.certificate, &client_cas).map_err(|error| error.to_string())?;
        self.control.trust(next, authority.certificates);

        let successor = Successor { given: sha256(self.given.as_bytes()), pem };
        self.data.store_successor(&successor).map_err(|error| error.to_string())?;
        info!("trusting the new CA of the control plane");
        Ok(())
    }
}
