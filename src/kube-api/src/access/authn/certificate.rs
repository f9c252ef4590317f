//! [`ClientCertificate`]: authenticates a user of the Kubernetes API by a TLS client certificate.
//!
//! The handshake only proves that the client has the private key. Whether the certificate is valid is decided on a view
//! of the replicated state, as for every other credential. So when a certificate authority is deleted, its certificates
//! are refused from the next request on.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quilt_proto::{ClusterId, Compare};
use quilt_raft::{ReadError, View};
use rustls::RootCertStore;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls_pki_types::{CertificateDer, UnixTime};
use x509_parser::extensions::GeneralName;

use super::bound::{self, Bound};
use super::certificate_authority::AuthorityName;
use super::credential::{Authenticated, Principal, active_tenant_of};
use super::secret::sha256_hex;
use crate::access::authn::der::user_and_groups;
use crate::access::identity::{AUTHENTICATED, CREDENTIAL_ID, Identity, IdentityKind, Scope};

/// A certificate that a client has shown. It is parsed once for each connection.
#[derive(Debug)]
pub struct ClientCertificate {
    der: CertificateDer<'static>,
    user: String,
    groups: Vec<String>,
    issuer: Issuer,
    /// The period of validity, in Unix seconds.
    valid: std::ops::RangeInclusive<i64>,
    /// Set if the signing request of this certificate was approved with a short-lived credential. The certificate then
    /// expires and is revoked with that credential.
    bound: Option<Arc<Bound>>,
    /// The certificate of the authority that has signed this certificate, once the signature is verified. Later
    /// requests then need not verify the signature again.
    verified_by: OnceLock<CertificateDer<'static>>,
}

#[derive(Debug)]
enum Issuer {
    /// The authority of a cluster that the certificate names as its issuer. The signature is not verified yet.
    Own(AuthorityName),
    /// An authority that the operator trusts for this cluster. The signature is already verified.
    Trusted(ClusterId),
}

impl ClientCertificate {
    /// Reads the first certificate of `chain` as a user of the built-in cluster, `default`. Returns `None` unless
    /// `authorities` accept it now.
    #[must_use]
    pub fn verify(authorities: &dyn ClientCertVerifier, chain: &[CertificateDer<'static>]) -> Option<Self> {
        let (der, intermediates) = chain.split_first()?;
        authorities.verify_client_cert(der, intermediates, UnixTime::now()).ok()?;
        Self::read(der.clone(), Some(Issuer::Trusted(ClusterId::built_in())))
    }

    /// Parses a certificate without verifying it. Returns `None` if it names no user, or if no client authority of a
    /// cluster can have issued it.
    #[must_use]
    pub fn parse(der: CertificateDer<'static>) -> Option<Self> {
        Self::read(der, None)
    }

    pub(crate) fn der(&self) -> &[u8] {
        &self.der
    }

    fn read(der: CertificateDer<'static>, issuer: Option<Issuer>) -> Option<Self> {
        let (_, parsed) = x509_parser::parse_x509_certificate(&der).ok()?;
        let (user, groups) = user_and_groups(parsed.subject())?;
        let issuer = issuer.or_else(|| AuthorityName::parse(parsed.issuer()).map(Issuer::Own))?;
        let validity = parsed.validity();
        let valid = validity.not_before.timestamp()..=validity.not_after.timestamp();
        if user.is_empty() {
            return None;
        }

        // When the control plane issues a certificate, it encodes `bound` as an alternative name, after the names that
        // the client has requested. So only the last name is read.
        let bound = match parsed.subject_alternative_name().ok()?.and_then(|names| names.value.general_names.last()) {
            Some(GeneralName::URI(uri)) => Bound::from_uri(uri),
            _ => None,
        };

        Some(Self { user, groups, issuer, valid, bound, verified_by: OnceLock::new(), der })
    }

    fn is_issued_by(&self, authority: &CertificateDer<'static>, now_secs: u64) -> bool {
        if let Some(known) = self.verified_by.get() {
            return known == authority;
        }

        let mut roots = RootCertStore::empty();
        let provider = Arc::new(quilt_tls::crypto_provider());
        let is_valid = roots.add(authority.clone()).is_ok()
            && WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build().is_ok_and(|verifier| {
                let now = UnixTime::since_unix_epoch(Duration::from_secs(now_secs));
                verifier.verify_client_cert(&self.der, &[], now).is_ok()
            });

        if is_valid {
            // Another request may have verified it at the same time, with the same result.
            let _ = self.verified_by.set(authority.clone());
        }
        is_valid
    }
}

/// A client certificate in a request.
#[derive(Clone, Debug)]
pub(super) struct PresentedCertificate {
    pub(super) certificate: Arc<ClientCertificate>,
    /// Wall time of the request.
    pub(super) now_secs: u64,
}

impl PresentedCertificate {
    /// Returns the cluster whose authority has issued the certificate, according to the certificate itself.
    pub(super) fn cluster(&self) -> &str {
        match &self.certificate.issuer {
            Issuer::Own(name) => &name.cluster,
            Issuer::Trusted(cluster) => cluster.as_str(),
        }
    }

