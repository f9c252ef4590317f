//! `quiltd migrate namespace` and `quiltd migrate back`.
//!
//! A move checks, prepares the new cluster, stops the application, copies its claims, and creates its objects. Each
//! step can be repeated, and the progress is in annotations, so the same command resumes after a kill.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::builder::PossibleValuesParser;
use quilt_host::exit::{self, Failure, Hinted, hinted};
use quilt_host::output;
use quilt_values::field;

use super::checks::{self, Clusters, Finding, Level};
use super::copy::{self, COPY, DONE, SKIP, Transfer};
use super::export::{self, Stage};
use super::inventory::{CLAIM, CRD, DAEMON_SET, Inventory, Object};
use super::kubectl::{Cluster, MANAGER};
use super::{print_findings, require_no_breakage, stop};
use crate::client::duration;
use crate::confirm::Confirm;

/// Annotation of the new namespace: the UID of the old one.
const SOURCE: &str = "migrate.quilt.sh/source";
/// Annotation of the new namespace: whether all objects have been created.
const MOVED: &str = "migrate.quilt.sh/moved";
/// Annotation of the old namespace, from the stop of its application until `back`. Without it, copies are outdated.
const STOPPED: &str = "migrate.quilt.sh/stopped";

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Move a namespace from k3s, with the files of its claims. Checks first, then stops the application in k3s, and
/// deletes nothing of it. Repeat the command to resume. Asks for confirmation.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd migrate namespace blog --from k3s.yaml\n  \
                        quiltd migrate namespace db --from k3s.yaml --node host-1 --node data-db-1=host-2 --ignore helm-chart")]
pub(super) struct Move {
    /// Name of the namespace.
    name: String,
    /// Kubeconfig of k3s.
    #[arg(long, value_name = "FILE")]
    from: PathBuf,
    /// Context of the new cluster in your own kubeconfig.
    #[arg(long, default_value = "quilt", value_name = "CONTEXT")]
    to: String,
    /// The new node of all claims, or with CLAIM=NODE that of one claim; can be repeated. Claims of one Pod need the
    /// same node. Not needed if the new cluster has one node.
    #[arg(long, value_name = "[CLAIM=]NODE")]
    node: Vec<String>,
    /// Move although these checks find something. Objects whose kind the new cluster lacks stay behind.
    #[arg(long, value_delimiter = ',', value_name = "CHECK", hide_possible_values = true,
          value_parser = PossibleValuesParser::new(checks::list_names()))]
    ignore: Vec<String>,
    /// Image of the Pods that copy claims. It needs sh, GNU tar, find and coreutils.
    #[arg(long, default_value = "debian:13", value_name = "IMAGE")]
    copy_image: String,
    /// How long to wait for Pods to start or stop. The copy itself has no limit.
    #[arg(long, default_value = "5m", value_parser = duration, value_name = "TIME")]
    timeout: Duration,
    #[command(flatten)]
    confirm: Confirm,
}

/// How far earlier runs have come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Unfinished,
    Moved,
}

/// An object of the old cluster, and its form for the new one.
struct Moving<'a> {
    source: &'a Object,
    exported: Object,
    stage: Stage,
}

