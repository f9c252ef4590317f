//! What the web console needs besides the two APIs. Errors have the body of the Quilt API. Times are in Unix seconds.
//!
//! | request | credential | response |
//! | --- | --- | --- |
//! | `GET /ui/`, `GET /ui/FILE` | none | `index.html`, or that file. A path that is in no directory of files gets `index.html` too |
//! | `GET /api/console/info` | none | [`Info`]; needs no leader |
//! | `POST /api/console/session` with a [`Login`] | see [`Login`] | 200 and a [`Session`] |
//! | `GET /api/console/session` | token or key | [`Session`] without `token`; needs no leader |
//! | `DELETE /api/console/session` | token | 200: the token has ended, and its watches end. A key stays valid |
//! | `GET /api/console/clusters` | token or key | [`Clusters`] |
//!
//! - **The token** (`qc_…`) stands for the credential of the login on every route of both APIs, on every replica. It is sent
//!   as `Authorization: Bearer`. A WebSocket offers `base64url.bearer.authorization.k8s.io.TOKEN`, with the token in base64url
//!   without padding, beside its real subprotocol. A 401 from `GET /api/console/session` means that it has ended.
//! - **Operators** use the Kubernetes API of any cluster at `/clusters/{id}`. On the Quilt routes of tenants, such as
//!   `/api/clusters`, they name the tenant in [`TENANT_HEADER`]. They keep their own identity and role.
//! - **Which replica has answered** is in [`REPLICA_HEADER`] of every response to a browser, and in [`Info::replica`].
//! - **CORS.** Replicas allow each other's origins, with all methods and headers, and expose all headers, also of errors.
//! - **Charts** are differences between two polls of `GET /api/admin/status?from=leader`: see [`Traffic`]. The lag is
//!   `members[].lag_entries`.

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
    /// Whether the replica is no longer a member. It then knows no leader, although the other replicas may have one.
    pub removed: bool,
    /// The replicas to which the page can fail over, including this one. The page's own origin may be another name of
    /// one of them. Empty behind `quiltd ui`, which changes replicas by itself: the page then reconnects to its own
    /// origin.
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

/// An issuer of OpenID Connect. The page goes to `authorization_endpoint` with `response_type=code`, `client_id`, `scope`,
/// `redirect_uri` (its origin and `/ui/`), `state`, `nonce`, `code_challenge` and `code_challenge_method=S256`. When it is
/// back, it checks `state`, and `iss` if there is one, and sends an [`AuthorizationCode`]. The replica asks for the ID token.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Provider {
    pub issuer: String,
    pub authorization_endpoint: String,
    pub client_id: String,
    /// The scopes, separated by spaces.
    pub scope: String,
}

/// A login request. It has one of its fields, or it is `{}` and the request has a key or token as `Authorization:
/// Bearer`. An invalid credential gets 401.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Login {
    /// From the URL that `quiltd ui` opens, `/ui/#code=CODE`. Only that process knows it, and accepts it once.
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
    /// The session token, only in the response to a login. It is null there if none can be issued: without a leader,
    /// or for a token of a service account or a webhook. The page then sends the credential
    /// itself, and keeps it in memory only. It can log in with that credential again when [`Info::ready`] becomes true.
    pub token: Option<String>,
    /// The credential for the page to send, after a login with a `code` that got no token.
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

/// The requests that a replica has answered since its start, without watches, streams and those of operators' routes and of
/// `/api/console`. It is renewed every second. A smaller count means a restart.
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
    /// The origins of the API, one for each name in its certificate. Pages are sent to the first.
    pub api: Vec<String>,
    /// The origins of `--ui-listen`, in the same form.
    pub ui: Vec<String>,
}

/// The `Via` header of requests that `quiltd ui` relays. It signals to a replica that the page needs no other origin.
pub const RELAY_VIA: &str = "1.1 quiltd-ui";
