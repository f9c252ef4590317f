//! Calls the handler of each route. A new route needs an arm in `read` (GET), `delete` (DELETE) or `dispatch` (POST,
//! PUT and PATCH).

use http::request::Parts;
use quilt_kube_api::http::problem::Problem;
use quilt_raft::View;
use serde_json::{Map, Value};

use super::Quilt;
use super::sender::{authorize_cluster, check_credential, target_cluster};
use crate::agent::claims::PodCall;
use crate::manifests::Request as ManifestRequest;
use crate::openapi::route::{AgentVerb, Route};
use crate::request::call::Call;
use crate::request::query::wait_secs;
use crate::resources::{capabilities, nodes, placements, rebalance, reconcile, workloads};
use crate::response::refuse;
use crate::response::reply::Reply;
use crate::tenancy::admin::keys::Keys;
use crate::tenancy::{admin, clusters, deletion, join_tokens};
use crate::{agent, manifests, volume_backups};

impl Quilt {
    /// Executes a GET request.
    pub(super) async fn read(&self, call: &Call<'_>, route: Route<'_>, parts: &Parts) -> Result<Reply, Problem> {
        let query = parts.uri.query().unwrap_or_default();
        match route {
            Route::Clusters => clusters::list(call).await,
            Route::Cluster { cluster } => clusters::get(call, cluster).await,
            Route::Capabilities { cluster } => capabilities::get(call, &self.api.options.version, cluster).await,
            Route::JoinTokens { cluster } => join_tokens::list(call, cluster).await,
            Route::Nodes { cluster } => nodes::list(call, cluster, query).await,
            Route::Node { cluster, node } => nodes::get(call, cluster, node).await,
            Route::Workloads { cluster } => workloads::list(&self.workloads, call, cluster, query).await,
            Route::Workload { cluster, workload } => workloads::get(&self.workloads, call, cluster, workload).await,
            Route::Placements { cluster } => {
                placements::list(&self.workloads, &self.agents.bound, call, cluster, query).await
            }
            Route::VolumeBackups { cluster, is_admin } => {
                volume_backups::listing::list(&self.backups, call, cluster, is_admin, query).await
            }
            Route::BackupPassword { cluster, is_admin } => {
                volume_backups::listing::show_password(&self.backups, call, cluster, is_admin).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::BackupTasks } => {
                volume_backups::tasks::list(&self.backups, call, cluster, node, parts).await
            }
            Route::Tenants => admin::tenants::list(call).await,
            Route::DeletedClusters => deletion::clusters::list(call).await,
            Route::DeletedTenants => deletion::tenants::list(call).await,
            Route::TenantKeys { tenant } => admin::keys::list(call, Keys::OfTenant(tenant)).await,
            Route::OwnTenant => admin::tenants::show_own(call).await,
            Route::OwnKeys => admin::keys::list(call, Keys::Own).await,
            Route::TokenKeys { cluster } => admin::token_keys::list(call, cluster).await,
            Route::Schema => manifests::schema(call).await,
            Route::Applied { id } => manifests::serve(call, ManifestRequest::Applied(query.into(), id.into())).await,
            Route::Resources => manifests::serve(call, ManifestRequest::Resources(query.into())).await,
            Route::Resource { id } => manifests::serve(call, ManifestRequest::Resource(query.into(), id.into())).await,
            Route::Agent { cluster, node, verb: AgentVerb::Allocation } => {
                agent::allocation::get(call, cluster, node).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::Peers } => {
                agent::peers::list(&self.agents, call, cluster, node).await
            }
            Route::Agent {
                cluster,
                node,
                verb: verb @ (AgentVerb::Placements | AgentVerb::Revisions | AgentVerb::Network),
            } => {
                // A wrong credential is reported before a wrong parameter.
                let wait_secs = match wait_secs(parts) {
                    Ok(wait_secs) => wait_secs,
                    Err(problem) => {
                        check_credential(call, &route).await?;
                        return Err(problem);
                    }
                };

                match verb {
                    AgentVerb::Network => {
                        agent::network::get(&self.agents, call, cluster, node, query, wait_secs).await
                    }
                    AgentVerb::Revisions => {
                        agent::objects::list_revisions(&self.agents, call, cluster, node, wait_secs).await
                    }
                    _ => agent::placements::list(&self.agents, call, cluster, node, wait_secs).await,
                }
            }
            Route::Agent { cluster, node, verb: AgentVerb::Objects } => {
                Box::pin(agent::objects::get(&self.agents, call, cluster, node, query)).await
            }
            _ => Err(refuse::not_found("route")),
        }
    }

