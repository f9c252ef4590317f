//! Sets the priority and the preemption policy of a new Pod from its PriorityClass.

use quilt_values::field;
use serde::Deserialize;
use serde_json::Value;

use crate::rules::system_objects::PRIORITY_CLASSES;

/// The preemption policy of Pods and classes that have no other.
pub const PREEMPTS: &str = "PreemptLowerPriority";

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Class {
    #[serde(skip)]
    pub name: String,
    pub value: i64,
    pub preemption_policy: Option<String>,
    pub global_default: bool,
}

impl Class {
    /// Reads a stored class.
    ///
    /// # Errors
    /// The stored class is corrupt.
    pub fn read(name: &str, class: &Value) -> Result<Self, serde_json::Error> {
        Ok(Self { name: name.to_owned(), ..Self::deserialize(class)? })
    }
}

/// Sets the priority and the preemption policy of a new Pod, and its class if it names none. `find` looks up a class by
/// name, and `default` returns the class for Pods that name none.
///
/// # Errors
/// The outer error is that of `find` or `default`. The inner error is why the Pod is refused, worded as in Kubernetes.
pub fn set<E>(
    pod: &mut Value,
    find: impl FnOnce(&str) -> Result<Option<Class>, E>,
    default: impl FnOnce() -> Result<Option<Class>, E>,
) -> Result<Result<(), String>, E> {
    let name = field::text_or_empty(pod, &["spec", "priorityClassName"]).to_owned();
    let class = if name.is_empty() {
        default()?.unwrap_or_default()
    } else if let Some((_, value)) = PRIORITY_CLASSES.iter().find(|(system, _)| *system == name) {
        // The built-in classes, such as `system-node-critical`, count as existing even if they have just been deleted.
        Class { name, value: *value, ..Class::default() }
    } else {
        match find(&name)? {
            Some(class) => class,
            None => return Ok(Err(format!("no PriorityClass with name {name} was found"))),
        }
    };

    let policy = class.preemption_policy.as_deref().unwrap_or(PREEMPTS);
    if let Some(sent) = field::int(pod, &["spec", "priority"]).filter(|sent| *sent != class.value) {
        return Ok(Err(format!(
            "the integer value of priority ({sent}) must not be provided in pod spec; priority admission controller \
             computed {} from the given PriorityClass name",
            class.value
        )));
    }
    if let Some(sent) = field::text(pod, &["spec", "preemptionPolicy"]).filter(|sent| *sent != policy) {
        return Ok(Err(format!(
            "the string value of PreemptionPolicy ({sent}) must not be provided in pod spec; priority admission \
             controller computed {policy} from the given PriorityClass name"
        )));
    }

    if let Some(spec) = field::get_mut(pod, &["spec"]) {
        field::fill(spec, "priority", class.value);
        field::fill(spec, "preemptionPolicy", policy);
        if !class.name.is_empty() {
            field::fill_text(spec, "priorityClassName", &class.name);
        }
    }

    Ok(Ok(()))
}

/// Returns the class for Pods that name none. Among several default classes the lowest wins, as in Kubernetes.
#[must_use]
pub fn default_of(classes: impl Iterator<Item = Class>) -> Option<Class> {
    classes.filter(|class| class.global_default).min_by_key(|class| class.value)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn admit(spec: &Value, default: Option<Class>) -> Result<Value, String> {
        let mut pod = json!({"spec": spec});
        let never = Some("Never".to_owned());
        let high = Class { name: "high".into(), value: 1000, preemption_policy: never, ..Class::default() };
        let find = |name: &str| Ok::<_, ()>((name == "high").then_some(high));
        set(&mut pod, find, || Ok(default)).expect("readable")?;
        Ok(pod["spec"].clone())
    }

    /// A Pod has the priority of its class, of the default class, or 0.
    #[test]
    fn pods_get_the_priority_of_their_class() {
        let spec = |class: &str, priority: i64, policy: &str| json!({"priorityClassName": class, "priority": priority, "preemptionPolicy": policy});
        assert_eq!(admit(&json!({"priorityClassName": "high"}), None), Ok(spec("high", 1000, "Never")));
        let critical = "system-node-critical";
        assert_eq!(admit(&json!({"priorityClassName": critical}), None), Ok(spec(critical, 2_000_001_000, PREEMPTS)));
        assert_eq!(admit(&json!({}), None), Ok(json!({"priority": 0, "preemptionPolicy": PREEMPTS})));

        let class = |name: &str, value| Class { name: name.into(), value, global_default: true, ..Class::default() };
        let default = default_of([class("b", 7), class("a", 5), Class::default()].into_iter());
        assert_eq!(admit(&json!({}), default), Ok(spec("a", 5, PREEMPTS)));
    }

    #[test]
    fn other_values_are_refused() {
        for (spec, expected) in [
            (json!({"priorityClassName": "none"}), "no PriorityClass with name none was found"),
            (json!({"priority": 7}), "the integer value of priority (7) must not be provided in pod spec"),
            (
                json!({"priorityClassName": "high", "preemptionPolicy": PREEMPTS}),
                "the string value of PreemptionPolicy (PreemptLowerPriority) must not be provided in pod spec",
            ),
        ] {
            let refusal = admit(&spec, None).expect_err("refused");
            assert!(refusal.starts_with(expected), "{refusal}");
        }
    }
}
