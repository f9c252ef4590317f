//! Benchmarks the Kubernetes API of three replicas of quiltd.
//!
//! Writes and reads are compared with those of three members of etcd on the same host, by the servers' CPU time, with
//! the same clients as in the benchmark of quiltd's key-value store.
//!
//! A case without a counterpart in etcd is compared with something simpler on the same replicas, or is only measured.
//!
//! A *case* is one measurement, and adds *rows* to the table of results. A *side* is one of the two things compared. A
//! *slice* is a few seconds of load on one side.

pub mod backup;
pub mod case;
mod clone;
mod definitions;
mod floods;
mod hostile;
mod large_kinds;
mod list;
mod roles;

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use self::case::{Case, What};
use super::client::Freshness;
use super::load::Work;
use super::objects::{Objects, TEXT};
use super::pairs::{Pair, Row};
use super::report::Results;
use super::servers::{Peer, Servers, Sides};
use super::slices::{self, Load, Measured, Slices};

/// The namespace of the cases' objects. Only the case that measures a LIST has a namespace of its own.
const NAMESPACE: &str = "default";
/// The number of new custom kinds for which the time to the first object is measured.
const FIRST_OBJECTS: usize = 20;

#[derive(Clone, Debug)]
pub struct Plan {
    /// Patterns that select rows by a part of their name. All rows are measured if there is none.
    pub patterns: Vec<String>,
    pub slices: Slices,
    /// The number of objects in the list that is measured.
    pub objects: u64,
    /// The number of custom resource definitions with hostile schemas.
    pub hostile: usize,
    /// The number of kinds with large schemas.
    pub large_kinds: usize,
    /// The size of the request floods that one tenant sends, in percent of their full size.
    pub flood_percent: usize,
    /// How much data is written to the replicas before they are backed up.
    pub backup_mib: u64,
    pub peer: Option<Peer>,
}

impl Plan {
    /// Returns the requested cases.
    #[must_use]
    pub fn cases(&self) -> Vec<Case> {
        let wanted = |case: &&Case| self.patterns.is_empty() || self.patterns.iter().any(|row| case.wanted(row));
        case::ALL.iter().filter(wanted).copied().collect()
    }

    /// Returns the approximate duration of the run.
    #[must_use]
    pub fn estimate(&self) -> Duration {
        let cases = self.cases().into_iter().map(|case| match case.what {
            What::Create | What::Get | What::Rules => self.slices.time(self.slices.pairs),
            What::Roles => self.slices.time(self.slices.pairs) + Duration::from_secs(10),
            What::FirstObject | What::Clone => Duration::from_secs(5),
            What::List => Duration::from_millis(10_000 + self.objects),
            What::Hostile => self.slices.time(2 * self.slices.pairs) + Duration::from_secs(self.hostile as u64),
            What::Floods => self.slices.time(floods::COUNT * self.slices.pairs) + Duration::from_secs(20),
            What::Backup => Duration::from_secs(self.backup_mib * self.slices.pairs.min(backup::PAIRS_MAX) as u64 / 8),
            What::LargeKinds => Duration::from_secs(2 * self.large_kinds as u64),
        });
        cases.sum::<Duration>() + Duration::from_secs(30)
    }
}

/// The values of a row, one for each repetition.
#[derive(Clone, Debug)]
struct Figure {
    /// One of the names in [`case`].
    name: &'static str,
    unit: &'static str,
    values: Vec<f64>,
}

impl Figure {
    const fn new(name: &'static str, unit: &'static str, values: Vec<f64>) -> Self {
        Self { name, unit, values }
    }

    fn millis(name: &'static str, times: &[Duration]) -> Self {
        Self::new(name, "ms", times.iter().map(|time| time.as_secs_f64() * 1_000.0).collect())
    }
}

/// Runs the plan, and reports its progress to `say`.
pub async fn run(plan: &Plan, say: &mut dyn FnMut(&str)) -> Result<Results> {
    let cases = plan.cases();
    ensure!(!cases.is_empty(), "no row has such a name");
    let sides = Sides::start(plan.peer.as_ref(), &plan.slices.under, say).await?;

    let mut measured = Vec::new();
    for case in cases {
        let name = case.rows().into_iter().next().unwrap_or_default();
        say(&name);
        let result = match case.what {
            What::Create => {
                let objects = Objects::config_maps(NAMESPACE, &format!("create-{}", case.size.value_bytes));
                compare_loads(plan, &loads_for_sides(&sides, Work::Put, &objects), &case, say).await?
            }
            What::Get => {
                let loads =
                    loads_for_sides(&sides, Work::Get(Freshness::Linear), &Objects::config_maps(NAMESPACE, "get"));
                say("  writing every object once");
                for load in &loads {
                    slices::fill(&plan.slices, load, case.size.value_bytes).await?;
                }
                compare_loads(plan, &loads, &case, say).await?
            }
            What::Rules => measure_rules(plan, &sides.ours, &case, say).await?,
            What::Roles => with_limits(&sides.ours, measure_roles(plan, &sides.ours, &case, say)).await?,
            What::FirstObject => {
                let measure = async |servers: &Servers| definitions::first_objects(servers, FIRST_OBJECTS).await;
                measure_each_build(&sides, &case, measure).await?
            }
            What::Clone => clone::measure(plan, &sides.ours, &case).await?,
            What::List => {
                let measure = async |servers: &Servers| list::list(&plan.slices, servers, plan.objects, &case).await;
                measure_each_build(&sides, &case, measure).await?
            }
            What::Hostile => hostile::beside(&plan.slices, &sides.ours, plan.hostile, &case, say).await?,
            What::Floods => with_limits(&sides.ours, floods::beside(plan, &sides.ours, &case, say)).await?,
            What::Backup => backup::beside(plan, &sides.ours, &case, say).await?,
            What::LargeKinds => {
                let measure = async |servers: &Servers| large_kinds::create(servers, plan.large_kinds).await;
                measure_each_build(&sides, &case, measure).await?
            }
        };
        measured.push(Measured { name, ..result });
    }

    sides.passed();
    Ok(Results { measured, peer: plan.peer.clone(), syncs: None })
}

