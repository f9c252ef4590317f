//! The timestamps and durations of CEL, in the formats of Go.

use std::cmp::Ordering;
use std::fmt::Write as _;

use jiff::SignedDuration;
use jiff::civil::DateTime;
use quilt_values::{duration, time_zone};

use super::functions::Call;
use super::meter::Failure;

const NANOS: i64 = 1_000_000_000;
/// The time from which seconds are counted. Civil times are used, since jiff's `Timestamp` lacks the last day of the
/// year 9999.
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
/// The range of valid timestamps, the years 1 to 9999, in seconds since `EPOCH`.
const SECONDS: std::ops::RangeInclusive<i64> = -62_135_596_800..=253_402_300_799;

/// A timestamp with the offset that it was written with.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Time {
    seconds: i64,
    nanos: u32,
    offset_minutes: i16,
}

impl PartialEq for Time {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Time {}

impl PartialOrd for Time {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Time {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.seconds, self.nanos).cmp(&(other.seconds, other.nanos))
    }
}

impl Time {
    pub(super) const fn seconds(self) -> i64 {
        self.seconds
    }

    pub(super) fn from_seconds(seconds: i64) -> Option<Self> {
        SECONDS.contains(&seconds).then_some(Self { seconds, nanos: 0, offset_minutes: 0 })
    }

    fn total(self) -> i128 {
        i128::from(self.seconds) * i128::from(NANOS) + i128::from(self.nanos)
    }

    pub(super) fn plus(self, nanos: i64) -> Option<Self> {
        let total = self.total() + i128::from(nanos);
        let seconds = i64::try_from(total.div_euclid(i128::from(NANOS))).ok()?;
        let nanos = u32::try_from(total.rem_euclid(i128::from(NANOS))).ok()?;
        SECONDS.contains(&seconds).then_some(Self { seconds, nanos, ..self })
    }

    /// The nanoseconds since `other`.
    pub(super) fn since(self, other: Self) -> Option<i64> {
        i64::try_from(self.total() - other.total()).ok()
    }

    fn civil(self, offset_seconds: i64) -> Option<DateTime> {
        let since =
            SignedDuration::from_secs(self.seconds + offset_seconds) + SignedDuration::from_nanos(self.nanos.into());
        EPOCH.checked_add(since).ok()
    }

    /// Formats like Go's `time.RFC3339Nano`.
    pub(super) fn text(self) -> String {
        let Some(civil) = self.civil(i64::from(self.offset_minutes) * 60) else { return String::new() };
        let date = civil.date();
        let time = civil.time();
        let mut text = format!(
            "{:04}-{:02}-{:02}T{:02}:{:02}:{:02}",
            date.year(),
            date.month(),
            date.day(),
            time.hour(),
            time.minute(),
            time.second()
        );

        if self.nanos > 0 {
            let _ = write!(text, ".{}", format!("{:09}", self.nanos).trim_end_matches('0'));
        }
        if self.offset_minutes == 0 {
            text.push('Z');
        } else {
            let sign = if self.offset_minutes < 0 { '-' } else { '+' };
            let minutes = self.offset_minutes.abs();
            let _ = write!(text, "{sign}{:02}:{:02}", minutes / 60, minutes % 60);
        }
        text
    }

    /// Returns a part of the date or time, in a zone such as `+01:00` or `Europe/Berlin`. The default is UTC.
    pub(super) fn part(self, call: Call, zone: Option<&str>) -> Result<i64, Failure> {
        let offset = match zone {
            None | Some("UTC" | "") => 0,
            Some(zone) => {
                let signed = if zone.starts_with(['+', '-']) { zone.to_owned() } else { format!("+{zone}") };
                let named = || {
                    let time = jiff::Timestamp::from_second(self.seconds).unwrap_or(jiff::Timestamp::MAX);
                    Some(i64::from(time_zone::find(zone)?.to_offset(time).seconds()))
                };
                let fixed = offset(&signed).map(|minutes| i64::from(minutes) * 60);
                fixed.or_else(named).ok_or_else(|| format!("unknown time zone {zone}"))?
            }
        };

        let civil = self.civil(offset).ok_or(Failure::text("timestamp overflow"))?;
        Ok(match call {
            Call::FullYear => i64::from(civil.year()),
            Call::Month => i64::from(civil.month()) - 1,
            Call::DayOfYear => i64::from(civil.date().day_of_year()) - 1,
            Call::DayOfMonth => i64::from(civil.day()) - 1,
            Call::Date => i64::from(civil.day()),
            Call::DayOfWeek => i64::from(civil.weekday().to_sunday_zero_offset()),
            Call::Hours => i64::from(civil.hour()),
            Call::Minutes => i64::from(civil.minute()),
            Call::Seconds => i64::from(civil.second()),
            _ => i64::from(civil.millisecond()),
        })
    }
}

/// Parses `+hh:mm` or `-hh:mm`, and returns it in minutes.
fn offset(text: &str) -> Option<i16> {
    let (hours, minutes) = text.get(1..)?.split_once(':')?;
    let number = |text: &str| if text.len() == 2 && !text.starts_with('+') { text.parse::<i16>().ok() } else { None };
    let total = number(hours).filter(|hours| *hours < 24)? * 60 + number(minutes).filter(|minutes| *minutes < 60)?;
    match text.chars().next()? {
        '+' => Some(total),
        '-' => Some(-total),
        _ => None,
    }
}