fn select<'a>(objects: &'a [Moving<'_>], stage: Stage) -> Vec<&'a Object> {
    objects.iter().filter(|it| it.stage == stage).map(|it| &it.exported).collect()
}

impl Move {
    pub(super) fn run(&self) -> Result<()> {
        let name = &self.name;
        if name.starts_with("kube-") {
            let error = Failure::Usage(format!("the namespace '{name}' belongs to Kubernetes, and cannot move"));
            return Err(hinted(error, "install what you have there from its charts and manifests"));
        }

        let old = Cluster::old(&self.from);
        let new = Cluster::new(&self.to);
        let old_objects = old.read()?;
        let new_objects = new.read()?;
        let clusters = Clusters { old: &old_objects, new: &new_objects };

        let back = format!("quiltd migrate back {name} --from {}", self.from.display());
        if find_progress(name, clusters)? == Progress::Unfinished {
            self.check(clusters)?;
            let objects = list_moving(name, clusters);
            let transfers = self.plan_transfers(&objects, clusters)?;
            self.confirm
                .ask(&format!("Stop the namespace {name} in the old cluster, and move {} objects?", objects.len()))?;

            if let Err(error) = self.prepare(&old, &new, &objects, &transfers) {
                self.clean_up(&old, &new);
                return Err(exit::reworded(error, |text| format!("{text}\nthis run has stopped nothing")));
            }
            if let Err(error) = self.switch(&old, &new, &transfers, clusters) {
                self.clean_up(&old, &new);
                return Err(exit::reworded(error, |text| {
                    format!("{text}\nrepeat this command to resume, or run: {back}")
                }));
            }
        }

        self.wait_until_ready(&new).hint(format!("all objects have moved; look at their Pods, or run: {back}"))?;
        output::line(&format!("moved the namespace {name}; it is stopped in the old cluster\nto go back: {back}"));
        Ok(())
    }

    fn check(&self, clusters: Clusters<'_>) -> Result<()> {
        let mut findings = checks::check_namespace(clusters, &self.name);
        let is_ignored = |finding: &Finding| self.ignore.iter().any(|name| name == finding.check);
        for unread in findings.iter().filter(|it| it.check == checks::UNREAD && is_ignored(it)) {
            output::note(&output::printable(&format!("warning: {} {}", unread.object, unread.problem)));
        }

        findings.retain(|it| it.level != Level::Handled && !is_ignored(it));
        print_findings(&findings);
        require_no_breakage(&findings)
            .hint("nothing was changed; follow the remedies, or accept a check with --ignore CHECK")
    }

    fn plan_transfers<'a>(&self, objects: &[Moving<'a>], clusters: Clusters<'_>) -> Result<Vec<Transfer<'a>>> {
        let Clusters { old, new } = clusters;
        let claims: Vec<&Object> = objects.iter().map(|it| it.source).filter(|it| copy::has_files(it, old)).collect();
        for (claim, _) in self.node.iter().filter_map(|choice| choice.split_once('=')) {
            if !claims.iter().any(|it| it.name() == claim) {
                return Err(Failure::Usage(format!("--node: the namespace has no claim '{claim}' to copy")).into());
            }
        }

        let nodes: Vec<&str> = new.of_kind("Node").map(Object::name).collect();
        let mut transfers = Vec::new();
        for claim in claims.into_iter().filter(|claim| !is_copied(claim, new)) {
            if let Some(pod) = new.of_kind("Pod").find(|pod| copy::uses_claim(pod, claim)) {
                return Err(Failure::Refused(format!("{pod} uses the unfinished copy of {claim}: stop it")).into());
            }

            let node = choose_node(claim.name(), &self.node, &nodes)?;
            transfers.push(Transfer::plan(claim, node, &self.copy_image, old, new));
        }
        Ok(transfers)
    }

    /// Does all that is possible while the application runs.
    fn prepare(&self, old: &Cluster, new: &Cluster, objects: &[Moving<'_>], transfers: &[Transfer<'_>]) -> Result<()> {
        let foundation = select(objects, Stage::Foundation);
        new.apply(&foundation)?;
        for crd in foundation.iter().filter(|it| it.kind() == CRD) {
            new.run(&["wait", "customresourcedefinition", crd.name(), "--for=condition=Established"])?;
        }

        let others = objects.iter().filter(|it| it.stage != Stage::Foundation).map(|it| &it.exported);
        new.try_apply(&Vec::from_iter(others))?;
        new.apply(&select(objects, Stage::Claim))?;

        // The Pods of a killed run may still be writing.
        copy::remove_pods(old, &self.name)?;
        copy::remove_pods(new, &self.name)?;

        let (exclusive, shared): (Vec<_>, Vec<_>) = transfers.iter().partition(|it| it.is_exclusive());
        old.try_apply(&Vec::from_iter(exclusive.iter().map(|it| &it.old_pod)))?;
        copy::start_pods(old, &Vec::from_iter(shared.iter().map(|it| &it.old_pod)), self.timeout)?;
        copy::start_pods(new, &Vec::from_iter(transfers.iter().map(|it| &it.new_pod)), self.timeout)?;

        // An error does not end this step, which protects each volume that is not empty.
        let results: Vec<_> = transfers.iter().map(|transfer| transfer.prepare(new)).collect();
        results.into_iter().collect::<Result<()>>()?;

        transfers.iter().try_for_each(|transfer| transfer.try_tar(new))?;
        shared.iter().try_for_each(|transfer| transfer.try_tar(old))?;
        if self.ignore.iter().any(|name| name == checks::SPACE) {
            return Ok(());
        }
        copy::require_space(&shared.iter().map(|it| it.measure(old, new)).collect::<Result<Vec<_>>>()?)
    }

    /// Does all during which the application is down.
    fn switch(&self, old: &Cluster, new: &Cluster, transfers: &[Transfer<'_>], before: Clusters<'_>) -> Result<()> {
        old.annotate(before.old.require_namespace(&self.name)?, STOPPED, Some("true"))?;
        for workload in old.list_in(&self.name, stop::RESOURCES)? {
            let Some(patch) = stop::plan_stop(&workload) else { continue };
            old.patch(&workload, &patch)?;
            output::line(&format!("stopped {workload}"));
        }

        self.wait_for(|| {
            let pods = old.list_in(&self.name, "pods")?;
            let uses_claim = |pod| transfers.iter().any(|it| copy::uses_claim(pod, it.claim));
            let running = pods.iter().find(|pod| pod.is_stoppable_pod() || uses_claim(pod));
            Ok(running.map(|pod| format!("{pod} still runs in the old cluster")))
        })?;
        let exclusive = transfers.iter().filter(|it| it.is_exclusive()).map(|it| &it.old_pod);
        copy::start_pods(old, &Vec::from_iter(exclusive), self.timeout)?;
        for transfer in transfers {
            transfer.run(old, new)?;
        }
        copy::remove_pods(old, &self.name)?;
        copy::remove_pods(new, &self.name)?;

        // The application may have changed its objects until it stopped, and something may have started it again.
        let old_objects = old.read()?;
        let clusters = Clusters { old: &old_objects, new: before.new };
        require_final(&self.name, before, &old_objects, transfers)?;
        self.create(new, clusters)
    }

    fn create(&self, new: &Cluster, clusters: Clusters<'_>) -> Result<()> {
        let objects = list_moving(&self.name, clusters);
        new.apply(&Vec::from_iter(objects.iter().map(|it| &it.exported)))?;
        output::line(&format!("created {} objects", objects.len()));

        let created = new.read()?;
        for Moving { source, .. } in &objects {
            let links = export::plan_links(source, &created);
            if let Some(patch) = &links.patch {
                new.patch(source, patch).with_context(|| format!("cannot give {source} its owners"))?;
            }
            for owner in links.lost_owners {
                output::note(&format!("warning: {source} has lost its owner {owner}, which the new cluster lacks"));
            }
            if copy::has_files(source, clusters.old) {
                keep_policy(new, source, clusters.old, &created)?;
            }
        }

        let namespace = clusters.old.require_namespace(&self.name)?;
        new.annotate(namespace, MOVED, Some("true"))
    }

    fn wait_until_ready(&self, new: &Cluster) -> Result<()> {
        self.wait_for(|| {
            let workloads = new.list_in(&self.name, "deployments.apps,statefulsets.apps,daemonsets.apps")?;
            Ok(workloads.iter().find(|it| !is_ready(it)).map(|it| format!("{it} is not ready in the new cluster")))
        })
    }

    /// Waits until `find_obstacle` returns none.
    fn wait_for(&self, find_obstacle: impl Fn() -> Result<Option<String>>) -> Result<()> {
        let started = Instant::now();
        while let Some(obstacle) = find_obstacle()? {
            if started.elapsed() > self.timeout {
                return Err(Failure::TimedOut(obstacle).into());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn clean_up(&self, old: &Cluster, new: &Cluster) {
        for cluster in [old, new] {
            if let Err(error) = copy::remove_pods(cluster, &self.name) {
                output::note(&format!("warning: the Pods with the label {COPY} remain: {error}"));
            }
        }
    }
}

fn find_copy_state<'a>(claim: &Object, new: &'a Inventory) -> Option<&'a str> {
    new.find_twin(claim)?.annotation(COPY)
}

fn is_copied(claim: &Object, new: &Inventory) -> bool {
    matches!(find_copy_state(claim, new), Some(DONE | SKIP))
}

fn find_running<'a>(namespace: &str, old: &'a Inventory) -> Option<&'a Object> {
    old.all().find(|object| object.namespace() == namespace && stop::plan_stop(object).is_some())
}

