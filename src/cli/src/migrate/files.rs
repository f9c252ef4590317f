//! The checks of the files on a server of k3s: `registries.yaml` and the directory of manifests.

use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use quilt_values::manifest;

use super::checks::{Clusters, Finding, Level, report_unread};
use super::inventory::{K3S_MANIFESTS, Object};

const REGISTRIES: &str = "/etc/rancher/k3s/registries.yaml";
const MANIFESTS: &str = "/var/lib/rancher/k3s/server/manifests";

fn report(check: &'static str, level: Level, path: &Path, problem: String, remedy: &'static str) -> Finding {
    Finding { check, level, namespace: None, object: path.display().to_string(), problem, remedy }
}

/// Returns the given path, or else the default one. If that is not on this machine, returns a note that says so.
fn locate<'a>(given: Option<&'a Path>, default: &'static str) -> Result<&'a Path, Box<Finding>> {
    let path = given.unwrap_or_else(|| Path::new(default));
    match std::fs::metadata(path) {
        Ok(_) => Ok(path),
        Err(error) if given.is_none() && error.kind() == ErrorKind::NotFound => {
            let remedy = "if k3s has it, run this command on its server, or name a copy with --k3s-registries or --k3s-manifests";
            Err(Box::new(report("file-not-checked", Level::Note, path, "is not on this machine".into(), remedy)))
        }
        Err(error) => Err(Box::new(report_unread(path.display(), error))),
    }
}

pub(super) fn check_registries(given: Option<&Path>) -> Option<Finding> {
    let path = match locate(given, REGISTRIES) {
        Ok(path) => path,
        Err(finding) => return Some(*finding),
    };

    let error = quilt_agent::check_registries_file(path).err()?;
    let remedy =
        "correct the copy that you pass to --registries-file; the files that it names must be on the new hosts too";
    Some(report("registries", Level::Breaks, path, error.to_string(), remedy))
}

pub(super) fn check_manifests(given: Option<&Path>, clusters: Clusters<'_>) -> Vec<Finding> {
    match locate(given, MANIFESTS) {
        Ok(directory) => check_directory(directory, clusters),
        Err(finding) => vec![*finding],
    }
}

fn check_directory(directory: &Path, clusters: Clusters<'_>) -> Vec<Finding> {
    let mut entries = match std::fs::read_dir(directory).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Ok(entries) => entries,
        Err(error) => return vec![report_unread(directory.display(), error)],
    };
    entries.sort_by_key(std::fs::DirEntry::path);

    let mut findings = Vec::new();
    for entry in entries {
        let path = entry.path();
        let is_manifest = path.extension().is_some_and(|it| ["yaml", "yml", "json"].iter().any(|known| it == *known));
        if entry.file_type().is_ok_and(|it| it.is_dir()) {
            findings.extend(check_directory(&path, clusters));
        } else if is_manifest && !path.with_added_extension("skip").exists() {
            findings.extend(check_manifest(&path, clusters));
        }
    }
    findings
}

fn check_manifest(path: &Path, clusters: Clusters<'_>) -> Vec<Finding> {
    if path.file_stem().is_some_and(|stem| K3S_MANIFESTS.split(' ').any(|name| stem == name)) {
        return vec![report(
            "k3s-manifest",
            Level::Note,
            path,
            "belongs to k3s".into(),
            "do not copy it to --addon-dir",
        )];
    }

    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) => return vec![report_unread(path.display(), error)],
    };

    let mut findings = Vec::new();
    if std::fs::metadata(path).is_ok_and(|it| it.permissions().mode() & 0o004 == 0) {
        let remedy = "k3s reads it as root; in --addon-dir, let the user quiltd read it";
        findings.push(report("manifest-mode", Level::Note, path, "is not readable by all users".into(), remedy));
    }

    let remedy = "a file in --addon-dir is applied as a whole or not at all: correct it, or take that object out";
    match manifest::read(&text) {
        Err(error) => findings.push(report("manifest", Level::Breaks, path, error.to_string(), remedy)),
        Ok(documents) => {
            let objects: Vec<Object> = documents.into_iter().map(|it| Object::new(it.parsed.value)).collect();
            for object in objects.iter().filter(|it| !clusters.new.serves(it)) {
                let is_defined_here =
                    clusters.old.find_crd(object).is_some_and(|crd| objects.iter().any(|it| it.name() == crd.name()));
                if !is_defined_here {
                    let problem = format!("has {object}, whose kind the new cluster lacks");
                    findings.push(report("manifest", Level::Breaks, path, problem, remedy));
                }
            }
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migrate::inventory::Inventory;

    #[test]
    fn the_files_of_k3s_are_checked() {
        let directory = std::env::temp_dir().join(format!("quiltd-migrate-{}", uuid::Uuid::new_v4()));
        std::fs::create_dir_all(directory.join("team")).expect("a directory");
        let chart = "{apiVersion: helm.cattle.io/v1, kind: HelmChartConfig, metadata: {name: traefik}}";
        let plain = "{apiVersion: v1, kind: Namespace, metadata: {name: team}}";
        for (name, mode, text) in [
            ("coredns.yaml", 0o600, plain),
            ("good.yaml", 0o644, plain),
            ("off.yaml", 0o644, chart),
            ("off.yaml.skip", 0o644, ""),
            ("private.yaml", 0o600, plain),
            ("registries", 0o644, "mirrors: {docker.io: {endpoints: []}}"),
            ("team/chart.yml", 0o644, chart),
            ("wrong.json", 0o644, "{"),
        ] {
            std::fs::write(directory.join(name), text).expect("a file");
            std::fs::set_permissions(directory.join(name), PermissionsExt::from_mode(mode)).expect("a mode");
        }

        let empty = Inventory::default();
        let mut findings = check_manifests(Some(&directory), Clusters { old: &empty, new: &empty });
        for name in ["registries", "missing", "off.yaml.skip"] {
            findings.extend(check_registries(Some(&directory.join(name))));
        }
        std::fs::remove_dir_all(&directory).expect("removes");

        let found = findings.iter().map(|it| format!("{} {}", it.check, it.object.rsplit('/').next().expect("a name")));
        let expected = [
            "k3s-manifest coredns.yaml",
            "manifest-mode private.yaml",
            "manifest chart.yml",
            "manifest wrong.json",
            "registries registries",
            "unread missing",
        ];
        assert_eq!(Vec::from_iter(found), expected);
    }
}
