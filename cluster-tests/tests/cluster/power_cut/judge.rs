//! Starts the hosts after a power cut, and checks what has to hold: `data check` predicts the start, every start
//! succeeds, every acknowledged write is there, and nothing is reported as damaged.

use anyhow::{Result, bail, ensure};
use cluster_tests::wait::{LIMIT, until};

use super::scenario::{Scenario, UNCOMMITTED};
use super::site::{Host, Site};

/// The exit code of `data check` for a directory without a replica.
const NO_DATA: i32 = 3;

/// The exit code of a start that is refused.
const REFUSED: i32 = 5;

/// Words in the log of a replica that has found something wrong with its disk.
const COMPLAINTS: [&str; 8] =
    ["damaged", "corrupt", "has lost", "reverted", "interrupted purge", "never committed", "cannot store", "panicked"];

pub(super) async fn judge(scenario: Scenario, site: &mut Site) -> Result<()> {
    let stopped: Vec<usize> = site.all().into_iter().filter(|host| !site.hosts[*host].is_running()).collect();
    for host in &stopped {
        check_before_start(scenario, site, *host).await?;
    }

    site.start(&stopped).await?;
    site.write(site.traced, 0).await?;
    for host in site.all() {
        let keys = site.check_writes(host).await?;
        ensure!(!keys.iter().any(|key| key == UNCOMMITTED), "host {} has applied a truncated entry", host + 1);
    }

    let has_new_epoch = site.status(site.traced).await?["epoch"].as_u64() > Some(0);
    ensure!(has_new_epoch || !site.promises.is_restored, "the restore was taken back");
    check_backups(site).await?;

    if !scenario.is_repair() {
        return site.hosts.iter().try_for_each(|host| check_log(host, &[]));
    }

    site.stop(&[site.traced]).await?;
    let checked = site.traced_host().check_data()?;
    ensure!(checked.status.success(), "the repair has left a problem: {checked:?}");

    let about_the_repair =
        [&format!("replica {} has lost its log", site.traced + 1), "to a peer that has lost its own"];
    site.untraced().into_iter().try_for_each(|host| check_log(&site.hosts[host], &about_the_repair))
}

/// Runs `data check`, and repeats a restore that has not taken effect.
async fn check_before_start(scenario: Scenario, site: &mut Site, number: usize) -> Result<()> {
    let may_be_damaged = scenario.is_repair() && number == site.traced;
    let host = &mut site.hosts[number];
    let checked = host.check_data()?;
    let said = String::from_utf8_lossy(&[checked.stdout, checked.stderr].concat()).into_owned();

    match (checked.status.code(), scenario) {
        (Some(0), _) | (Some(NO_DATA), Scenario::FirstStart | Scenario::FirstStartOfThree | Scenario::Join) => Ok(()),
        (Some(1), _) if may_be_damaged && said.contains("hint: start the replica") => Ok(()),
        (Some(NO_DATA), Scenario::Restore) if !site.promises.is_restored => {
            if ["restoring.begun", "restoring"].iter().any(|name| host.data().join(name).exists()) {
                host.start()?;
                let ended = host.process.wait_for_exit(LIMIT).await?;
                ensure!(ended.status.code() == Some(REFUSED), "a start in half a restore: {}", ended.last_words);
            }
            scenario.restore(site).await
        }
        _ => bail!("data check refuses host {}: {said}", number + 1),
    }
}

/// Checks that the directory of backups has only backups, that all are whole, and that none was lost.
async fn check_backups(site: &Site) -> Result<()> {
    let data = site.hosts[site.traced].data();
    let backups = data.join("backups");
    let files = until("only backups are left", || async {
        let files = if backups.exists() { cluster_tests::files::walk(&backups)? } else { Vec::new() };
        ensure!(files.iter().all(|file| file.extension().is_some_and(|ending| ending == "quilt")), "{files:?}");
        Ok(files)
    });
    let files = files.await?;

    ensure!(!files.is_empty() || !site.promises.has_backup, "the backup is lost");
    for file in files {
        site.cli(site.traced).run(&format!("backup verify {}", file.display())).await?;
    }
    Ok(())
}

fn check_log(host: &Host, expected: &[&str]) -> Result<()> {
    let log = host.process.output()?;
    let mut lines = log.lines().filter(|line| !expected.iter().any(|expected| line.contains(expected)));
    match lines.find(|line| COMPLAINTS.iter().any(|complaint| line.contains(complaint))) {
        Some(line) => bail!("a replica complains of its disk: {line}"),
        None => Ok(()),
    }
}
