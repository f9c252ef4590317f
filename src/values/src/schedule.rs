//! [`Schedule`]: when a CronJob is due. The syntax is that of cron with names, steps and descriptors such as `@daily`,
//! as in Kubernetes.

use jiff::civil::DateTime;
use jiff::tz::{Offset, TimeZone};

use crate::timestamp::Timestamp;
use crate::{duration, time_zone};

/// How far to search. A schedule that is not due within this period is never due: a leap year comes at least every
/// eight years.
const HORIZON_SECS: u64 = 8 * 366 * DAY_SECS;
const DAY_SECS: u64 = 24 * 60 * 60;

/// The times at which a CronJob is due, in its time zone.
#[derive(Clone, Debug)]
pub struct Schedule {
    times: Times,
    zone: TimeZone,
}

#[derive(Clone, Debug)]
enum Times {
    Fields(Fields),
    /// Seconds from one time to the next.
    Every(u64),
}

/// The permitted values of each field as bits.
#[derive(Clone, Debug)]
struct Fields {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// Whether a day has to match both `days` and `weekdays`. As in cron, one match is enough if both fields are
    /// restricted.
    needs_both: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    #[error("expected exactly 5 fields, found {found}: [{text}]")]
    Fields { found: usize, text: String },
    #[error("unrecognized descriptor: {0}")]
    Descriptor(String),
    #[error("failed to parse duration {0}")]
    Duration(String),
    #[error("failed to parse int from {0}: strconv.Atoi: parsing {0:?}: invalid syntax")]
    Number(String),
    #[error("too many hyphens or slashes: {0}")]
    Syntax(String),
    #[error("value out of range ({min}-{max}): {text}")]
    Range { min: u32, max: u32, text: String },
    #[error("step of range should be a positive number: {0}")]
    Step(String),
    #[error("unknown time zone {0}")]
    Zone(String),
}

/// The values that a field may have, and names for them.
struct Bounds {
    min: u32,
    max: u32,
    names: &'static [&'static str],
}

const MINUTES: Bounds = Bounds { min: 0, max: 59, names: &[] };
const HOURS: Bounds = Bounds { min: 0, max: 23, names: &[] };
const DAYS: Bounds = Bounds { min: 1, max: 31, names: &[] };
const MONTHS: Bounds = Bounds {
    min: 1,
    max: 12,
    names: &["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"],
};
const WEEKDAYS: Bounds = Bounds { min: 0, max: 6, names: &["sun", "mon", "tue", "wed", "thu", "fri", "sat"] };

impl Schedule {
    /// Parses the fields `schedule` and `timeZone` of a CronJob. Without a time zone, it is UTC.
    ///
    /// # Errors
    /// An invalid schedule or an unknown time zone.
    pub fn parse(text: &str, zone: Option<&str>) -> Result<Self, ScheduleError> {
        let zone = match zone {
            None => TimeZone::UTC,
            Some(name) => time_zone::find(name).ok_or_else(|| ScheduleError::Zone(name.to_owned()))?,
        };

        let times = match text {
            "@yearly" | "@annually" => fields("0 0 1 1 *")?,
            "@monthly" => fields("0 0 1 * *")?,
            "@weekly" => fields("0 0 * * 0")?,
            "@daily" | "@midnight" => fields("0 0 * * *")?,
            "@hourly" => fields("0 * * * *")?,
            _ => match text.strip_prefix("@every ") {
                Some(duration) => Times::Every(seconds(duration)?),
                None if text.starts_with('@') => return Err(ScheduleError::Descriptor(text.to_owned())),
                None => fields(text)?,
            },
        };

        Ok(Self { times, zone })
    }

    /// Returns the first due time after `after`. A local time that a daylight-saving change skips is never due, and one
    /// that it repeats is due twice.
    #[must_use]
    pub fn next(&self, after: Timestamp) -> Option<Timestamp> {
        let fields = match &self.times {
            Times::Every(seconds) => return Some(Timestamp(after.0 - after.0 % 1000).plus_secs(*seconds)),
            Times::Fields(fields) => fields,
        };

        let mut at = (after.unix_secs() / 60 + 1) * 60;
        let end = at.saturating_add(HORIZON_SECS);
        while at < end {
            match fields.minutes_to_skip(self.local(Timestamp(at.saturating_mul(1000)))?) {
                0 => return Some(Timestamp(at.saturating_mul(1000))),
                minutes => at = at.saturating_add(minutes * 60),
            }
        }

        None
    }

