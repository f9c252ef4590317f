//! [`LiveCertificate`]: a certificate that can be replaced while it is in use. New connections use the newest one.

use std::sync::Arc;

use anyhow::Context;
use parking_lot::RwLock;
use quilt_kube_api::control_plane::PemPair;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::http::{certificates, private_key};

#[derive(Debug)]
pub struct LiveCertificate(RwLock<Arc<CertifiedKey>>);

impl LiveCertificate {
    pub fn new(pair: &PemPair) -> anyhow::Result<Arc<Self>> {
        Ok(Arc::new(Self(RwLock::new(certified(pair)?))))
    }

    pub fn replace(&self, pair: &PemPair) -> anyhow::Result<()> {
        let replacement = certified(pair)?;
        *self.0.write() = replacement;
        Ok(())
    }

    pub(super) fn current(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.0.read())
    }
}

pub(super) fn certified(pair: &PemPair) -> anyhow::Result<Arc<CertifiedKey>> {
    let provider = quilt_tls::crypto_provider();
    let key = CertifiedKey::from_der(certificates(&pair.certificate)?, private_key(&pair.key)?, &provider);
    key.map(Arc::new).context("the certificate and its key do not match")
}

impl ResolvesServerCert for LiveCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

impl ResolvesClientCert for LiveCertificate {
    fn resolve(&self, _issuers: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