    /// Executes a DELETE request.
    pub(super) async fn delete(call: &Call<'_>, route: Route<'_>, query: &str) -> Result<Reply, Problem> {
        match route {
            Route::Cluster { cluster } => deletion::clusters::delete(call, cluster, query).await,
            Route::JoinToken { cluster, token } => join_tokens::revoke(call, cluster, token).await,
            Route::Node { cluster, node } => nodes::delete(call, cluster, node).await,
            Route::Workload { cluster, workload } => workloads::delete(call, cluster, workload).await,
            Route::Tenant { tenant } => deletion::tenants::delete(call, tenant, query).await,
            Route::TenantKey { tenant, key } => admin::keys::revoke(call, Keys::OfTenant(tenant), key).await,
            Route::OwnKey { key } => admin::keys::revoke(call, Keys::Own, key).await,
            Route::TenantTokens { tenant } => admin::tokens::revoke_all(call, tenant).await,
            Route::TenantBudget { tenant } => admin::policies::reset_budget(call, tenant).await,
            Route::TokenKey { cluster, key } => admin::token_keys::retire(call, cluster, key).await,
            Route::Resource { id } => manifests::serve(call, ManifestRequest::Delete(query.into(), id.into())).await,
            _ => Err(refuse::not_found("route")),
        }
    }

    /// Executes POST, PUT and PATCH requests. A request that is repeated with the same idempotency key gets the
    /// recorded reply of the first one instead.
    pub(super) async fn execute(
        &self,
        call: &Call<'_>,
        route: Route<'_>,
        body: &Map<String, Value>,
    ) -> Result<Reply, Problem> {
        let Some(request) = &call.idempotency else { return self.dispatch(call, route, body).await };
        if let Some(first) = request.first_reply(call).await? {
            return first;
        }

        let problem = match self.dispatch(call, route, body).await {
            Ok(reply) => {
                request.record_final_reply(call, &reply).await;
                return Ok(reply);
            }
            Err(problem) => problem,
        };

        if !problem.is_answerable() || !matches!(problem.code(), 401 | 404 | 409) {
            return Err(problem);
        }

        // Look for a recorded reply again: another replica may have executed the same request meanwhile, and its effect
        // may be the reason for the error.
        if let Some(first) = request.first_reply(call).await? {
            return first;
        }

        // Record an error that depends on the stored state, such as a name that is taken, so that a repetition gets the
        // same error.
        let envelope = problem.envelope();
        if envelope.code.is_recorded() {
            let admits = |view: &View| authorize_cluster(call, &route, target_cluster(&route, body), view).is_ok();
            if let Err(error) = request.record_refusal(call, &envelope, admits).await {
                return request.first_reply(call).await?.unwrap_or(Err(error));
            }
        }

        Err(problem)
    }