    /// Returns the last due time after `after` and not after `until`.
    #[must_use]
    pub fn latest(&self, after: Timestamp, until: Timestamp) -> Option<Timestamp> {
        if let Times::Every(seconds) = self.times {
            let passed = until.unix_secs().saturating_sub(after.unix_secs()) / seconds * seconds;
            return (passed > 0).then(|| Timestamp(after.0 - after.0 % 1000).plus_secs(passed));
        }

        // Search the last hour before `until` first, and a longer period only if the shorter one has no due time. This
        // way few due times are enumerated.
        for period in [DAY_SECS / 24, DAY_SECS, 31 * DAY_SECS, HORIZON_SECS] {
            let from = after.max(until.minus_secs(period));
            let times = std::iter::successors(self.next(from), |time| self.next(*time));
            let latest = times.take_while(|time| *time <= until).last();
            if latest.is_some() || from == after {
                return latest;
            }
        }

        None
    }

    fn local(&self, at: Timestamp) -> Option<DateTime> {
        Some(self.zone.to_datetime(instant(at)?))
    }

    /// Formats `at` as RFC 3339 in the schedule's time zone.
    #[must_use]
    pub fn format(&self, at: Timestamp) -> String {
        match instant(at).map(|instant| (instant, self.zone.to_offset(instant))) {
            Some((instant, offset)) if offset != Offset::UTC => instant.display_with_offset(offset).to_string(),
            _ => at.rfc3339(),
        }
    }
}

fn instant(at: Timestamp) -> Option<jiff::Timestamp> {
    jiff::Timestamp::from_second(i64::try_from(at.unix_secs()).ok()?).ok()
}

impl Fields {
    /// Returns 0 if the schedule is due at `at`, or else a number of minutes in which it is certainly not due. The
    /// result is small enough not to jump over a due time when daylight saving shifts the clock, which it does by a
    /// multiple of 15 minutes and by less than 3 hours.
    fn minutes_to_skip(&self, at: DateTime) -> u64 {
        let hour = u64::from(at.hour().unsigned_abs());
        let minute = u64::from(at.minute().unsigned_abs());
        let to_quarter = 15 - minute % 15;

        if !self.has_day(at) {
            let left = 24 * 60 - hour * 60 - minute;
            return left.saturating_sub(180).max(to_quarter);
        }
        if !has(self.hours, at.hour()) {
            return to_quarter;
        }
        u64::from(!has(self.minutes, at.minute()))
    }

    fn has_day(&self, at: DateTime) -> bool {
        let day = has(self.days, at.day());
        let weekday = has(self.weekdays, at.weekday().to_sunday_zero_offset());
        has(self.months, at.month()) && if self.needs_both { day && weekday } else { day || weekday }
    }
}

const fn has(bits: u64, value: i8) -> bool {
    bits & (1 << value) != 0
}

fn fields(text: &str) -> Result<Times, ScheduleError> {
    let parts: Vec<&str> = text.split_whitespace().collect();
    let [minutes, hours, days, months, weekdays] = parts.as_slice() else {
        return Err(ScheduleError::Fields { found: parts.len(), text: parts.join(" ") });
    };

    let (days, any_day) = DAYS.parse(days)?;
    let (weekdays, any_weekday) = WEEKDAYS.parse(weekdays)?;
    Ok(Times::Fields(Fields {
        minutes: MINUTES.parse(minutes)?.0,
        hours: HOURS.parse(hours)?.0,
        days,
        months: MONTHS.parse(months)?.0,
        weekdays,
        needs_both: any_day || any_weekday,
    }))
}

