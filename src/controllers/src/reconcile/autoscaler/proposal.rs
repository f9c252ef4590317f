//! Computes how many replicas one metric proposes, from the usage of the Pods.
//!
//! The rules for Pods that are not ready or have no values are those of Kubernetes. Usage and requests are in
//! thousandths of their unit, such as millicores.

/// The state and the request of one Pod of the autoscaler's target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Measurement {
    pub(super) state: PodState,
    pub(super) request: i128,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PodState {
    /// The Pod counts with this usage.
    Ready(i128),
    /// The Pod is starting, so its usage says nothing yet.
    Unready,
    /// The metric has no value for the Pod.
    Missing,
    /// The Pod is being deleted, or has failed.
    Gone,
}

/// The usage that an autoscaler aims at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// A percentage of the Pods' requests.
    Utilization(i64),
    /// An amount for each Pod.
    Average(i128),
}

/// The fraction by which the usage may differ from the target without an effect, in billionths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Tolerance {
    pub(super) up: i128,
    pub(super) down: i128,
}

impl Tolerance {
    pub(super) fn permits(self, usage: i128, target: i128) -> bool {
        Ratio { usage, target: target.max(1) }.is_within(self)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Proposal {
    pub(super) replicas: i64,
    /// The usage as a percentage of the requests.
    pub(super) utilization: Option<i64>,
    /// The average usage of a Pod.
    pub(super) average: i128,
}

/// Usage divided by the target.
#[derive(Clone, Copy, Debug)]
struct Ratio {
    usage: i128,
    target: i128,
}

impl Ratio {
    const fn is_above(self) -> bool {
        self.usage > self.target
    }

    const fn is_below(self) -> bool {
        self.usage < self.target
    }

    const fn is_within(self, tolerance: Tolerance) -> bool {
        let difference = (self.usage - self.target).saturating_mul(1_000_000_000);
        difference <= self.target.saturating_mul(tolerance.up)
            && difference.saturating_neg() <= self.target.saturating_mul(tolerance.down)
    }

    /// Returns the number of replicas among which the usage of `count` Pods meets the target.
    fn replicas(self, count: usize) -> i64 {
        let usage = self.usage.saturating_mul(i128::try_from(count).unwrap_or(i128::MAX));
        let replicas = usage.saturating_add(self.target - 1) / self.target;
        clamp_to_i64(replicas)
    }
}

pub(super) fn clamp_to_i64(number: i128) -> i64 {
    i64::try_from(number).unwrap_or(if number < 0 { i64::MIN } else { i64::MAX })
}

/// Takes each Pod's usage and request. Returns the ratio to the target, the utilization and the average usage.
fn measure(pods: &[(i128, i128)], target: Target) -> Result<(Ratio, Option<i64>, i128), String> {
    let used: i128 = pods.iter().map(|(used, _)| *used).sum();
    let average = used / i128::try_from(pods.len().max(1)).unwrap_or(1);

    match target {
        Target::Average(target) => Ok((Ratio { usage: average, target: target.max(1) }, None, average)),
        Target::Utilization(target) => {
            let requested: i128 = pods.iter().map(|(_, request)| *request).sum();
            if requested == 0 {
                return Err("no metrics returned matched known pods".to_owned());
            }
            let percent = used.saturating_mul(100) / requested;
            let ratio = Ratio { usage: percent, target: i128::from(target.max(1)) };
            Ok((ratio, Some(clamp_to_i64(percent)), average))
        }
    }
}

/// Proposes the number of replicas that brings the usage of the Pods to the target.
///
/// # Errors
/// A message for the user, if no Pod has a usable value.
pub(super) fn propose(
    pods: &[Measurement],
    current: i64,
    target: Target,
    tolerance: Tolerance,
) -> Result<Proposal, String> {
    let count = |state: PodState| pods.iter().filter(|pod| pod.state == state).count();
    let mut counted: Vec<(i128, i128)> = pods
        .iter()
        .filter_map(|pod| if let PodState::Ready(used) = pod.state { Some((used, pod.request)) } else { None })
        .collect();
    if counted.is_empty() {
        return Err("did not receive metrics for targeted pods (pods might be unready)".to_owned());
    }

    let (ratio, utilization, average) = measure(&counted, target)?;
    let proposal = |replicas| Proposal { replicas, utilization, average };
    let counts_unready = count(PodState::Unready) > 0 && ratio.is_above();
    let counts_missing = count(PodState::Missing) > 0 && ratio.usage != ratio.target;
    if !counts_unready && !counts_missing {
        return Ok(proposal(if ratio.is_within(tolerance) { current } else { ratio.replicas(counted.len()) }));
    }

    // Pods without a usable value are assumed to have the usage that makes the change smaller.
    let assumed = |pod: &Measurement| match target {
        _ if !ratio.is_below() => 0,
        Target::Utilization(target) => pod.request.saturating_mul(i128::from(target.max(100))) / 100,
        Target::Average(target) => target,
    };
    let missing = pods.iter().filter(|pod| pod.state == PodState::Missing);
    counted.extend(missing.map(|pod| (assumed(pod), pod.request)));
    if counts_unready {
        let unready = pods.iter().filter(|pod| pod.state == PodState::Unready);
        counted.extend(unready.map(|pod| (0, pod.request)));
    }

    let (again, ..) = measure(&counted, target)?;
    let turns = ratio.is_below() && again.is_above() || ratio.is_above() && again.is_below();
    let replicas = again.replicas(counted.len());
    let reverses = again.is_below() && replicas > current || again.is_above() && replicas < current;
    Ok(proposal(if again.is_within(tolerance) || turns || reverses { current } else { replicas }))
}

/// Proposes replicas for a metric that is one value for all Pods. The value is `total` with `count` replicas, and the
/// proposed number brings it to `target`.
pub(super) fn propose_for_total(total: i128, target: i128, count: i64, current: i64, tolerance: Tolerance) -> i64 {
    let ratio = Ratio { usage: total, target: target.max(1) };
    if current != 0 && ratio.is_within(tolerance) {
        return current;
    }
    ratio.replicas(usize::try_from(count).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOLERANCE: Tolerance = Tolerance { up: 100_000_000, down: 100_000_000 };

    fn pods(states: &[PodState]) -> Vec<Measurement> {
        states.iter().map(|state| Measurement { state: *state, request: 1_000 }).collect()
    }

    fn replicas(states: &[PodState], current: i64) -> i64 {
        propose(&pods(states), current, Target::Utilization(50), TOLERANCE).expect("values").replicas
    }

    /// The number of replicas grows and shrinks with the usage, except for small differences.
    #[test]
    fn replicas_follow_the_usage() {
        use PodState::{Gone, Ready};
        assert_eq!(replicas(&[Ready(1_000), Ready(1_000)], 2), 4);
        assert_eq!(replicas(&[Ready(100), Ready(100), Ready(100)], 3), 1);
        assert_eq!(replicas(&[Ready(550), Ready(550)], 2), 2, "within the tolerance");
        assert_eq!(replicas(&[Ready(560), Ready(560)], 2), 3);
        assert_eq!(replicas(&[Ready(1_000), Gone], 1), 2);

        let average = propose(&pods(&[Ready(300), Ready(100)]), 2, Target::Average(100), TOLERANCE);
        assert_eq!(average, Ok(Proposal { replicas: 4, utilization: None, average: 200 }));
    }

    /// Pods without values make a change smaller, and never turn it around.
    #[test]
    fn pods_without_values_damp_changes() {
        use PodState::{Missing, Ready, Unready};
        assert_eq!(replicas(&[Ready(1_000), Unready], 2), 2);
        assert_eq!(replicas(&[Ready(1_000), Ready(1_000), Unready], 3), 4);
        assert_eq!(replicas(&[Ready(1_000), Ready(1_000), Missing], 3), 4);
        assert_eq!(replicas(&[Ready(100), Missing], 2), 2);
        assert_eq!(replicas(&[Ready(100), Ready(100), Ready(100), Unready], 4), 1);
        assert_eq!(replicas(&[Ready(500), Missing], 2), 2, "exactly on target");

        let nothing = propose(&pods(&[Unready, Missing]), 2, Target::Utilization(50), TOLERANCE);
        assert_eq!(nothing, Err("did not receive metrics for targeted pods (pods might be unready)".to_owned()));
    }
}
