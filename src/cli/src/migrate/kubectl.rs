//! [`Cluster`]: reaches a cluster through the kubectl program, which supports every credential of a kubeconfig.

use std::ffi::OsString;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result, ensure};
use quilt_host::exit::{Failure, hinted};
use quilt_host::output;
use quilt_values::field;
use serde_json::{Value, json};

use super::inventory::{Inventory, Object, Unread};

/// The field manager of all writes.
pub(super) const MANAGER: &str = "quiltd-migrate";

/// These are many, and describe only the past of their cluster.
const TRANSIENT: [&str; 3] = ["events", "events.events.k8s.io", "leases.coordination.k8s.io"];

pub(super) struct Cluster {
    title: &'static str,
    /// The flag that selects the cluster, and its value.
    selection: [OsString; 2],
}

impl Cluster {
    pub(super) fn old(kubeconfig: &Path) -> Self {
        Self { title: "the old cluster", selection: ["--kubeconfig".into(), kubeconfig.into()] }
    }

    pub(super) fn new(context: &str) -> Self {
        Self { title: "the new cluster", selection: ["--context".into(), context.into()] }
    }

    pub(super) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("kubectl");
        command.args(&self.selection).args(arguments).stdin(Stdio::null());
        command
    }

    /// Runs kubectl to its end, with or without success.
    fn attempt(&self, arguments: &[&str], input: &str) -> Result<Output> {
        let mut command = self.command(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().context("cannot run kubectl, which this command needs")?;
        let mut stdin = child.stdin.take().context("kubectl has no standard input")?;

        std::thread::scope(|scope| {
            // If kubectl does not read all of it, its exit code says why.
            scope.spawn(move || stdin.write_all(input.as_bytes()));
            Ok(child.wait_with_output()?)
        })
    }

    fn require_success(&self, result: &Output) -> Result<String> {
        ensure!(result.status.success(), "{}: {}", self.title, errors(result));
        Ok(String::from_utf8_lossy(&result.stdout).into_owned())
    }

    pub(super) fn run(&self, arguments: &[&str]) -> Result<String> {
        self.require_success(&self.attempt(arguments, "")?)
    }

    /// Fails if the kubeconfig selects no cluster, in which case kubectl would try a default address.
    pub(super) fn require_context(&self) -> Result<()> {
        self.run(&["config", "view", "--minify"]).map(drop)
    }

    /// Reads all objects, with GET requests only. What cannot be read is listed in the result.
    pub(super) fn read(&self) -> Result<Inventory> {
        self.require_context()?;

        let discovery = self.attempt(&["api-resources", "--verbs=list,create", "--output=name"], "")?;
        let names = String::from_utf8_lossy(&discovery.stdout);
        let resources: Vec<&str> = names.lines().filter(|name| !TRANSIENT.contains(name)).collect();
        if resources.is_empty() {
            let error = Failure::Unavailable(format!("cannot read {}: {}", self.title, errors(&discovery)));
            return Err(hinted(error, "the kubeconfig needs the address of a server that this machine can reach"));
        }

        let mut inventory = Inventory::default();
        if !discovery.status.success() {
            inventory.unread.push(Unread { what: format!("the kinds of {}", self.title), why: errors(&discovery) });
        }
        self.read_into(&mut inventory, &resources);
        Ok(inventory)
    }

    /// Reads resources with one kubectl. After a failure, halves the list until the failing resources are found.
    fn read_into(&self, inventory: &mut Inventory, resources: &[&str]) {
        match (self.list(&resources.join(","), "--all-namespaces"), resources) {
            (Ok(objects), _) => inventory.extend(objects),
            (Err(error), [resource]) => {
                inventory.unread.push(Unread { what: (*resource).to_owned(), why: error.to_string() });
            }
            (Err(_), _) => {
                let (first, second) = resources.split_at(resources.len() / 2);
                self.read_into(inventory, first);
                self.read_into(inventory, second);
            }
        }
    }

    fn list(&self, resources: &str, scope: &str) -> Result<Vec<Object>> {
        let text = self.run(&["get", resources, scope, "--output=json", "--show-managed-fields"])?;
        let mut list: Value = serde_json::from_str(&text).context("kubectl has printed no JSON")?;
        Ok(field::items_mut(&mut list, &["items"]).iter_mut().map(|item| Object::new(item.take())).collect())
    }

    /// Lists resources, which are separated by commas, in one namespace.
    pub(super) fn list_in(&self, namespace: &str, resources: &str) -> Result<Vec<Object>> {
        self.list(resources, &format!("--namespace={namespace}"))
    }

    /// Creates or updates objects in their order.
    pub(super) fn apply(&self, objects: &[&Object]) -> Result<()> {
        self.send(objects, "--dry-run=none").map(drop)
    }

    /// Fails if the cluster would refuse one of the objects, and prints its warnings.
    pub(super) fn try_apply(&self, objects: &[&Object]) -> Result<()> {
        self.send(objects, "--dry-run=server")?.lines().for_each(output::note);
        Ok(())
    }

    /// Returns the warnings.
    fn send(&self, objects: &[&Object], dry_run: &str) -> Result<String> {
        if objects.is_empty() {
            return Ok(String::new());
        }

        let items: Vec<&Value> = objects.iter().map(|object| &object.value).collect();
        let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
        let arguments =
            ["apply", "--server-side", "--force-conflicts", "--field-manager", MANAGER, dry_run, "--filename=-"];
        let result = self.attempt(&arguments, &list.to_string())?;
        self.require_success(&result)?;
        Ok(errors(&result))
    }

    /// Sends a merge patch to the object that has the kind, namespace and name of `object`.
    pub(super) fn patch(&self, object: &Object, patch: &Value) -> Result<()> {
        let target = format!("{}/{}", object.kind(), object.name());
        let namespace = format!("--namespace={}", object.namespace());
        let arguments =
            ["patch", &target, &namespace, "--type=merge", "--field-manager", MANAGER, "--patch-file=/dev/stdin"];
        self.require_success(&self.attempt(&arguments, &patch.to_string())?).map(drop)
    }

    /// Sets an annotation, or removes it.
    pub(super) fn annotate(&self, object: &Object, key: &str, value: Option<&str>) -> Result<()> {
        self.patch(object, &json!({"metadata": {"annotations": {key: value}}}))
    }
}

/// Returns what kubectl has written to standard error, without the lines of its log, which repeat the error.
fn errors(result: &Output) -> String {
    let text = String::from_utf8_lossy(&result.stderr);
    let lines: Vec<&str> = text.lines().filter(|line| !line.contains(".go:")).collect();
    lines.join("\n")
}
