//! Rewrites what the parser of Kubernetes accepts although YAML forbids it.

use serde_saphyr::granit_parser::{ErrorKind, ScanError};

/// The number of spaces inserted before an under-indented line of quoted text. Indentation is not part of a quoted
/// text, so too much does no harm.
const INDENTATION: usize = 64;

/// Returns `text` with the syntax at the position of `error` rewritten as valid YAML, or `None` if Kubernetes refuses
/// that syntax too.
pub(super) fn repair(text: &str, error: &ScanError) -> Option<String> {
    let (before, rest) = text.split_at_checked(error.marker().byte_offset()?)?;
    match error.kind() {
        ErrorKind::CommentNotSeparated => Some([before, " ", rest].concat()),
        ErrorKind::InvalidQuotedScalarIndent => Some([before, &" ".repeat(INDENTATION), rest].concat()),
        ErrorKind::PlainScalarStartsWithDashFlowIndicator => Some([before, "'-'", rest.strip_prefix('-')?].concat()),
        _ => None,
    }
}
