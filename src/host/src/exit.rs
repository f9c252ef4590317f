//! Maps the error that ends a command to an exit code, and prints it with its causes and its *hint*, a line that says
//! what the user can do.

use std::process::ExitCode;

use crate::output;

/// An error with an exit code other than 1.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// Wrong use of the command line. Exit code 2.
    #[error("{0}")]
    Usage(String),
    /// Exit code 3.
    #[error("{0}")]
    NotFound(String),
    /// No replica answers, or there is no leader. Exit code 4.
    #[error("{0}")]
    Unavailable(String),
    /// The operation was refused because it would be unsafe. Exit code 5.
    #[error("{0}")]
    Refused(String),
    /// Exit code 6.
    #[error("{0}")]
    TimedOut(String),
}

impl Failure {
    const fn code(&self) -> u8 {
        match self {
            Self::Usage(_) => 2,
            Self::NotFound(_) => 3,
            Self::Unavailable(_) => 4,
            Self::Refused(_) => 5,
            Self::TimedOut(_) => 6,
        }
    }
}

/// The final text of an error with its hint, attached as context. The text already includes the error's causes.
#[derive(Debug)]
struct Rendered(String);

impl std::fmt::Display for Rendered {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// Joins the messages of an error and its causes. A cause that the previous message already quotes is left out.
fn with_causes(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if text.ends_with(&cause) {
            continue;
        }
        if !text.is_empty() {
            text.push_str(": ");
        }
        text.push_str(&cause);
    }
    text
}

/// Returns the text of an error as it is printed, with its hint.
pub fn text(error: &anyhow::Error) -> String {
    error.downcast_ref::<Rendered>().map_or_else(|| with_causes(error), ToString::to_string)
}

/// Returns the first line of an error's text, which leaves out the hint.
pub fn first_line(error: &anyhow::Error) -> String {
    text(error).lines().next().unwrap_or_default().to_owned()
}

/// Changes the text of an error. The exit code stays the same.
pub fn reworded(error: anyhow::Error, change: impl FnOnce(&str) -> String) -> anyhow::Error {
    let text = change(&text(&error));
    error.context(Rendered(text))
}

/// Whether the same request may succeed later or at another replica.
pub fn is_temporary(error: &anyhow::Error) -> bool {
    let failure = error.chain().find_map(|cause| cause.downcast_ref::<Failure>());
    matches!(failure, Some(Failure::Unavailable(_) | Failure::TimedOut(_)))
}

/// The result of `quiltd diff` if it has found differences: exit code 1 without a message, as with diff(1).
#[derive(Debug, thiserror::Error)]
#[error("there are differences")]
pub struct Differences;

/// Gives an error of `quiltd diff` an exit code above 1, because 1 means that there are differences.
pub fn above_one(error: anyhow::Error) -> anyhow::Error {
    if code(&error) > 1 || error.is::<Differences>() {
        return error;
    }

    let text = text(&error);
    anyhow::Error::new(Failure::Usage(String::new())).context(Rendered(text))
}

/// Adds a hint: what the operator can type or change. The exit code stays that of the original error.
pub fn hinted(error: impl Into<anyhow::Error>, hint: impl Into<String>) -> anyhow::Error {
    let error = error.into();
    let text = format!("{}\nhint: {}", with_causes(&error), hint.into());
    error.context(Rendered(text))
}

/// Converts an error of the agent, and keeps its hint.
pub fn agent_error(error: quilt_agent::AgentError) -> anyhow::Error {
    match error.hint().map(str::to_owned) {
        Some(hint) => hinted(error, hint),
        None => error.into(),
    }
}

/// Adds a hint to the error of a `Result`; see [`hinted`].
pub trait Hinted<T> {
    fn hint(self, hint: impl Into<String>) -> anyhow::Result<T>;
}

impl<T, E: Into<anyhow::Error>> Hinted<T> for Result<T, E> {
    fn hint(self, hint: impl Into<String>) -> anyhow::Result<T> {
        self.map_err(|error| hinted(error, hint))
    }
}

/// Prints the error on stderr and returns the exit code.
pub fn report(error: &anyhow::Error) -> ExitCode {
    if !error.is::<Differences>() {
        output::note(&format!("error: {}", text(error)));
    }
    ExitCode::from(code(error))
}

fn code(error: &anyhow::Error) -> u8 {
    error.chain().find_map(|cause| cause.downcast_ref::<Failure>()).map_or(1, Failure::code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quoted_cause_is_printed_once() {
        let cause = anyhow::anyhow!("no such file");
        assert_eq!(
            with_causes(&cause.context("/x: no such file").context("the backup cannot be read")),
            "the backup cannot be read: /x: no such file"
        );
    }

    #[test]
    fn only_the_control_plane_may_recover() {
        let error = hinted(Failure::TimedOut("too slow\nfor this".into()), "wait");
        assert!(is_temporary(&error));
        assert!(!is_temporary(&Failure::NotFound("x".into()).into()));
        assert_eq!(first_line(&error), "too slow");
    }

    /// `quiltd diff` ends with 1 only for differences.
    #[test]
    fn errors_of_diff_are_above_one() {
        let invalid = above_one(hinted(anyhow::anyhow!("invalid"), "correct it"));
        assert_eq!(code(&invalid), 2);
        assert_eq!(text(&invalid), "invalid\nhint: correct it");
        assert_eq!(code(&above_one(Failure::Unavailable("no leader".into()).into())), 4);
        assert_eq!(code(&above_one(Differences.into())), 1);
    }

    #[test]
    fn a_reworded_error_keeps_the_exit_code() {
        let error =
            reworded(hinted(Failure::NotFound("line 3".into()), "x"), |text| text.replace("line 3", "a.yaml:1"));
        assert_eq!(code(&error), 3);
        assert_eq!(text(&error), "a.yaml:1\nhint: x");
    }

    #[test]
    fn a_hint_keeps_the_exit_code() {
        let error = hinted(Failure::Unavailable("no replica answers".into()), "start one");
        assert_eq!(code(&error), 4);
        assert_eq!(error.downcast_ref::<Rendered>().expect("rendered").0, "no replica answers\nhint: start one");
    }
}
