//! Rewrites what the parser of Kubernetes accepts although YAML forbids it.

use serde_saphyr::granit_parser::{ErrorKind, ScanError};

/// Returns `text` with the syntax at the position of `error` rewritten as valid YAML, or `None` if Kubernetes refuses
/// that syntax too.
pub(super) fn repair(text: &str, error: &ScanError) -> Option<String> {
    let (before, rest) = text.split_at_checked(error.marker().byte_offset()?)?;
    match error.kind() {
        ErrorKind::CommentNotSeparated => Some([before, " ", rest].concat()),
        ErrorKind::PlainScalarStartsWithDashFlowIndicator => Some([before, "'-'", rest.strip_prefix('-')?].concat()),
        _ => None,
    }
}