/// Fails unless the copies are the last state of the application. `old` is the old cluster as it is now.
fn require_final(name: &str, before: Clusters<'_>, old: &Inventory, transfers: &[Transfer<'_>]) -> Result<()> {
    let writer = old.of_kind("Pod").find(|pod| transfers.iter().any(|it| copy::uses_claim(pod, it.claim)));
    if let Some(object) = find_running(name, old).or(writer) {
        return Err(Failure::Refused(format!("{object} was started again in the old cluster")).into());
    }

    // The user has accepted only what could not be read at the start.
    if let Some(unread) = old.unread.iter().find(|now| before.old.unread.iter().all(|it| it.what != now.what)) {
        return Err(Failure::Unavailable(format!("cannot read {}: {}", unread.what, unread.why)).into());
    }

    for claim in old.of_kind(CLAIM).filter(|it| export::find_carrier(it, old) == Some(name)) {
        let has_copy = is_copied(claim, before.new) || transfers.iter().any(|it| it.claim.name() == claim.name());
        anyhow::ensure!(has_copy || !copy::has_files(claim, old), "{claim} got its volume during the move");
    }
    Ok(())
}

/// Fails if a move would overwrite objects that it has not created, or would use an outdated copy.
fn find_progress(name: &str, clusters: Clusters<'_>) -> Result<Progress> {
    let Clusters { old, new } = clusters;
    let source = old.require_namespace(name)?;
    let uid = source.text(&["metadata", "uid"]);
    let Some(target) = new.get("Namespace", "", name) else { return Ok(Progress::Unfinished) };
    if target.text(&["metadata", "uid"]) == uid {
        return Err(Failure::Usage("--from and --to are the same cluster".into()).into());
    }

    if target.annotation(SOURCE) != Some(uid) {
        let moving = old.all().filter(|it| it.namespace() == name && export::find_carrier(it, old).is_some());
        let mut taken =
            moving.filter(|it| new.find_twin(it).is_some() && (it.kind(), it.name()) != ("ServiceAccount", "default"));
        let Some(object) = taken.next() else { return Ok(Progress::Unfinished) };
        let error = Failure::Refused(format!("the new cluster has {object} already"));
        return Err(hinted(error, "delete it there; a move overwrites nothing"));
    }

    let is_moved = target.annotation(MOVED) == Some("true");
    let has_copies = old.of_kind(CLAIM).any(|it| it.namespace() == name && find_copy_state(it, new) == Some(DONE));
    let has_restarted = source.annotation(STOPPED).is_none() || find_running(name, old).is_some();
    if has_restarted && (is_moved || has_copies) {
        let error = Failure::Refused("the namespace has run again in the old cluster, so its copy is outdated".into());
        let hint = format!(
            "to move again, delete the namespace in the new cluster, or else the moved objects and its annotation \
             {SOURCE}. That loses all that the application has written there"
        );
        return Err(hinted(error, hint));
    }

    Ok(if is_moved { Progress::Moved } else { Progress::Unfinished })
}

