//! Puts the logs of containers that run from images where log collectors look for the logs of a kubelet. That place is
//! *shared* with other agents and kubelets of the host. `DATA` is the agent's data directory:
//!
//! ```text
//! /var/log/pods/NAMESPACE_POD_UID/CONTAINER/N.log
//! /var/log/containers/POD_NAMESPACE_CONTAINER-ID.log -> that file
//! DATA/pods/UID/containers -> /var/log/pods/NAMESPACE_POD_UID
//! ```
//!
//! The last link is created first and removed last. It is the only record of which shared files belong to this agent.

use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use quilt_durable as durable;

use crate::pod::Pod;

pub(crate) const ROOT: &str = "/var/log";
/// The name of the link in the directory of a pod. It is a plain directory if the `process` runtime or an earlier
/// release has written the logs.
pub(super) const LINK: &str = "containers";
const NAME_BYTES_MAX: usize = 255;

/// Joins three parts of a file name. Shortens the middle part, the name of the Pod, if the result would be too long.
fn join_name(start: &str, middle: &str, end: &str) -> String {
    let room = NAME_BYTES_MAX.saturating_sub(start.len() + end.len());
    format!("{start}{}{end}", &middle[..middle.floor_char_boundary(room)])
}

/// Creates the directory for the logs of a container. `directory` is the directory of its pod.
pub(crate) fn create(root: &Path, pod: &Pod, directory: &Path, container: &str) -> io::Result<()> {
    let name = join_name(&format!("{}_", pod.namespace), &pod.name, &format!("_{}", pod.uid));
    let link = directory.join(LINK);
    match symlink(root.join("pods").join(name), &link) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }

    let logs = link.read_link().unwrap_or(link).join(container);
    std::fs::create_dir_all(&logs)
        .map_err(|error| io::Error::other(format!("cannot create {}: {error}", logs.display())))
}

/// Returns the shared directory with the logs of a pod, and the directory with the links to them. `None` if the pod's
/// logs are not shared.
fn locate(directory: &Path) -> Option<(PathBuf, PathBuf)> {
    let logs = directory.join(LINK).read_link().ok()?;
    let is_own = logs.file_name()?.to_str()?.ends_with(&format!("_{}", directory.file_name()?.display()));
    let pods = logs.parent()?;
    if !is_own || !pods.ends_with("pods") {
        return None;
    }

    let links = pods.with_file_name("containers");
    Some((logs, links))
}

/// Links the log of a *run*, which is one start of a container. `id` is the ID of that container. The links of the runs
/// before the previous one are removed, like their logs.
pub(crate) fn link(pod: &Pod, directory: &Path, container: &str, id: &str, run: u32) -> io::Result<()> {
    let Some((logs, links)) = locate(directory) else { return Ok(()) };
    let file = |run: u32| logs.join(container).join(format!("{run}.log"));

    std::fs::create_dir_all(&links)?;
    if run > 0 {
        remove_links(&links, |target| target.starts_with(logs.join(container)) && target != file(run - 1))?;
    }

    let link = links.join(join_name("", &pod.name, &format!("_{}_{container}-{id}.log", pod.namespace)));
    durable::remove_optional(&link).and_then(|()| symlink(file(run), link))
}

/// Deletes the shared logs of the pod with this directory.
pub(crate) fn remove(directory: &Path) -> io::Result<()> {
    let Some((logs, links)) = locate(directory) else { return Ok(()) };
    remove_links(&links, |target| target.starts_with(&logs))?;
    durable::remove_dir(&logs)?;
    durable::remove_optional(&directory.join(LINK))
}

fn remove_links(links: &Path, is_gone: impl Fn(&Path) -> bool) -> io::Result<()> {
    let all = std::fs::read_dir(links).into_iter().flatten().flatten().map(|entry| entry.path());
    all.filter(|link| link.read_link().is_ok_and(|target| is_gone(&target)))
        .try_for_each(|link| durable::remove_optional(&link))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn list(directory: &Path) -> Vec<String> {
        let entries = std::fs::read_dir(directory).expect("a directory").flatten();
        let mut names: Vec<_> = entries.map(|entry| entry.file_name().display().to_string()).collect();
        names.sort();
        names
    }

    #[test]
    fn a_pod_removes_only_its_own_logs() {
        let root = tempfile::tempdir().expect("a directory");
        let data = tempfile::tempdir().expect("a directory");
        let start = |name: &str, uid: &str, runs: u32| {
            let metadata = json!({"namespace": "shop", "name": name, "uid": uid});
            let pod =
                Pod::parse(&json!({"metadata": metadata, "spec": {"containers": [{"name": "app"}]}})).expect("a Pod");
            let directory = data.path().join(uid);
            durable::private_directory(&directory).expect("a directory");
            for run in 0..runs {
                create(root.path(), &pod, &directory, "app").expect("created");
                link(&pod, &directory, "app", &format!("{uid}{run}"), run).expect("linked");
            }
            directory
        };

        let first = start("web", "a", 3);
        std::fs::write(first.join("containers/app/2.log"), "line").expect("written");
        assert_eq!(list(&root.path().join("containers")), ["web_shop_app-a1.log", "web_shop_app-a2.log"]);
        assert_eq!(std::fs::read(root.path().join("containers/web_shop_app-a2.log")).expect("a log"), b"line");

        let long = start(&"x".repeat(253), "c", 1);
        start("web", "b", 1);
        for directory in [first, long] {
            remove(&directory).expect("removed");
        }
        assert_eq!(list(&root.path().join("containers")), ["web_shop_app-b0.log"]);
        assert_eq!(list(&root.path().join("pods")), ["shop_web_b"]);
    }
}
