//! [`Holder`]: whom a pool counts a claim against.

use std::sync::{Arc, LazyLock};

/// The id of a tenant has no parentheses.
static OPERATORS: LazyLock<Arc<str>> = LazyLock::new(|| "(operators)".into());
static ANONYMOUS: LazyLock<Arc<str>> = LazyLock::new(|| "(anonymous)".into());

/// It is cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Holder {
    pub(crate) name: Arc<str>,
    /// The half of the reserve that the holder may use when it gets nothing else.
    pub(crate) reserve: Option<Reserve>,
    /// Whether the holder may use the common part.
    pub(crate) may_borrow: bool,
}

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

    /// A tenant while one of its nodes shows that it is alive.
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

    /// The id of the tenant, or a word in parentheses.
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
