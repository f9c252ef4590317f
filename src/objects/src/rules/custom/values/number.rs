//! [`Decimal`]: JSON numbers compared and divided exactly, without floating point.

use std::cmp::Ordering;

use serde_json::Number;

/// The number `digits × 10^exponent`. The digits do not end in zero, so equal numbers have equal fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Decimal {
    negative: bool,
    digits: u64,
    exponent: i32,
}

impl Decimal {
    /// Uses the shortest decimal that parses as the same float, which is most likely what its author wrote.
    pub(super) fn new(number: &Number) -> Self {
        let text = if let Some(int) = number.as_i64() {
            format!("{int:e}")
        } else if let Some(int) = number.as_u64() {
            format!("{int:e}")
        } else {
            format!("{:e}", number.as_f64().unwrap_or_default())
        };

        Self::parse(&text).unwrap_or(Self { negative: false, digits: 0, exponent: 0 })
    }

    /// Parses scientific notation such as `-1.25e3`.
    fn parse(text: &str) -> Option<Self> {
        let (mantissa, exponent) = text.split_once('e')?;
        let (negative, mantissa) = mantissa.strip_prefix('-').map_or((false, mantissa), |rest| (true, rest));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let digits: u64 = format!("{whole}{fraction}").parse().ok()?;
        if digits == 0 {
            return Some(Self { negative: false, digits, exponent: 0 });
        }

        let exponent = exponent.parse::<i32>().ok()? - i32::try_from(fraction.len()).ok()?;
        Some(Self { negative, digits, exponent })
    }

    pub(super) fn is_integer(self) -> bool {
        self.exponent >= 0
    }

    pub(super) fn is_positive(self) -> bool {
        !self.negative && self.digits > 0
    }

    /// Whether this is an integer multiple of `factor`, which is not zero.
    pub(super) fn is_multiple_of(self, factor: Self) -> bool {
        let digits = u128::from(self.digits);
        let divisor = u128::from(factor.digits);
        let shift = self.exponent - factor.exponent;

        if shift < 0 {
            // With a shift of more than 19 digits, the factor exceeds any `u64`, so only zero is a multiple of it.
            let scale = if shift >= -19 { 10_u128.checked_pow(shift.unsigned_abs()) } else { None };
            return digits == 0 || scale.is_some_and(|scale| digits.is_multiple_of(divisor * scale));
        }

        let mut rest = digits % divisor;
        for _ in 0..shift {
            if rest == 0 {
                break;
            }
            rest = rest * 10 % divisor;
        }

        rest == 0
    }

    /// Returns the position of the first digit, relative to the decimal point.
    fn magnitude(self) -> i32 {
        self.exponent + i32::try_from(self.digits.checked_ilog10().unwrap_or_default()).unwrap_or_default()
    }

    fn cmp_absolute(self, other: Self) -> Ordering {
        if self.digits == 0 || other.digits == 0 {
            return self.digits.cmp(&other.digits);
        }

        self.magnitude().cmp(&other.magnitude()).then_with(|| {
            // Scale both numbers to the lower exponent. This cannot overflow: with equal magnitudes, the exponents
            // differ by less than the 20 digits of a `u64`.
            let lowest = self.exponent.min(other.exponent);
            let scaled =
                |number: Self| u128::from(number.digits) * 10_u128.pow((number.exponent - lowest).unsigned_abs());
            scaled(self).cmp(&scaled(other))
        })
    }
}

impl Ord for Decimal {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self.negative, other.negative) {
            (false, false) => self.cmp_absolute(*other),
            (true, true) => other.cmp_absolute(*self),
            (true, false) => Ordering::Less,
            (false, true) => Ordering::Greater,
        }
    }
}

