//! What the built-in admission of Kubernetes does beyond the object itself: limits and quotas of a namespace, and
//! priority classes. Pure, so that the API and the controllers admit objects in the same way, with the same messages.

pub mod limits;
pub mod priority;
pub mod quota;
pub mod scopes;
pub mod usage;

use crate::kind::Kind;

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

    /// Whether quotas never count it. Events expire by themselves, and nobody should be unable to write them.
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
