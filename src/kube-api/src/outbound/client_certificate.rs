//! Issues the client certificate that a replica shows to the nodes of one cluster. It names that cluster, so a kubelet
//! of another cluster refuses the request when it asks its own cluster for authorization.

use std::error::Error;
use std::sync::Arc;

use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair, KeyUsagePurpose};
use rustls::client::ResolvesClientCert;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use x509_parser::parse_x509_certificate;

use crate::access::authz::kubelet_rights::{CLUSTER_USER, CONTROL_PLANE};
use crate::control_plane::Roster;
use crate::outbound::Outbound;

/// Issues a certificate for a single connection. It is signed by the CA of the replicas' serving certificates, which
/// nodes already trust. If an operator has installed a serving certificate of another CA, nodes trust that CA instead,
/// so the serving certificate itself is returned, provided that it is valid for clients.
pub(super) fn issue(outbound: &Outbound, cluster: &str) -> Result<Arc<dyn ResolvesClientCert>, Box<dyn Error>> {
    let serving = outbound.reach.agent_credential.as_ref().ok_or("this control plane has no client certificate")?;
    let provider = quilt_tls::crypto_provider();
    let own = serving.resolve(&[], &provider.signature_verification_algorithms.supported_schemes());
    let authorities = Roster::authorities(&outbound.store.replica.own_view(), &outbound.store.root_key)?;
    let (Some(own), Some(ca)) = (own, authorities.map(|both| both.serving)) else { return Ok(Arc::clone(serving)) };
    let (_, own) = parse_x509_certificate(own.end_entity_cert()?)?;

    // The PEM of the CA also contains the earlier CAs that it has replaced, and cross-signed certificates that link it
    // to them. Check whether any of these has signed the serving certificate, and put the cross-signed ones into the
    // chain.
    let mut chain = Vec::new();
    let mut is_issuer = false;
    for certificate in CertificateDer::pem_slice_iter(ca.certificate.as_bytes()) {
        let certificate = certificate?;
        let (_, parsed) = parse_x509_certificate(&certificate)?;
        is_issuer |= own.verify_signature(Some(parsed.public_key())).is_ok();
        if parsed.issuer() != parsed.subject() {
            chain.push(certificate.clone());
        }
    }
    let is_for_clients = own.extended_key_usage()?.is_none_or(|usage| usage.value.client_auth);
    if !is_issuer && is_for_clients {
        return Ok(Arc::clone(serving));
    }

    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, format!("{CLUSTER_USER}{cluster}"));
    params.distinguished_name.push(DnType::OrganizationName, CONTROL_PLANE);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    // Copy the validity of the serving certificate. So if a node with a wrong clock accepts the serving certificate, it
    // accepts this certificate too. Such a long validity is safe, since the private key is dropped with the connection.
    params.not_before = own.validity().not_before.to_datetime();
    params.not_after = own.validity().not_after.to_datetime();

    let key = quilt_tls::generate_key()?;
    let issuer = Issuer::from_ca_cert_pem(&ca.certificate, KeyPair::from_pem(&ca.key)?)?;
    chain.insert(0, params.signed_by(&key, &issuer)?.der().clone());
    let key = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
    Ok(Arc::new(SingleCertAndKey::from(CertifiedKey::from_der(chain, key, &provider)?)))
}
