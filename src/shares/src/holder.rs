//! [`Holder`] is the party against which a pool of shared resources counts usage: a tenant, the operators, or all
//! anonymous clients.
//!
//! A pool has a *share* for each holder, a *common part* from which holders borrow beyond their shares, and a
//! *reserve*, which is half for operators and half for the heartbeats of nodes.

use std::sync::{Arc, LazyLock};

/// The names of holders that are not tenants. They cannot collide with the id of a tenant, which has no parentheses.
static OPERATORS: LazyLock<Arc<str>> = LazyLock::new(|| "(operators)".into());
static ANONYMOUS: LazyLock<Arc<str>> = LazyLock::new(|| "(anonymous)".into());

/// A user of a pool. It is cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Holder {
    pub(crate) name: Arc<str>,
    /// The half of the reserve that the holder may use when its share and the common part have no room.
    pub(crate) reserve: Option<Reserve>,
    /// Whether the holder may use the common part.
    pub(crate) may_borrow: bool,
}

/// One of the two halves of a pool's reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Reserve {
    Operators,
    Heartbeats,
}

impl Holder {
    /// A tenant with all of its clusters, users and nodes.
    pub fn tenant(id: impl Into<Arc<str>>) -> Self {
        Self { name: id.into(), reserve: None, may_borrow: true }
    }

    /// A tenant while one of its nodes sends a heartbeat. It may use the reserve for heartbeats.
    pub fn heartbeats_of(tenant: impl Into<Arc<str>>) -> Self {
        Self { name: tenant.into(), reserve: Some(Reserve::Heartbeats), may_borrow: true }
    }

    /// The operators, and the control plane when it works for no tenant.
    pub fn operators() -> Self {
        Self { name: Arc::clone(&OPERATORS), reserve: Some(Reserve::Operators), may_borrow: true }
    }

    /// All clients that are not authenticated. Together they have one share, and nothing of the common part.
    pub fn anonymous() -> Self {
        Self { name: Arc::clone(&ANONYMOUS), reserve: None, may_borrow: false }
    }

    /// The id of the tenant. For a holder that is not a tenant, it is a word in parentheses, such as `(operators)`.
    pub const fn name(&self) -> &Arc<str> {
        &self.name
    }

    pub fn is_tenant(&self) -> bool {
        !self.name.starts_with('(')
    }

    pub const fn has_reserve(&self) -> bool {
        self.reserve.is_some()
    }
}
