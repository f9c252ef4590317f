//! What the web console needs besides the Quilt API and the Kubernetes API. Errors have the body of the Quilt API.
//! Times are in Unix seconds.
//!
//! The *page* is the console's application in the browser. An *operator* is an administrator of the control plane.
//!
//! | request | credential | response |
//! | --- | --- | --- |
//! | `GET /ui/`, `GET /ui/FILE` | none | that file; `index.html` for other paths outside the console's directories |
//! | `GET /api/console/info` | none | [`Info`]; needs no leader |
//! | `POST /api/console/session` with a [`Login`] | see [`Login`] | 200 and a [`Session`] |
//! | `GET /api/console/session` | token or key | [`Session`] without `token`; needs no leader |
//! | `DELETE /api/console/session` | token | 200: the token has ended, and its watches end. A key stays valid |
//! | `GET /api/console/clusters` | token or key | [`Clusters`] |
//!
//! - **The token** (`qc_…`) stands for the credential of the login on every route of both APIs, on every replica. It is sent
//!   as `Authorization: Bearer`. A WebSocket offers `base64url.bearer.authorization.k8s.io.TOKEN`, with the token in base64url
//!   without padding, beside its real subprotocol. A 401 from `GET /api/console/session` means that the token
//!   has ended.
//! - **Operators** use the Kubernetes API of any cluster at `/clusters/{id}`. On the Quilt routes of tenants, such as
//!   `/api/clusters`, they name the tenant in [`TENANT_HEADER`]. They keep their own identity and role.
//! - **Which replica has answered** is in [`REPLICA_HEADER`] of every response to a browser, and in [`Info::replica`].
//! - **CORS.** Replicas allow each other's origins, with all methods and headers, and expose all headers, also of errors.
//! - **Charts** show the differences between two polls of `GET /api/admin/status?from=leader`: see [`Traffic`]. The
//!   replication lag of each replica is in `members[].lag_entries` of that response.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::words::words;

/// The response header with the ID of the replica that has answered.
pub const REPLICA_HEADER: &str = "x-quilt-replica";
/// The request header with the ID of the tenant for which an operator acts. Other senders may only name their own
/// tenant.
pub const TENANT_HEADER: &str = "x-quilt-tenant";
pub const SESSION_PATH: &str = "/api/console/session";
pub const INFO_PATH: &str = "/api/console/info";

/// What the console's page can learn about the control plane before the login.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Info {
    pub version: String,
    /// A digest of the console's files. If it or `version` changes, the page offers a reload.
    pub build: String,
    /// The ID of the replica that answers.
    pub replica: u64,
    /// Whether the replica has contact with a leader, and so serves more than the status.
    pub ready: bool,
    /// Whether the replica is no longer a member of the Raft group. It then knows no leader, although the other
    /// replicas may have one.
    pub removed: bool,
    /// The replicas to which the page can fail over, including this one. The page's own origin may be another name of
    /// one of them. The list is empty if the page is served by `quiltd ui`, a local proxy that fails over between
    /// replicas by itself. The page then reconnects to its own origin.
    pub replicas: Vec<ReplicaOrigin>,
    /// The issuers with which users can log in.
    pub oidc: Vec<Provider>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaOrigin {
    pub id: u64,
    /// Such as `https://10.0.0.2:6443`.
    pub origin: String,
}

/// An issuer of OpenID Connect.
///
/// The page sends the browser to `authorization_endpoint` with `response_type=code`, `client_id`, `scope`,
/// `redirect_uri` (its origin and `/ui/`), `state`, `nonce`, `code_challenge` and `code_challenge_method=S256`. When
/// the browser is back, the page checks `state`, and `iss` if there is one, and sends an [`AuthorizationCode`]. The
/// replica exchanges that code for an ID token at the issuer.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Provider {
    pub issuer: String,
    pub authorization_endpoint: String,
    pub client_id: String,
    /// The scopes, separated by spaces.
    pub scope: String,
}

/// A login request. Either one of its fields is set, or the body is `{}` and the header `Authorization` has a key or
/// token as the bearer token. An invalid credential gets 401.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Login {
    /// The code from the URL that the local proxy `quiltd ui` opens in the browser, `/ui/#code=CODE`. Only that process
    /// knows the code, and accepts it once.
    pub code: Option<String>,
    pub oidc: Option<AuthorizationCode>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuthorizationCode {
    pub issuer: String,
    pub code: String,
    pub code_verifier: String,
    pub redirect_uri: String,
    pub nonce: String,
}

words! {
    /// Which routes a user can use. Inside a cluster RBAC decides, and a `SelfSubjectAccessReview` asks for its
    /// decision.
    UserKind {
        /// Only the Kubernetes API.
        User = "user",
        /// Also the Quilt routes of its tenant.
        Tenant = "tenant",
        /// Also `/api/admin`, and all tenants.
        Operator = "operator",
    }
}

/// The user who has logged in.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Session {
    /// The session token, only in the response to a login. It is null there if none can be issued: while there is no
    /// leader, or if the login used a service-account token or a token that a webhook verifies. The page then sends the
    /// login's credential with each request, and keeps it in memory only. It can log in with that credential again when
    /// [`Info::ready`] becomes true.
    pub token: Option<String>,
    /// The key that `quiltd ui` holds, if a login with a `code` got no session token. The page sends this key instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// When the token ends at the latest.
    pub expires_at: Option<u64>,
    /// The user's name, as in the audit log and the history.
    pub user: String,
    pub groups: Vec<String>,
    /// The name of the key, if it has one.
    pub key_name: Option<String>,
    pub kind: UserKind,
    /// `admin` or `view` for an operator; `owner`, `admin`, `edit` or `view` for a tenant.
    pub role: Option<String>,
    /// Set if `kind` is `tenant`.
    pub tenant_id: Option<String>,
}

/// The clusters in which the user exists, ordered by the names of tenant and cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Clusters {
    pub clusters: Vec<Cluster>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cluster {
    pub id: String,
    pub name: String,
    pub tenant_id: String,
    pub tenant_name: String,
}

/// Counts the requests that a replica has answered since its start.
///
/// Watches, streams, and requests to operators' routes and to `/api/console` are not counted. The counts are updated
/// every second. If a count is smaller than before, the replica has restarted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Traffic {
    /// When this was counted, in milliseconds since the start of the replica.
    pub uptime_ms: u64,
    pub requests: u64,
    /// The number of responses with the status 429 or 5xx.
    pub errors: u64,
    /// The sum of the durations of all requests.
    pub total_us: u64,
    /// A histogram: entry `i` counts the requests that took less than `128 << i` µs and are in no earlier entry. The
    /// last entry has all the rest.
    pub latency: [u64; 16],
}

/// Where browsers reach a replica.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Origins {
    /// The origins of the API, one for each name in its certificate. The console uses the first one.
    pub api: Vec<String>,
    /// The origins of the address in the replica's flag `--ui-listen`, in the same form.
    pub ui: Vec<String>,
}

/// The `Via` header of requests that `quiltd ui` relays. A replica answers such a request with an empty list in
/// `Info::replicas`, because `quiltd ui` fails over by itself.
pub const RELAY_VIA: &str = "1.1 quiltd-ui";
