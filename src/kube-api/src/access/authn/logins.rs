//! [`Logins`]: the metric that counts requests by the kind of their credential, and by whether they were accepted.

use http::{HeaderMap, StatusCode};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use quilt_shares::{PoolSpec, Size, Unit};

use super::credential::{ADMIN_KEY_HEADER, API_KEY_HEADER, bearer, header};
use super::secret::SecretKind;
use super::token::{JOIN_TOKEN_HEADER, NODE_TOKEN_HEADER};

pub(crate) const CONSOLE_LOGINS: PoolSpec = PoolSpec {
    name: "console_logins",
    holds: "logins to the console that wait for an OIDC issuer. Their senders are not known yet",
    unit: Unit::Count,
    size: Size { total: 16, share: 16, common: 0, reserve: 0 },
    beyond: "503",
};

/// The kind of a credential, valid or not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    AdminKey,
    ApiKey,
    TenantToken,
    ConsoleToken,
    ServiceAccount,
    Certificate,
    BootstrapToken,
    /// The token of a node, or a token with which an agent or a replica joins.
    NodeToken,
    /// A token of another service, or an unknown text.
    External,
    None,
}

impl Method {
    const ALL: [Self; 10] = [
        Self::AdminKey,
        Self::ApiKey,
        Self::TenantToken,
        Self::ConsoleToken,
        Self::ServiceAccount,
        Self::Certificate,
        Self::BootstrapToken,
        Self::NodeToken,
        Self::External,
        Self::None,
    ];

    const fn name(self) -> &'static str {
        match self {
            Self::AdminKey => "admin key",
            Self::ApiKey => "API key",
            Self::TenantToken => "tenant token",
            Self::ConsoleToken => "console token",
            Self::ServiceAccount => "service account",
            Self::Certificate => "certificate",
            Self::BootstrapToken => "bootstrap token",
            Self::NodeToken => "node token",
            Self::External => "external",
            Self::None => "none",
        }
    }

    pub(super) fn from_key(text: &str) -> Self {
        match SecretKind::from_prefix(text) {
            Some(SecretKind::AdminKey | SecretKind::LoginToken) => Self::AdminKey,
            Some(SecretKind::ApiKey) => Self::ApiKey,
            Some(SecretKind::ConsoleToken) => Self::ConsoleToken,
            Some(SecretKind::JoinToken | SecretKind::NodeToken | SecretKind::ReplicaToken) => Self::NodeToken,
            None => Self::External,
        }
    }

    /// Returns the kind of the credential in a request to the Quilt API.
    pub(crate) fn from_quilt_headers(headers: &HeaderMap) -> Self {
        if headers.contains_key(NODE_TOKEN_HEADER) || headers.contains_key(JOIN_TOKEN_HEADER) {
            return Self::NodeToken;
        }

        let key = header(headers, API_KEY_HEADER).or_else(|| header(headers, ADMIN_KEY_HEADER));
        match key.or_else(|| bearer(headers)).map(|text| (text, Self::from_key(text))) {
            // Of the credentials without a known prefix, the Quilt API accepts only tenant tokens. They are JWTs, which
            // contain dots.
            Some((text, Self::External)) if text.contains('.') => Self::TenantToken,
            Some((_, method)) => method,
            None => Self::None,
        }
    }
}

/// The counters of requests since the start of this replica.
#[derive(Debug, Default)]
pub(crate) struct Logins(Family<[(&'static str, &'static str); 2], Counter>);

const OUTCOMES: [&str; 3] = ["accepted", "refused", "forbidden"];

impl Logins {
    fn series(&self, method: Method, outcome: &'static str) -> Counter {
        self.0.get_or_create_owned(&[("method", method.name()), ("outcome", outcome)])
    }

    /// Counts a request that was answered with `status`. A request without a credential only counts if it needed one.
    pub(crate) fn note(&self, method: Method, status: StatusCode) {
        let outcome = match status {
            StatusCode::UNAUTHORIZED => "refused",
            StatusCode::FORBIDDEN => "forbidden",
            _ if method == Method::None => return,
            _ => "accepted",
        };
        self.series(method, outcome).inc();
    }

    /// Registers every series, including those that are still zero.
    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        for method in Method::ALL {
            for outcome in OUTCOMES {
                self.series(method, outcome);
            }
        }

        let help = "Requests by the kind of their credential, and whether it was accepted";
        registry.register("quiltd_authenticated_requests", help, self.0.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each request is counted once, under the kind of its credential. Public routes do not count.
    #[test]
    fn requests_are_counted_by_credential_and_outcome() {
        let logins = Logins::default();
        let with = |name: &'static str, value: &str| {
            HeaderMap::from_iter([(http::HeaderName::from_static(name), value.parse().expect("a value"))])
        };

        for (headers, status) in [
            (with("authorization", "Bearer qa_x"), 200),
            (with("x-api-key", "qk_x"), 404),
            (with("x-api-key", "qk_x"), 401),
            (with("authorization", "Bearer a.b.c"), 403),
            (with("x-quilt-node-token", "qn_x"), 200),
            (with("authorization", "Bearer x"), 401),
            (HeaderMap::new(), 200),
            (HeaderMap::new(), 401),
        ] {
            logins.note(Method::from_quilt_headers(&headers), StatusCode::from_u16(status).expect("a status"));
        }

        let all = Method::ALL.into_iter().flat_map(|method| OUTCOMES.map(|outcome| (method, outcome)));
        let counts = all.map(|(method, outcome)| (method.name(), outcome, logins.series(method, outcome).get()));
        let counted: Vec<_> = counts.filter(|(_, _, requests)| *requests > 0).collect();
        let expected = [
            ("admin key", "accepted", 1),
            ("API key", "accepted", 1),
            ("API key", "refused", 1),
            ("tenant token", "forbidden", 1),
            ("node token", "accepted", 1),
            ("external", "refused", 1),
            ("none", "refused", 1),
        ];
        assert_eq!(counted, expected);
    }
}
