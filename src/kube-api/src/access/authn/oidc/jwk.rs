//! Parses the public keys of an OIDC issuer, which are JSON Web Keys (RFC 7517), and verifies signatures with them (RFC
//! 7518).

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quilt_values::field;
use ring::signature::{self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey};
use serde_json::Value;

/// The asymmetric algorithms that Kubernetes accepts, except for ES512.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Algorithm {
    Rs256,
    Rs384,
    Rs512,
    Ps256,
    Ps384,
    Ps512,
    Es256,
    Es384,
}

impl Algorithm {
    /// Parses the header `alg` of a token, or the field `alg` of a key.
    pub(super) fn parse(name: &str) -> Option<Self> {
        Some(match name {
            "RS256" => Self::Rs256,
            "RS384" => Self::Rs384,
            "RS512" => Self::Rs512,
            "PS256" => Self::Ps256,
            "PS384" => Self::Ps384,
            "PS512" => Self::Ps512,
            "ES256" => Self::Es256,
            "ES384" => Self::Es384,
            _ => return None,
        })
    }

    fn rsa(self) -> Option<&'static RsaParameters> {
        Some(match self {
            Self::Rs256 => &signature::RSA_PKCS1_2048_8192_SHA256,
            Self::Rs384 => &signature::RSA_PKCS1_2048_8192_SHA384,
            Self::Rs512 => &signature::RSA_PKCS1_2048_8192_SHA512,
            Self::Ps256 => &signature::RSA_PSS_2048_8192_SHA256,
            Self::Ps384 => &signature::RSA_PSS_2048_8192_SHA384,
            Self::Ps512 => &signature::RSA_PSS_2048_8192_SHA512,
            Self::Es256 | Self::Es384 => return None,
        })
    }
}

#[derive(Clone, Debug)]
pub(super) struct PublicKey {
    id: Option<String>,
    /// The only algorithm that the key is for, if it names one.
    algorithm: Option<Algorithm>,
    material: KeyMaterial,
}

#[derive(Clone, Debug)]
enum KeyMaterial {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    /// An uncompressed point, and the algorithm of its curve.
    Point(Vec<u8>, Algorithm),
}

impl PublicKey {
    /// Parses a JSON Web Key. Returns `None` for keys that cannot verify a token, such as keys for encryption.
    pub(super) fn parse(key: &Value) -> Option<Self> {
        let text = |field| field::text(key, &[field]);
        if text("use").is_some_and(|purpose| purpose != "sig") {
            return None;
        }

        let number = |field| {
            let bytes = URL_SAFE_NO_PAD.decode(text(field)?.trim_end_matches('=')).ok()?;
            let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
            Some(bytes.get(zeros..)?.to_vec())
        };

        let material = match text("kty")? {
            "RSA" => KeyMaterial::Rsa(RsaPublicKeyComponents { n: number("n")?, e: number("e")? }),
            "EC" => {
                let (length, algorithm) = match text("crv")? {
                    "P-256" => (32_usize, Algorithm::Es256),
                    "P-384" => (48, Algorithm::Es384),
                    _ => return None,
                };

                // An uncompressed point is the byte 4 and both coordinates, each padded to the length of the curve.
                let mut point = vec![4];
                for coordinate in [number("x")?, number("y")?] {
                    point.resize(point.len() + length.checked_sub(coordinate.len())?, 0);
                    point.extend(coordinate);
                }
                KeyMaterial::Point(point, algorithm)
            }
            _ => return None,
        };

        // A key for an algorithm that is not supported verifies nothing.
        let algorithm = match text("alg") {
            Some(name) => Some(Algorithm::parse(name)?),
            None => None,
        };
        Some(Self { id: text("kid").map(str::to_owned), algorithm, material })
    }

    /// Whether this key is a candidate for a token with the key id `id`. A token without an id may be signed by any
    /// key.
    pub(super) fn is_named(&self, id: Option<&str>) -> bool {
        id.is_none() || self.id.as_deref() == id
    }

    pub(super) fn verifies(&self, algorithm: Algorithm, message: &[u8], signature: &[u8]) -> bool {
        if self.algorithm.is_some_and(|own| own != algorithm) {
            return false;
        }

        match (&self.material, algorithm.rsa()) {
            (KeyMaterial::Rsa(key), Some(parameters)) => key.verify(parameters, message, signature).is_ok(),
            (KeyMaterial::Point(point, own), None) if *own == algorithm => {
                let parameters = match own {
                    Algorithm::Es384 => &signature::ECDSA_P384_SHA384_FIXED,
                    _ => &signature::ECDSA_P256_SHA256_FIXED,
                };
                UnparsedPublicKey::new(parameters, point).verify(message, signature).is_ok()
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests;
