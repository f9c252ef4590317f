//! Admission: [the chain](admit) of steps that completes and checks an object before it is written, and the rules of
//! those steps.
//!
//! The code does no IO, so that the Kubernetes API, the Quilt API and the controllers can all run it.

mod chain;
pub mod dynamic;
pub mod limits;
mod mountable_secrets;
pub mod mutation;
mod plugins;
mod pod;
pub mod pod_security;
pub mod priority;
pub mod quota;
mod resize;
pub mod review;
pub mod scopes;
mod unowned;
pub mod usage;
pub mod warning;

pub use self::chain::{Author, Host, Outcome, Part, Request, Settings, admit, check_alone};
use crate::kinds::Kind;

/// A kind of object, as quotas name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Resource<'a> {
    /// API group, empty for core.
    pub group: &'a str,
    /// Plural, such as `deployments`.
    pub plural: &'a str,
}

impl<'a> Resource<'a> {
    #[must_use]
    pub const fn new(group: &'a str, plural: &'a str) -> Self {
        Self { group, plural }
    }

    fn is(self, plural: &str) -> bool {
        self.group.is_empty() && self.plural == plural
    }

    /// Whether quotas never count this resource. Events expire by themselves, and a full quota must not keep them from
    /// being written.
    #[must_use]
    pub fn is_exempt(self) -> bool {
        self.plural == "events" && matches!(self.group, "" | "events.k8s.io")
    }
}

impl<'a> From<&'a Kind> for Resource<'a> {
    fn from(kind: &'a Kind) -> Self {
        Self::new(&kind.group, &kind.plural)
    }
}
