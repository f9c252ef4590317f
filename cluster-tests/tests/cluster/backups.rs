//! Tests the scheduled backups of the control plane, on the replicas' disks and in a mock S3 bucket (the *store*).

mod pages;

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::bench::api::backup::fill_state;
use cluster_tests::bucket::Mock;
use cluster_tests::cli::Cli;
use cluster_tests::cluster::{Cluster, Shape, elements};
use cluster_tests::wait::{until, within};
use serde_json::{Value, json};

/// The secret key of the store, which no output may show.
const SECRET: &str = "Zk3vQ9xWm1Tb7RyLp5Hd";

/// Runs `quiltd operator snapshot LINE`, which must exit with `code` and print `part`. Returns its standard output.
async fn expect(cli: &Cli, line: &str, code: i32, part: &str) -> Result<String> {
    let (out, err) = cli.exits(&format!("operator snapshot {line}"), code).await?;
    let all = format!("{out}{err}");
    ensure!(all.contains(part), "{line} shows a key, or does not say {part:?}:\n{all}");
    ensure!(!all.contains(SECRET), "{line} shows a key, or does not say {part:?}:\n{all}");
    Ok(out.trim().to_owned())
}

/// Waits until `quiltd status` has this text, or no longer has it.
async fn wait_for_status(cli: &Cli, part: &str, is_shown: bool) -> Result<()> {
    until(part, || async {
        let status = cli.run("status").await?;
        ensure!(status.contains(part) == is_shown, "{status}");
        Ok(())
    })
    .await
}

fn has_text(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|part| part == text.as_bytes())
}

/// Starts a control plane and a mock store, and returns them with the command-line flags for that store.
pub(crate) async fn start_with_store(replicas: u16) -> Result<(Cluster, Mock, String)> {
    let cluster = Cluster::start(Shape { replicas, agents: 0 }).await?;
    let mock = Mock::start().await?;
    cluster.wait_for_features().await?;

    let keys = cluster.directory().join("s3.keys");
    // The file has a byte order mark, CRLF and a trailing space, which must all be accepted.
    let text =
        format!("\u{feff}aws_access_key_id = id\r\naws_secret_access_key = {SECRET} \r\nAWS_SESSION_TOKEN={SECRET}");
    fs::write(&keys, text)?;

    let flags = format!("--endpoint {} --credentials-file {}", mock.endpoint, keys.display());
    Ok((cluster, mock, flags))
}

#[tokio::test(flavor = "multi_thread")]
async fn local_backups_are_taken_pruned_and_missed() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 0 }).await?;
    cluster.wait_for_features().await?;
    let cli = Cli::of(&cluster, 1)?;
    let data = cluster.replica(1)?.data_dir.clone();
    let dir = data.join("backups");
    wait_for_status(&cli, "backups: every 1h; none yet", true).await?;

    for (flags, code, error) in [
        ("--every 6", 2, "expected a time"),
        ("--every 169h", 1, "at most 168h"),
        ("--keep 0", 2, "invalid value"),
        ("--region x", 2, "need --to"),
    ] {
        expect(&cli, &format!("schedule {flags}"), code, error).await?;
    }

    // A file in the place of the directory makes backups fail, which raises an alarm until the file is gone.
    fs::write(&dir, "in the way")?;
    expect(&cli, "take", 1, "cannot create directory").await?;
    wait_for_status(&cli, "the last backup of replica 1 failed", true).await?;
    expect(&cli, "schedule --every 1s --keep 2 --keep-daily 0 --keep-weekly 0", 0, "every 1s").await?;
    wait_for_status(&cli, "alarm: replica 1: no backup was taken for more than 2s: cannot create", true).await?;

    fs::remove_file(&dir)?;
    let oldest =
        until("a backup exists", || expect(&cli, "list -o jsonpath={.backups[0].name}", 0, "_scheduled")).await?;

    fs::write(dir.join("mine.quilt"), "not a scheduled one")?;
    until("it is pruned", || async { (!Path::new(&oldest).exists()).then_some(()).context("not yet") }).await?;
    wait_for_status(&cli, "no backup was taken", false).await?;

    // Pruning by hand deletes only expired backups, and only with a confirmation.
    expect(&cli, "schedule --off", 0, "the newest 2, 0 daily").await?;
    wait_for_status(&cli, "backups: off; the newest is", true).await?;

    let newest = expect(&cli, "take -o name", 0, "_manual.quilt").await?;
    expect(&cli, "schedule --keep 1", 0, "off").await?;
    let expired = expect(&cli, "prune --dry-run -o name", 0, "1 backup (").await?;
    expect(&cli, "prune", 5, "add --yes").await?;
    ensure!(Path::new(&expired).exists());
    expect(&cli, "prune --yes", 0, "deleted 1 backup").await?;
    ensure!(!Path::new(&expired).exists());
    ensure!(dir.join("mine.quilt").exists());
    ensure!(fs::read_dir(&dir)?.count() == 3);

    let verify = format!("verify {} --root-key {}/root.key", dir.display(), data.display());
    expect(&cli, &verify, 0, &format!("'{newest}' is intact")).await?;

    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes five minutes"]