impl Bounds {
    /// Parses a field. Returns its permitted values as bits, and whether it is unrestricted.
    fn parse(&self, text: &str) -> Result<(u64, bool), ScheduleError> {
        let mut bits = 0;
        let mut is_unrestricted = false;
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let syntax = || ScheduleError::Syntax(part.to_owned());
            let (range, step) = part.split_once('/').map_or((part, None), |(range, step)| (range, Some(step)));
            let step = match step {
                Some(step) if step.contains('/') => return Err(syntax()),
                Some(step) => number(step)?,
                None => 1,
            };
            if step == 0 {
                return Err(ScheduleError::Step(part.to_owned()));
            }

            let (first, last) = if range == "*" || range == "?" {
                is_unrestricted |= step == 1;
                (self.min, self.max)
            } else if let Some((first, last)) = range.split_once('-') {
                if last.contains('-') {
                    return Err(syntax());
                }
                (self.value(first)?, self.value(last)?)
            } else {
                let first = self.value(range)?;
                (first, if part.contains('/') { self.max } else { first })
            };
            if first < self.min || last > self.max || first > last {
                return Err(ScheduleError::Range { min: self.min, max: self.max, text: part.to_owned() });
            }

            let step = usize::try_from(step).unwrap_or(usize::MAX);
            bits = (first..=last).step_by(step).fold(bits, |bits, value| bits | (1 << value));
        }

        if bits == 0 {
            return Err(ScheduleError::Number(text.to_owned()));
        }
        Ok((bits, is_unrestricted))
    }

    fn value(&self, text: &str) -> Result<u32, ScheduleError> {
        let named = self.names.iter().position(|name| name.eq_ignore_ascii_case(text));
        match named.and_then(|position| u32::try_from(position).ok()) {
            Some(position) => Ok(position + self.min),
            None => number(text),
        }
    }
}

fn number(text: &str) -> Result<u32, ScheduleError> {
    let is_digits = text.bytes().all(|byte| byte.is_ascii_digit());
    match text.parse() {
        Ok(number) if is_digits => Ok(number),
        _ => Err(ScheduleError::Number(text.to_owned())),
    }
}

