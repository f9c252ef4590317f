//! [`Timestamp`]: wall time as objects carry it.

use serde::{Serialize, Serializer};
use serde_json::Value;

/// A point in wall time, in milliseconds since the Unix epoch. In JSON it is a `metav1.Time`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(pub u64);

impl Timestamp {
    #[must_use]
    pub const fn plus_secs(self, seconds: u64) -> Self {
        Self(self.0.saturating_add(seconds.saturating_mul(1000)))
    }

    #[must_use]
    pub const fn minus_secs(self, seconds: u64) -> Self {
        Self(self.0.saturating_sub(seconds.saturating_mul(1000)))
    }

    /// Whole seconds since the Unix epoch.
    #[must_use]
    pub const fn unix_secs(self) -> u64 {
        self.0 / 1000
    }

    /// Formats the time as Kubernetes does: RFC 3339 in UTC, with whole seconds.
    #[must_use]
    pub fn rfc3339(self) -> String {
        let seconds = i64::try_from(self.unix_secs()).unwrap_or(i64::MAX);
        format!("{:.0}", jiff::Timestamp::from_second(seconds).unwrap_or(jiff::Timestamp::MAX))
    }

    /// Parses a Kubernetes time; `None` if `text` is not one.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let time: jiff::Timestamp = text.parse().ok()?;
        u64::try_from(time.as_millisecond()).ok().map(Self)
    }
}

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.rfc3339())
    }
}

impl From<Timestamp> for Value {
    fn from(time: Timestamp) -> Self {
        time.rfc3339().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A time reads back as it was written, and the fractions of a `MicroTime` are understood.
    #[test]
    fn times_round_trip() {
        let time = Timestamp(1_767_866_400_000);
        assert_eq!(time.rfc3339(), "2026-01-08T10:00:00Z");
        assert_eq!(serde_json::json!(time), "2026-01-08T10:00:00Z");

        assert_eq!(Timestamp::parse(&time.rfc3339()), Some(time));
        assert_eq!(Timestamp::parse("2026-01-08T10:00:00.250000Z"), Some(Timestamp(time.0 + 250)));
        assert_eq!(Timestamp::parse("yesterday"), None);

        assert_eq!(time.plus_secs(90).minus_secs(30).rfc3339(), "2026-01-08T10:01:00Z");
        assert_eq!(Timestamp(u64::MAX).rfc3339(), "9999-12-30T22:00:00Z");
    }
}
