//! Which crates may depend on each other, and on which external crates. `docs/architecture.md` shows the same graph.

use anyhow::Result;

use crate::workspace::{Package, Workspace, fail_on};

/// The crates of this workspace, and those that each may depend on.
const INTERNAL: &[(&str, &[&str])] = &[
    ("quilt-proto", &[]),
    // Replaces a dependency of openraft.
    ("base2histogram", &[]),
    ("quilt-state", &["quilt-proto"]),
    ("quilt-storage", &["quilt-proto", "quilt-state"]),
    ("quilt-raft", &["quilt-proto", "quilt-state", "quilt-storage"]),
    ("quilt-objects", &["quilt-proto"]),
    ("quilt-streams", &[]),
    ("quilt-api", &["quilt-proto", "quilt-objects", "quilt-streams", "quilt-raft"]),
    ("quilt-controllers", &["quilt-proto", "quilt-objects", "quilt-raft"]),
    ("quilt-scheduler", &["quilt-proto", "quilt-objects", "quilt-raft"]),
    ("quilt-agent", &["quilt-objects", "quilt-streams"]),
    (
        "quiltd",
        &[
            "quilt-proto",
            "quilt-state",
            "quilt-storage",
            "quilt-raft",
            "quilt-objects",
            "quilt-api",
            "quilt-controllers",
            "quilt-scheduler",
            "quilt-agent",
        ],
    ),
    // These run the binary as a separate process. Only a benchmark calls the scheduler itself.
    ("cluster-tests", &["quilt-proto", "quilt-state", "quilt-storage", "quilt-raft", "quilt-scheduler"]),
    // The sources of quilt-raft with a simulated host, and the simulation (decision 22).
    ("quilt-raft-simulated", &["quilt-proto", "quilt-state", "quilt-storage"]),
    ("simulation", &["quilt-proto", "quilt-state", "quilt-storage", "quilt-raft-simulated"]),
    // Wraps functions of the C library in any process.
    ("cluster-tests-shim", &[]),
    ("xtask", &["quilt-proto", "quilt-objects"]),
];

/// External crates that only some crates may use, and why. A trailing `*` matches any suffix.
const EXTERNAL: &[(&str, &[&str], &str)] = &[
    ("rocksdb", &["quilt-storage"], "only quilt-storage uses the database"),
    ("librocksdb-sys", &["quilt-storage"], "only quilt-storage uses the database"),
    ("openraft*", &["quilt-raft", "quilt-raft-simulated"], "only quilt-raft uses the consensus library"),
    ("quorum-set", &["quilt-raft", "quilt-raft-simulated"], "only quilt-raft uses the consensus library"),
    ("bincode", &["quilt-raft", "quilt-raft-simulated"], "it is only for small records of the consensus library"),
    (
        "tonic*",
        &["quilt-raft", "quilt-raft-simulated", "quilt-proto", "quiltd", "cluster-tests"],
        "it is for connections between replicas and for the key-value API",
    ),
    ("axum*", &["quilt-api", "quiltd"], "only these serve HTTP"),
    ("k8s-openapi", &["quilt-api", "cluster-tests", "xtask"], "the types of Kubernetes are in quilt-objects"),
    ("kube", &["cluster-tests"], "it is a client for tests"),
];

/// Crates without side effects, and external crates that have some.
const PURE: &[&str] = &["quilt-proto", "quilt-state", "quilt-objects"];
const IMPURE: &[&str] =
    &["tokio*", "futures*", "hyper*", "axum*", "tonic*", "reqwest", "rand*", "getrandom", "uuid", "rustix", "libc"];

pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    fail_on(workspace.members().flat_map(check_package).collect())
}

fn check_package(package: &Package) -> Vec<String> {
    let name = package.name.as_str();
    let Some((_, allowed)) = INTERNAL.iter().find(|(internal, _)| *internal == name) else {
        return vec![format!("{name} is not in the table INTERNAL: add the crates that it may depend on")];
    };
    let mut errors = Vec::new();
    for dependency in &package.dependencies {
        let other = dependency.name.as_str();
        if INTERNAL.iter().any(|(internal, _)| *internal == other) {
            if !allowed.contains(&other) && other != name {
                errors.push(format!("{name} must not depend on {other}"));
            }
            continue;
        }
        // Tests may use any external crate.
        if dependency.kind.as_deref() == Some("dev") {
            continue;
        }
        for (pattern, users, reason) in EXTERNAL {
            if matches(pattern, other) && !users.contains(&name) {
                errors.push(format!("{name} must not depend on {other}: {reason}"));
            }
        }
        if PURE.contains(&name) && dependency.kind.is_none() && IMPURE.iter().any(|pattern| matches(pattern, other)) {
            errors.push(format!("{name} must not depend on {other}: it has no side effects"));
        }
    }
    errors
}

fn matches(pattern: &str, name: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(start) => name.starts_with(start),
        None => name == pattern,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workspace::Dependency;

    fn check(name: &str, dependencies: &[(&str, Option<&str>)]) -> Vec<String> {
        let dependencies = dependencies
            .iter()
            .map(|(name, kind)| Dependency { name: (*name).into(), kind: kind.map(str::to_owned) })
            .collect();
        let (id, version, license) = (String::new(), String::new(), None);
        check_package(&Package { id, name: name.into(), version, license, manifest_path: "".into(), dependencies })
    }

    /// Tests may use any external crate, but only the allowed internal ones.
    #[test]
    fn forbidden_dependencies_are_found() {
        assert!(check("quilt-api", &[("quilt-raft", None), ("axum", None), ("serde", None)]).is_empty());
        assert_eq!(check("quilt-api", &[("quilt-storage", None)]), ["quilt-api must not depend on quilt-storage"]);
        assert_eq!(check("quilt-api", &[("quilt-scheduler", Some("dev"))]).len(), 1);
        assert_eq!(check("quilt-controllers", &[("openraft-rt", None)]).len(), 1);
        assert_eq!(check("quilt-state", &[("tokio", None)]).len(), 1);
        assert!(check("quilt-agent", &[("axum", Some("dev"))]).is_empty());
        assert_eq!(check("quilt-new", &[]).len(), 1);
    }
}