/// Returns the objects that move, in the order of their creation.
fn list_moving<'a>(name: &str, clusters: Clusters<'a>) -> Vec<Moving<'a>> {
    let mut objects = Vec::new();
    for source in clusters.old.all().filter(|it| export::find_carrier(it, clusters.old) == Some(name)) {
        // Outside of the namespace, what the user or another chart has created stays as it is.
        let is_outside = source.namespace() != name && source.kind() != "Namespace";
        let is_foreign = clusters.new.find_twin(source).is_some_and(|twin| {
            twin.items(&["metadata", "managedFields"]).iter().all(|entry| entry["manager"] != MANAGER)
        });
        if is_outside && is_foreign || !clusters.will_serve(source) {
            continue;
        }

        let mut exported = export::export(source, clusters.old);
        if source.kind() == "Namespace" {
            field::set(&mut exported.value, &["metadata", "annotations", SOURCE], source.text(&["metadata", "uid"]));
            field::set(&mut exported.value, &["metadata", "annotations", MOVED], "false");
            field::remove(&mut exported.value, &["metadata", "annotations", STOPPED]);
        }
        field::remove(&mut exported.value, &["metadata", "annotations", COPY]);
        objects.push(Moving { source, exported, stage: export::find_stage(source) });
    }

    objects.sort_by_key(|it| (it.stage, it.source.kind() != "Namespace"));
    objects
}

