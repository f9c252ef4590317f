//! Rewrites what the parser of Kubernetes accepts although YAML forbids it.

use serde_saphyr::granit_parser::{ErrorKind, ScanError};

/// Within quotes the indentation of a line is not a part of the text, so that too much does no harm.
const INDENTATION: usize = 64;

/// A valid spelling of `text` at the place of `error`; `None` if Kubernetes refuses that place too.
pub(super) fn repair(text: &str, error: &ScanError) -> Option<String> {
    let (before, rest) = text.split_at_checked(error.marker().byte_offset()?)?;
    match error.kind() {
        ErrorKind::CommentNotSeparated => Some([before, " ", rest].concat()),
        ErrorKind::InvalidQuotedScalarIndent => Some([before, &" ".repeat(INDENTATION), rest].concat()),
        ErrorKind::PlainScalarStartsWithDashFlowIndicator => Some([before, "'-'", rest.strip_prefix('-')?].concat()),
        _ => None,
    }
}
