//! [`Warning`]: a message for the client about a write that is admitted nevertheless.

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Warning {
    pub topic: Topic,
    pub text: String,
}

/// What a warning is about. The Quilt API, which is served beside the Kubernetes API, shows the topic as the warning's
/// code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    /// A field is stored, but has no effect.
    NoEffect,
    PodSecurity,
    Other,
}
