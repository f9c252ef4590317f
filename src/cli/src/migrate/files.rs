//! The checks of the files on a server of k3s: `registries.yaml` and the directory of manifests.

use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use quilt_values::manifest::{self, ManifestError};

use super::checks::{Finding, Level, report_unread};
use super::inventory::{Inventory, K3S_MANIFESTS, Object};

const REGISTRIES: &str = "/etc/rancher/k3s/registries.yaml";
const MANIFESTS: &str = "/var/lib/rancher/k3s/server/manifests";

const CORRECT_MANIFEST: &str =
    "a file in --addon-dir is applied as a whole or not at all: correct it, or take that object out";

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

pub(super) fn check_manifests(given: Option<&Path>, new: &Inventory) -> Vec<Finding> {
    let directory = match locate(given, MANIFESTS) {
        Ok(directory) => directory,
        Err(finding) => return vec![*finding],
    };

    let mut findings = Vec::new();
    let mut manifests = Vec::new();
    for path in select_manifests(&list_files(directory, &mut findings)) {
        manifests.push((path.to_owned(), read_manifest(path, &mut findings)));
    }

    // A file may define the kinds of another.
    let mut defined = Inventory::default();
    defined.extend(manifests.iter().flat_map(|(_, objects)| objects).cloned());

    for (path, objects) in &manifests {
        for object in objects.iter().filter(|it| !new.serves(it) && !defined.serves(it)) {
            let problem = format!("has {object}, whose kind the new cluster lacks");
            findings.push(report("manifest", Level::Breaks, path, problem, CORRECT_MANIFEST));
        }
    }
    findings
}

/// Returns the files below a directory, without the hidden ones, which neither k3s nor a replica reads.
fn list_files(directory: &Path, findings: &mut Vec<Finding>) -> Vec<PathBuf> {
    let mut entries = match std::fs::read_dir(directory).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Ok(entries) => entries,
        Err(error) => {
            findings.push(report_unread(directory.display(), error));
            return Vec::new();
        }
    };
    entries.retain(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
    entries.sort_by_key(std::fs::DirEntry::path);

    let mut files = Vec::new();
    for entry in entries {
        if entry.file_type().is_ok_and(|it| it.is_dir()) {
            files.extend(list_files(&entry.path(), findings));
        } else {
            files.push(entry.path());
        }
    }
    files
}

/// Returns the manifests that no marker switches off. A marker `a.yaml.skip` applies to `a.yaml` in all directories.
fn select_manifests(files: &[PathBuf]) -> Vec<&Path> {
    let has_ending = |path: &Path, ending: &str| path.extension().is_some_and(|it| it.eq_ignore_ascii_case(ending));
    let is_manifest = |path: &Path| ["yaml", "yml", "json"].iter().any(|ending| has_ending(path, ending));

    let marked: Vec<_> = files.iter().filter(|path| has_ending(path, "skip")).map(|path| path.file_stem()).collect();
    files.iter().map(PathBuf::as_path).filter(|path| is_manifest(path) && !marked.contains(&path.file_name())).collect()
}

/// Returns the objects of a file of the user.
fn read_manifest(path: &Path, findings: &mut Vec<Finding>) -> Vec<Object> {
    if path.file_stem().is_some_and(|stem| K3S_MANIFESTS.split(' ').any(|name| stem == name)) {
        let remedy = "do not copy it to --addon-dir";
        findings.push(report("k3s-manifest", Level::Note, path, "belongs to k3s".into(), remedy));
        return Vec::new();
    }

    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) => {
            findings.push(report_unread(path.display(), error));
            return Vec::new();
        }
    };
    if std::fs::metadata(path).is_ok_and(|it| it.permissions().mode() & 0o004 == 0) {
        let remedy = "k3s reads it as root; in --addon-dir, let the user quiltd read it";
        findings.push(report("manifest-mode", Level::Note, path, "is not readable by all users".into(), remedy));
    }

    match manifest::read(&text) {
        Ok(documents) => documents.into_iter().map(|it| Object::new(it.parsed.value)).collect(),
        Err(ManifestError::Empty) => Vec::new(),
        Err(error) => {
            findings.push(report("manifest", Level::Breaks, path, error.to_string(), CORRECT_MANIFEST));
            Vec::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_k3s_are_checked() {
        let directory = std::env::temp_dir().join(format!("quiltd-migrate-{}", uuid::Uuid::new_v4()));
        std::fs::create_dir_all(directory.join("team")).expect("a directory");
        let chart = "{apiVersion: helm.cattle.io/v1, kind: HelmChartConfig, metadata: {name: traefik}}";
        let plain = "{apiVersion: v1, kind: Namespace, metadata: {name: team}}";
        let kinds = "{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: owns.a.b},
            spec: {group: a.b, names: {kind: Own}, versions: [{name: v1, served: true}]}}";
        let rewrite = "{mirrors: {docker.io: {endpoint: ['https://a'], rewrite: {'^a/(.*)': b/$1}}},
            configs: {'https://a': {auth: {username: a, password: b}}}}";
        for (name, mode, text) in [
            (".hidden.yaml", 0o644, chart),
            ("blank.yaml", 0o644, "# Nothing.\n"),
            ("custom.yaml", 0o644, "{apiVersion: a.b/v1, kind: Own, metadata: {name: a}}"),
            ("rewrite", 0o644, rewrite),
            ("team/kinds.YAML", 0o644, kinds),
            ("team/off.yaml", 0o644, chart),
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

        let mut findings = check_manifests(Some(&directory), &Inventory::default());
        for name in ["registries", "missing", "rewrite"] {
            findings.extend(check_registries(Some(&directory.join(name))));
        }
        std::fs::remove_dir_all(&directory).expect("removes");

        let found = findings.iter().map(|it| format!("{} {}", it.check, it.object.rsplit('/').next().expect("a name")));
        let expected = [
            "k3s-manifest coredns.yaml",
            "manifest-mode private.yaml",
            "manifest wrong.json",
            "manifest chart.yml",
            "registries registries",
            "unread missing",
        ];
        assert_eq!(Vec::from_iter(found), expected);
    }
}
