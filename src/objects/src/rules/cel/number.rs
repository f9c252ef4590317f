//! The arithmetic of CEL's `double`, and the conversions between its numbers. Only expressions use floating point; the
//! rest of this crate avoids it.
#![allow(
    clippy::float_arithmetic,
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    reason = "the semantics of CEL ask for it, and casts are checked"
)]

use std::cmp::Ordering;

use super::meter::Failure;
use super::value::Val;

/// Compares an `int` or `uint` with a `double` exactly, although not every large integer has a `double`. `None` for
/// NaN.
pub(super) fn compare(whole: i128, double: f64) -> Option<Ordering> {
    if double.is_nan() {
        return None;
    }

    // The cast saturates for a `double` beyond the range of `i128`. The order is still right, because `whole` has at
    // most 64 bits.
    match whole.cmp(&(double as i128)) {
        Ordering::Equal => 0.0_f64.partial_cmp(&double.fract()),
        order => Some(order),
    }
}

/// The number as an `int`, if it is whole and in range.
pub(super) fn whole(number: f64) -> Option<i64> {
    if number.fract() == 0.0 { truncated(number) } else { None }
}

/// The whole part of a number, if it is in the range of `int`.
pub(super) fn truncated(number: f64) -> Option<i64> {
    let bound = -(i64::MIN as f64);
    (number > -bound && number < bound).then_some(number as i64)
}

/// The whole part of a number, if it is in the range of `uint`.
pub(super) fn truncated_unsigned(number: f64) -> Option<u64> {
    (number >= 0.0 && number < u64::MAX as f64).then_some(number as u64)
}

pub(super) fn add(a: f64, b: f64) -> f64 {
    a + b
}

pub(super) fn subtract(a: f64, b: f64) -> f64 {
    a - b
}

pub(super) fn multiply(a: f64, b: f64) -> f64 {
    a * b
}

pub(super) fn divide(a: f64, b: f64) -> f64 {
    a / b
}

pub(super) fn negate(a: f64) -> f64 {
    -a
}

/// Formats a number like `%g` in Go.
pub(super) fn text(number: f64) -> String {
    if number.is_nan() {
        return "NaN".into();
    }
    if number.is_infinite() {
        return if number > 0.0 { "+Inf".into() } else { "-Inf".into() };
    }

    let shortest = format!("{number:e}");
    let (digits, exponent) = shortest.split_once('e').unwrap_or((&shortest, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    if (-4..6).contains(&exponent) {
        return format!("{number}");
    }

    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{digits}e{sign}{:02}", exponent.abs())
}

pub(super) fn to_int<'a>(value: &Val<'_>) -> Result<Val<'a>, Failure> {
    const OVERFLOW: Failure = Failure::text("integer overflow");
    Ok(Val::Int(match value {
        Val::Int(value) => *value,
        Val::Uint(value) => i64::try_from(*value).map_err(|_| OVERFLOW)?,
        Val::Double(value) => truncated(*value).ok_or(OVERFLOW)?,
        Val::Duration(value) => *value,
        Val::Timestamp(time) => time.seconds(),
        _ => {
            let text = value.text().ok_or(Failure::NoOverload)?;
            text.parse().map_err(|_| Failure::text("type conversion error from 'string' to 'int'"))?
        }
    }))
}

pub(super) fn to_uint<'a>(value: &Val<'_>) -> Result<Val<'a>, Failure> {
    const OVERFLOW: Failure = Failure::text("unsigned integer overflow");
    Ok(Val::Uint(match value {
        Val::Uint(value) => *value,
        Val::Int(value) => u64::try_from(*value).map_err(|_| OVERFLOW)?,
        Val::Double(value) => truncated_unsigned(*value).ok_or(OVERFLOW)?,
        _ => {
            let text = value.text().ok_or(Failure::NoOverload)?;
            text.parse().map_err(|_| Failure::text("type conversion error from 'string' to 'uint'"))?
        }
    }))
}

pub(super) fn to_double<'a>(value: &Val<'_>) -> Result<Val<'a>, Failure> {
    Ok(Val::Double(match value {
        Val::Double(value) => *value,
        Val::Int(value) => *value as f64,
        Val::Uint(value) => *value as f64,
        _ => {
            let text = value.text().ok_or(Failure::NoOverload)?;
            text.parse().map_err(|_| Failure::text("type conversion error from 'string' to 'double'"))?
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_convert_within_their_bounds() {
        assert_eq!(truncated(-1.9), Some(-1));
        assert_eq!(truncated(9.3e18), None);
        assert_eq!(truncated(f64::NAN), None);
        assert_eq!(whole(2.0), Some(2));
        assert_eq!(whole(2.5), None);
        assert_eq!(truncated_unsigned(-1.0), None);
        assert_eq!(truncated_unsigned(3.9), Some(3));

        for (number, shown) in
            [(1.0, "1"), (10.5, "10.5"), (123_456_789.0, "1.23456789e+08"), (1e-5, "1e-05"), (f64::INFINITY, "+Inf")]
        {
            assert_eq!(text(number), shown);
        }
    }
}
