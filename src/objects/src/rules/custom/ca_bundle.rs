//! Parses the `caBundle` of a webhook: base64 of PEM certificates, which are the CAs of the webhook's certificate or
//! that certificate itself.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quilt_values::field;
use serde_json::Value;

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

/// Returns the certificates in a `caBundle`, DER-encoded. If there is none, the error says why, in the words of
/// Kubernetes.
pub fn certificates(bundle: &str) -> Result<Vec<Vec<u8>>, String> {
    let refuse = |why: &str| Err(format!("unable to load root certificates: {why}"));
    let bytes = STANDARD.decode(bundle).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    if !text.contains("-----BEGIN ") {
        return refuse("unable to parse bytes as PEM block");
    }

    let blocks = text.split(BEGIN).skip(1).filter_map(|rest| rest.split_once(END));
    let decoded = blocks.filter_map(|(block, _)| STANDARD.decode(block.split_whitespace().collect::<String>()).ok());
    let (found, malformed): (Vec<_>, Vec<_>) = decoded.partition(|der| is_certificate(der));

    match (found.is_empty(), malformed.is_empty()) {
        (false, _) => Ok(found),
        (true, false) => refuse("failed to parse certificate: x509: malformed certificate"),
        (true, true) => refuse("no valid certificate authority data seen"),
    }
}

/// Whether the `caBundle` of a CustomResourceDefinition is absent or valid. A definition with an invalid bundle is not
/// established.
#[must_use]
pub fn is_valid(definition: &Value) -> bool {
    let bundle = field::text_or_empty(definition, &["spec", "conversion", "webhook", "clientConfig", "caBundle"]);
    bundle.is_empty() || certificates(bundle).is_ok()
}

const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;

/// Whether `der` has the outer form of an X.509 certificate: its content, an algorithm and a signature.
fn is_certificate(der: &[u8]) -> bool {
    let parts = || {
        let (SEQUENCE, certificate, []) = element(der)? else { return None };
        let (SEQUENCE, _, rest) = element(certificate)? else { return None };
        let (SEQUENCE, _, rest) = element(rest)? else { return None };
        let (BIT_STRING, _, []) = element(rest)? else { return None };
        Some(())
    };
    parts().is_some()
}

/// Returns the tag and the content of the first DER element, and the bytes after it.
fn element(der: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (tag, rest) = der.split_first()?;
    let (first, rest) = rest.split_first()?;
    let (length, rest) = match first {
        0..=0x7f => (usize::from(*first), rest),
        0x81..=0x83 => {
            let (digits, rest) = rest.split_at_checked(usize::from(first - 0x80))?;
            (digits.iter().fold(0, |length, digit| length << 8 | usize::from(*digit)), rest)
        }
        _ => return None,
    };

    let (content, rest) = rest.split_at_checked(length)?;
    Some((*tag, content, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pem(label: &str, der: &[u8]) -> String {
        format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(der))
    }

    /// Other blocks, text between blocks and malformed certificates are skipped as long as there is a certificate.
    #[test]
    fn certificates_are_found() {
        let certificate = [0x30, 7, 0x30, 0, 0x30, 0, 0x03, 1, 0];
        let read = |text: String| certificates(&STANDARD.encode(text));
        let bundle = format!(
            "# our CA\n{}{}{}",
            pem("PRIVATE KEY", &certificate),
            pem("CERTIFICATE", b"x"),
            pem("CERTIFICATE", &certificate)
        );

        assert_eq!(read(bundle), Ok(vec![certificate.to_vec()]));

        for (text, why) in [
            (String::new(), "unable to parse bytes as PEM block"),
            ("\n".into(), "unable to parse bytes as PEM block"),
            (pem("PRIVATE KEY", &certificate), "no valid certificate authority data seen"),
            (pem("CERTIFICATE", &certificate[..8]), "failed to parse certificate: x509: malformed certificate"),
            (
                pem("CERTIFICATE", &[0x30, 0x84, 255, 255, 255, 255]),
                "failed to parse certificate: x509: malformed certificate",
            ),
        ] {
            assert_eq!(read(text), Err(format!("unable to load root certificates: {why}")));
        }
        assert!(certificates("not base64!").is_err());
    }
}
