//! `GET /api/admin/metrics`, and the metrics that come from the status of this replica.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use quilt_agent::metrics::{register_process, serve_plain};
use quilt_host::tls::reported;
use quilt_kube_api::Api;
use quilt_raft::Status;
use tokio::net::TcpListener;

use super::Operator;
use super::refusal::Refusal;

/// Serves the metrics of `/metrics` to a client with an admin key. This needs no leader.
pub(super) async fn metrics(State(operator): State<Operator>, headers: HeaderMap) -> Result<Response, Refusal> {
    operator.check_observer(&headers).await?;
    Ok(operator.api.scrape())
}

/// Serves the metrics without TLS on the port of `--metrics-listen`, until the future is dropped.
pub(crate) async fn serve(listener: TcpListener, api: Arc<Api>) {
    serve_plain(listener, move || api.collect_metrics()).await;
}

/// Registers the metrics of the process, Raft, backups, alarms and certificates. `now_ms` is wall time.
pub(crate) fn register(registry: &mut Registry, status: &Status, now_ms: u64) {
    let build = Info::new([("version", env!("CARGO_PKG_VERSION")), ("commit", quilt_host::version::commit())]);
    registry.register("quiltd_build", "The version of this replica", build);
    register_process(registry);
    status.register_metrics(registry, now_ms);

    let document = super::status::document(status);
    let own = document.members.iter().find(|member| member.id == status.id.0);
    let backups = own.and_then(|member| member.about.as_ref()?.backups.clone());
    crate::backup::register_metrics(registry, &backups.unwrap_or_default(), now_ms);
    let claims = super::status::find_claim_backups(&document).cloned().unwrap_or_default();
    crate::backup::register_claim_metrics(registry, &claims);

    let alarms = document.alarms.len();
    registry.register("quiltd_alarms", "Number of active alarms, see quiltd status", ConstGauge::new(alarms));
    let by_kind = Family::<_, Gauge>::default();
    let counts = super::status::alarms(status, &document).into_iter().map(|(kind, texts)| (kind, texts.len()));
    for (kind, count) in counts.chain(status.alarm_counts.iter().copied()) {
        by_kind.get_or_create(&[("kind", kind)]).set((count > 0).into());
    }
    registry.register("quiltd_alarm", "Whether an alarm of this kind is active", by_kind);

    let expiry = Family::<_, Gauge<u64, AtomicU64>>::default();
    for (_, certificate) in reported::reported(&document).into_iter().filter(|(id, _)| *id == status.id.0) {
        let left = certificate.expires_at.saturating_sub(now_ms / 1_000);
        expiry.get_or_create(&[("certificate", certificate.name)]).set(left);
    }
    registry.register("quiltd_certificate_expiry_seconds", "Time until a certificate of this replica expires", expiry);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quilt_kube_api::access::authn::external::{ExternalFiles, ExternalLogins};
    use quilt_kube_api::store::tenant_range;
    use quilt_kube_api::{ApiOptions, RootKey};
    use quilt_proto::{Op, ReplicaId, Txn};
    use quilt_raft::{Repaired, Replica, Scanned};
    use serde_json::json;

    use super::*;

    /// Every metric is described once, by its full name, and the manual (`docs/reference/metrics.md`) has its name and
    /// type.
    #[tokio::test]
    async fn metrics_are_well_formed() {
        let replica = Replica::memory(ReplicaId(1)).await;
        let mut status = replica.status();
        status.scanned_bytes = 7;
        status.revision = 40;
        status.history.floor = 12;
        status.alarms = vec!["the clock of replica 1 is 12 s behind cluster time".into()];
        status.repaired = vec![Repaired::Log];
        let certificate =
            json!({"name": "peer CA", "expires_at": replica.wall_ms() / 1_000 + 90, "renewed_from": null});
        status.members[0].about = Some(json!({ "certificates": [certificate] }).to_string());
        status.scanned =
            Some(Scanned { finished_ms: 0, took_ms: 2_000, applied_index: 4, rows: 5, log_entries: 6, fits: true });

        let external = Some(ExternalLogins::open(ExternalFiles::default()).expect("nothing to read"));
        let api = Api::new(ApiOptions { external, ..ApiOptions::new("test", RootKey::new([7; 32])) }, replica.clone());
        let tenant = Op::put(&tenant_range("tenants", "", "acme").expect("a key"), r#"{"name": "acme"}"#);
        replica.propose(Txn::new(Vec::new(), vec![tenant]), api.options.deadline).await.expect("written");
        while api.budgets.usage("acme").is_none() {
            api.budgets.wait_for_count().await;
        }

        let now_ms = replica.wall_ms();
        api.add_metrics(move |registry| {
            register(registry, &status, now_ms);
            quilt_controllers::Metrics::default().register(registry);
            quilt_scheduler::Metrics::default().register(registry);
            quilt_raft::ClusterMemory::unlimited().register_metrics(registry);
        });

        let body = axum::body::to_bytes(api.scrape().into_body(), usize::MAX).await.expect("a body");
        let text = String::from_utf8_lossy(&body);
        assert!(text.contains("\nquiltd_certificate_expiry_seconds{certificate=\"peer CA\"} "), "{text}");
        let lines = [
            "quiltd_scan_bytes_total 7",
            "quiltd_scan_last_pass_seconds 2",
            "quiltd_limited_requests_total{class=\"list\"} 0",
            "quiltd_refused_requests_total{class=\"list\"} 0",
            "quiltd_authenticated_requests_total{method=\"API key\",outcome=\"refused\"} 0",
            "quiltd_login_service_calls_total{service=\"webhook\",outcome=\"failure\"} 0",
            "quiltd_repairs_at_start{what=\"log\"} 1",
            "quiltd_tenant_usage{tenant=\"acme\",limit=\"pods\"} 0",
            "quiltd_tenant_budget{tenant=\"acme\",limit=\"pods\"} 30000",
            "quiltd_damage_found 0",
            "quiltd_revision 40",
            "quiltd_history_floor_revision 12",
            "quiltd_alarms 2",
        ];
        for line in lines {
            assert!(text.lines().any(|it| it == line), "{line} is missing:\n{text}");
        }

        // Every sample has exactly one HELP line and one TYPE line.
        let declared: BTreeMap<&str, &str> =
            text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')).collect();
        for line in text.lines().filter(|line| !line.starts_with("# HELP ") && !line.starts_with("# TYPE ")) {
            let name = line.split([' ', '{']).next().expect("a name");
            let mut histograms = ["_bucket", "_sum", "_count"].iter().filter_map(|suffix| name.strip_suffix(suffix));
            let name = histograms.find(|name| declared.get(name) == Some(&"histogram")).unwrap_or(name);
            for keyword in ["HELP", "TYPE"] {
                assert_eq!(text.matches(&format!("# {keyword} {name} ")).count(), 1, "{line}");
            }
        }

        let rows = include_str!("../../../../docs/reference/metrics.md").lines();
        let documented = rows.filter_map(|row| {
            let (name, rest) = row.strip_prefix("| `")?.split_once("` | ")?;
            Some((name, rest.split_once(" | ")?.0))
        });
        // Check only that each exported metric is in the manual, because some metrics appear only with peers or
        // requests. The tests that start real processes check that the manual has no others.
        let documented: BTreeMap<_, _> = documented.collect();
        for (name, kind) in &declared {
            assert_eq!(documented.get(name), Some(kind), "{name}");
        }
        replica.shutdown().await;
    }
}
