//! Evaluates the rules of a Job's `podFailurePolicy` and `successPolicy`.

use serde_json::Value;

use super::indexes::Indexes;
use crate::typed::{self, WholeObject};

/// The consequence of a Pod's failure for its Job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Count,
    Ignore,
    FailIndex,
    /// The whole Job fails, with this message.
    FailJob(String),
}

/// Applies the first rule that matches a failed Pod.
pub(super) fn on_failure(policy: &Value, pod: typed::Pod<'_>) -> Action {
    let name = format!("{}/{}", typed::Metadata(pod.json()).namespace(), typed::Metadata(pod.json()).name());
    for (at, rule) in typed::PodFailurePolicy(policy).rules().iter().enumerate() {
        let action = typed::PodFailurePolicyRule(rule).action();
        let found = match typed::PodFailurePolicyRule(rule).on_exit_codes() {
            Some(codes) => exit_code(codes, pod)
                .map(|(container, code)| format!("Container {container} for pod {name} failed with exit code {code}")),
            None => condition(rule, pod).map(|kind| format!("Pod {name} has condition {kind}")),
        };
        let Some(found) = found else { continue };

        return match action {
            "Ignore" => Action::Ignore,
            "FailIndex" => Action::FailIndex,
            "FailJob" => Action::FailJob(format!("{found} matching {action} rule at index {at}")),
            _ => Action::Count,
        };
    }
    Action::Count
}

/// Returns the first container whose exit code matches the rule, with that code. Zero is never a failure.
fn exit_code<'a>(rule: &Value, pod: typed::Pod<'a>) -> Option<(&'a str, i64)> {
    let container = typed::OnExitCodesRequirement(rule).container_name();
    let listed = typed::OnExitCodesRequirement(rule).values();
    let wanted = typed::OnExitCodesRequirement(rule).operator() == Some("In");

    let containers = [pod.status_container_statuses(), pod.status_init_container_statuses()];
    let statuses = containers.into_iter().flatten();
    statuses
        .filter_map(|status| {
            let name = typed::ContainerStatus(status).name();
            Some((name, typed::ContainerStatus(status).state_terminated_exit_code()?))
        })
        .find(|(name, code)| {
            *code != 0
                && container.is_none_or(|container| container == *name)
                && listed.iter().any(|value| value.as_i64() == Some(*code)) == wanted
        })
}

/// Returns the type of the Pod's first condition that matches the rule.
fn condition<'a>(rule: &Value, pod: typed::Pod<'a>) -> Option<&'a str> {
    let patterns = typed::PodFailurePolicyRule(rule).on_pod_conditions();
    let matches = |condition: &&Value| {
        patterns.iter().any(|pattern| {
            typed::OnPodConditionsPattern(pattern).r#type() == typed::Condition(condition).r#type()
                && typed::OnPodConditionsPattern(pattern).status() == typed::Condition(condition).status()
        })
    };
    typed::Condition(pod.status_conditions().iter().find(matches)?).r#type()
}

/// Returns the position of the first rule that the successful indexes fulfil.
pub(super) fn on_success(policy: &Value, completions: i64, succeeded: &Indexes) -> Option<usize> {
    if succeeded.len() == 0 {
        return None;
    }

    typed::SuccessPolicy(policy).rules().iter().position(|rule| {
        let count = typed::SuccessPolicyRule(rule).succeeded_count();
        match typed::SuccessPolicyRule(rule).succeeded_indexes() {
            Some(indexes) => {
                let required = Indexes::parse(indexes, completions);
                required.common(succeeded) >= count.unwrap_or_else(|| required.len())
            }
            None => count.is_some_and(|count| succeeded.len() >= count),
        }
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The first matching rule decides, by exit codes of one or all containers or by conditions.
    #[test]
    fn the_first_matching_rule_decides() {
        let policy = json!({"rules": [
            {"action": "FailJob", "onExitCodes": {"containerName": "main", "operator": "In", "values": [42]}},
            {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
            {"action": "FailIndex", "onExitCodes": {"operator": "NotIn", "values": [1, 42]}},
        ]});
        let pod = |name: &str, code: i64, condition: &str| {
            json!({"metadata": {"name": "p", "namespace": "d"}, "status": {
                "conditions": [{"type": condition, "status": "True"}],
                "containerStatuses": [{"name": name, "state": {"terminated": {"exitCode": code}}}, {"name": "other"}]}})
        };

        let message = "Container main for pod d/p failed with exit code 42 matching FailJob rule at index 0";
        for (pod, expected) in [
            (pod("main", 42, "DisruptionTarget"), Action::FailJob(message.into())),
            (pod("side", 42, "DisruptionTarget"), Action::Ignore),
            (pod("side", 42, "Ready"), Action::Count),
            (pod("main", 7, "Ready"), Action::FailIndex),
            (pod("main", 1, "Ready"), Action::Count),
            (pod("main", 0, "Ready"), Action::Count),
        ] {
            assert_eq!(on_failure(&policy, typed::Pod::for_test(&pod)), expected, "{pod}");
        }
    }

    /// A rule names indexes, a count, or a count among some indexes.
    #[test]
    fn a_rule_needs_indexes_or_a_count() {
        let succeeded = Indexes::parse("0,2-3", 10);
        for (rule, expected) in [
            (json!({"succeededIndexes": "0,2"}), true),
            (json!({"succeededIndexes": "0-2"}), false),
            (json!({"succeededIndexes": "0-2", "succeededCount": 2}), true),
            (json!({"succeededCount": 3}), true),
            (json!({"succeededCount": 4}), false),
        ] {
            let policy = json!({"rules": [{"succeededIndexes": "9"}, rule]});
            assert_eq!(on_success(&policy, 10, &succeeded), expected.then_some(1), "{policy}");
        }

        assert_eq!(on_success(&json!({"rules": [{"succeededCount": 0}]}), 10, &Indexes::default()), None);
    }
}
