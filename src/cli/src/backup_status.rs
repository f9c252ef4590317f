//! The lines about backups in `quiltd status`.

use quilt_api_types::backups::{BackupStatus, Outcome};
use quilt_api_types::status::Status;

use super::listing::{age, now};

/// Describes the time between backups, in the units that `quiltd backup schedule --every` takes.
pub(super) fn describe_period(seconds: u64) -> String {
    match seconds {
        0 => "off".to_owned(),
        _ if seconds.is_multiple_of(3_600) => format!("every {}h", seconds / 3_600),
        _ if seconds.is_multiple_of(60) => format!("every {}m", seconds / 60),
        _ => format!("every {seconds}s"),
    }
}

/// Returns the line about the schedule and the newest backups, followed by a line for each failed backup or upload. The
/// failures of a replica that reports a backup alarm are left out.
pub(super) fn line(status: &Status) -> Option<String> {
    let reports =
        status.members.iter().filter_map(|member| Some((member.id, member.about.as_ref()?.backups.as_ref()?)));
    let (_, own) = reports.clone().max_by_key(|(id, _)| *id == status.id)?;
    let newest = |step: fn(&BackupStatus) -> &Outcome| {
        let newest = reports.clone().filter_map(|(_, report)| step(report).taken_at).max();
        newest.map_or_else(|| "none yet".to_owned(), |at| format!("the newest is {} old", age(at, now())))
    };

    let mut text = format!("backups: {}; {}", describe_period(own.every_seconds), newest(|report| &report.local));
    if let Some(target) = &own.target {
        text += &format!("; in {target} {}", newest(|report| &report.upload));
    }

    for (id, report) in reports.filter(|(_, report)| report.alarm.is_none()) {
        let upload = if status.leader == Some(id) { report.upload.error.as_ref() } else { None };
        for error in report.local.error.iter().chain(upload) {
            text += &format!("\nthe last backup of replica {id} failed: {error}");
        }
    }

    Some(text)
}
