//! The version of this program. Only the binary knows its commit, so that a new commit rebuilds no library.

use std::sync::OnceLock;

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Records the commit of the binary. Only the first call has an effect.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

#[must_use]
pub fn commit() -> &'static str {
    COMMIT.get().unwrap_or(&"unknown")
}

/// The release and the commit that it was built from.
#[must_use]
pub fn full() -> String {
    format!("{}+{}", env!("CARGO_PKG_VERSION"), commit())
}
