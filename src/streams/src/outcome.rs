//! [`Outcome`] says how a command of `kubectl exec` has ended, and formats that as Kubernetes clients expect it.

use serde_json::{Value, json};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The command has exited with `code`. `command` is its command line, which the message of a failure quotes.
    Exited { code: i32, command: String },
    /// The command was not run to its end.
    Failed(String),
}

impl Outcome {
    /// Returns the `metav1.Status` that a server sends last, in the protocols `v4.channel.k8s.io` and later. Clients
    /// read the exit code from it.
    pub(crate) fn status(&self) -> Value {
        match self {
            Self::Exited { code: 0, .. } => json!({"metadata": {}, "status": "Success"}),
            Self::Exited { code, .. } => json!({
                "metadata": {},
                "status": "Failure",
                "message": self.text(),
                "reason": "NonZeroExitCode",
                "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]},
            }),
            Self::Failed(why) => json!({
                "metadata": {},
                "status": "Failure",
                "message": format!("Internal error occurred: {}", self.text()),
                "reason": "InternalError",
                "details": {"causes": [{"message": format!("error executing command in container: {why}")}]},
                "code": 500,
            }),
        }
    }

    /// The message of a failure.
    pub(crate) fn text(&self) -> String {
        match self {
            Self::Exited { code, command } => format!(
                "command terminated with non-zero exit code: error executing command [{command}], exit code {code}"
            ),
            Self::Failed(why) => format!("error executing command in container: {why}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients look for exactly these fields.
    #[test]
    fn clients_find_the_exit_code() {
        let exited = |code| Outcome::Exited { code, command: "sh -c x".to_owned() }.status();
        assert_eq!(exited(0), json!({"metadata": {}, "status": "Success"}));

        let failed = exited(3);
        assert_eq!(failed["reason"], "NonZeroExitCode");
        assert_eq!(failed["details"]["causes"], json!([{"reason": "ExitCode", "message": "3"}]));

        let internal = Outcome::Failed("no such program".to_owned()).status();
        assert_eq!(internal["reason"], "InternalError");
        assert_eq!(internal["code"], 500);
        assert_eq!(
            internal["message"],
            "Internal error occurred: error executing command in container: no such program"
        );
    }
}