    /// Calls the handler of a POST, PUT or PATCH request.
    async fn dispatch(&self, call: &Call<'_>, route: Route<'_>, body: &Map<String, Value>) -> Result<Reply, Problem> {
        match route {
            Route::Clusters => clusters::create(call, body).await,
            Route::Reconcile { cluster } => reconcile::run(call, cluster).await,
            Route::JoinTokens { cluster } => join_tokens::create(call, cluster, body).await,
            Route::Drain { cluster, node } => nodes::drain(call, cluster, node).await,
            Route::Uncordon { cluster, node } => nodes::uncordon(call, cluster, node).await,
            Route::Workloads { cluster } => workloads::create(call, cluster, body).await,
            Route::Workload { cluster, workload } => workloads::replace(call, cluster, workload, body).await,
            Route::Rebalance { cluster, workload } => rebalance::start(call, cluster, workload).await,
            Route::Register { cluster } => agent::register::register(&self.agents, call, cluster, body).await,
            Route::Agent { cluster, node, verb: AgentVerb::Heartbeat } => {
                agent::heartbeat::heartbeat(&self.agents, call, cluster, node, body).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::Report { placement } } => {
                agent::report::report(&self.agents, call, cluster, node, placement, body).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::Tokens { placement } } => {
                agent::tokens::create(&self.agents, call, cluster, node, placement).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::CsiVolume { placement } } => {
                agent::csi::describe_volume(PodCall { agents: &self.agents, call, cluster, node, placement }, body)
                    .await
            }
            Route::Agent { cluster, node, verb: AgentVerb::Expansion { placement } } => {
                agent::claims::record_expansion(PodCall { agents: &self.agents, call, cluster, node, placement }, body)
                    .await
            }
            Route::Agent { cluster, node, verb: AgentVerb::ClaimUsage { placement } } => {
                agent::claims::record_usage(PodCall { agents: &self.agents, call, cluster, node, placement }, body)
                    .await
            }
            Route::Agent { cluster, node, verb: AgentVerb::Storage } => {
                agent::csi_node::report(call, cluster, node, body).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::VolumeCreation { volume } } => {
                agent::volumes::record_creation(call, cluster, node, volume, body).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::VolumeDeletion { volume } } => {
                agent::volumes::begin_deletion(call, cluster, node, volume).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::AccessReviews } => {
                agent::access_reviews::review(call, cluster, node, body).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::Events } => {
                agent::events::report(call, cluster, node, body).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::Deregister } => {
                agent::deregister::deregister(call, cluster, node).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::Directories } => {
                Box::pin(agent::orphans::record_directories(call, cluster, node, body)).await
            }
            Route::Agent { cluster, node, verb: AgentVerb::VolumeReport { volume } } => {
                volume_backups::tasks::report(&self.backups, call, cluster, node, volume, body).await
            }
            Route::UndeleteBackups { cluster, is_admin } => {
                Box::pin(volume_backups::removal::undelete(&self.backups, call, cluster, is_admin, body)).await
            }
            Route::EraseBackups { cluster, is_admin } => {
                Box::pin(volume_backups::removal::erase(&self.backups, call, cluster, is_admin, body)).await
            }
            Route::Tenants => admin::tenants::create(call, body).await,
            Route::UndeleteCluster { id } => deletion::clusters::undelete(call, id, body).await,
            Route::UndeleteTenant { tenant } => deletion::tenants::undelete(call, tenant, body).await,
            Route::Tenant { tenant } => admin::tenants::set(call, tenant, body).await,
            Route::TenantKeys { tenant } => admin::keys::create(call, Keys::OfTenant(tenant), body).await,
            Route::OwnKeys => admin::keys::create(call, Keys::Own, body).await,
            Route::TenantTokens { tenant } => admin::tokens::create(call, tenant, body).await,
            Route::TenantBudget { tenant } => admin::policies::set_budget(call, tenant, body).await,
            Route::TenantPodSecurity { tenant } => admin::policies::set_floor(call, tenant, body).await,
            Route::Budgets => admin::policies::enforce(call, body).await,
            Route::AdminCluster { cluster } => clusters::set(call, cluster, body).await,
            Route::TokenKeys { cluster } => admin::token_keys::rotate(call, cluster).await,
            Route::Validate => manifests::serve(call, ManifestRequest::Validate(body.clone())).await,
            Route::Diff => manifests::serve(call, ManifestRequest::Diff(body.clone())).await,
            Route::Apply => manifests::serve(call, ManifestRequest::Apply(body.clone())).await,
            Route::Export => manifests::serve(call, ManifestRequest::Export(body.clone())).await,
            _ => Err(refuse::not_found("route")),
        }
    }
}
