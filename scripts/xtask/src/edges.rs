//! Checks which crates may depend on each other and on which external crates, and which modules of a crate may import
//! each other. `docs/architecture.md` shows the same graph.

use anyhow::Result;

use crate::features;
use crate::workspace::{Package, Workspace, fail_on, matches};

/// The crate that the tests of every crate may use.
const TEST_SUPPORT: &str = "quilt-test-support";

/// The crates of this workspace, each with the crates that it may depend on.
const INTERNAL: &[(&str, &[&str])] = &[
    ("quilt-proto", &[]),
    // Replaces a dependency of openraft.
    ("base2histogram", &[]),
    ("quilt-state", &["quilt-proto"]),
    ("quilt-durable", &[]),
    ("quilt-shares", &[]),
    ("quilt-build", &[]),
    ("quilt-storage", &["quilt-build", "quilt-proto", "quilt-durable", "quilt-state"]),
    ("quilt-raft", &["quilt-tls", "quilt-proto", "quilt-shares", "quilt-state", "quilt-storage"]),
    ("quilt-values", &["quilt-proto", "quilt-shares"]),
    ("quilt-objects", &["quilt-proto", "quilt-shares", "quilt-values"]),
    ("quilt-streams", &[]),
    ("quilt-tls", &[]),
    ("quilt-api-types", &[]),
    (
        "quilt-kube-api",
        &[
            "quilt-tls",
            "quilt-proto",
            "quilt-shares",
            "quilt-values",
            "quilt-objects",
            "quilt-streams",
            "quilt-api-types",
            "quilt-raft",
        ],
    ),
    (
        "quilt-api",
        &[
            "quilt-proto",
            "quilt-shares",
            "quilt-values",
            "quilt-objects",
            "quilt-api-types",
            "quilt-raft",
            "quilt-kube-api",
        ],
    ),
    ("quilt-controllers", &["quilt-proto", "quilt-shares", "quilt-values", "quilt-objects", "quilt-raft"]),
    ("quilt-scheduler", &["quilt-proto", "quilt-shares", "quilt-values", "quilt-objects", "quilt-raft"]),
    ("quilt-network", &["quilt-durable", "quilt-api-types"]),
    (
        "quilt-agent",
        &["quilt-tls", "quilt-durable", "quilt-network", "quilt-values", "quilt-streams", "quilt-api-types"],
    ),
    (
        "quilt-host",
        &[
            "quilt-tls",
            "quilt-proto",
            "quilt-durable",
            "quilt-state",
            "quilt-storage",
            "quilt-raft",
            "quilt-values",
            "quilt-objects",
            "quilt-api-types",
            "quilt-kube-api",
            "quilt-agent",
        ],
    ),
    (
        "quilt-server",
        &[
            "quilt-tls",
            "quilt-proto",
            "quilt-shares",
            "quilt-durable",
            "quilt-storage",
            "quilt-raft",
            "quilt-values",
            "quilt-objects",
            "quilt-api-types",
            "quilt-kube-api",
            "quilt-api",
            "quilt-controllers",
            "quilt-scheduler",
            "quilt-network",
            "quilt-agent",
            "quilt-host",
        ],
    ),
    (
        "quilt-cli",
        &[
            "quilt-tls",
            "quilt-proto",
            "quilt-durable",
            "quilt-state",
            "quilt-storage",
            "quilt-raft",
            "quilt-values",
            "quilt-objects",
            "quilt-api-types",
            "quilt-kube-api",
            "quilt-scheduler",
            "quilt-agent",
            "quilt-host",
        ],
    ),
    ("quiltd", &["quilt-host", "quilt-server", "quilt-cli"]),
    // The cluster tests run quiltd as a separate process. Only a benchmark calls the scheduler directly.
    ("cluster-tests", &["quilt-proto", "quilt-state", "quilt-storage", "quilt-raft", "quilt-scheduler", TEST_SUPPORT]),
    // `quilt-raft-simulated` compiles the sources of `quilt-raft` with a simulated host, and `simulation` runs them
    // (`docs/decisions/0022`).
    ("quilt-raft-simulated", &["quilt-proto", "quilt-shares", "quilt-state", "quilt-storage", TEST_SUPPORT]),
    ("simulation", &["quilt-proto", "quilt-state", "quilt-storage", "quilt-raft-simulated", TEST_SUPPORT]),
    (
        "quilt-fuzz",
        &["quilt-api-types", "quilt-storage", "quilt-network", "quilt-values", "quilt-objects", "quilt-streams"],
    ),
    // Wraps functions of the C library in any process.
    ("cluster-tests-shim", &[]),
    (TEST_SUPPORT, &[]),
    (features::CRATE, &[]),
    ("xtask", &["quilt-build", "quilt-proto", "quilt-objects"]),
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
        &["quilt-raft", "quilt-raft-simulated", "quilt-proto", "quilt-agent", "quilt-server", "cluster-tests"],
        "it is for connections between replicas, the key-value API and container runtimes",
    ),
    ("axum*", &["quilt-kube-api", "quilt-api", "quilt-server", "quilt-cli"], "only these serve HTTP"),
    ("k8s-openapi", &["quilt-kube-api", "cluster-tests", "xtask"], "the types of Kubernetes are in quilt-objects"),
    ("kube", &["cluster-tests"], "it is a client for tests"),
];

