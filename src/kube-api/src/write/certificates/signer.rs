//! [`Signer`]: the three built-in signers of Kubernetes that the control plane runs, and which certificate signing
//! requests each of them accepts.

use rcgen::SanType;

use super::signing_request::SigningRequest;
use crate::access::authz::kubelet_rights::CONTROL_PLANE;
use crate::access::identity::{MASTERS, NODE_USER, NODES, TENANT_ADMINS};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Signer {
    /// Client certificates of any user.
    Client,
    /// Client certificates of kubelets.
    KubeletClient,
    /// Serving certificates of kubelets.
    KubeletServing,
}

/// The key usages of a certificate, as `spec.usages` spells them.
pub(super) const DIGITAL_SIGNATURE: &str = "digital signature";
pub(super) const KEY_ENCIPHERMENT: &str = "key encipherment";
pub(super) const CLIENT_AUTH: &str = "client auth";
pub(super) const SERVER_AUTH: &str = "server auth";

impl Signer {
    const ALL: [Self; 3] = [Self::Client, Self::KubeletClient, Self::KubeletServing];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Client => "kubernetes.io/kube-apiserver-client",
            Self::KubeletClient => "kubernetes.io/kube-apiserver-client-kubelet",
            Self::KubeletServing => "kubernetes.io/kubelet-serving",
        }
    }

    /// Returns the signer with this name, or `None` if the control plane does not run it.
    pub(super) fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|signer| signer.name() == name)
    }

    /// Refuses a client certificate for a group whose members may do everything, at the API or at kubelets. Otherwise
    /// the permission to approve requests would lead to every other permission.
    ///
    /// # Errors
    /// The message that names the forbidden group.
    pub(super) fn check_groups(self, request: &SigningRequest) -> Result<(), String> {
        if self != Self::Client {
            return Ok(());
        }

        let unlimited =
            request.groups.iter().find(|group| [MASTERS, TENANT_ADMINS, CONTROL_PLANE].contains(&group.as_str()));
        match unlimited {
            Some(group) => Err(format!("use of {} signer with {group} group is not allowed", self.name())),
            None => Ok(()),
        }
    }

    /// Checks that this signer signs the request for these usages. The checks that were made when the request was
    /// created are repeated, because a stored request may be older than those checks.
    ///
    /// # Errors
    /// The reason why the signer refuses.
    pub(super) fn check(self, request: &SigningRequest, usages: &[&str]) -> Result<(), String> {
        match self {
            Self::Client => {
                self.check_groups(request)?;
                check_client_usages(usages)
            }
            Self::KubeletClient => {
                check_node_subject(request)?;
                forbid_names(request, &[DNS, EMAIL, ADDRESS, URI])?;
                check_kubelet_usages(usages, CLIENT_AUTH)
            }
            Self::KubeletServing => {
                check_node_subject(request)?;
                if !request.has_name(DNS.1) && !request.has_name(ADDRESS.1) {
                    return Err("DNS or IP subjectAltName is required".into());
                }
                forbid_names(request, &[EMAIL, URI])?;
                check_kubelet_usages(usages, SERVER_AUTH)
            }
        }
    }
}

