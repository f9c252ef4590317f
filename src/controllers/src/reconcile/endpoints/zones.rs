//! [`ZoneShares`]: the zone hints in the EndpointSlices of a Service with the topology mode `Auto`. Each zone gets a
//! share of the ready endpoints in proportion to its nodes' CPU. If it has too few of its own, other zones *lend* it
//! some, whose hints then name the borrowing zone. A *member* is a Pod that the Service selects.

use std::collections::{BTreeMap, BTreeSet};

use quilt_proto::Key;
use quilt_values::amounts::Amounts;
use quilt_values::field;
use quilt_values::quantity::Quantity;
use serde_json::{Value, json};

use super::members::Member;
use crate::cache::object::{Object, Ready};
use crate::cache::tally;
use crate::plan::{EventType, ObjectReference, Plan};
use crate::typed::{Loaded, kind};
use crate::view::View;

/// Nodes with one of these labels are not expected to send traffic.
const CONTROL_PLANE_ROLES: [&str; 2] = ["node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master"];
const CPU: &str = "cpu";
/// No endpoint may get more than this percentage of the average load.
const LOAD_PERCENT_MAX: u128 = 120;

/// The members that serve another zone than their own, each with that zone.
type Loans = BTreeMap<Key, Box<str>>;

/// Why a Service gets no hints.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum Obstacle {
    #[error("the ready nodes must be in two or more zones, and each needs a zone and allocatable CPU")]
    Nodes,
    #[error("the ready endpoints are too few to share them evenly among the zones")]
    TooFewEndpoints,
    #[error("an endpoint has no zone")]
    EndpointWithoutZone,
}

pub(super) struct ZoneShares {
    /// The ready members by their zone, which is empty if they have none.
    ready: BTreeMap<Box<str>, BTreeSet<Key>>,
    loans: Result<Loans, Obstacle>,
}

/// Returns the zone and the allocatable resources (as JSON) of a node, if its CPU counts towards its zone's share: the
/// node is ready and has no control-plane role.
pub(crate) fn describe_node(node: &Object) -> Option<(&str, &str)> {
    let facts = node.node()?;
    if facts.ready != Ready::Yes || CONTROL_PLANE_ROLES.iter().any(|role| node.labels.contains_key(role)) {
        return None;
    }
    Some((tally::zone(node), facts.allocatable.as_ref().map_or("", |text| text.as_str())))
}

impl ZoneShares {
    pub(super) const fn new() -> Self {
        Self { ready: BTreeMap::new(), loans: Err(Obstacle::TooFewEndpoints) }
    }

    pub(super) fn insert(&mut self, member: &Member) {
        if member.ready && !member.lacks_node {
            self.ready.entry(member.zone.clone().unwrap_or_default()).or_default().insert(member.key.clone());
        }
    }

    pub(super) fn remove(&mut self, member: &Member) {
        let zone = member.zone.as_deref().unwrap_or_default();
        if let Some(keys) = self.ready.get_mut(zone)
            && keys.remove(&member.key)
            && keys.is_empty()
        {
            self.ready.remove(zone);
        }
    }

    /// Distributes the members among the zones anew, and returns those whose hint changes.
    pub(super) fn share(&mut self, view: &View<'_>) -> Vec<Key> {
        let loans = sum_cpu_by_zone(view).and_then(|cpu| self.choose_loans(&cpu));
        let changed = match (&self.loans, &loans) {
            (Ok(old), Ok(new)) => {
                old.keys().chain(new.keys()).filter(|key| old.get(key) != new.get(key)).cloned().collect()
            }
            (Err(_), Err(_)) => Vec::new(),
            _ => self.ready.values().flatten().cloned().collect(),
        };

        self.loans = loans;
        changed
    }

