//! Assigns the range of user and group IDs that a pod with `hostUsers: false` has on the host. No two pods of one agent
//! share an ID.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Mutex;

use quilt_durable as durable;

use crate::host::facts::read_text;
use crate::runtime::cri::api::{self, NamespaceMode};
use crate::runtime::cri::lock;

/// The file in the directory of a pod that holds the first ID of its range.
const FILE: &str = "user-namespace";
const LENGTH: u32 = 1 << 16;
/// The lowest ID. It is far above the IDs of users, and above the ranges that `useradd` gives them in `/etc/subuid`.
const FIRST: u32 = 1 << 30;
const RANGES: u32 = 1 << 10;
/// The IDs from `FIRST` to 2^31 are split into this many parts. An agent picks its part by a hash, so agents on one
/// host mostly get different parts.
const PARTS: u8 = 16;

static CHOOSING: Mutex<()> = Mutex::new(());

/// Returns the range of the pod with this directory, and reserves one if it has none. The pod keeps it as long as the
/// directory exists.
pub(super) fn reserve(directory: &Path) -> io::Result<api::IdMapping> {
    let read = |pod: &Path| read_text(pod.join(FILE))?.parse::<u32>().ok();
    let map = |host_id| api::IdMapping { host_id, container_id: 0, length: LENGTH };

    let _only_one = lock(&CHOOSING);
    if let Some(first) = read(directory) {
        return Ok(map(first));
    }

    let pods = directory.parent().unwrap_or(directory);
    let taken: BTreeSet<u32> = std::fs::read_dir(pods)?.flatten().filter_map(|pod| read(&pod.path())).collect();
    let part = ring::digest::digest(&ring::digest::SHA256, pods.as_os_str().as_encoded_bytes()).as_ref()[0] % PARTS;
    let mut all = (0..RANGES).map(|range| FIRST + (u32::from(part) * RANGES + range) * LENGTH);
    let first = all.find(|first| !taken.contains(first));
    let first = first.ok_or_else(|| {
        io::Error::other(format!("{RANGES} Pods of this node have one: delete those that have ended"))
    })?;

    durable::replace(&directory.join(FILE), first.to_string().as_bytes()).map(|()| map(first))
}

pub(super) fn apply_to_namespaces(ids: api::IdMapping, namespaces: Option<&mut api::NamespaceOption>) {
    if let Some(namespaces) = namespaces {
        namespaces.userns_options =
            Some(api::UserNamespace { mode: NamespaceMode::Pod.into(), uids: vec![ids], gids: vec![ids] });
    }
}

/// Puts a container into the user namespace. The files of its volumes keep their owners on disk, because the mounts
/// translate the IDs.
pub(super) fn apply_to_container(ids: api::IdMapping, config: &mut api::ContainerConfig) {
    apply_to_namespaces(
        ids,
        config.linux.as_mut().and_then(|linux| linux.security_context.as_mut()?.namespace_options.as_mut()),
    );

    for mount in &mut config.mounts {
        mount.uid_mappings = vec![ids];
        mount.gid_mappings = vec![ids];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_free_again_when_its_pod_is_gone() {
        let pods = tempfile::tempdir().expect("a directory");
        let first_of = |name: &str| {
            durable::private_directory(&pods.path().join(name)).expect("a directory");
            reserve(&pods.path().join(name)).expect("a range").host_id
        };

        let a = first_of("a");
        let b = first_of("b");
        assert_eq!(b - a, LENGTH);
        assert_eq!(first_of("a"), a);

        std::fs::remove_dir_all(pods.path().join("a")).expect("removed");
        assert_eq!(first_of("c"), a);
        assert_eq!(first_of("b"), b);
    }
}
