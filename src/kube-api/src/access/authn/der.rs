//! Writes and reads the subject names of X.509 certificates and signing requests, in DER and PEM.
//!
//! Kubernetes takes each organization in a name as a group of the user. `rcgen` cannot write a name with several
//! organizations. So this module replaces the name in the output of `rcgen`, and signs the result again.

use rcgen::{CertificateParams, Error, KeyPair, SigningKey};
use x509_parser::asn1_rs::Tag;
use x509_parser::x509::{AttributeTypeAndValue, X509Name};
use yasna::models::ObjectIdentifier;
use yasna::{ASN1Result, construct_der, parse_der};

const COMMON_NAME: &[u64] = &[2, 5, 4, 3];
const ORGANIZATION: &[u64] = &[2, 5, 4, 10];

/// Requests a client certificate with the public key of `key`. Returns the request in PEM format.
///
/// # Errors
/// When `key` cannot sign.
pub fn client_signing_request(user: &str, groups: &[String], key: &KeyPair) -> Result<String, Error> {
    let request = CertificateParams::default().serialize_request(key)?;
    // The fields of a request are version, subject, public key and attributes.
    let named = replace_name::<4>(request.der(), 1, &distinguished_name(user, groups), key)?;
    Ok(pem("CERTIFICATE REQUEST", &named))
}

/// Returns the certificate with another subject, signed again. The certificate must have extensions, and no unique ids.
pub(crate) fn with_subject(certificate: &[u8], subject: &[u8], key: &KeyPair) -> Result<Vec<u8>, Error> {
    // The fields of a certificate are version, serial number, algorithm, issuer, validity, subject, public key and
    // extensions.
    replace_name::<8>(certificate, 5, subject, key)
}

/// Replaces the field at index `at` of the `N` fields of a certificate or a request by `name`, and signs the result
/// again.
fn replace_name<const N: usize>(der: &[u8], at: usize, name: &[u8], key: &KeyPair) -> Result<Vec<u8>, Error> {
    let read = |_| Error::CouldNotParseCertificate;
    let [content, algorithm, _] = elements::<3>(der).map_err(read)?;
    let mut fields = elements::<N>(&content).map_err(read)?;

    if let Some(field) = fields.get_mut(at) {
        *field = name.to_vec();
    }
    let content = construct_der(|writer| {
        writer.write_sequence(|writer| fields.iter().for_each(|field| writer.next().write_der(field)));
    });

    let signature = key.sign(&content)?;
    Ok(construct_der(|writer| {
        writer.write_sequence(|writer| {
            writer.next().write_der(&content);
            writer.next().write_der(&algorithm);
            writer.next().write_bitvec_bytes(&signature, signature.len() * 8);
        });
    }))
}

/// Splits a DER sequence that has `N` elements.
fn elements<const N: usize>(der: &[u8]) -> ASN1Result<[Vec<u8>; N]> {
    parse_der(der, |reader| {
        reader.read_sequence(|reader| {
            let mut elements = [const { Vec::new() }; N];
            for element in &mut elements {
                *element = reader.next().read_der()?;
            }
            Ok(elements)
        })
    })
}

/// Encodes a user and its groups as a distinguished name.
fn distinguished_name(user: &str, groups: &[String]) -> Vec<u8> {
    let organizations = groups.iter().map(|group| (ORGANIZATION, group.as_str()));
    construct_der(|writer| {
        writer.write_sequence(|writer| {
            for (kind, value) in organizations.chain([(COMMON_NAME, user)]) {
                writer.next().write_set(|writer| {
                    writer.next().write_sequence(|writer| {
                        writer.next().write_oid(&ObjectIdentifier::from_slice(kind));
                        writer.next().write_utf8_string(value);
                    });
                });
            }
        });
    })
}

/// Encodes a certificate or a request in PEM format.
#[must_use]
pub fn pem(label: &str, der: &[u8]) -> String {
    let lines = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new(label, der), lines)
}

/// Returns the user and the groups that a distinguished name stands for, or `None` if one of them is not text.
pub(crate) fn user_and_groups(name: &X509Name<'_>) -> Option<(String, Vec<String>)> {
    let mut user = String::new();
    for common_name in name.iter_common_name() {
        user = text_of(common_name)?;
    }
    let groups = name.iter_organization().map(text_of);
    Some((user, groups.collect::<Option<_>>()?))
}

/// Decodes the text of an attribute, also from the old encodings T61String, as Latin-1, and BMPString.
fn text_of(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let value = attribute.attr_value();
    if value.tag() == Tag::T61String {
        return Some(value.data.iter().copied().map(char::from).collect());
    }
    if value.tag() != Tag::BmpString {
        return attribute.as_str().ok().map(str::to_owned);
    }

    let (units, []) = value.data.as_chunks::<2>() else { return None };
    // A NUL character is refused: Go drops it at the end of a name, so a kubelet would read another name than the one
    // that was checked here.
    units.iter().map(|unit| char::from_u32(u16::from_be_bytes(*unit).into()).filter(|next| *next != '\0')).collect()
}
