//! The self-signed certificate of the kubelet endpoint.
//!
//! The control plane pins the certificate of the kubelet endpoint by its SHA-256, which the agent sends when it
//! registers. Therefore the certificate needs no CA, and stays the same across restarts.

use std::net::IpAddr;

use quilt_durable as durable;
use rcgen::{CertificateParams, DnType, SanType};
use ring::digest::{SHA256, digest};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::error::AgentError;
use crate::host::identity::DataDirectory;

#[derive(Debug)]
pub(crate) struct KubeletCertificate {
    certificate: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
}

impl KubeletCertificate {
    /// Reads the certificate from the data directory, or creates one.
    pub(crate) fn load_or_create(data: &DataDirectory, name: &str, address: IpAddr) -> Result<Self, AgentError> {
        let certificate_path = data.join("kubelet.crt");
        let key_path = data.join("kubelet.key");

        let stored_certificate =
            durable::read_optional(&certificate_path).map_err(AgentError::file(&certificate_path))?;
        let stored_key = durable::read_optional(&key_path).map_err(AgentError::file(&key_path))?;
        if let (Some(certificate), Some(key)) = (stored_certificate, stored_key)
            && let (Ok(certificate), Ok(key)) =
                (CertificateDer::from_pem_slice(&certificate), PrivateKeyDer::from_pem_slice(&key))
        {
            return Ok(Self { certificate, key });
        }

        let failed = |error: rcgen::Error| AgentError::Tls(error.to_string());
        let key = quilt_tls::generate_key().map_err(failed)?;
        let mut params = CertificateParams::new(Vec::<String>::new()).map_err(failed)?;
        params.distinguished_name.push(DnType::CommonName, name);
        params.subject_alt_names.push(SanType::IpAddress(address));
        if let Ok(dns) = name.try_into() {
            params.subject_alt_names.push(SanType::DnsName(dns));
        }
        // The certificate is pinned, so it need not expire.
        params.not_after = rcgen::date_time_ymd(4096, 1, 1);
        let certificate = params.self_signed(&key).map_err(failed)?;

        durable::replace(&key_path, key.serialize_pem().as_bytes()).map_err(AgentError::file(key_path))?;
        durable::replace(&certificate_path, certificate.pem().as_bytes())
            .map_err(AgentError::file(certificate_path))?;

        let key = PrivateKeyDer::try_from(key.serialize_der()).map_err(|reason| AgentError::Tls(reason.to_owned()))?;
        Ok(Self { certificate: certificate.der().clone(), key })
    }

    pub(crate) fn certificate(&self) -> CertificateDer<'static> {
        self.certificate.clone()
    }

    pub(crate) fn key(&self) -> PrivateKeyDer<'static> {
        self.key.clone_key()
    }

    /// The hash that the control plane pins, in lower-case hexadecimal.
    pub(crate) fn sha256(&self) -> String {
        hex::encode(digest(&SHA256, &self.certificate))
    }
}
