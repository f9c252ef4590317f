//! [`Standing`]: reports the state of its rate limits to a client: in headers, in a warning before a limit is reached,
//! and in the refusal.

use axum::body::Body;
use http::{HeaderName, HeaderValue, Response};
use quilt_values::status::Status;

use super::share::{Balance, Limit};
use crate::http::headers::{mark_unique, warn};
use crate::http::problem::Problem;

const LIMIT: HeaderName = HeaderName::from_static("x-ratelimit-limit");
const REMAINING: HeaderName = HeaderName::from_static("x-ratelimit-remaining");
const RESET: HeaderName = HeaderName::from_static("x-ratelimit-reset");

/// The state of the limits that a request has counted against. Empty if there were none.
#[derive(Clone, Debug, Default)]
pub struct Standing {
    /// The balance of the user's limit, or of the limit that has refused the request.
    balance: Option<Balance>,
    warnings: Vec<String>,
}

/// A request that is over a limit.
#[derive(Debug)]
pub struct Refused {
    pub problem: Problem,
    pub standing: Standing,
}

/// The owner of a limit.
#[derive(Clone, Copy, Debug)]
pub(super) enum LimitOwner<'a> {
    /// A user. `number` is the name of the setting that has the limit, such as `list`.
    User {
        user: &'a str,
        number: &'a str,
    },
    /// A user, with the name of the rule that sets the limit.
    Rule {
        user: &'a str,
        rule: &'a str,
    },
    Tenant(&'a str),
    NodesOf(&'a str),
}

impl LimitOwner<'_> {
    /// Returns a message about the limit, with the command by which an operator can raise it. `done` is what the owner
    /// has done to the limit, such as "used up", and `effect` is the consequence.
    fn describe(self, limit: Limit, done: &str, effect: &str) -> String {
        let budget = |tenant| format!("tenant budget set {tenant} --requests N");
        let (subject, name, command) = match self {
            Self::User { user, number } => (format!("{user} has"), number, format!("operator limits set --{number} N")),
            Self::Rule { user, rule } => (format!("{user} has"), rule, format!("operator limits rule {rule} ...")),
            Self::Tenant(tenant) => (format!("tenant {tenant} as a whole has"), "requests", budget(tenant)),
            Self::NodesOf(tenant) => (format!("the nodes of tenant {tenant} have"), "requests", budget(tenant)),
        };

        let requests = limit.requests;
        let seconds = limit.window_ms / 1_000;
        format!(
            "{subject} {done} the limit '{name}' of {requests} requests in {seconds} s; {effect}. \
             An operator can raise it: quiltd {command}"
        )
    }
}

impl Standing {
    /// Adds the result of counting a request against a limit.
    pub(super) fn add(
        &mut self,
        holder: LimitOwner<'_>,
        limit: Limit,
        spent: Result<Balance, Balance>,
    ) -> Result<(), Refused> {
        let balance = spent.map_err(|balance| {
            let seconds = u32::try_from(balance.retry_in_ms.div_ceil(1_000)).unwrap_or(u32::MAX).max(1);
            let message = holder.describe(limit, "used up", &format!("retry in {seconds} s"));
            let standing = Self { balance: Some(balance), warnings: Vec::new() };
            Refused { problem: Status::too_many_requests(message, seconds).into(), standing }
        })?;

        if balance.has_become_low {
            self.warnings.push(holder.describe(limit, "nearly used up", "requests beyond it have to wait"));
        }
        if matches!(holder, LimitOwner::User { .. } | LimitOwner::Rule { .. }) {
            self.balance = Some(balance);
        }

        Ok(())
    }

    /// Adds the warnings and the rate-limit headers to a response. `now_ms` is wall time.
    pub fn show(&self, response: &mut Response<Body>, now_ms: u64) {
        warn(response, &self.warnings);
        let Some(Balance { limit, remaining, resets_in_ms, .. }) = self.balance else { return };

        let headers = response.headers_mut();
        headers.insert(LIMIT, HeaderValue::from(limit));
        let reset = now_ms.saturating_add(resets_in_ms).div_ceil(1_000);
        for (name, mut value) in [(REMAINING, HeaderValue::from(remaining)), (RESET, HeaderValue::from(reset))] {
            mark_unique(&mut value);
            headers.insert(name, value);
        }
    }
}

impl From<Problem> for Refused {
    fn from(problem: Problem) -> Self {
        Self { problem, standing: Standing::default() }
    }
}

impl Refused {
    /// Returns the response of the Kubernetes API.
    pub fn response(&self, now_ms: u64) -> Response<Body> {
        let mut response = self.problem.response();
        self.standing.show(&mut response, now_ms);
        response
    }
}
