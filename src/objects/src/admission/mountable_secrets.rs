//! Enforces `kubernetes.io/enforce-mountable-secrets`: a service account with that annotation limits its Pods to the
//! Secrets that it lists.

use std::collections::HashSet;

use quilt_values::field;
use serde_json::Value;

const ANNOTATION: [&str; 3] = ["metadata", "annotations", "kubernetes.io/enforce-mountable-secrets"];

/// Returns why the Pod with this `spec` is refused, if it is. For an existing Pod, only the ephemeral containers are
/// checked.
pub(super) fn check(account: &Value, spec: &Value, is_new: bool) -> Option<String> {
    if !["1", "t", "T", "true", "True", "TRUE"].contains(&field::text_or_empty(account, &ANNOTATION)) {
        return None;
    }

    let list = |name| field::items(account, &[name]).iter().map(name_of).collect::<HashSet<_>>();
    let secrets = list("secrets");
    let pull_secrets = list("imagePullSecrets");
    let owner = name_of(&account["metadata"]);

    let refuse = |user: String, what: &str| {
        format!("{user} is not allowed because service account {owner} does not reference that {what}")
    };
    let find_unlisted = |holder: &Value, path: &[&str]| {
        let secret = field::text(holder, path).filter(|secret| !secrets.contains(secret))?;
        Some(format!("secret.secretName=\"{secret}\""))
    };

    let in_containers = |list: &str, noun: &str| {
        field::items(spec, &[list]).iter().find_map(|container| {
            let in_variable = field::items(container, &["env"]).iter().find_map(|variable| {
                let secret = find_unlisted(variable, &["valueFrom", "secretKeyRef", "name"])?;
                Some(format!("envVar {} referencing {secret}", name_of(variable)))
            });
            let mut sources = field::items(container, &["envFrom"]).iter();
            let in_source = sources.find_map(|source| find_unlisted(source, &["secretRef", "name"]));
            let reference = in_variable.or_else(|| Some(format!("envFrom referencing {}", in_source?)))?;
            Some(refuse(format!("{noun} {} with {reference}", name_of(container)), "secret"))
        })
    };

    if !is_new {
        return in_containers("ephemeralContainers", "ephemeral container");
    }

    let in_volume = field::items(spec, &["volumes"]).iter().find_map(|it| find_unlisted(it, &["secret", "secretName"]));
    let mut pulled = field::items(spec, &["imagePullSecrets"]).iter().map(name_of).enumerate();
    let pulled = pulled.find(|(_, name)| !pull_secrets.contains(name));

    in_volume
        .map(|secret| refuse(format!("volume with {secret}"), "secret"))
        .or_else(|| in_containers("initContainers", "init container"))
        .or_else(|| in_containers("containers", "container"))
        .or_else(|| {
            pulled.map(|(at, name)| refuse(format!("imagePullSecrets[{at}].name=\"{name}\""), "imagePullSecret"))
        })
}

fn name_of(item: &Value) -> &str {
    field::text_or_empty(item, &["name"])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_listed_secrets_are_allowed() {
        let listed = json!([{"name": "a"}]);
        let mut account = json!({"metadata": {"name": "app"}, "secrets": listed, "imagePullSecrets": listed});
        let specs = |name: &str| {
            let from = json!([{"name": "c", "envFrom": [{"secretRef": {"name": name}}]}]);
            let variable =
                json!([{"name": "c", "env": [{"name": "V", "valueFrom": {"secretKeyRef": {"name": name}}}]}]);
            [
                (
                    json!({"volumes": [{"secret": {"secretName": name}}]}),
                    true,
                    "volume with secret.secretName=\"b\" is",
                ),
                (json!({"initContainers": variable}), true, "init container c with envVar V referencing secret"),
                (json!({"containers": from}), true, "container c with envFrom referencing secret"),
                (json!({"ephemeralContainers": from}), false, "ephemeral container c with envFrom"),
                (json!({"imagePullSecrets": [{"name": name}]}), true, "imagePullSecrets[0].name=\"b\" is not allowed"),
            ]
        };

        assert!(specs("b").iter().all(|(spec, is_new, _)| check(&account, spec, *is_new).is_none()));

        field::set(&mut account, &ANNOTATION, "true");
        assert!(specs("a").iter().all(|(spec, is_new, _)| check(&account, spec, *is_new).is_none()));
        for (spec, is_new, start) in specs("b") {
            assert!(check(&account, &spec, is_new).is_some_and(|why| why.starts_with(start)), "{start}");
        }
    }
}
