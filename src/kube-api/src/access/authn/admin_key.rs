//! [`AdminKey`]: the credential of an operator of the control plane, and the Kubernetes user that it stands for.

use std::sync::Arc;

use quilt_api_types::admin_keys::AdminRole;
use quilt_proto::Compare;

use super::bound::Bound;
use super::role::{GROUP, name_as_extra};
use crate::access::identity::{AUTHENTICATED, Identity, IdentityKind, MASTERS, Scope};

/// A valid admin key.
#[derive(Clone, Debug, PartialEq)]
pub struct AdminKey {
    pub id: String,
    /// The name of the key. The first key of a control plane has none.
    pub name: Option<String>,
    pub role: AdminRole,
    /// The limits that credentials created with this key inherit: they expire and are revoked with it. `None` if the
    /// key never expires.
    pub bound: Option<Arc<Bound>>,
}

impl AdminKey {
    /// The error and the hint for a request that the role `view` does not allow.
    pub const READ_ONLY: (&str, &str) = (
        "this admin key has the role view, and this needs the role admin",
        "use a key with that role; quiltd operator keys list shows them",
    );

    /// Returns the key as a user of the Kubernetes API.
    ///
    /// `guards` are the preconditions under which that user's writes commit: that the key's stored record has not
    /// changed, so that a revoked key cannot write.
    pub(crate) fn identity(self, guards: Vec<Compare>) -> Identity {
        let (user, group) = match self.role {
            AdminRole::Admin => ("quilt:admin", MASTERS.to_owned()),
            // Aggregated API servers, which APIServices name, authorize the viewer by this group.
            AdminRole::View => ("quilt:viewer", format!("{GROUP}{}", self.role)),
        };

        Identity {
            user: user.into(),
            uid: if self.name.is_some() { self.id } else { String::new() },
            groups: vec![group, AUTHENTICATED.into()],
            extra: name_as_extra(self.name.unwrap_or_default()),
            scope: Scope::ControlPlane,
            kind: IdentityKind::Admin,
            guards,
            bound: self.bound,
        }
    }
}
