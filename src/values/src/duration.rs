//! Durations in the notation of Go, such as `1h2m3.5s`. Like Go's, they are nanoseconds in 64 bits: about 292 years.

use std::time::Duration;

const SECOND: u64 = 1_000_000_000;
/// Digits of a fraction beyond this count are worth less than a nanosecond in every unit.
const FRACTION_DIGITS_MAX: usize = 18;

/// Parses a duration into nanoseconds. It is an optional sign followed by numbers with a unit each, or `0`.
#[must_use]
pub fn parse(text: &str) -> Option<i64> {
    let mut rest = text.strip_prefix(['-', '+']).unwrap_or(text);
    if rest == "0" {
        return Some(0);
    }

    let is_number = |c: char| c.is_ascii_digit() || c == '.';
    let mut total = 0_i128;
    loop {
        let (number, after) = rest.split_at(rest.find(|c| !is_number(c))?);
        let (unit, after) = after.split_at(after.find(is_number).unwrap_or(after.len()));
        total = total.checked_add(parse_amount(number, unit)?)?;

        rest = after;
        if rest.is_empty() {
            return i64::try_from(if text.starts_with('-') { -total } else { total }).ok();
        }
    }
}

/// Parses the timeout of a flag or query parameter: a duration that is not negative, or a bare number of seconds.
#[must_use]
pub fn parse_timeout(text: &str) -> Option<Duration> {
    match text.parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => u64::try_from(parse(text)?).ok().map(Duration::from_nanos),
    }
}

fn parse_amount(number: &str, unit: &str) -> Option<i128> {
    let scale = i128::from(match unit {
        "ns" => 1,
        "us" | "µs" | "μs" => 1_000,
        "ms" => 1_000_000,
        "s" => SECOND,
        "m" => 60 * SECOND,
        "h" => 3600 * SECOND,
        _ => return None,
    });

    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if fraction.contains('.') || (whole.is_empty() && fraction.is_empty()) {
        return None;
    }

    let digits = |text: &str| if text.is_empty() { Some(0) } else { text.parse::<u64>().ok().map(i128::from) };
    let fraction = fraction.get(..FRACTION_DIGITS_MAX).unwrap_or(fraction);
    let divisor = 10_i128.pow(u32::try_from(fraction.len()).ok()?);
    Some(digits(whole)? * scale + digits(fraction)? * scale / divisor)
}

/// Formats nanoseconds as Go's `Duration.String` does.
#[must_use]
pub fn format(nanos: i64) -> String {
    let sign = if nanos < 0 { "-" } else { "" };
    let nanos = nanos.unsigned_abs();
    let minutes = nanos / (60 * SECOND);
    let seconds = decimal(nanos % (60 * SECOND), 9);

    match nanos {
        1..1_000 => format!("{sign}{nanos}ns"),
        1_000..1_000_000 => format!("{sign}{}µs", decimal(nanos, 3)),
        1_000_000..SECOND => format!("{sign}{}ms", decimal(nanos, 6)),
        _ if minutes == 0 => format!("{sign}{seconds}s"),
        _ if minutes < 60 => format!("{sign}{minutes}m{seconds}s"),
        _ => format!("{sign}{}h{}m{seconds}s", minutes / 60, minutes % 60),
    }
}

/// Formats nanoseconds as seconds, without other units: `3723.004s`.
pub fn format_seconds(nanos: i64) -> String {
    format!("{}{}s", if nanos < 0 { "-" } else { "" }, decimal(nanos.unsigned_abs(), 9))
}

/// Formats `amount` with its last `places` digits after the decimal point, without trailing zeros.
fn decimal(amount: u64, places: usize) -> String {
    let digits = format!("{amount:0width$}", width = places + 1);
    let (whole, fraction) = digits.split_at(digits.len() - places);
    format!("{whole}.{fraction}").trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_those_of_go() {
        for (text, written) in [
            ("0", "0s"),
            ("-0", "0s"),
            ("+20s", "20s"),
            ("60s", "1m0s"),
            ("30062ms", "30.062s"),
            (".5s", "500ms"),
            ("1.h61.5s", "1h1m1.5s"),
            ("-1.5h", "-1h30m0s"),
            ("1500ns", "1.5µs"),
            ("1us1µs1μs", "3µs"),
            ("1.9ns", "1ns"),
            ("000000000000000000000001.0000000000000000000009s", "1s"),
            ("-9223372036854775808ns", "-2562047h47m16.854775808s"),
        ] {
            assert_eq!(parse(text).map(format).as_deref(), Some(written), "{text}");
        }

        for text in ["", "-", "1", "s", ".s", "1d", "1s1", "1 s", "1.2.3s", "--1s", "1e3s", "9223372036854775808ns"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn timeouts_may_be_bare_seconds() {
        for (text, ms) in [("10s", 10_000), ("1m30s", 90_000), ("250ms", 250), ("7", 7_000)] {
            assert_eq!(parse_timeout(text), Some(Duration::from_millis(ms)), "{text}");
        }

        for text in ["", "x", "s", "1x", "-5s", "-5", "1e400h"] {
            assert_eq!(parse_timeout(text), None, "{text}");
        }
    }
}
