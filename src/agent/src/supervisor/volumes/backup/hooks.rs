//! The commands that run in the Pods of a claim before and after its backup. They are annotations of the Pod, since who may
//! change a claim need not have the right to run a program there.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quilt_durable as durable;
use quilt_values::duration;
use tokio::time::{sleep, timeout};
use tracing::{Instrument, warn};

use super::{Progress, describe};
use crate::events::EventType;
use crate::pod::{Action, ExecAction};
use crate::supervisor::observation::Progress as PodProgress;
use crate::supervisor::probe::run_action;
use crate::supervisor::{PodState, Pods};

const BEFORE: &str = "volumes.quilt.sh/before-backup";
const AFTER: &str = "volumes.quilt.sh/after-backup";
const CONTAINER: &str = "volumes.quilt.sh/backup-container";
const TIMEOUT: &str = "volumes.quilt.sh/backup-command-timeout";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);
/// Below the directory of all volumes: the uids of the Pods whose command after a backup is still to run.
const OWED: &str = ".after-backup";
/// How long a restarted agent may need to find the containers of its Pods, and what those refer to.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `work` between the commands. Those after it run whatever has failed, also after a restart of the agent.
pub(super) async fn surround(
    pods: &Pods,
    handle: &str,
    progress: &Progress,
    work: impl Future<Output = Result<(), String>>,
) -> Result<(), String> {
    let mut users = list_with_commands(pods);
    if timeout(ADOPTION_TIMEOUT, wait_for_adoption(&users)).await.is_err() {
        return Err("the agent does not know yet which Pods use the claim".to_owned());
    }
    users.retain(|state| {
        let references = state.assignment.borrow().references.clone().unwrap_or_default();
        references.directories().any(|directory| directory.name == handle)
    });
    if users.is_empty() {
        return work.await;
    }
    let file = pods.volumes.root().join(OWED);
    let uids = Vec::from_iter(users.iter().map(|state| state.pod().uid.clone()));
    durable::replace(&file, uids.join(" ").as_bytes()).map_err(describe(&file))?;
    let (mut result, mut begun) = (Ok(()), 0);
    progress.send_replace("running the command before the backup".to_owned());
    while let Some(state) = users.get(begun).filter(|_| result.is_ok()) {
        (result, begun) = (run(state, BEFORE).instrument(state.pod().create_span()).await, begun + 1);
    }
    if result.is_ok() {
        result = work.await;
    }
    progress.send_replace("running the command after the backup".to_owned());
    for state in users.iter().take(begun) {
        result = result.and(run(state, AFTER).instrument(state.pod().create_span()).await);
    }
    let removed = durable::remove_optional(&file).map_err(describe(&file));
    result.and(removed)
}

/// Runs the commands after a backup that the end of the agent has interrupted: a database may still be locked.
pub(super) async fn resume(pods: &Pods) {
    let file = pods.volumes.root().join(OWED);
    let Ok(uids) = std::fs::read_to_string(&file) else { return };
    let mut users = list_with_commands(pods);
    users.retain(|state| uids.split(' ').any(|uid| uid == state.pod().uid));
    wait_for_adoption(&users).await;
    for state in users {
        if let Err(error) = run(&state, AFTER).instrument(state.pod().create_span()).await {
            state.report_event(EventType::Warning, "Failed", &error);
        }
    }
    if let Err(error) = durable::remove_optional(&file) {
        warn!(%error, "the commands after a backup will run again");
    }
}

fn list_with_commands(pods: &Pods) -> Vec<Arc<PodState>> {
    let has_command = |state: &Arc<PodState>| {
        [BEFORE, AFTER].into_iter().any(|name| state.pod().metadata.annotations.contains_key(name))
    };
    pods.all().into_iter().filter(has_command).collect()
}

async fn wait_for_adoption(users: &[Arc<PodState>]) {
    let is_pending = |state: &Arc<PodState>| {
        let (seen, assignment) = (state.seen().borrow().clone(), state.assignment.borrow().clone());
        let is_unsent = assignment.complete_references().is_none() || assignment.tokens.is_none();
        seen.progress == PodProgress::Active
            && seen.records().any(|it| it.is_running() && (is_unsent || state.running(&it.name).is_none()))
    };
    while users.iter().any(is_pending) {
        sleep(Duration::from_millis(200)).await;
    }
}

/// A container that does not run writes nothing, so it needs no command.
async fn run(state: &PodState, name: &str) -> Result<(), String> {
    let pod = state.pod();
    let fail = |why: String| format!("{name} of Pod {} has failed: {why}", pod.name);
    let annotations = &pod.metadata.annotations;
    let Some((command, limit)) = read_command(annotations, name).map_err(fail)? else { return Ok(()) };
    let wanted = annotations.get(CONTAINER);
    let mut containers = pod.spec.containers.iter().chain(&pod.spec.init_containers);
    let container = containers.find(|container| wanted.is_none_or(|wanted| *wanted == container.name));
    let container = container.ok_or_else(|| fail(format!("{CONTAINER} names none of its containers")))?;
    let Some(running) = state.running(&container.name) else { return Ok(()) };
    run_action(&Action { exec: Some(ExecAction { command }), ..Action::default() }, &running, limit).await.map_err(fail)
}

/// A list in JSON has the arguments of a program. Any other text is for a shell.
fn read_command(annotations: &BTreeMap<String, String>, name: &str) -> Result<Option<(Vec<String>, Duration)>, String> {
    let Some(text) = annotations.get(name) else { return Ok(None) };
    let listed = serde_json::from_str(text).ok().filter(|arguments: &Vec<String>| !arguments.is_empty());
    let command = listed.unwrap_or_else(|| ["sh", "-c", text].map(str::to_owned).into());
    let limit = annotations.get(TIMEOUT).map_or(Some(DEFAULT_TIMEOUT), |text| duration::parse_timeout(text));
    let limit = limit.filter(|limit| (1..=3_600).contains(&limit.as_secs()));
    Ok(Some((command, limit.ok_or_else(|| format!("{TIMEOUT} must be a time from 1s to 1h"))?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_lists_or_for_a_shell() {
        let read = |command: &str, limit: &str| {
            let annotations = [(BEFORE, command), (TIMEOUT, limit)].map(|(name, text)| (name.into(), text.into()));
            read_command(&annotations.into(), BEFORE).map(|it| it.map(|(all, limit)| (all.join("|"), limit.as_secs())))
        };
        assert_eq!(read(r#"["sync", "/data"]"#, "2m"), Ok(Some(("sync|/data".into(), 120))));
        assert_eq!(read("[ -e x ] && sync", "5"), Ok(Some(("sh|-c|[ -e x ] && sync".into(), 5))));
        assert!(read("sync", "soon").is_err() && read("sync", "0s").is_err());
    }
}
