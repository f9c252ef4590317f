//! Reads the wall clock, and formats times for Kubernetes objects and container logs.

use std::time::Duration;

use jiff::Timestamp;

pub(crate) fn now() -> Timestamp {
    Timestamp::now()
}

/// Returns the time since `start`, a timestamp from a Kubernetes object. `None` if it is invalid. A start in the future
/// counts as now.
pub(crate) fn elapsed(start: &str) -> Option<Duration> {
    let start: Timestamp = start.parse().ok()?;
    Some(Duration::try_from(now().duration_since(start)).unwrap_or_default())
}

/// Formats a time for a Kubernetes object.
pub(crate) fn to_seconds(time: Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Formats a time for a container log. The length is fixed, so that timestamps sort in the order of their times.
pub(crate) fn to_nanoseconds(time: Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%S%.9fZ").to_string()
}

#[cfg(test)]
mod tests {
    use super::{elapsed, to_nanoseconds, to_seconds};

    #[test]
    fn formats_have_a_fixed_length() {
        let time = jiff::Timestamp::from_second(1_767_866_400).expect("in range");
        assert_eq!(to_seconds(time), "2026-01-08T10:00:00Z");
        assert_eq!(to_nanoseconds(time), "2026-01-08T10:00:00.000000000Z");
    }

    #[test]
    fn elapsed_time_is_never_negative() {
        assert!(elapsed("2026-01-08T10:00:00Z").is_some_and(|elapsed| !elapsed.is_zero()));
        assert_eq!(elapsed("9999-01-01T00:00:00Z"), Some(std::time::Duration::ZERO));
        assert_eq!(elapsed(""), None);
    }
}