/// Returns the same load for both sides. etcd gets keys instead of objects.
fn loads_for_sides<'a>(sides: &'a Sides, work: Work, objects: &Objects) -> Vec<Load<'a>> {
    let load = |servers: &'a Servers| match servers {
        Servers::Quiltd(_) => Load { servers, work, objects: Some(objects.clone()), token: None },
        Servers::Etcd(_) => Load::keys(servers, work),
    };
    sides.each().map(load).collect()
}

async fn compare_loads(plan: &Plan, loads: &[Load<'_>], case: &Case, say: &mut dyn FnMut(&str)) -> Result<Measured> {
    slices::compare(&plan.slices, loads, &case.size, case.quantities(), say).await
}

/// Compares the creation of objects whose schema has CEL rules with that of `ConfigMaps`.
async fn measure_rules(plan: &Plan, servers: &Servers, case: &Case, say: &mut dyn FnMut(&str)) -> Result<Measured> {
    let (definition, content) = definitions::with_rules(TEXT);
    let client = definitions::client(servers, 0)?;
    client.post(definitions::PATH, &definition).await?.expect(201)?;
    let path = definitions::collection(&definition);
    definitions::served(&client, &path).await?;

    let load = |objects| Load { servers, work: Work::Put, objects: Some(objects), token: None };
    let loads = [load(Objects::new(&path, "rules", &content)), load(Objects::config_maps(NAMESPACE, "plain"))];
    let measured = compare_loads(plan, &loads, case, say).await?;
    Ok(Measured { baseline: Some("a ConfigMap on the same replicas"), ..measured })
}

/// Runs a measurement with quiltd's request limits turned on. Requests are counted and queued, but the limits that are
/// set here are too high to refuse any.
async fn with_limits(servers: &Servers, measure: impl Future<Output = Result<Measured>>) -> Result<Measured> {
    let set_enabled = async |enabled: bool| {
        let unlimited = u32::MAX;
        let limits = json!({"enabled": enabled, "list": unlimited, "get": unlimited, "write": unlimited, "controllers": unlimited});
        // The limits are sent to every replica, so that each applies them at once.
        for server in 0..servers.pids().len() {
            definitions::client(servers, server)?.patch("/api/admin/limits", &limits).await?.expect(200)?;
        }
        anyhow::Ok(())
    };

    set_enabled(true).await?;
    let measured = Box::pin(measure).await?;
    set_enabled(false).await?;
    Ok(measured)
}

/// Compares writes of a user whom RBAC limits, in a cluster with many role bindings, with writes of the admin.
async fn measure_roles(plan: &Plan, servers: &Servers, case: &Case, say: &mut dyn FnMut(&str)) -> Result<Measured> {
    let user = roles::user(&definitions::client(servers, 0)?, NAMESPACE).await?;
    let admin = servers.cluster()?.manifest().admin_token.clone();
    let load = |token: String, prefix: &str| {
        let objects = Some(Objects::config_maps(NAMESPACE, prefix));
        Load { servers, work: Work::Put, objects, token: Some(token) }
    };
    let measured = compare_loads(plan, &[load(user, "limited"), load(admin, "unlimited")], case, say).await?;
    Ok(Measured { baseline: Some("the admin key on the same replicas"), ..measured })
}

/// Measures quiltd. If it is compared with another build of quiltd, measures that build too, and pairs their values.
async fn measure_each_build(
    sides: &Sides,
    case: &Case,
    measure: impl AsyncFn(&Servers) -> Result<Vec<Figure>>,
) -> Result<Measured> {
    let ours = measure(&sides.ours).await?;
    let peer = match &sides.peer {
        Some(peer @ Servers::Quiltd(_)) => measure(peer).await?,
        Some(Servers::Etcd(_)) | None => Vec::new(),
    };

    let mut rows = Vec::new();
    for (index, figure) in ours.iter().enumerate() {
        let peer_values = peer.get(index).map_or(&[][..], |peer| &peer.values);
        let pair = |(repetition, ours): (usize, &f64)| Pair { ours: *ours, peer: peer_values.get(repetition).copied() };
        let pairs: Vec<Pair> = figure.values.iter().enumerate().map(pair).collect();
        if let Some(row) = Row::of(case.row(figure.name), figure.unit, &pairs) {
            rows.push(row);
        }
    }

    let repetitions = ours.iter().map(|figure| figure.values.len()).max().unwrap_or(0);
    Ok(Measured::counted(rows, repetitions))
}
