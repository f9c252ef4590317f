//! Limits how fast an autoscaler follows its metrics: by stabilization windows, scaling policies, and its range of
//! replicas.
//!
//! A *recommendation* is the number of replicas that the metrics ask for, before these limits are applied.

use std::cmp::{max, min};

use quilt_values::field;
use serde_json::Value;

use crate::memory::scaling::History;
use crate::typed;

/// How long the highest recommendation counts before replicas are removed, unless the autoscaler says otherwise.
const DOWNSCALE_WINDOW_SECS: i64 = 300;

/// Status, reason and message of a condition.
pub(super) type Verdict = (bool, &'static str, &'static str);

/// The target's current replicas, and the autoscaler's `minReplicas` and `maxReplicas`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Range {
    pub(super) current: i64,
    pub(super) least: i64,
    pub(super) most: i64,
}

/// The replicas that a recommendation leads to, and the conditions that explain them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Decision {
    pub(super) replicas: i64,
    pub(super) able_to_scale: Verdict,
    pub(super) limited: Verdict,
}

const IN_RANGE: (&str, &str) = ("DesiredWithinRange", "the desired count is within the acceptable range");
const TOO_MANY: (&str, &str) = ("TooManyReplicas", "the desired replica count is more than the maximum replica count");
const TOO_FEW: (&str, &str) = ("TooFewReplicas", "the desired replica count is less than the minimum replica count");
const TOO_FAST_UP: (&str, &str) =
    ("ScaleUpLimit", "the desired replica count is increasing faster than the maximum scale rate");
const TOO_FAST_DOWN: (&str, &str) =
    ("ScaleDownLimit", "the desired replica count is decreasing faster than the maximum scale rate");

/// Limits a recommendation. `behavior` is the autoscaler's `spec.behavior`.
pub(super) fn limit(
    recommended: i64,
    range: Range,
    behavior: Option<&Value>,
    history: &History,
    now_ms: u64,
) -> Decision {
    let recent = |direction: &str, default| {
        let secs = behavior.and_then(|rules| field::int(rules, &[direction, "stabilizationWindowSeconds"]));
        history.list_recommendations(secs.unwrap_or(default), now_ms)
    };
    let lowest = recent("scaleUp", 0).fold(recommended, min);
    let highest = recent("scaleDown", DOWNSCALE_WINDOW_SECS).fold(recommended, max);

    // With `spec.behavior`, earlier recommendations can only make a change smaller. Without it, the highest recent
    // recommendation applies, even if that is above the current replicas.
    let stable = if behavior.is_some() { range.current.clamp(lowest, highest) } else { highest };
    let reason = if stable < recommended {
        let message = "recent recommendations were lower than current one, applying the lowest recent recommendation";
        ("ScaleUpStabilized", message)
    } else {
        let message = "recent recommendations were higher than current one, applying the highest recent recommendation";
        ("ScaleDownStabilized", message)
    };

    let (reason, message) =
        if stable == recommended { ("ReadyForNewScale", "recommended size matches current size") } else { reason };
    let (replicas, (why, text)) = apply_limits(stable, range, behavior, history, now_ms);
    Decision { replicas, able_to_scale: (true, reason, message), limited: (replicas != stable, why, text) }
}

/// Limits the wanted replicas by the policies and the range. Returns them with the reason and the message of the limit.
fn apply_limits(
    wanted: i64,
    range: Range,
    behavior: Option<&Value>,
    history: &History,
    now_ms: u64,
) -> (i64, (&'static str, &'static str)) {
    let Range { current, least, most } = range;
    let rules = |direction: &str| behavior.and_then(|rules| field::get(rules, &[direction]));

    if wanted > current {
        let fastest = match rules("scaleUp") {
            Some(rules) => max(fastest(rules, Direction::Up, current, history, now_ms), current),
            None => max(current.saturating_mul(2), 4),
        };
        let (highest, why) = if most > fastest { (fastest, TOO_FAST_UP) } else { (most, TOO_MANY) };
        if wanted > highest {
            return (highest, why);
        }
    } else if wanted < current {
        let fastest = match rules("scaleDown") {
            Some(rules) => min(fastest(rules, Direction::Down, current, history, now_ms), current),
            None => 0,
        };
        let (lowest, why) = if least < fastest { (fastest, TOO_FAST_DOWN) } else { (least, TOO_FEW) };
        if wanted < lowest {
            return (lowest, why);
        }
    }

    (wanted, IN_RANGE)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    Up,
    Down,
}