    /// Lends endpoints from the zones with the largest surplus to those with the largest shortage, one at a time.
    fn choose_loans(&self, cpu: &BTreeMap<&str, u128>) -> Result<Loans, Obstacle> {
        if self.ready.contains_key("") {
            return Err(Obstacle::EndpointWithoutZone);
        }

        // To avoid fractions, count in small units: one endpoint is `whole` units, the millicores of all zones
        // together.
        let whole: u128 = cpu.values().sum();
        let endpoints = self.ready.values().map(BTreeSet::len).sum::<usize>() as u128;
        let count_least = |cpu: &u128| (cpu * endpoints * 100).div_ceil(whole * LOAD_PERCENT_MAX).max(1);
        if cpu.values().map(count_least).sum::<u128>() > endpoints {
            return Err(Obstacle::TooFewEndpoints);
        }

        let mut surpluses = BTreeSet::new();
        let mut shortages = BTreeSet::new();
        for (zone, cpu) in cpu {
            let due = (cpu * endpoints).max(count_least(cpu) * whole);
            let own = self.ready.get(*zone).map_or(0, BTreeSet::len) as u128 * whole;
            surpluses.insert((own.saturating_sub(due), *zone));
            shortages.insert((due.saturating_sub(own), *zone));
        }

        let mut spare: BTreeMap<&str, _> = self.ready.iter().map(|(zone, keys)| (&**zone, keys.iter())).collect();
        let mut loans = Loans::new();
        while let Some((surplus, lender)) = surpluses.pop_last()
            && let Some((shortage, borrower)) = shortages.pop_last()
            && surplus.max(shortage) >= whole
            && surplus.min(shortage) * 2 >= whole
            && let Some(key) = spare.get_mut(lender).and_then(Iterator::next)
        {
            loans.insert(key.clone(), borrower.into());
            surpluses.insert((surplus.saturating_sub(whole), lender));
            shortages.insert((shortage.saturating_sub(whole), borrower));
        }
        Ok(loans)
    }

    pub(super) fn make_endpoint(&self, member: &Member) -> Value {
        let mut endpoint = member.endpoint("");
        if member.ready
            && let Ok(loans) = &self.loans
            && let Some(zone) = loans.get(&member.key).or(member.zone.as_ref())
        {
            field::set(&mut endpoint, &["hints", "forZones"], json!([{"name": zone}]));
        }
        endpoint
    }

    /// Reports why there are no hints, or that hints begin. `open` has the Service's slices that this reconcile has
    /// loaded, and `settled` is the number of its other slices, which are known to be right.
    pub(super) fn report(
        &self,
        plan: &mut Plan,
        service: &ObjectReference,
        open: &[Loaded<kind::EndpointSlice>],
        settled: usize,
    ) {
        let mut endpoints = open.iter().flat_map(|slice| slice.fields().endpoints());
        if let Err(obstacle) = self.loans {
            let message = format!("Traffic is not kept in its zone: {obstacle}");
            plan.record_event(service.clone(), EventType::Warning, "TopologyAwareHintsDisabled", message);
        } else if settled == 0 && endpoints.all(|endpoint| endpoint.get("hints").is_none()) {
            let message = "Each zone has its own share of the endpoints".to_owned();
            plan.record_event(service.clone(), EventType::Normal, "TopologyAwareHintsEnabled", message);
        }
    }
}

/// Returns the allocatable millicores of each zone.
fn sum_cpu_by_zone<'a>(view: &View<'a>) -> Result<BTreeMap<&'a str, u128>, Obstacle> {
    // Group the nodes by zone and by the JSON text of their allocatable resources. Most nodes are alike, so few texts
    // have to be parsed.
    let mut alike: BTreeMap<(&str, &str), u128> = BTreeMap::new();
    for node in view.cluster.resource("", "nodes", "").filter_map(|node| describe_node(node)) {
        *alike.entry(node).or_default() += 1;
    }

    let mut by_zone = BTreeMap::new();
    for ((zone, allocatable), nodes) in alike {
        let allocatable: Value = serde_json::from_str(allocatable).unwrap_or_default();
        let cpu = Amounts::read(&allocatable, &[]).get(CPU).map_or(0, Quantity::milli_value);
        if zone.is_empty() || cpu <= 0 {
            return Err(Obstacle::Nodes);
        }
        *by_zone.entry(zone).or_default() += u128::from(cpu.unsigned_abs()) * nodes;
    }

    if by_zone.len() < 2 { Err(Obstacle::Nodes) } else { Ok(by_zone) }
}