/// Crates without side effects, which must not depend on [`IMPURE`].
const PURE: &[&str] = &["quilt-proto", "quilt-state", "quilt-values", "quilt-objects", "quilt-api-types"];

/// External crates for I/O, time or randomness.
const IMPURE: &[&str] =
    &["tokio*", "futures*", "hyper*", "axum*", "tonic*", "reqwest", "rand*", "getrandom", "uuid", "rustix", "libc"];

/// Directories whose modules are layers, listed from the top down. A module imports only modules that are listed after
/// it.
const LAYERS: &[(&str, &str)] = &[
    ("src/objects/src/", "views admission apply rules codec kinds"),
    ("src/kube-api/src/", "server history leader kubernetes write outbound control_plane access store gate http"),
    ("raft/src/", "cluster_runners replica rpc repair health leader request election transport apply state disk base"),
    ("src/quilt-api/src/", "tests server volume_backups agent manifests resources tenancy request openapi response"),
    ("src/controllers/src/", "tests runtime world route reconcile plan view memory cache typed"),
    ("src/agent/src/", "node placements endpoint supervisor runtime plugins control_plane logs pod host options error"),
    (
        "src/host/src/",
        "options add_ons ui_port join restart backup_files identity audit tls http signals config log input exit machine secret output version \
         allocator",
    ),
    (
        "src/cli/src/",
        "reference help man_pages completions setup config arguments host cluster migrate undo restore operator init dev ui envtest login \
         setup_token kubeconfig exec_credential proxy server agent tenant deletion node workload wait placement add_on manifest \
         history token status backup_status image version listing follow scope find confirm format client discovery system",
    ),
    (
        "src/values/src/",
        "summary references manifest volumes event partial workload_rebalance disruption amounts document schedule size \
         stored label_selector node_rules labels condition status go_struct field_error canonical duration env_file phase field int_or_string \
         jsonpath jwt k3s stored_json parsed_size names quantity scan shorten time_zone timestamp well_known",
    ),
    (
        "src/server/src/",
        "reference assemble memory_metrics databases operator add_ons backup root_rotation floating listener console kv header_limit response_body multiplexed connections",
    ),
];

pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    let mut errors = features::check(workspace)?;
    // `quilt-features` names every external crate only to unify their features, so it is exempt.
    errors.extend(workspace.members().filter(|package| package.name != features::CRATE).flat_map(check_package));

    for name in workspace.files()? {
        if name.ends_with(".rs") && LAYERS.iter().any(|(dir, _)| name.starts_with(dir)) {
            errors.extend(check_imports(&name, &std::fs::read_to_string(workspace.workspace_root.join(&name))?));
        }
    }

    fail_on(errors)
}

/// Checks that a source file imports no higher layer, by the paths in it that begin at the root of the crate. The
/// root's re-exports are for other crates only.
fn check_imports(name: &str, text: &str) -> Vec<String> {
    let Some((path, layers)) = LAYERS.iter().find_map(|(dir, layers)| Some((name.strip_prefix(dir)?, layers))) else {
        return Vec::new();
    };

    let layers: Vec<&str> = layers.split_whitespace().collect();
    let module = path.trim_end_matches(".rs").trim_end_matches("/mod");
    let own = module.split('/').next().unwrap_or_default();
    let Some(allowed) = layers.iter().position(|layer| *layer == own).map(|at| &layers[at..]) else {
        if matches!(own, "lib" | "main" | "bin") {
            return Vec::new();
        }
        return vec![format!("{name} is in no layer: add {own} to the table LAYERS")];
    };

    let root = "super::".repeat(module.split('/').count());
    let mut errors = Vec::new();
    for (number, line) in text.lines().enumerate().filter(|(_, line)| !line.trim_start().starts_with("//")) {
        for prefix in ["crate::", &root] {
            for other in line.split(prefix).skip(1).flat_map(list_first_segments) {
                // Count a path of `super`s only if it names a layer. In an inline module, such as the file's tests, the
                // same number of `super`s ends one module below the root of the crate.
                let starts_at_root = prefix == "crate::" || layers.contains(&other);
                if starts_at_root && !allowed.contains(&other) && !is_root_item(other) {
                    errors.push(format!("{name}:{}: {own} must not import {other}, which is not below it", number + 1));
                }
            }
        }
    }

    errors
}

