//! [`Confirm`]: asks for confirmation before something that cannot be undone.

use std::io::{BufRead, IsTerminal, Write};

use quilt_host::exit::{Failure, hinted};

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Confirm {
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

impl Confirm {
    /// For a question that the user has answered already.
    pub(crate) const GIVEN: Self = Self { yes: true };

    pub(crate) const fn is_given(self) -> bool {
        self.yes
    }

    /// Succeeds if `--yes` was given or the user confirms. Without a terminal the answer is no.
    pub(crate) fn ask(self, question: &str) -> anyhow::Result<()> {
        if self.yes {
            return Ok(());
        }
        prompt(question, || {
            hinted(Failure::Refused(format!("no terminal to ask for confirmation: {question}")), "add --yes to confirm")
        })
    }
}

/// Succeeds if the user confirms at the terminal. `no_terminal` is the error when there is none.
pub(crate) fn prompt(question: &str, no_terminal: impl FnOnce() -> anyhow::Error) -> anyhow::Result<()> {
    let mut answers = std::io::stdin().lock();
    if !std::io::stdin().is_terminal() {
        return Err(no_terminal());
    }

    let mut out = std::io::stderr().lock();
    write!(out, "{question} [y/N] ")?;
    out.flush()?;

    let mut answer = String::new();
    answers.read_line(&mut answer)?;
    if is_yes(&answer) { Ok(()) } else { Err(Failure::Refused("cancelled: nothing was changed".into()).into()) }
}

fn is_yes(answer: &str) -> bool {
    ["y", "yes"].contains(&answer.trim().to_ascii_lowercase().as_str())
}

#[cfg(test)]
mod tests {
    use super::is_yes;

    #[test]
    fn only_y_and_yes_confirm() {
        assert!(is_yes("y\n"));
        assert!(is_yes(" Yes\n"));
        for no in ["\n", "", "n\n", "yep\n", "no\n"] {
            assert!(!is_yes(no), "{no}");
        }
    }
}
