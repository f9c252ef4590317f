//! Kubernetes' `IntOrString`: a count, or a percentage of a total. `maxSurge` and `maxUnavailable` are such values.

use serde_json::Value;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rounding {
    Up,
    Down,
}

/// Why a value is neither a count nor a percentage.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%')")]
pub struct NotAPercentage;

/// Parses a percentage such as `25%`.
///
/// # Errors
/// Anything but digits and a percent sign.
pub fn percentage(text: &str) -> Result<i64, NotAPercentage> {
    let digits = text.strip_suffix('%').ok_or(NotAPercentage)?;
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(NotAPercentage);
    }
    digits.parse().map_err(|_| NotAPercentage)
}

/// Returns the count that `value` stands for. A percentage refers to `total`.
///
/// # Errors
/// Text that is not a percentage, or a value that is neither an integer nor text.
pub fn resolve(value: &Value, total: i64, rounding: Rounding) -> Result<i64, NotAPercentage> {
    match value {
        Value::Number(number) => number.as_i64().ok_or(NotAPercentage),
        Value::String(text) => {
            let share = i128::from(percentage(text)?) * i128::from(total);
            let whole = match rounding {
                Rounding::Up => (share + 99).div_euclid(100),
                Rounding::Down => share.div_euclid(100),
            };
            i64::try_from(whole).map_err(|_| NotAPercentage)
        }
        _ => Err(NotAPercentage),
    }
}

/// How far a rolling update may depart from the desired number of Pods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RollingBounds {
    /// How many Pods may exist above the desired number.
    pub max_surge: i64,
    /// How many of the desired Pods may be unavailable.
    pub max_unavailable: i64,
}

impl RollingBounds {
    /// The bounds for `desired` Pods. Surge rounds up, unavailability down. Absent and malformed values count as 0;
    /// validation refuses the latter.
    #[must_use]
    pub fn new(max_surge: Option<&Value>, max_unavailable: Option<&Value>, desired: i64) -> Self {
        let count = |value: Option<&Value>, rounding| {
            value.and_then(|value| resolve(value, desired, rounding).ok()).unwrap_or_default().max(0)
        };
        let max_surge = count(max_surge, Rounding::Up);
        let mut max_unavailable = count(max_unavailable, Rounding::Down);

        // Validation refuses two zeros, but a percentage can round to 0. With both bounds at 0, the update could not
        // proceed.
        if max_surge == 0 && max_unavailable == 0 {
            max_unavailable = 1;
        }

        Self { max_surge, max_unavailable: max_unavailable.min(desired.max(0)) }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Surge rounds up, unavailability down, and a rollout can always proceed.
    #[test]
    fn rolling_bounds() {
        let table = [
            (json!("25%"), json!("25%"), 5, 2, 1),
            (json!("25%"), json!("25%"), 1, 1, 0),
            (json!("25%"), json!("25%"), 4, 1, 1),
            (json!(0), json!("10%"), 5, 0, 1),
            (json!(3), json!(9), 5, 3, 5),
            (json!("100%"), json!(0), 7, 7, 0),
            (json!(0), json!(0), 0, 0, 0),
            (json!(null), json!("a lot"), 3, 0, 1),
        ];
        for (surge, unavailable, desired, max_surge, max_unavailable) in table {
            let bounds = RollingBounds::new(Some(&surge), Some(&unavailable), desired);
            assert_eq!(bounds, RollingBounds { max_surge, max_unavailable }, "{surge} {unavailable} of {desired}");
        }
    }

    /// Only integers, and digits with a percent sign, are counts.
    #[test]
    fn malformed_values_are_refused() {
        for bad in [json!("25"), json!("%"), json!("-1%"), json!("a%"), json!(1.5), json!(null)] {
            assert_eq!(resolve(&bad, 10, Rounding::Up), Err(NotAPercentage), "{bad}");
        }
    }
}