/// Returns the number of replicas that the policies permit now.
fn fastest(rules: &Value, direction: Direction, current: i64, history: &History, now_ms: u64) -> i64 {
    let select = typed::HpaScalingRules(rules).select_policy();
    if select == "Disabled" {
        return current;
    }

    let permitted = typed::HpaScalingRules(rules).policies().iter().map(|policy| {
        let policy = typed::HpaScalingPolicy(policy);
        let start = current - history.sum_changes(policy.period_seconds().unwrap_or_default(), now_ms);
        let value = policy.value().unwrap_or_default();
        let is_percent = policy.r#type() == "Percent";
        match direction {
            Direction::Up => {
                // Rounded up, since a small target would never grow otherwise.
                let more = if is_percent { start.saturating_mul(value).saturating_add(99) / 100 } else { value };
                start.saturating_add(more)
            }
            Direction::Down => {
                if is_percent {
                    start.saturating_mul(100 - value) / 100
                } else {
                    start.saturating_sub(value)
                }
            }
        }
    });

    // `Min` selects the smallest change, everything else the largest.
    let selected = if (select == "Min") == (direction == Direction::Up) { permitted.min() } else { permitted.max() };
    selected.unwrap_or(current)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NOW: u64 = 1_000_000;

    fn range(current: i64) -> Range {
        Range { current, least: 1, most: 20 }
    }

    fn history(recommended: &[(i64, u64)], change: Option<(i64, i64)>) -> History {
        let mut history = History::default();
        for (replicas, secs) in recommended {
            history.note_recommendation(*replicas, NOW - secs * 1000);
        }
        if let Some((before, after)) = change {
            history.note_change(after - before, NOW - 10_000);
        }
        history
    }

    #[test]
    fn a_window_never_turns_a_change_around() {
        let rules =
            json!({"stabilizationWindowSeconds": 120, "policies": [{"type": "Pods", "value": 9, "periodSeconds": 1}]});
        let behavior = json!({"scaleUp": rules, "scaleDown": rules});
        let recent = history(&[(2, 60), (18, 30)], None);

        for recommended in [5, 10, 15] {
            assert_eq!(limit(recommended, range(10), Some(&behavior), &recent, NOW).replicas, 10, "{recommended}");
        }
    }

    #[test]
    fn a_policy_counts_from_the_replicas_at_the_start_of_its_period() {
        let behavior = json!({"scaleUp": {"policies": [{"type": "Pods", "value": 1, "periodSeconds": 60}]}});
        let shrunk = history(&[], Some((10, 4)));

        assert_eq!(limit(20, range(4), Some(&behavior), &shrunk, NOW).replicas, 11);
    }

    /// Without `spec.behavior`, replicas double at most, and are removed once nothing has asked for them in five
    /// minutes.
    #[test]
    fn defaults() {
        let decide = |recommended, current, history: &History| {
            let decision = limit(recommended, range(current), None, history, NOW);
            (decision.replicas, decision.able_to_scale.1, decision.limited.1)
        };

        let recent = history(&[(5, 299), (8, 301)], None);
        assert_eq!(decide(2, 6, &recent), (5, "ScaleDownStabilized", "DesiredWithinRange"));
        assert_eq!(decide(4, 3, &recent), (5, "ScaleDownStabilized", "DesiredWithinRange"));
        assert_eq!(decide(9, 6, &recent), (9, "ReadyForNewScale", "DesiredWithinRange"));
        assert_eq!(decide(15, 6, &recent), (12, "ReadyForNewScale", "ScaleUpLimit"));
        assert_eq!(decide(30, 15, &recent), (20, "ReadyForNewScale", "TooManyReplicas"));

        let old = history(&[(5, 400)], None);
        assert_eq!(decide(0, 6, &old), (1, "ReadyForNewScale", "TooFewReplicas"));
    }

    /// Policies count the replicas that were added or removed in their period, and a stabilization window also holds
    /// back scaling up.
    #[test]
    fn behavior() {
        let policy = |kind: &str, value: i64| json!({"type": kind, "value": value, "periodSeconds": 60});
        let rules = |select: &str| {
            let rules = json!({"selectPolicy": select, "policies": [policy("Pods", 2), policy("Percent", 50)],
                "stabilizationWindowSeconds": 0});
            json!({"scaleUp": rules, "scaleDown": rules})
        };
        let decide = |recommended, current, select: &str, history: &History| {
            let decision = limit(recommended, range(current), Some(&rules(select)), history, NOW);
            (decision.replicas, decision.limited.1)
        };

        let quiet = history(&[(10, 100)], None);
        assert_eq!(decide(20, 10, "Max", &quiet), (15, "ScaleUpLimit"));
        assert_eq!(decide(20, 10, "Min", &quiet), (12, "ScaleUpLimit"));
        assert_eq!(decide(20, 10, "Disabled", &quiet), (10, "ScaleUpLimit"));
        assert_eq!(decide(1, 10, "Max", &quiet), (5, "ScaleDownLimit"));
        assert_eq!(decide(1, 10, "Min", &quiet), (8, "ScaleDownLimit"));

        let grown = history(&[(10, 100)], Some((8, 10)));
        assert_eq!(decide(20, 10, "Min", &grown), (10, "ScaleUpLimit"), "two were added in this period");

        let slow = json!({"scaleUp": {"selectPolicy": "Max", "policies": [policy("Pods", 9)],
            "stabilizationWindowSeconds": 120}});
        let decision = limit(15, range(10), Some(&slow), &history(&[(12, 100)], None), NOW);
        assert_eq!((decision.replicas, decision.able_to_scale.1), (12, "ScaleUpStabilized"));
    }
}