/// Returns the first segment of the path at the start of `text`, or of each path in a group such as `{a, b::c}`.
fn list_first_segments(text: &str) -> impl Iterator<Item = &str> {
    let group = text.strip_prefix('{').and_then(|group| group.split('}').next());
    let paths = group.map_or_else(|| vec![text], |group| group.split(", ").collect());
    paths.into_iter().map(|path| path.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default())
}

/// Whether every layer may import this item from the root of its crate. That holds for constants, and for the
/// definition of the command line, with which commands parse their settings.
fn is_root_item(name: &str) -> bool {
    ["Cli", "Command"].contains(&name)
        || name.len() > 1 && name.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_')
}

fn check_package(package: &Package) -> Vec<String> {
    let name = package.name.as_str();
    let Some((_, allowed)) = INTERNAL.iter().find(|(internal, _)| *internal == name) else {
        return vec![format!("{name} is not in the table INTERNAL: add the crates that it may depend on")];
    };

    let mut errors = Vec::new();
    for dependency in &package.dependencies {
        let other = dependency.name.as_str();
        let is_for_tests = dependency.kind.as_deref() == Some("dev");

        if INTERNAL.iter().any(|(internal, _)| *internal == other) {
            let is_test_support = is_for_tests && [TEST_SUPPORT, features::CRATE].contains(&other);
            let is_allowed = allowed.contains(&other) || other == name || is_test_support;
            if !is_allowed {
                errors.push(format!("{name} must not depend on {other}"));
            }
            continue;
        }

        // Tests may use any external crate.
        if is_for_tests {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workspace::Dependency;

    fn check(name: &str, dependencies: &[(&str, Option<&str>)]) -> Vec<String> {
        let dependencies = dependencies
            .iter()
            .map(|(name, kind)| Dependency { name: (*name).into(), kind: kind.map(str::to_owned) })
            .collect();
        let id = String::new();
        let version = String::new();
        let license = None;
        check_package(&Package { id, name: name.into(), version, license, manifest_path: "".into(), dependencies })
    }

    #[test]
    fn imports_of_higher_layers_are_found() {
        for (file, text, errors) in [
            ("write/create.rs", "use crate::store::PODS;\nuse crate::write::update;\n// crate::server", 0),
            ("write/create.rs", "use crate::kubernetes::request::KubeRequest;", 1),
            ("write/create.rs", "use crate::{kubernetes, store, server};", 2),
            ("write/create.rs", "fn f(api: &crate::Api) {}", 1),
            ("write/create.rs", "use super::super::kubernetes::render;", 1),
            ("store/mod.rs", "use super::access::Credentials;", 1),
            ("lib.rs", "pub use crate::server::Server;", 0),
            ("beside.rs", "", 1),
        ] {
            assert_eq!(check_imports(&format!("src/kube-api/src/{file}"), text).len(), errors, "{file}: {text}");
        }
    }

    /// Tests may use any external crate, but only the allowed internal ones.
    #[test]
    fn forbidden_dependencies_are_found() {
        assert!(check("quilt-kube-api", &[("quilt-raft", None), ("axum", None), ("serde", None)]).is_empty());
        assert_eq!(
            check("quilt-kube-api", &[("quilt-storage", None)]),
            ["quilt-kube-api must not depend on quilt-storage"]
        );
        assert_eq!(check("quilt-kube-api", &[("quilt-scheduler", Some("dev"))]).len(), 1);

        assert_eq!(check("quilt-controllers", &[("openraft-rt", None)]).len(), 1);
        assert_eq!(check("quilt-state", &[("tokio", None)]).len(), 1);

        assert!(check("quilt-agent", &[("axum", Some("dev"))]).is_empty());
        assert!(check("quilt-agent", &[(TEST_SUPPORT, Some("dev"))]).is_empty());
        assert_eq!(check("quilt-agent", &[(TEST_SUPPORT, None)]).len(), 1);

        assert_eq!(check("quilt-new", &[]).len(), 1);
    }
}
