//! `POST .../placements/{p}/tokens`: issues the service-account tokens that the projected volumes of a Pod ask for.
//!
//! `{p}` is the id by which the node's agent refers to the Pod. The tokens are bound to the Pod, and a node gets none
//! for Pods of other nodes.

use quilt_api_types::agents::{PodToken, PodTokens};
use quilt_kube_api::access::authn::service_account_claims::Binding;
use quilt_kube_api::access::authn::service_account_issuer::{TTL_SECS_MAX, TokenIssuer};
use quilt_kube_api::http::problem::Problem;
use quilt_kube_api::store::SERVICE_ACCOUNTS;
use quilt_kube_api::store::commit::WritePlan;
use quilt_raft::View;
use quilt_values::field;
use serde_json::Value;

use super::AgentState;
use super::assignments::{BoundPod, find};
use crate::request::call::Call;
use crate::response::refuse;
use crate::response::reply::Reply;

/// The shortest lifetime of a token.
const TTL_SECS_MIN: u64 = 600;
/// The default lifetime of a token.
const TTL_SECS: u64 = 3600;
/// The maximum number of tokens of a Pod.
pub(super) const TOKENS_MAX: usize = 32;

pub(crate) async fn create(
    agents: &AgentState,
    call: &Call<'_>,
    cluster: &str,
    node: &str,
    placement: &str,
) -> Result<Reply, Problem> {
    call.check(|view| call.agent(view, cluster, node).map(|_| ())).await?;
    call.build_index(&agents.bound, cluster, node).await?;

    let plan = |view: &View| {
        let agent = call.agent(view, cluster, node)?;
        let found = find(&agents.bound, view, cluster, &agent.node, placement)?;
        let BoundPod { pod, .. } = found.ok_or_else(|| refuse::not_found("placement"))?;

        let wanted: Vec<WantedToken<'_>> = WantedToken::list_for_pod(&pod.value).take(TOKENS_MAX).collect();
        if wanted.is_empty() {
            return Ok(WritePlan::Unchanged(PodTokens::default()));
        }

        let name = pod.text(&["spec", "serviceAccountName"]);
        let Some(account) = SERVICE_ACCOUNTS.get(view, cluster, pod.namespace(), name)? else {
            let missing = format!("service account {}/{name}", pod.namespace());
            return Ok(WritePlan::Unchanged(PodTokens { tokens: Vec::new(), missing: Some(missing) }));
        };

        let issuer = TokenIssuer::new(&call.api.store, view, cluster)?;
        let binding = Binding::to_account(&account).and_pod(view, cluster, &pod)?;
        let mut tokens = Vec::with_capacity(wanted.len());
        for WantedToken { volume, path, audience, ttl_secs } in wanted {
            let token = issuer.issue(&audience, ttl_secs, binding.clone())?;
            tokens.push(PodToken { volume: volume.into(), path: path.into(), token, ttl_secs });
        }

        Ok(issuer.plan(PodTokens { tokens, missing: None }).with_compares(vec![agent.token.compare]))
    };

    Ok(Reply::ok(&call.write(plan).await?.answer))
}

/// Whether a volume of the Pod needs a token.
pub(super) fn needs_tokens(pod: &Value) -> bool {
    WantedToken::list_for_pod(pod).next().is_some()
}

/// Returns the lifetime of the token that a volume or a CSI driver asks for.
pub(super) fn read_ttl_secs(request: &Value) -> u64 {
    field::int(request, &["expirationSeconds"]).map_or(TTL_SECS, i64::unsigned_abs).clamp(TTL_SECS_MIN, TTL_SECS_MAX)
}

/// A token that a projected volume asks for.
struct WantedToken<'a> {
    volume: &'a str,
    path: &'a str,
    /// Empty for a token that is meant for the Kubernetes API.
    audience: Vec<String>,
    ttl_secs: u64,
}

impl<'a> WantedToken<'a> {
    fn list_for_pod(pod: &'a Value) -> impl Iterator<Item = Self> {
        field::items(pod, &["spec", "volumes"]).iter().flat_map(|volume| {
            let sources = field::items(volume, &["projected", "sources"]).iter();
            sources.filter_map(|source| field::get(source, &["serviceAccountToken"])).map(move |token| Self {
                volume: field::text_or_empty(volume, &["name"]),
                path: field::text_or_empty(token, &["path"]),
                audience: field::text(token, &["audience"])
                    .filter(|audience| !audience.is_empty())
                    .map(str::to_owned)
                    .into_iter()
                    .collect(),
                ttl_secs: read_ttl_secs(token),
            })
        })
    }
}