/// Parses a duration such as `1h30m` into whole seconds, at least one.
fn seconds(text: &str) -> Result<u64, ScheduleError> {
    let nanos = duration::parse(text).ok_or_else(|| ScheduleError::Duration(text.to_owned()))?;
    Ok((nanos / 1_000_000_000).max(1).unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> Timestamp {
        Timestamp::parse(text).expect("a time")
    }

    /// Due times follow the zone's clock: a local time that a daylight-saving change skips is skipped, and a repeated
    /// one comes twice.
    #[test]
    fn the_next_time_is_found() {
        for (text, zone, after, expected) in [
            ("*/15 * * * *", None, "2026-01-01T10:15:00Z", "2026-01-01T10:30:00Z"),
            ("5/20 9-17/4 * * MON-fri", None, "2026-01-02T17:45:00Z", "2026-01-05T09:05:00Z"),
            ("0 0 13 * 5", None, "2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z"),
            ("0 0 */2 * 5", None, "2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z"),
            ("0 0 29 2 ?", None, "2026-01-01T00:00:00Z", "2028-02-29T00:00:00Z"),
            ("@daily", Some("America/New_York"), "2026-01-01T05:00:00Z", "2026-01-02T05:00:00Z"),
            ("30 2 * * *", Some("America/New_York"), "2026-03-07T08:00:00Z", "2026-03-09T06:30:00Z"),
            ("30 1 * * *", Some("America/New_York"), "2026-11-01T05:30:00Z", "2026-11-01T06:30:00Z"),
            ("@every 1h30m", None, "2026-01-01T00:00:07Z", "2026-01-01T01:30:07Z"),
            ("@every 1.5h", None, "2026-01-01T00:00:07Z", "2026-01-01T01:30:07Z"),
            ("@every 2500ms", None, "2026-01-01T00:00:07Z", "2026-01-01T00:00:09Z"),
            ("@every 1ms", None, "2026-01-01T00:00:07Z", "2026-01-01T00:00:08Z"),
            // These zones have stopped changing their clocks: Asuncion in 2024, Coyhaique in 2025, Vancouver in 2026.
            ("0 6 * * *", Some("America/Asuncion"), "2026-07-01T00:00:00Z", "2026-07-01T09:00:00Z"),
            ("0 6 * * *", Some("America/Coyhaique"), "2026-07-01T00:00:00Z", "2026-07-01T09:00:00Z"),
            ("* 6 * * *", Some("America/Vancouver"), "2026-12-26T13:30:00Z", "2026-12-26T13:31:00Z"),
            ("30 2 * * *", Some("America/Vancouver"), "2026-03-07T11:00:00Z", "2026-03-09T09:30:00Z"),
            ("30 1 * * *", Some("America/Vancouver"), "2025-11-02T08:30:00Z", "2025-11-02T09:30:00Z"),
            ("30 1 * * *", Some("America/Vancouver"), "2026-11-01T08:30:00Z", "2026-11-02T08:30:00Z"),
        ] {
            let schedule = Schedule::parse(text, zone).expect(text);
            assert_eq!(schedule.next(at(after)), Some(at(expected)), "{text}");
        }

        assert_eq!(Schedule::parse("0 0 31 2 *", None).expect("valid").next(at("2026-01-01T00:00:00Z")), None);
    }

    #[test]
    fn times_are_shown_in_the_zone() {
        for (zone, shown) in [("Europe/London", "2026-01-01T00:00:00Z"), ("Asia/Kolkata", "2026-01-01T05:30:00+05:30")]
        {
            let schedule = Schedule::parse("@daily", Some(zone)).expect(zone);
            assert_eq!(schedule.format(at("2026-01-01T00:00:00.5Z")), shown);
        }
    }

    /// Skipping ahead finds the same times as looking at every minute, also around changes of the clock.
    #[test]
    fn no_time_is_missed() {
        let zones = ["Europe/Berlin", "Australia/Lord_Howe", "America/Havana", "Antarctica/Troll"];
        let texts =
            ["0 0 * * *", "7,59 */5 * * *", "45 0-3 * * 0", "*/30 2 25-31 3,10 *", "0 12 1 * mon", "30 23 * 3-4,10 *"];
        for zone in zones {
            for text in texts {
                let schedule = Schedule::parse(text, Some(zone)).expect("valid");
                let Times::Fields(fields) = &schedule.times else { panic!("{text} has fields") };
                let changes = ["2026-03-07", "2026-03-28", "2026-04-04", "2026-10-03", "2026-10-24", "2026-10-31"];
                for start in changes.map(|day| at(&format!("{day}T00:00:00Z"))) {
                    let end = start.plus_secs(3 * DAY_SECS);
                    let minutes = (1..=3 * 24 * 60).map(|minute| start.plus_secs(minute * 60));
                    let is_due = |time: &Timestamp| fields.minutes_to_skip(schedule.local(*time).expect("valid")) == 0;
                    let expected: Vec<Timestamp> = minutes.filter(is_due).collect();

                    let found = std::iter::successors(schedule.next(start), |time| schedule.next(*time));
                    let found: Vec<Timestamp> = found.take_while(|time| *time <= end).collect();
                    assert_eq!(found, expected, "{text} in {zone}");
                    assert_eq!(schedule.latest(start, end), expected.last().copied(), "{text} in {zone}");
                }
            }
        }
    }

    /// What Kubernetes refuses is refused.
    #[test]
    fn invalid_schedules_are_refused() {
        for text in [
            "",
            "* * * *",
            "* * * * * *",
            "60 * * * *",
            "* 24 * * *",
            "* * 0 * *",
            "* * * 13 *",
            "* * * * 7",
            "5-1 * * * *",
            "*/0 * * * *",
            "1-2-3 * * * *",
            "1/2/3 * * * *",
            "x * * * *",
            "+1 * * * *",
            ", * * * *",
            "-1 * * * *",
            "@often",
            "@every",
            "@every 1",
            "@every 5x",
            "@every 99999999999999999999h",
            "99999999999 * * * *",
        ] {
            assert!(Schedule::parse(text, None).is_err(), "{text}");
        }

        assert_eq!(
            Schedule::parse("@daily", Some("Mars/Base")).map(|_| ()),
            Err(ScheduleError::Zone("Mars/Base".into()))
        );
    }
}
