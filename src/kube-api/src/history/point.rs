//! Translates a *point* in the history, given as a revision, a time or a duration, into a revision.
//!
//! The *floor* is the oldest revision that the history still has. It rises as old changes are compacted.

use quilt_proto::Revision;
use quilt_raft::{ReadError, View};
use quilt_values::duration::parse_timeout;
use quilt_values::timestamp::Timestamp;

use crate::http::problem::Problem;

/// A time further in the future than this is taken for a mistake, such as a local time with the suffix `Z`.
const CLOCK_SKEW_MS: u64 = 60_000;

/// Returns the revision at `point`, which is a revision, a time in RFC 3339, or a duration before `now_ms`.
///
/// # Errors
/// 410 if the history does not go back that far.
pub(crate) fn revision_at(view: &View, cluster: &str, point: &str, now_ms: u64) -> Result<Revision, Problem> {
    // Refuse revision 0: a restore to a point before the cluster existed could delete all of the cluster's objects.
    if let Some(revision) = find_revision(view, cluster, point, now_ms)?.filter(|found| *found != Revision::ZERO) {
        return Ok(revision);
    }

    let beginning = match oldest_time_ms(view, cluster)? {
        Some(time) if point.parse::<u64>().is_err() => format_time(time),
        _ => format!("revision {}", view.floor(cluster).get().max(1)),
    };
    Err(Problem::expired(format!(
        "{point} is before the history, which begins at {beginning}: choose a later point, or a backup"
    )))
}

/// Finds the revision like [`revision_at`], but returns `None` if the history does not go back that far.
pub(super) fn find_revision(view: &View, cluster: &str, point: &str, now_ms: u64) -> Result<Option<Revision>, Problem> {
    if let Ok(revision) = point.parse().map(Revision::new) {
        if revision > view.revision() {
            let newest = view.revision();
            return Err(Problem::bad_request(format!("there is no revision {revision} yet: the newest is {newest}")));
        }
        return Ok((revision >= view.floor(cluster)).then_some(revision));
    }

    let ago = || Some(now_ms.saturating_sub(parse_timeout(point)?.as_millis().try_into().ok()?));
    let time_ms = Timestamp::parse(point).map(|time| time.0).or_else(ago).ok_or_else(|| {
        Problem::bad_request(format!(
            "\"{point:.64}\" is no point in the history: expected a revision, a duration such as 30m, \
             or a time such as 2026-01-31T12:00:00Z"
        ))
    })?;
    if time_ms > now_ms + CLOCK_SKEW_MS {
        return Err(Problem::bad_request(format!("{point} is in the future: it is now {}", format_time(now_ms))));
    }

    let (revision, since_ms) = above_floor(view, cluster, |floor| search_by_time(view, cluster, floor, time_ms))?;
    Ok(since_ms.is_some_and(|since_ms| since_ms <= time_ms).then_some(revision))
}

/// Finds the revision that the cluster had at `time_ms`, by binary search. Also returns the time at which the cluster
/// reached that revision, if that time is known.
fn search_by_time(
    view: &View,
    cluster: &str,
    floor: Revision,
    time_ms: u64,
) -> Result<(Revision, Option<u64>), ReadError> {
    let mut low = floor.get();
    let mut high = view.revision().get();
    let mut since_ms = if floor == Revision::ZERO { Some(0) } else { view.floor_time_ms(cluster)? };

    while low < high {
        let middle = low.midpoint(high);
        match view.history(cluster, Revision::new(middle), 1)?.first() {
            Some((_, change)) if change.wall_ms <= time_ms => {
                low = change.txn_end;
                since_ms = Some(change.wall_ms).filter(|time| *time != 0);
            }
            _ => high = middle,
        }
    }

    Ok((Revision::new(low), since_ms))
}

/// Returns the earliest time for which the history has the state of `cluster`.
pub(super) fn oldest_time_ms(view: &View, cluster: &str) -> Result<Option<u64>, ReadError> {
    // Changes from before feature level 2 (a version of the stored format) have the time 0.
    let first =
        above_floor(view, cluster, |floor| view.history(cluster, search_by_time(view, cluster, floor, 0)?.0, 1))?;
    Ok(view.floor_time_ms(cluster)?.or_else(|| Some(first.first()?.1.wall_ms)))
}

/// Calls `read` with the floor, and again with the new floor if a compaction has raised it during the read.
pub(super) fn above_floor<T>(
    view: &View,
    cluster: &str,
    read: impl Fn(Revision) -> Result<T, ReadError>,
) -> Result<T, ReadError> {
    loop {
        let used = view.floor(cluster);
        match read(used) {
            Err(ReadError::Compacted { floor }) if floor > used => {}
            other => return other,
        }
    }
}

/// Formats a time in RFC 3339 with milliseconds, so that the printed time of a change selects the state after it.
pub(super) fn format_time(wall_ms: u64) -> String {
    let time = i64::try_from(wall_ms).ok().and_then(|time| jiff::Timestamp::from_millisecond(time).ok());
    format!("{:.3}", time.unwrap_or(jiff::Timestamp::MAX))
}
