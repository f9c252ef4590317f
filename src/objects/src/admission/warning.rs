//! [`Warning`]: what a client is told about a write that is admitted.

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Warning {
    pub topic: Topic,
    pub text: String,
}

/// The Quilt API shows it as a code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    /// Something is stored, but ignored.
    NoEffect,
    PodSecurity,
    Other,
}
