//! Describes what is wrong with invalid YAML, for the people who wrote it.

use serde_saphyr::granit_parser::{ErrorKind, ScanError};

use super::comment;
use crate::document::DecodeError;

pub(super) fn error(text: &str, error: &ScanError) -> DecodeError {
    if *error.kind() == ErrorKind::RecursionLimitExceeded {
        return DecodeError::TooDeep;
    }

    let cause = find_cause(error.kind());
    let problem = cause.to_string();
    let found = super::error(*error.marker(), problem.as_str());
    let line = error.marker().line();
    if cause == Cause::Tab {
        return at_tab(text, line, &problem).unwrap_or(found);
    }

    // A `//` comment on an earlier line shows up as a missing or stray colon.
    if matches!(cause, Cause::NoColon | Cause::StrayColon)
        && let Some((line, column)) = comment::before(text, line)
    {
        return DecodeError::Yaml { line, column, problem: comment::PROBLEM.into() };
    }

    found
}

/// The cause of a syntax error. For the first three causes, the function `error` looks for a more exact position than
/// the parser reports.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Cause {
    #[error("a tab where YAML allows only spaces: indent with spaces")]
    Tab,
    #[error("a key without \":\" after it")]
    NoColon,
    #[error("a \":\" that does not belong here: quote text that contains one")]
    StrayColon,
    #[error("{0}")]
    Other(String),
}

/// Returns an error at the first line, from line `from` on, that is indented with a tab. The parser reports an earlier
/// position.
fn at_tab(text: &str, from: usize, problem: &str) -> Option<DecodeError> {
    let mut lines = text.lines().enumerate().skip(from.saturating_sub(1));
    lines.find_map(|(index, line)| {
        let indentation = line.len() - line.trim_start_matches([' ', '\t']).len();
        let tab = line.find('\t').filter(|tab| *tab < indentation)?;
        Some(DecodeError::Yaml { line: index + 1, column: tab + 1, problem: problem.to_owned() })
    })
}

fn find_cause(kind: &ErrorKind) -> Cause {
    use ErrorKind as Kind;

    let text = match kind {
        Kind::TabNotAllowed
        | Kind::TabInBlockIndentation
        | Kind::TabInIndentation
        | Kind::TabAtBlockScalarStart
        | Kind::TabInPlainScalar => return Cause::Tab,
        Kind::InvalidIndentation
        | Kind::InvalidBlockScalarIndent
        | Kind::InvalidFlowScalarIndent
        | Kind::ExpectedBlockMappingKey
        | Kind::ExpectedBlockSequenceEntry => "the indentation does not match that of the lines before",
        Kind::UnclosedFlowCollection { open } => return Cause::Other(format!("{open:?} is not closed")),
        Kind::MismatchedFlowCollectionEnd { open, close } => {
            return Cause::Other(format!("{open:?} is closed by {close:?}"));
        }
        Kind::UnexpectedEofFlowSequence | Kind::ExpectedFlowSequenceSeparator => "a list lacks its \",\" or \"]\"",
        Kind::UnexpectedEofFlowMapping
        | Kind::UnexpectedEofImplicitFlowMapping
        | Kind::ExpectedFlowMappingSeparator => "an object lacks its \",\" or \"}\"",
        Kind::MisplacedFlowCollectionEnd => "a closing bracket without an opening one",
        Kind::UnclosedQuotedScalar | Kind::DocumentIndicatorInQuotedScalar => "a quote is not closed",
        Kind::InvalidTrailingSingleQuotedScalar | Kind::InvalidTrailingDoubleQuotedScalar => {
            "text after a closing quote"
        }
        Kind::UnknownQuotedScalarEscape
        | Kind::InvalidQuotedScalarHexEscape
        | Kind::InvalidLowSurrogateHexEscape
        | Kind::InvalidLowSurrogate
        | Kind::MissingLowSurrogate
        | Kind::UnpairedLowSurrogate
        | Kind::InvalidUnicodeEscape => "an unknown escape in quoted text: write a backslash twice",
        Kind::SimpleKeyExpected | Kind::InvalidSimpleKey => return Cause::NoColon,
        Kind::MappingValueNotAllowed
        | Kind::InvalidColonPlacement
        | Kind::FlowMappingValueAdjacentCollection
        | Kind::InvalidMappingValueWhitespace => return Cause::StrayColon,
        Kind::MappingKeyNotAllowed => "a key that does not belong here",
        Kind::BlockEntryInFlowCollection
        | Kind::BlockSequenceEntryNotAllowed
        | Kind::InvalidBlockEntryWhitespace
        | Kind::PlainScalarStartsWithDashFlowIndicator => "a \"-\" that does not begin a list here",
        Kind::UnknownAnchor => {
            "an alias (*name) without an anchor (&name) before it: quote text that begins with \"*\""
        }
        Kind::MissingAnchorOrAliasName => "\"&\" or \"*\" without a name: quote text that begins with one",
        Kind::UnexpectedCharacter { character } => {
            return Cause::Other(format!("{character:?} cannot begin a value: quote text that begins with it"));
        }
        Kind::ZeroBlockScalarIndent | Kind::InvalidBlockScalarHeader => "text after \"|\" or \">\"",
        Kind::CommentNotSeparated | Kind::CommentInterceptedScalar => "a comment that does not belong here",
        Kind::BomInsideDocument => "a byte-order mark in the middle of the text",
        Kind::InvalidDocumentEnd | Kind::ExpectedDocumentStart | Kind::MissingDocumentEndBeforeDirective => {
            "text between two documents: separate them by a line with ---"
        }
        Kind::UnexpectedEof | Kind::UnexpectedEofBlockSequence | Kind::UnexpectedEofBlockMapping => {
            "the text ends in the middle of a value"
        }
        _ => "this is not YAML",
    };

    Cause::Other(text.into())
}
