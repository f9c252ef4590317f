//! Checks of a Pod's volumes: the paths of their files, and the mounts, devices and environment variables that refer to
//! them.

use std::collections::{BTreeMap, BTreeSet};

use quilt_values::field;
use quilt_values::field_error::FieldError;
use serde_json::Value;

use super::containers::{check_field_reference, check_resource_reference};
use super::{Container, problem_if};
use crate::rules::validate::tables::{Findings, Subject};
use crate::rules::validate::{Rules, repeated_name};

const FILE_FIELDS: [&str; 5] =
    ["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];

pub(super) fn judge_backsteps(path: &str) -> Vec<String> {
    problem_if(path.split('/').any(|step| step == ".."), "must not contain '..'")
}

pub(super) fn judge_descending_path(path: &str) -> Vec<String> {
    [problem_if(path.starts_with('/'), "must be a relative path"), judge_backsteps(path)].concat()
}

/// Returns the problems of the path of a file in a volume. Names that start with `..` are reserved for the directories
/// through which the files are replaced atomically.
pub(super) fn judge_file_path(path: &str) -> Vec<String> {
    let is_reserved = path.starts_with("..") && !path.starts_with("../");
    [judge_descending_path(path), problem_if(is_reserved, "must not start with '..'")].concat()
}

/// Checks the files of a downward API volume. As in Kubernetes, the errors do not name the index of the file.
pub(super) fn check_downward_files(subject: &Subject<'_>, findings: &mut Findings) {
    let errors = &mut findings.errors;
    let at = |field: &str| subject.path().child(field);
    for file in field::items(subject.value, &["items"]) {
        if let Some(mode) = field::int(file, &["mode"]).filter(|mode| !(0..=0o777).contains(mode)) {
            let detail = "must be a number between 0 and 0777 (octal), both inclusive";
            errors.push(FieldError::invalid(&at("mode"), &mode.into(), detail));
        }
        if subject.rules < Rules::LEVEL_2 {
            continue;
        }

        let path = field::text_or_empty(file, &["path"]);
        if path.is_empty() {
            errors.push(FieldError::required(&at("path"), ""));
        }
        errors
            .extend(judge_file_path(path).iter().map(|detail| FieldError::invalid(&at("path"), &path.into(), detail)));

        match (field::get(file, &["fieldRef"]), field::get(file, &["resourceFieldRef"])) {
            (Some(field), resource) => {
                check_field_reference(field, &FILE_FIELDS, &|| at("fieldRef"), errors);
                if resource.is_some() {
                    let detail = "fieldRef and resourceFieldRef can not be specified simultaneously";
                    errors.push(FieldError::invalid(&subject.path(), &"resource".into(), detail));
                }
            }
            (None, Some(resource)) if field::text_or_empty(resource, &["containerName"]).is_empty() => {
                errors.push(FieldError::required(&at("resourceFieldRef.containerName"), ""));
            }
            (None, Some(resource)) => check_resource_reference(resource, &|| at("resourceFieldRef"), errors),
            (None, None) => {
                errors.push(FieldError::required(&subject.path(), "one of fieldRef and resourceFieldRef is required"));
            }
        }
    }
}

/// Checks that each source of a projected volume is of one kind, and that no two sources write the same file.
pub(super) fn check_projected_paths(subject: &Subject<'_>, findings: &mut Findings) {
    let mut known = BTreeSet::new();
    for (index, source) in field::items(subject.value, &["sources"]).iter().enumerate() {
        for kind in ["secret", "configMap", "downwardAPI"] {
            for item in field::items(source, &[kind, "items"]) {
                let path = field::text_or_empty(item, &["path"]);
                if !path.is_empty() && !known.insert(path) {
                    let shown = field::text(source, &[kind, "name"]).map_or_else(|| path.to_owned(), repeated_name);
                    let detail = "conflicting duplicate paths";
                    findings.errors.push(FieldError::invalid(&subject.path(), &shown.into(), detail));
                }
            }
        }

        if source.as_object().is_some_and(|kinds| kinds.len() > 1) {
            let detail = "may not specify more than 1 volume type per source";
            findings.errors.push(FieldError::forbidden(&subject.path().child("sources").index(index), detail));
        }
    }
}

/// Checks the claims of ephemeral volumes. Such a claim is named after the Pod and the volume, and no other volume may
/// use it.
pub(super) fn check_ephemeral_claims(subject: &Subject<'_>, findings: &mut Findings) {
    let pod = repeated_name(field::text_or_empty(subject.object, &["metadata", "name"]));
    let volumes = field::items(subject.value, &[]);

    let mut claims = BTreeSet::new();
    for (index, volume) in volumes.iter().enumerate().filter(|(_, volume)| volume.get("ephemeral").is_some()) {
        let name = field::text_or_empty(volume, &["name"]);
        let claim = format!("{pod}-{name}");
        if quilt_values::names::dns1123_label(name).is_empty() {
            for problem in quilt_values::names::dns1123_subdomain(&claim) {
                let detail = format!("PVC name {claim:?}: {problem}");
                let at = subject.path().index(index).child("name");
                findings.errors.push(FieldError::invalid(&at, &name.into(), &detail));
            }
        }
        claims.insert(claim);
    }

    for (index, volume) in volumes.iter().enumerate() {
        if let Some(claim) = field::text(volume, &["persistentVolumeClaim", "claimName"])
            && claims.contains(claim)
        {
            let at = subject.path().index(index).child("persistentVolumeClaim.claimName");
            let detail = "must not reference a PVC that gets created for an ephemeral volume";
            findings.errors.push(FieldError::invalid(&at, &claim.into(), detail));
        }
    }
}

/// Returns the volumes of a Pod spec by name. As in Kubernetes, a volume that has an error is left out.
fn index_volumes<'a>(subject: &Subject<'a>, errors: &[FieldError]) -> BTreeMap<&'a str, &'a Value> {
    let mut faulty = BTreeSet::new();
    if !errors.is_empty() {
        let start = format!("{}[", subject.path().child("volumes"));
        let indexes = errors.iter().filter_map(|error| error.field.strip_prefix(&start)?.split_once(']'));
        faulty.extend(indexes.filter_map(|(index, _)| index.parse::<usize>().ok()));
    }

    let volumes = field::items(subject.value, &["volumes"]).iter().enumerate();
    let valid = volumes.filter(|(index, _)| !faulty.contains(index));
    let mut by_name: BTreeMap<_, _> =
        valid.map(|(_, volume)| (field::text_or_empty(volume, &["name"]), volume)).collect();

    // The claims of a StatefulSet become volumes of its Pods.
    for claim in field::items(subject.object, &["spec", "volumeClaimTemplates"]) {
        by_name.extend(field::text(claim, &["metadata", "name"]).map(|name| (name, claim)));
    }

    by_name
}