    pub(super) fn authenticate(&self, view: &View) -> Result<Option<Authenticated>, ReadError> {
        let Self { certificate, now_secs } = self;
        if !certificate.valid.contains(&now_secs.cast_signed()) {
            return Ok(None);
        }

        let Some(tenant) = active_tenant_of(view, self.cluster())? else { return Ok(None) };
        let unchanged: Option<Compare> = match &certificate.issuer {
            Issuer::Own(name) => match name.find(view)? {
                Some(authority) if certificate.is_issued_by(&authority.certificate, *now_secs) => {
                    Some(authority.unchanged)
                }
                _ => return Ok(None),
            },
            Issuer::Trusted(_) => None,
        };

        let Some(mut compares) = bound::guards(certificate.bound.as_deref(), view, tenant)? else { return Ok(None) };
        if let Some(unchanged) = unchanged {
            compares.push(unchanged);
        }

        let fingerprint = format!("X509SHA256={}", sha256_hex(&certificate.der));
        let identity = Identity {
            user: certificate.user.clone(),
            uid: String::new(),
            groups: certificate.groups.iter().cloned().chain([AUTHENTICATED.into()]).collect(),
            extra: BTreeMap::from([(CREDENTIAL_ID.into(), vec![fingerprint])]),
            scope: Scope::Cluster(self.cluster().to_owned()),
            kind: IdentityKind::User,
            guards: Vec::new(),
            bound: certificate.bound.clone(),
        };
        Ok(Some(Authenticated { principal: Principal::User(Box::new(identity)), compares }))
    }
}

#[cfg(test)]
mod tests {
    use quilt_proto::{Op, ReplicaId, Txn};
    use quilt_raft::{Consistency, Replica};
    use rcgen::ExtendedKeyUsagePurpose;
    use serde_json::json;
    use x509_parser::certification_request::X509CertificationRequest;
    use x509_parser::prelude::FromDer;

    use super::*;
    use crate::access::authn::certificate_authority::{ClientAuthority, valid};
    use crate::store::put_record;
    use crate::store::seal::RootKey;
    use crate::store::tenant_range;

    const LONG: Duration = Duration::from_secs(10);
    const NOW: u64 = 1_800_000_000;

    async fn view(replica: &Replica) -> View {
        replica.read(Consistency::Linearizable, LONG).await.expect("readable")
    }

    fn issue(authority: &ClientAuthority, usage: ExtendedKeyUsagePurpose) -> PresentedCertificate {
        let mut params = valid(NOW, 3600);
        params.extended_key_usages.push(usage);
        let key = quilt_tls::generate_key().expect("a key");
        let request = crate::access::authn::der::client_signing_request("jane", &["dev".into(), "ops".into()], &key)
            .expect("a request");
        let (_, pem) = x509_parser::pem::parse_x509_pem(request.as_bytes()).expect("PEM");
        let (_, request) = X509CertificationRequest::from_der(&pem.contents).expect("a request");
        let subject = request.certification_request_info.subject.as_raw();
        let certificate = authority.issue(&params, subject, &key).expect("issued");
        let certificate = ClientCertificate::parse(certificate.into()).expect("names a user and an authority");
        PresentedCertificate { certificate: Arc::new(certificate), now_secs: NOW }
    }

    /// A certificate is valid between its dates, for clients, if the stored authority has signed it.
    #[tokio::test]
    async fn only_the_authority_of_the_cluster_counts() {
        let replica = Replica::memory(ReplicaId(1)).await;
        let root = RootKey::new([7; 32]);
        let store = async |ops: Vec<Op>| drop(replica.propose(Txn::new(vec![], ops), LONG).await.expect("stored"));
        let cluster = json!({
            "id": "c", "tenant_id": "t", "name": "c", "pod_cidr": "", "node_cidr_prefix": 24, "node_timeout_secs": 1,
            "placement_grace_secs": 1, "service_cidr": "", "load_balancer_cidr": "", "created_at": 0,
        });
        let [clusters, tenants] = [("clusters", "c"), ("tenants", "t")]
            .map(|(resource, name)| tenant_range(resource, "", name).expect("a key"));
        store(vec![put_record(&clusters, &cluster), put_record(&tenants, &json!({"id": "t"}))]).await;

        let before = view(&replica).await;
        let authority = ClientAuthority::read(&before, &root, "c", NOW).expect("made");
        let forged = ClientAuthority::read(&before, &root, "c", NOW).expect("made");
        store(authority.ops.clone()).await;
        let after = view(&replica).await;
        let used = ClientAuthority::read(&after, &root, "c", NOW).expect("stored");
        assert!(used.ops.is_empty());

        let user = |presented: &PresentedCertificate| {
            let authenticated = presented.authenticate(&after).expect("readable")?;
            let Principal::User(identity) = authenticated.principal else { return None };
            Some((identity.user, identity.groups.join(","), identity.scope))
        };

        let jane = issue(&used, ExtendedKeyUsagePurpose::ClientAuth);
        let expected = ("jane".to_owned(), "dev,ops,system:authenticated".to_owned(), Scope::Cluster("c".into()));
        assert_eq!(user(&jane), Some(expected));
        assert!(user(&PresentedCertificate { now_secs: NOW + 3601, ..jane.clone() }).is_none(), "expired");
        assert!(user(&PresentedCertificate { now_secs: NOW - 3600, ..jane.clone() }).is_none(), "not valid yet");
        assert!(user(&issue(&used, ExtendedKeyUsagePurpose::ServerAuth)).is_none(), "for servers");
        assert!(user(&issue(&forged, ExtendedKeyUsagePurpose::ClientAuth)).is_none(), "not stored");
        assert!(jane.authenticate(&before).expect("readable").is_none());

        let much_later = NOW + 9 * 365 * 86_400;
        let next = ClientAuthority::read(&after, &root, "c", much_later).expect("made");
        assert!(!next.ops.is_empty(), "the authority is replaced before certificates would outlive it");
        store(next.ops.clone()).await;
        let replaced = view(&replica).await;
        assert!(jane.authenticate(&replaced).expect("readable").is_some(), "its certificates stay valid");
        store(vec![put_record(&tenants, &json!({"id": "t", "disabled": true}))]).await;
        assert!(jane.authenticate(&view(&replica).await).expect("readable").is_none(), "its tenant is disabled");
        replica.shutdown().await;
    }
}