/// Parses a time of RFC 3339.
pub(super) fn parse_timestamp(text: &str) -> Option<Time> {
    let date = text.get(..10)?;
    let rest = text.get(11..)?;
    if !text.get(10..11)?.eq_ignore_ascii_case("t") {
        return None;
    }

    let (time, zone) = rest.split_at(rest.find(['Z', 'z', '+', '-'])?);
    let offset_minutes = if zone.eq_ignore_ascii_case("z") { 0 } else { offset(zone)? };
    let (clock, fraction) = time.split_once('.').unwrap_or((time, "0"));
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if clock.len() != 8 || !is_number(fraction) {
        return None;
    }

    let part = |text: &str, range: std::ops::Range<usize>| {
        text.get(range).filter(|text| is_number(text)).and_then(|text| text.parse::<i8>().ok())
    };
    if clock.get(2..3)? != ":" || clock.get(5..6)? != ":" {
        return None;
    }

    let nanos = format!("{fraction:0<9}").get(..9)?.parse().ok()?;
    let time = jiff::civil::Time::new(part(clock, 0..2)?, part(clock, 3..5)?, part(clock, 6..8)?, 0).ok()?;
    let seconds = date_of(date)?.to_datetime(time).duration_since(EPOCH).as_secs() - i64::from(offset_minutes) * 60;
    SECONDS.contains(&seconds).then_some(Time { seconds, nanos, offset_minutes })
}

fn date_of(text: &str) -> Option<jiff::civil::Date> {
    if text.len() != 10 {
        return None;
    }

    let mut parts = text.split('-');
    let mut part = |length: usize| parts.next().filter(|part| part.len() == length && !part.starts_with('+'));
    let year = part(4)?.parse().ok()?;
    let month = part(2)?.parse().ok()?;
    let day = part(2)?.parse().ok()?;
    jiff::civil::Date::new(year, month, day).ok()
}

/// Parses a day, such as `2026-01-31`.
pub(super) fn parse_date(text: &str) -> Option<Time> {
    date_of(text)?;
    parse_timestamp(&format!("{text}T00:00:00Z"))
}

/// Parses a string whose schema has `format: duration`, and returns nanoseconds. Accepts Go's syntax, such as `1h30m`,
/// or an amount in words, such as `2 days`.
pub(super) fn parse_format(text: &str) -> Option<i64> {
    if let Some(nanos) = duration::parse(text) {
        return Some(nanos);
    }

    let trimmed = text.trim();
    let (number, unit) = trimmed.split_at(trimmed.find(|c: char| !c.is_ascii_digit() && c != '.')?);
    let (unit, scale) = match unit.trim() {
        "ns" | "nano" | "nanosecond" | "nanoseconds" => ("ns", 1),
        "us" | "µs" | "micro" | "microsecond" | "microseconds" => ("us", 1),
        "ms" | "milli" | "millisecond" | "milliseconds" => ("ms", 1),
        "s" | "sec" | "secs" | "second" | "seconds" => ("s", 1),
        "m" | "min" | "mins" | "minute" | "minutes" => ("m", 1),
        "h" | "hr" | "hrs" | "hour" | "hours" => ("h", 1),
        "d" | "day" | "days" => ("h", 24),
        "w" | "wk" | "week" | "weeks" => ("h", 7 * 24),
        _ => return None,
    };
    duration::parse(&format!("{number}{unit}"))?.checked_mul(scale)
}

/// Returns the whole duration in hours, minutes, seconds or milliseconds, as `call` selects, without the fraction.
pub(super) const fn duration_part(nanos: i64, call: Call) -> i64 {
    nanos
        / match call {
            Call::Hours => 3600 * NANOS,
            Call::Minutes => 60 * NANOS,
            Call::Seconds => NANOS,
            _ => 1_000_000,
        }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn times_keep_their_offset() {
        for text in
            ["2011-08-18T19:03:37.01+01:00", "0001-01-01T00:00:00Z", "9999-12-31T23:59:59Z", "1969-12-31T23:59:59.5Z"]
        {
            assert_eq!(parse_timestamp(text).expect(text).text(), text);
        }

        let time = parse_timestamp("2011-08-18T00:30:00+01:00").expect("valid");
        assert_eq!(time, parse_timestamp("2011-08-17T23:30:00Z").expect("valid"));
        assert_eq!(time.part(Call::Date, None), Ok(17));
        assert_eq!(time.part(Call::Date, Some("01:00")), Ok(18));

        assert_eq!(parse_date("1997-07-16").expect("valid").text(), "1997-07-16T00:00:00Z");
        for bad in ["", "2011-08-18", "2011-13-18T00:00:00Z", "2011-08-18T25:00:00Z", "2011-08-18T00:00:00", "é"] {
            assert_eq!(parse_timestamp(bad), None, "{bad}");
        }
    }

    #[test]
    fn durations_are_those_of_go() {
        let table =
            [("1h2m3s4ms", Some("3723.004s")), ("-1.5s", Some("-1.5s")), ("0", Some("0s")), ("1d", None), ("", None)];
        for (text, shown) in table {
            assert_eq!(duration::parse(text).map(duration::format_seconds).as_deref(), shown, "{text}");
        }

        assert_eq!(parse_format("2 days").map(duration::format_seconds).as_deref(), Some("172800s"));
        assert_eq!(duration::parse("9999999999999h"), None);
    }

    proptest! {
        #[test]
        fn no_text_panics(text in "[0-9TZ:+.µnsmh -]{0,32}") {
            let _ = (parse_timestamp(&text), parse_date(&text), parse_format(&text));
        }
    }
}