impl PartialOrd for Decimal {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Formats a number as messages of Kubernetes show it: `7`, `0.5`, `1e+06`.
pub(super) fn shown(number: &Number) -> String {
    if number.is_i64() { number.to_string() } else { shown_as_float(number) }
}

/// Formats a limit, such as `maximum`, for the message about the `value` that violates it. The limit is formatted as a
/// float unless both are integers.
pub(super) fn shown_limit(limit: &Number, value: &Number) -> String {
    if value.is_i64() { shown(limit) } else { shown_as_float(limit) }
}

fn shown_as_float(number: &Number) -> String {
    let float = number.as_f64().unwrap_or_default();
    let text = format!("{float:e}");
    let Some((mantissa, exponent)) = text.split_once('e').and_then(|(m, e)| Some((m, e.parse::<i32>().ok()?))) else {
        return text;
    };

    if (-4..6).contains(&exponent) {
        return format!("{float}");
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{mantissa}e{sign}{:02}", exponent.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decimal(text: &str) -> Decimal {
        Decimal::new(&text.parse().expect("is a number"))
    }

    /// The order is exact, even for numbers beyond the precision of a float and of very different sizes.
    #[test]
    fn order() {
        let ascending = [
            "-1e300",
            "-9223372036854775808",
            "-9223372036854775807",
            "-1.5",
            "-1",
            "-0.1",
            "0",
            "5e-324",
            "0.1",
            "0.25",
            "1",
            "1.5",
            "9",
            "10",
            "9007199254740992",
            "9007199254740993",
            "9223372036854775807",
            "18446744073709551615",
            "1e20",
            "1.7976931348623157e308",
        ];

        for (at, low) in ascending.iter().enumerate() {
            for (other, high) in ascending.iter().enumerate() {
                assert_eq!(decimal(low).cmp(&decimal(high)), at.cmp(&other), "{low} and {high}");
            }
        }

        assert_eq!(decimal("-0.0"), decimal("0"));
        assert_eq!(decimal("1.0"), decimal("1"));
    }

    #[test]
    fn multiples() {
        for (number, factor, expected) in [
            ("0.3", "0.1", true),
            ("0.35", "0.1", false),
            ("3", "0.5", true),
            ("1e300", "3", false),
            ("3e300", "3", true),
            ("9223372036854775807", "2", false),
            ("9223372036854775806", "2", true),
            ("0", "7", true),
            ("5", "1e30", false),
            ("-6", "3", true),
            ("1e-300", "1e300", false),
        ] {
            assert_eq!(decimal(number).is_multiple_of(decimal(factor)), expected, "{number} of {factor}");
        }
    }

    #[test]
    fn texts() {
        for (number, text) in [
            ("7", "7"),
            ("1000000", "1000000"),
            ("1000000.0", "1e+06"),
            ("123456.0", "123456"),
            ("1234567.5", "1.2345675e+06"),
            ("0.0001", "0.0001"),
            ("0.00001", "1e-05"),
            ("1e100", "1e+100"),
            ("-1.5", "-1.5"),
        ] {
            assert_eq!(shown(&number.parse().expect("is a number")), text);
        }

        let float = Number::from_f64(0.5).expect("is finite");
        assert_eq!(
            [shown_limit(&1_000_000.into(), &float), shown_limit(&1_000_000.into(), &5.into())],
            ["1e+06", "1000000"]
        );
    }

    proptest! {
        /// Integers behave as in integer arithmetic.
        #[test]
        fn agrees_with_integers(a in any::<i64>(), b in any::<i64>(), factor in 1..1_000_000_i64) {
            let number = |int: i64| Decimal::new(&int.into());
            prop_assert_eq!(number(a).cmp(&number(b)), a.cmp(&b));
            prop_assert_eq!(number(a).is_multiple_of(number(factor)), a % factor == 0);
            let product = i64::from(u16::try_from(a.unsigned_abs() % 60_000).unwrap_or_default()) * factor;
            prop_assert!(number(product).is_multiple_of(number(factor)));
        }

        /// Floats are ordered as the CPU orders them.
        #[test]
        fn agrees_with_floats(a in any::<f64>(), b in any::<f64>()) {
            if let (Some(x), Some(y)) = (Number::from_f64(a), Number::from_f64(b)) {
                prop_assert_eq!(Some(Decimal::new(&x).cmp(&Decimal::new(&y))), a.partial_cmp(&b));
            }
        }
    }
}
