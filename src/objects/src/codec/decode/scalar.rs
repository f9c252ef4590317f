//! Computes the canonical text of times, quantities, durations and base64. The JSON and the protobuf decoder both use
//! it, so that they produce equal text.

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use jiff::Timestamp;
use quilt_values::duration;
use quilt_values::quantity::Quantity;
use serde_json::Value;

/// Go's standard encoding: padding is required, trailing bits are ignored.
const BASE64: GeneralPurpose =
    GeneralPurpose::new(&STANDARD, GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true));

/// How many fractional digits a time keeps.
#[derive(Clone, Copy)]
pub(super) enum Precision {
    Seconds,
    Micros,
}

/// Converts RFC 3339 text to its canonical form in UTC.
pub(super) fn time(text: &str, precision: Precision) -> Result<String, String> {
    let fail = || format!("{text:?} is not an RFC 3339 time");
    // The parser accepts other notations too; only the date-time form with `T` is valid here.
    let is_date_time = text.len() >= 20 && text.as_bytes().get(10).is_some_and(|byte| matches!(byte, b'T' | b't'));
    if !is_date_time {
        return Err(fail());
    }

    // jiff cannot represent the end of the year 9999, so such a time is parsed 400 years earlier, and the years are
    // added back when it is formatted.
    let rendered = match text.strip_prefix("9999-") {
        Some(rest) => format!("9599-{rest}").parse().ok().and_then(|time| render_later(time, precision)),
        None => text.parse().ok().and_then(|time| render(time, precision)),
    };
    rendered.ok_or_else(fail)
}

/// Converts seconds and nanoseconds since 1970 to the canonical form.
pub(super) fn time_of(seconds: i64, nanos: i64, precision: Precision) -> Result<String, String> {
    let fail = || format!("{seconds} seconds and {nanos} nanoseconds are not a valid time");
    let nanos = i32::try_from(nanos).map_err(|_| fail())?;
    let nanos = match precision {
        Precision::Seconds => 0,
        Precision::Micros => nanos,
    };

    let rendered = match Timestamp::new(seconds, nanos) {
        Ok(time) => render(time, precision),
        Err(_) => Timestamp::new(seconds.saturating_sub(CYCLE_SECONDS), nanos)
            .ok()
            .and_then(|time| render_later(time, precision)),
    };
    rendered.ok_or_else(fail)
}

/// The seconds in 400 years, after which the Gregorian calendar repeats.
const CYCLE_SECONDS: i64 = 146_097 * 86_400;

/// Formats `time` with 400 years added. Callers subtract those years first, because a `Timestamp` cannot represent the
/// last day of the year 9999.
fn render_later(time: Timestamp, precision: Precision) -> Option<String> {
    let text = render(time, precision)?;
    let (year, rest) = text.split_once('-')?;
    let year = year.parse::<u32>().ok()? + 400;
    (year <= 9999).then(|| format!("{year}-{rest}"))
}

/// Formats a time. Returns `None` before the year 0, which RFC 3339 cannot express.
fn render(time: Timestamp, precision: Precision) -> Option<String> {
    let text = match precision {
        Precision::Seconds => format!("{time:.0}"),
        Precision::Micros => format!("{time:.6}"),
    };
    (!text.starts_with('-')).then_some(text)
}

/// Converts a quantity, given as text or as a number, to its canonical text.
pub(super) fn quantity(value: &Value) -> Result<String, String> {
    Quantity::from_value(value).map(|quantity| quantity.to_string()).map_err(|error| error.to_string())
}

/// Converts base64 text to its canonical form. Line breaks are ignored, as in Go.
pub(super) fn bytes(text: &str) -> Result<String, String> {
    let compact: String;
    let text = if text.contains(['\r', '\n']) {
        compact = text.replace(['\r', '\n'], "");
        &compact
    } else {
        text
    };
    BASE64.decode(text).map(|raw| base64(&raw)).map_err(|error| format!("not valid base64: {error}"))
}

/// Converts a float to a JSON number without `.0`, as Go writes it, or to null if it is not finite.
pub(super) fn number(float: f64) -> Value {
    format!("{float}").parse::<i64>().map_or_else(|_| Value::from(float), Value::from)
}

pub(super) fn base64(raw: &[u8]) -> String {
    BASE64.encode(raw)
}

/// Converts a Go duration (`1h2m3.5s`) to its canonical form.
pub(super) fn duration(text: &str) -> Result<String, String> {
    duration::parse(text).map(duration::format).ok_or_else(|| format!("{text:?} is not a duration"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_day_is_a_time() {
        let last = Ok("9999-12-31T23:59:59Z".to_owned());
        assert_eq!(time("9999-12-31T22:59:59-01:00", Precision::Seconds), last);
        assert_eq!(time_of(253_402_300_799, 0, Precision::Seconds), last);
        assert!(time_of(253_402_300_800, 0, Precision::Seconds).is_err());
    }
}
