//! Durations as `kubectl` formats them: at most two units.

use quilt_values::timestamp::Timestamp;

/// Unix seconds of an RFC 3339 time.
#[must_use]
pub fn unix_seconds(timestamp: &str) -> Option<i64> {
    i64::try_from(Timestamp::parse(timestamp)?.unix_secs()).ok()
}

/// Formats `seconds` as text: `45s`, `5m10s`, `3h`, `2d4h`, `1y30d`.
#[must_use]
pub fn duration_text(seconds: i64) -> String {
    // Tolerate one negative second, because the clocks of two hosts may differ by that much. Show a larger difference
    // as an error.
    if seconds < -1 {
        return "<invalid>".to_owned();
    }

    let seconds = seconds.max(0);
    let two = |whole: i64, unit: char, rest: i64, rest_unit: char| {
        if rest == 0 { format!("{whole}{unit}") } else { format!("{whole}{unit}{rest}{rest_unit}") }
    };
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = hours / 24;

    match () {
        () if seconds < 120 => format!("{seconds}s"),
        () if minutes < 10 => two(minutes, 'm', seconds % 60, 's'),
        () if minutes < 180 => format!("{minutes}m"),
        () if hours < 8 => two(hours, 'h', minutes % 60, 'm'),
        () if hours < 48 => format!("{hours}h"),
        () if days < 8 => two(days, 'd', hours % 24, 'h'),
        () if days < 365 * 2 => format!("{days}d"),
        () if days < 365 * 8 => two(days / 365, 'y', days % 365, 'd'),
        () => format!("{}y", days / 365),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks both sides of every boundary between units.
    #[test]
    fn durations() {
        const MINUTE: i64 = 60;
        const HOUR: i64 = 3600;
        const DAY: i64 = 86400;
        let table = [
            (-2, "<invalid>"),
            (-1, "0s"),
            (0, "0s"),
            (119, "119s"),
            (120, "2m"),
            (125, "2m5s"),
            (10 * MINUTE - 1, "9m59s"),
            (10 * MINUTE + 5, "10m"),
            (3 * HOUR - 1, "179m"),
            (3 * HOUR, "3h"),
            (7 * HOUR + 59 * MINUTE, "7h59m"),
            (8 * HOUR + 59 * MINUTE, "8h"),
            (2 * DAY - 1, "47h"),
            (2 * DAY, "2d"),
            (2 * DAY + 4 * HOUR, "2d4h"),
            (8 * DAY + HOUR, "8d"),
            (729 * DAY, "729d"),
            (730 * DAY, "2y"),
            (760 * DAY, "2y30d"),
            (9 * 365 * DAY, "9y"),
        ];

        for (seconds, text) in table {
            assert_eq!(duration_text(seconds), text, "{seconds}");
        }

        assert_eq!(unix_seconds("1970-01-01T00:01:00Z"), Some(60));
        assert_eq!(unix_seconds("1970-01-01T00:01:00.123456Z"), Some(60));
        assert_eq!(unix_seconds("soon"), None);
    }
}
