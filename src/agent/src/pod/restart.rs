//! Decides what happens after a container has exited, from its own restart rules and policy, or else from its Pod's
//! policy.

use serde::Deserialize;

use super::Pod;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
pub(crate) enum RestartPolicy {
    #[default]
    Always,
    OnFailure,
    Never,
}

/// The action after the exit of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
pub(crate) enum AfterExit {
    Restart,
    /// All containers stop, and the Pod begins again with its init containers.
    RestartAllContainers,
    /// The container stays terminated.
    #[default]
    #[serde(other)]
    Stay,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct RestartRule {
    action: AfterExit,
    exit_codes: ExitCodes,
}

#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
#[serde(default)]
struct ExitCodes {
    /// `In` or `NotIn`.
    operator: String,
    values: Vec<i32>,
}

impl Pod {
    /// Returns the policy of a container for the exit codes that none of its rules names.
    pub(crate) fn restart_policy_of(&self, name: &str) -> RestartPolicy {
        let mut lasting = self.spec.init_containers.iter().chain(&self.spec.containers);
        let Some(container) = lasting.find(|container| container.name == name) else { return RestartPolicy::Never };

        match container.restart_policy.unwrap_or(self.spec.restart_policy) {
            RestartPolicy::Always if self.spec.is_step(name) => RestartPolicy::OnFailure,
            policy => policy,
        }
    }

    /// Whether a main container may run a second time.
    pub(crate) fn may_restart(&self) -> bool {
        let mut containers = self.spec.containers.iter();
        containers
            .any(|it| self.restart_policy_of(&it.name) != RestartPolicy::Never || !it.restart_policy_rules.is_empty())
    }

    /// Returns the action after a container has exited with this code. The first rule that matches decides. A rule with
    /// the action `Restart` does not restart an init container that has succeeded, unless it is a sidecar.
    pub(crate) fn after_exit(&self, name: &str, exit_code: i32) -> AfterExit {
        let mut rules =
            self.spec.find_container(name).into_iter().flat_map(|container| &container.restart_policy_rules);
        let rule = rules.find(|rule| rule.exit_codes.values.contains(&exit_code) == (rule.exit_codes.operator == "In"));

        match (rule.map(|rule| rule.action), self.restart_policy_of(name)) {
            (Some(AfterExit::Restart), _) if exit_code == 0 && self.spec.is_step(name) => AfterExit::Stay,
            (Some(action), _) => action,
            (None, RestartPolicy::Always) => AfterExit::Restart,
            (None, RestartPolicy::OnFailure) if exit_code != 0 => AfterExit::Restart,
            (None, _) => AfterExit::Stay,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::AfterExit::{Restart, RestartAllContainers, Stay};
    use super::*;

    #[test]
    fn rules_come_before_the_own_policy_and_that_before_the_pods() {
        let rule = |action, operator, values: &[i32]| json!({"action": action, "exitCodes": {"operator": operator, "values": values}});
        let spec = json!({
            "restartPolicy": "Always",
            "initContainers": [
                {"name": "step"},
                {"name": "once", "restartPolicy": "Never"},
                {"name": "ruled-step", "restartPolicy": "Never", "restartPolicyRules": [rule("Restart", "NotIn", &[1])]},
                {"name": "sidecar", "restartPolicy": "Always", "restartPolicyRules": [rule("RestartAllContainers", "In", &[42])]},
            ],
            "containers": [
                {"name": "main"},
                {"name": "ruled", "restartPolicy": "Never",
                    "restartPolicyRules": [rule("Restart", "In", &[42]), rule("RestartAllContainers", "NotIn", &[0])]},
            ],
            "ephemeralContainers": [{"name": "debugger"}],
        });
        let pod =
            Pod::parse(&json!({"metadata": {"namespace": "n", "name": "p", "uid": "u"}, "spec": spec})).expect("a Pod");

        for (name, expected) in [
            ("step", [Stay, Restart, Restart]),
            ("once", [Stay, Stay, Stay]),
            ("ruled-step", [Stay, Stay, Restart]),
            ("sidecar", [Restart, Restart, RestartAllContainers]),
            ("main", [Restart, Restart, Restart]),
            ("ruled", [Stay, RestartAllContainers, Restart]),
            ("debugger", [Stay, Stay, Stay]),
        ] {
            assert_eq!([0, 1, 42].map(|code| pod.after_exit(name, code)), expected, "{name}");
        }
    }
}