fn choose_node<'a>(claim: &str, choices: &'a [String], nodes: &[&'a str]) -> Result<&'a str, Failure> {
    let own = choices.iter().filter_map(|choice| choice.split_once('=')).find(|(name, _)| *name == claim);
    let general = choices.iter().map(String::as_str).find(|choice| !choice.contains('='));

    match (own.map(|(_, node)| node).or(general), nodes) {
        (Some(node), _) if nodes.contains(&node) => Ok(node),
        (None, [only]) => Ok(only),
        (_, []) => Err(Failure::Refused(format!("the new cluster has no node for the claim '{claim}'"))),
        _ => Err(Failure::Usage(format!("--node: the claim '{claim}' needs one of the nodes {}", nodes.join(", ")))),
    }
}

/// Gives the new volume of a claim the policy `Retain` if the old one has it, or if both may have the same files.
fn keep_policy(new: &Cluster, claim: &Object, old: &Inventory, created: &Inventory) -> Result<()> {
    if !old.find_volume(claim).is_some_and(checks::is_retained) && find_copy_state(claim, created) != Some(SKIP) {
        return Ok(());
    }

    copy::retain_volume(new, created.find_twin(claim).with_context(|| format!("the new cluster lacks {claim}"))?)
}

fn is_ready(workload: &Object) -> bool {
    let number = |path: &[&str]| field::int(&workload.value, path).unwrap_or_default();
    let (ready, wanted) = match workload.kind() {
        DAEMON_SET => (number(&["status", "numberReady"]), number(&["status", "desiredNumberScheduled"])),
        _ => (number(&["status", "readyReplicas"]), number(&["spec", "replicas"])),
    };
    number(&["status", "observedGeneration"]) > 0 && ready >= wanted
}

/// Start a namespace in k3s again, with the data that it had before the move. Changes nothing in the new cluster.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd migrate back blog --from k3s.yaml")]
pub(super) struct Back {
    /// Name of the namespace.
    name: String,
    /// Kubeconfig of k3s.
    #[arg(long, value_name = "FILE")]
    from: PathBuf,
}

impl Back {
    pub(super) fn run(&self) -> Result<()> {
        let old = Cluster::old(&self.from);
        old.require_context()?;

        let namespaces = old.list_in(&self.name, "namespaces")?;
        let stopped = namespaces.iter().find(|it| it.name() == self.name && it.annotation(STOPPED).is_some());
        let workloads = old.list_in(&self.name, stop::RESOURCES)?;
        let patches: Vec<_> = workloads.iter().filter_map(|it| Some((it, stop::plan_start(it)?))).collect();
        copy::remove_pods(&old, &self.name)?;
        if stopped.is_none() && patches.is_empty() {
            return Err(Failure::NotFound(format!("no move has stopped the namespace '{}'", self.name)).into());
        }

        // First, so that the copy counts as outdated before anything can write.
        if let Some(namespace) = stopped {
            old.annotate(namespace, STOPPED, None)?;
        }
        for (workload, patch) in patches {
            old.patch(workload, &patch)?;
            output::line(&format!("started {workload}"));
        }
        output::note("the new cluster still has its copy; stop it, or delete the namespace there");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migrate::inventory::Unread;

    #[test]
    fn a_move_overwrites_nothing_and_uses_no_outdated_copy() {
        let started = "{is: v1 Namespace a, metadata: {annotations: {migrate.quilt.sh/source: u}}}";
        let moved = "{is: v1 Namespace a, metadata: {annotations: {migrate.quilt.sh/source: u, migrate.quilt.sh/moved: 'true'}}}";
        let copied = "{is: v1 PersistentVolumeClaim a/data, metadata: {annotations: {migrate.quilt.sh/copy: done}}}";

        // The annotations of the old namespace, and the replicas of its Deployment.
        let running = ("", 1);
        let stopped = ("migrate.quilt.sh/stopped: 'true'", 0);
        let scaled_up = (stopped.0, 1);
        let scaled_down_after_back = ("", 0);

        for ((annotations, replicas), new, expected) in [
            (running, String::new(), "Unfinished"),
            (running, "{is: v1 Namespace a}, {is: v1 ServiceAccount a/default}".into(), "Unfinished"),
            (running, "{is: v1 Namespace a, metadata: {uid: u}}".into(), "the same cluster"),
            (running, format!("{{is: v1 Namespace a}}, {copied}"), "has persistentvolumeclaim/data in a already"),
            (running, format!("{started}, {{is: v1 PersistentVolumeClaim a/data}}"), "Unfinished"),
            (running, format!("{started}, {}", copied.replace(DONE, SKIP)), "Unfinished"),
            (stopped, format!("{started}, {copied}"), "Unfinished"),
            (scaled_up, format!("{started}, {copied}"), "outdated"),
            (stopped, moved.into(), "Moved"),
            (scaled_up, moved.into(), "outdated"),
            (scaled_down_after_back, moved.into(), "outdated"),
        ] {
            let old = Inventory::from_yaml(&format!(
                "[{{is: v1 Namespace a, metadata: {{uid: u, annotations: {{{annotations}}}}}}},
                {{is: v1 ServiceAccount a/default}},
                {{is: v1 PersistentVolumeClaim a/data}}, {{is: apps/v1 Deployment a/web, spec: {{replicas: {replicas}}}}}]"
            ));
            let progress = find_progress("a", Clusters { old: &old, new: &Inventory::from_yaml(&format!("[{new}]")) });
            let said = progress.map_or_else(|error| exit::text(&error), |progress| format!("{progress:?}"));
            assert!(said.contains(expected), "{replicas} replicas and {new}: {said}");
        }
    }

    #[test]
    fn nothing_may_start_or_become_unreadable_during_a_move() {
        let read = |objects: &str, unread: &[&str]| {
            let mut inventory = Inventory::from_yaml(&format!("[{{is: v1 PersistentVolumeClaim a/data}}, {objects}]"));
            inventory.unread.extend(unread.iter().map(|what| Unread { what: (*what).into(), why: "down".into() }));
            inventory
        };
        let before = read("", &["metrics"]);
        let new = Inventory::default();
        let claim = before.of_kind(CLAIM).next().expect("a claim");
        let transfers = [Transfer::plan(claim, "one", "debian", &before, &new)];

        let writer = "{is: v1 Pod a/job, spec: {volumes: [{persistentVolumeClaim: {claimName: data}}]}}";
        for (now, expected) in [
            (read("", &["metrics"]), None),
            (read("", &["metrics", "secrets"]), Some("cannot read secrets: down")),
            (read(writer, &[]), Some("pod/job in a was started again in the old cluster")),
        ] {
            let result = require_final("a", Clusters { old: &before, new: &new }, &now, &transfers);
            assert_eq!(result.err().map(|error| error.to_string()).as_deref(), expected);
        }
    }

    #[test]
    fn a_claim_gets_the_chosen_node_or_the_only_one() {
        let choices = ["one".to_owned(), "db=two".to_owned()];
        assert_eq!(choose_node("db", &choices, &["one", "two"]).ok(), Some("two"));
        assert_eq!(choose_node("web", &choices, &["one", "two"]).ok(), Some("one"));
        assert_eq!(choose_node("web", &[], &["one"]).ok(), Some("one"));
        assert_eq!(choose_node("web", &[], &["one", "two"]).ok(), None);
        assert_eq!(choose_node("db", &choices, &["one"]).ok(), None);
    }
}