async fn backups_begin_without_any_setting() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;

    for id in cluster.ids() {
        let dir = cluster.replica(id)?.data_dir.join("backups");
        within(Duration::from_secs(420), "it begins", || async { Ok(fs::metadata(&dir)?) }).await?;
        let cli = Cli::of(&cluster, id)?;
        let verify = format!("verify {}", dir.display());
        until("it ends", || expect(&cli, &verify, 0, "_scheduled.quilt' is intact")).await?;
    }

    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn what_leaves_the_host_is_encrypted() -> Result<()> {
    const VALUE: &str = "Jq8Xw2Vn6Kc4Yf0Ug";
    let (cluster, mock, store) = start_with_store(1).await?;
    let cli = Cli::of(&cluster, 1)?;
    let admin = cluster.admin(1)?;
    let dir = cluster.directory().display().to_string();
    let key = format!("--root-key {}/root.key", cluster.replica(1)?.data_dir.display());
    let map = json!({"metadata": {"name": "m"}, "data": {"password": format!("~~{VALUE}~~")}});
    admin.post("/api/v1/namespaces/default/configmaps", &map).await?.expect(201)?;

    expect(&cli, &format!("schedule --off --to s3://b/p/ {store}"), 0, "s3://b/p at http://127.0.0.1").await?;
    expect(&cli, &format!("verify s3://b/p {store}"), 3, "has no scheduled backups").await?;
    expect(&cli, "take", 0, "s3://b/p/").await?;

    expect(&cli, &format!("save {dir}/saved"), 0, "saved").await?;
    expect(&cli, &format!("save {dir}/plain --plain"), 0, "saved").await?;
    let plain = fs::read(format!("{dir}/plain"))?;
    let mut saved = fs::read(format!("{dir}/saved"))?;
    ensure!(has_text(&plain, VALUE));
    ensure!(!has_text(&plain, SECRET));
    ensure!(!has_text(&saved, VALUE));
    ensure!(mock.state().objects.values().map(|object| has_text(object, VALUE)).eq([false]));

    let released = admin.request(reqwest::Method::GET, "/api/admin/snapshot").send().await?.bytes().await?;
    ensure!(released.starts_with(b"QLTBACK1"));

    mock.state().objects.insert("p/plain.quilt".into(), plain);
    for backup in [format!("{dir}/saved"), format!("s3://b/p {store}"), format!("s3://b/p/plain.quilt {store}")] {
        expect(&cli, &format!("verify {backup} {key}"), 0, "is its root key").await?;
    }
    expect(&cli, &format!("inspect s3://b/p {store} -o jsonpath={{.encrypted}}"), 0, "true").await?;
    expect(&cli, &format!("verify s3://b/p/none.quilt {store}"), 3, "cannot read").await?;
    expect(&cli, &format!("verify {dir}/saved {store}"), 2, "need a location s3://").await?;
    expect(&cli, &format!("verify {dir}/saved"), 0, "only its checksum is checked").await?;

    // A damaged backup is refused, and its restore leaves no files.
    let middle = saved.len() / 2;
    saved[middle] ^= 1;
    fs::write(format!("{dir}/saved"), saved)?;
    let entries = fs::read_dir(&dir)?.count();

    expect(&cli, &format!("verify {dir}/saved"), 1, "is damaged").await?;
    expect(&cli, &format!("restore {dir}/saved {key} --data-dir {dir}/new"), 1, "is damaged").await?;
    ensure!(fs::read_dir(&dir)?.count() == entries, "something was left behind");

    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_of_the_store_are_reported() -> Result<()> {
    let (cluster, mock, store) = start_with_store(1).await?;
    let cli = Cli::of(&cluster, 1)?;
    let schedule = format!("schedule --off --keep 1 --keep-daily 0 --keep-weekly 0 --to s3://b/p {store}");

    for (request, error) in [("GET", "list"), ("PUT", "write to"), ("GET /b/p/", "read from")] {
        mock.state().fault = Some((request, 403));
        expect(&cli, &schedule, 1, &format!("cannot {error} 's3://b/p': Fault: planted")).await?;
        expect(&cli, "schedule", 0, "target     none").await?;
    }

    mock.state().fault = Some(("DELETE", 403));
    expect(&cli, &schedule, 0, "warning: the store forbids deletion").await?;
    expect(&cli, "schedule --every 1s", 0, "s3://b/p").await?;
    let first =
        until("uploads go on", || async { mock.keys_with("_scheduled").into_iter().nth(1).context("one") }).await?;

    mock.state().fault = Some(("PUT", 503));
    wait_for_status(&cli, "no backup was uploaded for more than 2s: cannot write to 's3://b/p': Fault", true).await?;

    let plane = first.split('_').nth(1).context("a control plane")?;
    for owner in ["other_0", &format!("{plane}_7")] {
        mock.state().objects.insert(format!("p/20010101T000000Z_{owner}_scheduled.quilt"), Vec::new());
    }

    mock.state().fault = None;
    wait_for_status(&cli, "no backup was uploaded", false).await?;
    until("it is pruned", || async { mock.keys_with(&first).is_empty().then_some(()).context("not yet") }).await?;
    ensure!(mock.keys_with("p/2001").len() == 2, "backups of others were deleted");

    expect(&cli, &format!("verify s3://b/p {store}"), 5, "several control planes").await?;

    // Truncated uploads are noticed when the leader reads a backup back.
    expect(&cli, "schedule --off", 0, "off").await?;
    wait_for_status(&cli, "backups: off", true).await?;
    for object in mock.state().objects.values_mut() {
        object.truncate(object.len() / 2);
    }
    mock.state().fault = Some(("PUT", 403));
    expect(&cli, "schedule --every 168h", 0, "168h").await?;
    wait_for_status(&cli, "a backup cannot be read back: 's3://b/p/", true).await?;

    fill_state(&cluster.admin(1)?, 9).await?;
    ensure!(expect(&cli, "take -o name", 1, "planted").await?.ends_with("_manual.quilt"), "the local one is missing");
    ensure!(mock.state().aborted_uploads > 0);
    ensure!(!cluster.log(1)?.contains(SECRET));

    expect(&cli, "schedule --local-only", 0, "target     none").await?;
    wait_for_status(&cli, "s3://", false).await?;

    cluster.passed();
    Ok(())
}

/// Waits until the backups of the present week are done, and returns the week of each backup in the store. The schedule
/// must be weekly.
async fn list_uploaded_weeks(cluster: &Cluster, follower: u16, cli: &Cli, store: &str) -> Result<Vec<u64>> {
    // Reading the upload back is the leader's last step.
    let is_done = |status: &Value| {
        let has = |member: &Value, step: &str| member["about"]["backups"][step]["taken_at"].is_u64();
        let leads = |member: &Value| member["id"] == status["leader"] && member["id"] == status["id"];
        let mut running = elements(&status["members"]).filter(|it| cluster.running().iter().any(|id| it["id"] == *id));
        elements(&status["members"]).any(|it| leads(it) && has(it, "read_back")) && running.all(|it| has(it, "local"))
    };
    cluster.admin(follower)?.wait_until("all have a backup", "/api/admin/status?from=leader", is_done).await?;

    let list: Value = serde_json::from_str(&expect(cli, &format!("list s3://b/p {store} -o json"), 0, "").await?)?;
    Ok(elements(&list["backups"]).filter_map(|it| Some(it["taken_at"].as_u64()? / 604_800)).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_uploads_no_second_copy() -> Result<()> {
    let (mut cluster, _mock, store) = start_with_store(3).await?;
    let (leader, follower) = cluster.leader_and_follower().await?;
    let cli = Cli::of(&cluster, follower)?;
    expect(&cli, &format!("schedule --every 168h --to s3://b/p {store}"), 0, "168h").await?;
    let list_periods = async |cluster: &Cluster| list_uploaded_weeks(cluster, follower, &cli, &store).await;

    let before = list_periods(&cluster).await?;
    cluster.kill(leader).await?;
    let mut after = list_periods(&cluster).await?;
    after.retain(|period| before.contains(period));
    ensure!(!before.is_empty(), "{before:?}, then {after:?}");
    ensure!(after == before, "{before:?}, then {after:?}");

    cluster.passed();
    Ok(())
}
