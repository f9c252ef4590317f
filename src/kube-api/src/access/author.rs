//! [`Author`]: the text that each transaction stores to say who made the change, with which program, and in which
//! *session*, which is one run of that program.

use http::HeaderMap;
use http::header::USER_AGENT;
use quilt_api_types::history::{PROGRAM_HEADER, SESSION_HEADER};
use ring::digest::{SHA256, digest};

/// The separator between the parts of a stored author. No part contains it.
pub(crate) const SEPARATOR: char = '\u{1f}';

const SYSTEM_USERS: [&str; 3] = ["system:controller:", "system:node:", "quilt:node:"];
/// A service account that uses one of these programs is taken to act for a person, as in a CI pipeline.
const TOOLS: [&str; 3] = ["kubectl", "helm", "quiltd"];
/// The prefix that marks the session of a *restore*, which writes earlier or exported versions of objects back into a
/// cluster. Other sessions are hexadecimal.
const RESTORE: &str = "r";

#[derive(Clone, Copy, Debug)]
pub(crate) struct Author<'a> {
    /// The name of the user. Empty for the control plane itself.
    pub(crate) user: &'a str,
    /// The program as the client names it, such as `kubectl apply` or `Helm`. It may be empty.
    pub(crate) program: &'a str,
    /// An id that is the same for all writes of one run of the program. Empty if the program sends no session id.
    pub(crate) session: &'a str,
}

impl<'a> Author<'a> {
    pub(crate) fn parse(stored: &'a str) -> Self {
        let mut parts = stored.split(SEPARATOR);
        let mut next = || parts.next().unwrap_or_default();
        Self { user: next(), program: next(), session: next() }
    }

    /// Whether the author is the control plane, a controller or a node.
    pub(crate) fn is_system(self) -> bool {
        self.user.is_empty() || SYSTEM_USERS.iter().any(|prefix| self.user.starts_with(prefix))
    }

    /// Whether the author is part of the system, or a program that reacts to the cluster, such as a Kubernetes
    /// operator.
    pub(crate) fn is_automatic(self) -> bool {
        let is_tool =
            |tool: &&str| self.program.get(..tool.len()).is_some_and(|start| start.eq_ignore_ascii_case(tool));
        self.is_system() || self.user.starts_with("system:serviceaccount:") && !TOOLS.iter().any(is_tool)
    }

    pub(crate) fn is_restore(self) -> bool {
        self.session.starts_with(RESTORE)
    }
}

/// Returns the author to store for a request.
#[must_use]
pub fn of_request(user: String, headers: &HeaderMap) -> String {
    // `to_str` rejects a value with a control character such as `SEPARATOR`, so a header cannot add a part to the
    // author.
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let product = header(USER_AGENT.as_str()).and_then(|agent| agent.split(['/', ' ']).next());
    let product = product.map(|product| if product == "Mozilla" { "browser" } else { product });
    let program = header(PROGRAM_HEADER).or(product).unwrap_or_default();
    let session = header(SESSION_HEADER).map(shorten).unwrap_or_default();

    if program.is_empty() && session.is_empty() || Author::parse(&user).is_system() {
        return user;
    }
    format!("{user}{SEPARATOR}{program:.40}{SEPARATOR}{session}")
}

/// Returns the author to store for all transactions of a restore of objects. Several restores in one run of the program
/// get the same author. `plan` is the id of the restore's list of intended changes. It is used as the session if the
/// request has no session id.
pub(crate) fn format_for_restore(user: &str, program: &str, headers: &HeaderMap, plan: &str) -> String {
    let session = headers.get(SESSION_HEADER).and_then(|value| value.to_str().ok());
    let session = session.filter(|session| !session.is_empty()).unwrap_or(plan);
    format!("{user}{SEPARATOR}{program}{SEPARATOR}{RESTORE}{}", shorten(session))
}

/// Shortens a session id to 12 hexadecimal digits. That saves space, because the id is stored with every change.
fn shorten(session: &str) -> String {
    hex::encode(&digest(&SHA256, session.as_bytes()).as_ref()[..6])
}
