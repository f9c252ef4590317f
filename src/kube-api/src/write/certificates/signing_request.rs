//! [`SigningRequest`]: the subject, names and public key of a parsed PKCS #10 certificate request.

use std::net::IpAddr;

use rcgen::{SanType, SubjectPublicKeyInfo};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::pem::parse_x509_pem;
use x509_parser::prelude::FromDer;

use crate::access::authn::der::user_and_groups;

pub(crate) struct SigningRequest {
    /// The subject in DER, exactly as it was sent. It is copied into the certificate.
    pub(super) subject: Vec<u8>,
    pub(super) user: String,
    pub(super) groups: Vec<String>,
    /// The subject alternative names.
    pub(super) names: Vec<SanType>,
    /// `None` if the key's algorithm is not supported, or if the request's signature does not prove that the sender has
    /// the private key.
    pub(super) public_key: Option<SubjectPublicKeyInfo>,
}

impl SigningRequest {
    /// Parses a request in PEM format.
    ///
    /// # Errors
    /// The reason why the request is malformed.
    pub(crate) fn parse(pem: &[u8]) -> Result<Self, &'static str> {
        let (_, pem) = parse_x509_pem(pem)
            .ok()
            .filter(|(_, pem)| pem.label == "CERTIFICATE REQUEST")
            .ok_or("PEM block type must be CERTIFICATE REQUEST")?;
        let (_, request) = X509CertificationRequest::from_der(&pem.contents)
            .ok()
            .filter(|(rest, _)| rest.is_empty())
            .ok_or("the PEM block does not contain a certificate request")?;

        let information = &request.certification_request_info;
        let (user, groups) = user_and_groups(&information.subject).ok_or("the subject has a name that is not text")?;

        let extensions = request.requested_extensions().into_iter().flatten();
        let names = extensions.filter_map(|extension| match extension {
            ParsedExtension::SubjectAlternativeName(names) => Some(&names.general_names),
            _ => None,
        });
        // As in Kubernetes, other kinds of names are left out of the certificate.
        let names = names.flatten().filter(|name| is_issued(name)).map(alternative_name).collect::<Option<_>>();

        let public_key = SubjectPublicKeyInfo::from_der(information.subject_pki.raw).ok();
        let names = names.ok_or("a subject alternative name is invalid")?;
        let is_key_proven = public_key.is_some() && request.verify_signature().is_ok();

        Ok(Self {
            subject: information.subject.as_raw().to_vec(),
            user,
            groups,
            names,
            public_key: if is_key_proven { public_key } else { None },
        })
    }

    pub(super) fn has_name(&self, is_kind: fn(&SanType) -> bool) -> bool {
        self.names.iter().any(is_kind)
    }
}

/// Whether names of this type are copied into the certificate.
fn is_issued(name: &GeneralName<'_>) -> bool {
    !matches!(
        name,
        GeneralName::OtherName(..)
            | GeneralName::DirectoryName(_)
            | GeneralName::RegisteredID(_)
            | GeneralName::X400Address(_)
            | GeneralName::EDIPartyName(_)
    )
}

fn alternative_name(name: &GeneralName<'_>) -> Option<SanType> {
    Some(match name {
        GeneralName::DNSName(name) => SanType::DnsName((*name).try_into().ok()?),
        GeneralName::RFC822Name(name) => SanType::Rfc822Name((*name).try_into().ok()?),
        GeneralName::URI(name) => SanType::URI((*name).try_into().ok()?),
        GeneralName::IPAddress(octets) => {
            let v4 = <[u8; 4]>::try_from(*octets).map(IpAddr::from);
            SanType::IpAddress(v4.or_else(|_| <[u8; 16]>::try_from(*octets).map(IpAddr::from)).ok()?)
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, DnValue};

    use super::*;

    #[test]
    fn old_encodings_and_other_names_are_accepted() {
        let parse = |user: &str| {
            let mut params = CertificateParams::new(["host".to_owned()]).expect("a name");
            params.subject_alt_names.push(SanType::OtherName((vec![1, 3, 6, 1, 4, 1, 311, 20, 2, 3], "a@b".into())));
            params.distinguished_name.push(DnType::CommonName, DnValue::BmpString(user.try_into().expect("BMP")));
            let group = DnValue::TeletexString("dev".try_into().expect("T61"));
            params.distinguished_name.push(DnType::OrganizationName, group);
            let request = params.serialize_request(&quilt_tls::generate_key().expect("a key")).expect("a request");
            SigningRequest::parse(request.pem().expect("PEM").as_bytes())
        };

        let request = parse("jörg").expect("valid");
        assert_eq!(request.user, "jörg");
        assert_eq!(request.groups.join(","), "dev");
        assert_eq!(request.names.len(), 1);

        assert!(parse("root\0").is_err());
    }
}