/// A type of subject alternative name: its name in messages, and the test for it.
type NameKind = (&'static str, fn(&SanType) -> bool);

const DNS: NameKind = ("DNS", |name| matches!(name, SanType::DnsName(_)));
const EMAIL: NameKind = ("Email", |name| matches!(name, SanType::Rfc822Name(_)));
const ADDRESS: NameKind = ("IP", |name| matches!(name, SanType::IpAddress(_)));
const URI: NameKind = ("URI", |name| matches!(name, SanType::URI(_)));

fn forbid_names(request: &SigningRequest, forbidden: &[NameKind]) -> Result<(), String> {
    match forbidden.iter().find(|(_, is_kind)| request.has_name(*is_kind)) {
        Some((kind, _)) => Err(format!("{kind} subjectAltNames are not allowed")),
        None => Ok(()),
    }
}

fn check_node_subject(request: &SigningRequest) -> Result<(), String> {
    if request.groups != [NODES] {
        return Err(format!("subject organization is not {NODES}"));
    }
    match request.user.strip_prefix(NODE_USER) {
        Some(node) if !node.is_empty() => Ok(()),
        _ => Err(format!("subject common name does not begin with {NODE_USER}")),
    }
}

/// Checks the usages of a kubelet's certificate. `key encipherment` is optional, because only RSA keys need it.
fn check_kubelet_usages(usages: &[&str], purpose: &str) -> Result<(), String> {
    let allowed = [purpose, DIGITAL_SIGNATURE, KEY_ENCIPHERMENT];
    let is_complete = usages.contains(&purpose) && usages.contains(&DIGITAL_SIGNATURE);
    if is_complete && usages.iter().all(|usage| allowed.contains(usage)) {
        return Ok(());
    }

    let mut expected = allowed;
    expected.sort_unstable();
    Err(format!("usages did not match [{}]", expected.join(" ")))
}

fn check_client_usages(usages: &[&str]) -> Result<(), String> {
    let allowed = [CLIENT_AUTH, DIGITAL_SIGNATURE, KEY_ENCIPHERMENT];
    if let Some(other) = usages.iter().find(|usage| !allowed.contains(usage)) {
        return Err(format!("invalid usage for client certificate: {other}"));
    }

    if usages.contains(&CLIENT_AUTH) {
        Ok(())
    } else {
        Err(format!("missing required usage for client certificate: {CLIENT_AUTH}"))
    }
}

#[cfg(test)]
mod tests {
    use rcgen::CertificateParams;

    use super::*;
    use crate::access::authn::der::client_signing_request;

    fn request(user: &str, groups: &[&str], names: &[&str]) -> SigningRequest {
        let key = quilt_tls::generate_key().expect("a key");
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let with_names = CertificateParams::new(names).expect("names").serialize_request(&key).expect("a request");
        let names = SigningRequest::parse(with_names.pem().expect("PEM").as_bytes()).expect("valid").names;

        let groups: Vec<String> = groups.iter().map(|group| (*group).to_owned()).collect();
        let pem = client_signing_request(user, &groups, &key).expect("a request");
        let request = SigningRequest::parse(pem.as_bytes()).expect("valid");

        assert_eq!(request.user, user);
        assert_eq!(request.groups, groups);
        assert!(request.public_key.is_some());
        SigningRequest { names, ..request }
    }

    #[test]
    fn each_signer_signs_only_what_it_is_for() {
        let client = ["client auth", "digital signature"];
        let server = ["server auth", "digital signature"];
        let jane = request("jane", &["dev", "ops"], &[]);
        let node = request("system:node:n1", &[NODES], &[]);
        let endpoint = request("system:node:n1", &[NODES], &["n1", "10.0.0.1"]);
        let why = |signer: Signer, request: &SigningRequest, usages: &[&str]| {
            signer.check(request, usages).err().unwrap_or_default()
        };

        assert_eq!(why(Signer::Client, &jane, &client), "");
        for group in [MASTERS, TENANT_ADMINS, CONTROL_PLANE] {
            assert!(why(Signer::Client, &request("root", &["dev", group], &[]), &client).contains(group));
        }
        assert_eq!(why(Signer::Client, &jane, &server), "invalid usage for client certificate: server auth");
        assert!(why(Signer::Client, &jane, &["digital signature"]).starts_with("missing required usage"));

        assert_eq!(why(Signer::KubeletClient, &node, &client), "");
        assert_eq!(why(Signer::KubeletClient, &jane, &client), "subject organization is not system:nodes");
        assert_eq!(why(Signer::KubeletClient, &endpoint, &client), "DNS subjectAltNames are not allowed");
        assert_eq!(
            why(Signer::KubeletClient, &node, &["client auth"]),
            "usages did not match [client auth digital signature key encipherment]"
        );
        assert!(why(Signer::KubeletClient, &request("system:node:", &[NODES], &[]), &client).contains("common name"));

        assert_eq!(why(Signer::KubeletServing, &endpoint, &server), "");
        assert_eq!(why(Signer::KubeletServing, &node, &server), "DNS or IP subjectAltName is required");
    }
}
