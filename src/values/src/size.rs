//! Numbers of bytes as people read and write them.

use crate::quantity::Quantity;

/// Parses a size such as `1.5GiB`, `64 Ki`, `2gb` or `4096`.
#[must_use]
pub fn parse_size(text: &str) -> Option<i64> {
    let text = text.replace(char::is_whitespace, "");
    let (number, unit) = text.split_at(text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic()).len());

    let unit = unit.to_ascii_lowercase();
    let unit = unit.strip_suffix('b').unwrap_or(&unit);
    let units = ["", "k", "M", "G", "T", "P", "E", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];
    let unit = units.into_iter().find(|known| known.eq_ignore_ascii_case(unit))?;
    if number.is_empty() {
        return None;
    }

    // A quantity that is too large is capped at `i64::MAX`, so that value is refused.
    let bytes = format!("{number}{unit}").parse::<Quantity>().ok()?.value();
    (0..i64::MAX).contains(&bytes).then_some(bytes)
}

/// Formats a number of bytes for people, such as `1.5GiB`, rounded down.
#[must_use]
pub fn format_size(bytes: impl Into<i128>) -> String {
    let bytes = bytes.into();
    let units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
    let (unit, shift) = units.into_iter().find(|(_, shift)| bytes >> shift > 0).unwrap_or(("B", 0));

    match (bytes * 10) >> shift {
        tenths if tenths % 10 == 0 => format!("{}{unit}", tenths / 10),
        tenths => format!("{}.{}{unit}", tenths / 10, tenths % 10),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_they_are_written() {
        for (text, bytes) in [("0B", 0), ("1023B", 1023), ("64KiB", 64 << 10), ("1.5GiB", 3 << 29), ("2TiB", 2 << 40)] {
            assert_eq!(parse_size(text), Some(bytes));
            assert_eq!(format_size(bytes), text);
        }

        assert_eq!(
            ["2\tgib \n", "1.5GB", "64K", "1e3"].map(parse_size),
            [2 << 30, 1_500_000_000, 64_000, 1_000].map(Some)
        );
        assert_eq!(["", "GiB", "-1", "2 gigs", "5u", "99999999999GiB"].map(parse_size), [None; 6]);
    }
}