/// Checks that mounts, devices and environment variables name volumes of the right kind.
pub(super) fn check_mounts(subject: &Subject<'_>, findings: &mut Findings) {
    let volumes = index_volumes(subject, &findings.errors);
    let errors = &mut findings.errors;
    for container in Container::all(subject.value) {
        let at = |list: &str, index: usize, field: &str| {
            container.path(&subject.path()).child(list).index(index).child(field)
        };

        for (index, mount) in container.items("volumeMounts") {
            let name = field::text_or_empty(mount, &["name"]);
            if !volumes.contains_key(name) {
                errors.push(FieldError::not_found(&at("volumeMounts", index, "name"), &name.into()));
            }
        }
        if subject.rules < Rules::LEVEL_2 {
            continue;
        }

        let mounts = ("volumeMounts", "mountPath");
        let devices = ("volumeDevices", "devicePath");
        let has_devices = container.items(devices.0).len() > 0;
        let pairs: &[_] = if has_devices { &[(mounts, devices), (devices, mounts)] } else { &[] };
        for &((list, path), (other, other_path)) in pairs {
            for (field, other_field, words) in [("name", "name", ""), (path, other_path, " as a path")] {
                let taken: BTreeSet<_> =
                    container.items(other).filter_map(|(_, item)| field::text(item, &[other_field])).collect();
                for (index, item) in container.items(list) {
                    if let Some(text) = field::text(item, &[field]).filter(|text| taken.contains(text)) {
                        let detail = format!("must not already exist{words} in {other}");
                        errors.push(FieldError::invalid(&at(list, index, field), &text.into(), &detail));
                    }
                }
            }
        }

        let mut refer = |list: &str, field: &[&str], sources: &[&str], detail: &str| {
            for (index, item) in container.items(list) {
                if list == "env" && field::get(item, &["valueFrom", "fileKeyRef"]).is_none() {
                    continue;
                }
                let name = field::text_or_empty(item, field);
                let at = at(list, index, &field.join("."));
                match volumes.get(name) {
                    None => errors.push(FieldError::not_found(&at, &name.into())),
                    Some(volume) if sources.iter().any(|source| volume.get(*source).is_some()) => {}
                    Some(_) => errors.push(FieldError::invalid(&at, &name.into(), detail)),
                }
            }
        };

        // The source `metadata` in the list below accepts a StatefulSet's claim template as a volume: a template has
        // that field, and no real volume does.
        let detail = "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode";
        refer("volumeDevices", &["name"], &["persistentVolumeClaim", "ephemeral", "metadata"], detail);
        let detail = "referenced volume must be of type emptyDir";
        refer("env", &["valueFrom", "fileKeyRef", "volumeName"], &["emptyDir"], detail);
    }
}
