//! [`Identity`]: the sender of a request. `authn` derives it from credentials, and `authz` decides what it may do.

use std::collections::BTreeMap;
use std::sync::Arc;

use quilt_proto::Compare;
use rustls::server::danger::ClientCertVerifier;
use rustls_pki_types::CertificateDer;

use crate::access::authn::{Bound, ClientCertificate};
use crate::store::directory::Cluster;

/// The key in [`Identity::extra`] for the name of an API key.
pub(crate) const KEY_NAME: &str = "quilt.sh/key-name";

/// The group whose members may do everything in every cluster of their scope.
pub const MASTERS: &str = "system:masters";
/// The group of a tenant's own credentials: cluster-admin in the clusters of that tenant.
pub const TENANT_ADMINS: &str = "quilt:tenant-admins";
pub const NODES: &str = "system:nodes";
pub const AUTHENTICATED: &str = "system:authenticated";
/// The user of requests without a credential.
pub(crate) const ANONYMOUS: &str = "system:anonymous";
/// The group of requests without a credential.
pub(crate) const UNAUTHENTICATED: &str = "system:unauthenticated";
/// The group of all service accounts. The accounts of a namespace also have this group with the namespace appended.
pub(crate) const SERVICE_ACCOUNTS_GROUP: &str = "system:serviceaccounts";
/// The name of a kubelet's user is this prefix and the name of its node.
pub const NODE_USER: &str = "system:node:";

/// The prefix of the names of the control plane's own users and groups.
pub(crate) const OWN_PREFIX: &str = "quilt:";
/// The key in `Identity::extra` for the id of the credential with which the user has authenticated.
pub(crate) const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";

/// Returns the user name of a service account.
pub(crate) fn service_account_user(namespace: &str, name: &str) -> String {
    format!("system:serviceaccount:{namespace}:{name}")
}

/// Returns the groups of the service accounts in a namespace, besides [`AUTHENTICATED`].
pub(crate) fn service_account_groups(namespace: &str) -> Vec<String> {
    vec![SERVICE_ACCOUNTS_GROUP.into(), format!("{SERVICE_ACCOUNTS_GROUP}:{namespace}")]
}

#[derive(Clone, Debug, PartialEq)]
pub struct Identity {
    /// The user name, such as `quilt:admin` or `quilt:tenant:<id>`.
    pub user: String,
    /// The uid of the user. Empty if the credential names none.
    pub uid: String,
    pub groups: Vec<String>,
    /// Further attributes of the user, such as the Pod that a service-account token is bound to.
    pub extra: BTreeMap<String, Vec<String>>,
    pub scope: Scope,
    pub kind: IdentityKind,
    /// Preconditions of every transaction of this identity: its credential has not changed. So a write with a revoked
    /// credential cannot commit.
    pub guards: Vec<Compare>,
    /// The limits that credentials created by this identity inherit: they expire and are revoked with its credential.
    /// Set if that credential is a tenant token or a key that expires, or was created with such a token or key.
    pub bound: Option<Arc<Bound>>,
}

/// The clusters in which an [`Identity`] is accepted. Its requests for any other cluster are answered as if that
/// cluster did not exist, whatever its groups are.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scope {
    /// All clusters.
    ControlPlane,
    /// The clusters of this tenant.
    Tenant(String),
    /// Only the cluster with this id, for example because that cluster has issued the credential.
    Cluster(String),
    /// The union of these scopes.
    Several(Vec<Self>),
}

impl Scope {
    #[must_use]
    pub fn covers(&self, cluster: &Cluster) -> bool {
        match self {
            Self::ControlPlane => true,
            Self::Tenant(tenant) => *tenant == cluster.tenant_id,
            Self::Cluster(id) => *id == cluster.id,
            Self::Several(scopes) => scopes.iter().any(|scope| scope.covers(cluster)),
        }
    }

    /// Returns the cluster that paths without the prefix `/clusters/{id}` address, if the scope names a cluster.
    #[must_use]
    pub fn home(&self) -> Option<&str> {
        match self {
            Self::Cluster(id) => Some(id),
            Self::Several(scopes) => scopes.iter().find_map(Self::home),
            Self::ControlPlane | Self::Tenant(_) => None,
        }
    }
}

/// The kind of credential behind an [`Identity`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdentityKind {
    /// An admin key (`qa_…`).
    Admin,
    /// A tenant token, or an API key with all rights of its tenant.
    Tenant,
    /// A service-account token.
    ServiceAccount,
    /// Any other user, such as one with a client certificate, with an API key that has limited rights, or with a token
    /// that another service has issued or reviewed.
    User,
    /// The control plane itself, which may write reserved fields.
    ControlPlane,
}

impl Identity {
    /// Returns the name of this user in the history of changes. It includes the name of the user's API key or admin
    /// key, if there is one. It is shortened to save space, since it is stored with each change.
    #[must_use]
    pub fn author(&self) -> String {
        let name = match self.extra.get(KEY_NAME).and_then(|names| names.first()) {
            Some(key) => format!("{:.200} ({key:.64})", self.user),
            None => format!("{:.200}", self.user),
        };
        name.replace(super::author::SEPARATOR, "\u{fffd}")
    }

    /// Returns the identity for writes that no client has asked for.
    #[must_use]
    pub fn control_plane() -> Self {
        Self {
            user: "system:quilt".into(),
            uid: String::new(),
            groups: vec![MASTERS.into(), AUTHENTICATED.into()],
            extra: BTreeMap::new(),
            scope: Scope::ControlPlane,
            kind: IdentityKind::ControlPlane,
            guards: Vec::new(),
            bound: None,
        }
    }

    #[must_use]
    pub fn is_in(&self, group: &str) -> bool {
        self.groups.iter().any(|own| own == group)
    }
}

/// Request extension with the TLS client certificate, if the peer has one. The listener must have verified that the
/// peer has the certificate's private key. It verifies nothing else about the certificate.
#[derive(Clone, Debug, Default)]
pub struct PeerCertificate(pub Option<Arc<ClientCertificate>>);

impl PeerCertificate {
    /// Parses the first certificate of the peer's chain.
    #[must_use]
    pub fn new(certificate: Option<CertificateDer<'static>>) -> Self {
        Self(certificate.and_then(ClientCertificate::parse).map(Arc::new))
    }

    /// Parses the whole chain of a peer. `authorities` are the external CAs that the operator trusts. If one of them
    /// has issued the certificate, the certificate is verified at once.
    #[must_use]
    pub fn from_chain(chain: &[CertificateDer<'static>], authorities: Option<&dyn ClientCertVerifier>) -> Self {
        match authorities.and_then(|authorities| ClientCertificate::verify(authorities, chain)) {
            Some(verified) => Self(Some(Arc::new(verified))),
            None => Self::new(chain.first().cloned()),
        }
    }
}
