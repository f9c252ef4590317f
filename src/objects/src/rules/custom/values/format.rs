//! The values of the schema keyword `format` that Kubernetes checks in custom resources. All other formats are ignored.

mod internet;

use jiff::civil::Date;
use quilt_values::names;
use serde_json::Number;

use super::number::Decimal;
use super::pattern::Pattern;
use crate::kinds::crd::structural::JsonType;

type Check = fn(&str) -> bool;

/// The formats of strings, by their names without dashes.
const STRINGS: &[(&str, Check)] = &[
    ("bsonobjectid", |text| matches(text, "^[0-9a-fA-F]{24}$")),
    ("byte", is_base64),
    ("cidr", internet::is_cidr),
    ("creditcard", is_credit_card),
    ("date", is_date),
    ("datetime", is_date_time),
    ("duration", is_duration),
    ("email", internet::is_email),
    ("hexcolor", |text| matches(text, "^#?([0-9a-fA-F]{3}|[0-9a-fA-F]{6})$")),
    ("hostname", internet::is_hostname),
    ("ipv4", internet::is_ipv4),
    ("ipv6", internet::is_ipv6),
    ("isbn", |text| is_isbn10(text) || is_isbn13(text)),
    ("isbn10", is_isbn10),
    ("isbn13", is_isbn13),
    ("k8slongname", |text| names::dns1123_subdomain(text).is_empty()),
    ("k8sshortname", |text| names::dns1123_label(text).is_empty()),
    ("mac", internet::is_mac),
    ("password", |_| true),
    ("rgbcolor", is_rgb),
    ("ssn", |text| matches(text, "^[0-9]{3}[- ]?[0-9]{2}[- ]?[0-9]{4}$") && text.len() == 11),
    ("uri", internet::is_uri),
    ("uuid", |text| is_uuid(text, None)),
    ("uuid3", |text| is_uuid(text, Some('3'))),
    ("uuid4", |text| is_uuid(text, Some('4'))),
    ("uuid5", |text| is_uuid(text, Some('5'))),
];

/// Returns `format` if it is checked for a value with one of `types`. Returns an empty string if it is ignored.
pub(super) fn effective<'a>(format: &'a str, types: &[JsonType]) -> &'a str {
    let counts = match types {
        [JsonType::Integer] => matches!(format, "int32" | "int64"),
        [JsonType::Number] => matches!(format, "float" | "double"),
        [JsonType::Array | JsonType::Boolean | JsonType::Object] => false,
        _ => string_check(format).is_some(),
    };
    if counts { format } else { "" }
}

/// Whether `text` has the format. `None` if strings have no such format.
pub(super) fn check_text(format: &str, text: &str) -> Option<bool> {
    string_check(format).map(|check| check(text))
}

pub(crate) fn is_text_format(format: &str) -> bool {
    string_check(format).is_some()
}

fn string_check(format: &str) -> Option<Check> {
    let name = format.replace('-', "");
    STRINGS.iter().find(|(known, _)| *known == name).map(|(_, check)| *check)
}

/// Whether `number` is in the range of `ty` and `format`, which is a result of `effective`.
pub(super) fn holds(ty: JsonType, format: &str, number: &Number) -> bool {
    let value = Decimal::new(number);
    let is_between = |low: i64, high: i64| {
        value.is_integer() && (Decimal::new(&low.into())..=Decimal::new(&high.into())).contains(&value)
    };

    match (ty, format) {
        (JsonType::Integer, "int32") => is_between(i32::MIN.into(), i32::MAX.into()),
        (JsonType::Integer, _) => is_between(i64::MIN, i64::MAX),
        (JsonType::Number, "float") => number.to_string().parse().is_ok_and(f32::is_finite),
        _ => true,
    }
}

fn matches(text: &str, pattern: &str) -> bool {
    Pattern::get(pattern).0.is_match(text)
}

/// Whether `text` is non-empty Base64 in the standard alphabet, with padding.
fn is_base64(text: &str) -> bool {
    let data = text.strip_suffix("==").or_else(|| text.strip_suffix('=')).unwrap_or(text);
    let in_alphabet = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'+' || byte == b'/';
    !data.is_empty() && text.len().is_multiple_of(4) && data.bytes().all(in_alphabet)
}

fn is_date(text: &str) -> bool {
    let parts: Vec<&str> = text.split('-').collect();
    let [year, month, day] = parts.as_slice() else { return false };
    let is_padded = [(year, 4), (month, 2), (day, 2)]
        .iter()
        .all(|(part, len)| part.len() == *len && part.bytes().all(|byte| byte.is_ascii_digit()));
    let date = || Date::new(year.parse().ok()?, month.parse().ok()?, day.parse().ok()?).ok();
    is_padded && date().is_some()
}

fn is_date_time(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    text.split_once('t').is_some_and(|(date, time)| {
        let pattern = "^([01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9](.[0-9]+)?(z|[+-][0-9]{2}:[0-9]{2})$";
        is_date(date) && matches(time, pattern)
    })
}

/// The units of durations: short names, and the prefix that all longer names share.
const UNITS: &[(&[&str], &str)] = &[
    (&["ns"], "nano"),
    (&["us", "µs"], "micro"),
    (&["ms"], "milli"),
    (&["s"], "sec"),
    (&["m"], "min"),
    (&["h", "hr"], "hour"),
    (&["d"], "day"),
    (&["w", "wk"], "week"),
];

/// Whether `text` is a duration of Go such as `1h30m`, or of Scala such as `2 days`. Like Kubernetes, accepts any text
/// that contains a valid amount.
fn is_duration(text: &str) -> bool {
    if text.trim_start_matches(['+', '-']) == "0" {
        return true;
    }

    let mut found = false;
    let mut rest = text;
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let amount = rest.get(start..).unwrap_or_default();
        let digits = amount.len() - amount.trim_start_matches(|c: char| c.is_ascii_digit()).len();
        let (digits, after) = amount.split_at(digits);
        let unit = after.trim_start_matches([' ', '\t', '\n', '\x0c', '\r']);
        let end = unit.find(|c: char| !c.is_ascii_alphabetic() && c != 'µ').unwrap_or(unit.len());
        let (unit, after) = unit.split_at(end);
        rest = after;

        if unit.is_empty() {
            continue;
        }
        if digits.parse::<i64>().is_err() {
            return false;
        }
        let unit = unit.to_lowercase();
        found |= UNITS.iter().any(|(exact, start)| exact.contains(&unit.as_str()) || unit.starts_with(start));
    }

    found
}

fn is_rgb(text: &str) -> bool {
    let number = r"\s*(0|[1-9]\d?|1\d\d?|2[0-4]\d|25[0-5])\s*";
    matches(text, &format!(r"^rgb\({number},{number},{number}\)$"))
}

/// Whether `text` is a UUID, of `version` if that is given. The dashes are optional.
fn is_uuid(text: &str, version: Option<char>) -> bool {
    let mut digits = String::with_capacity(32);
    let mut rest = text;
    for length in [8, 4, 4, 4, 12] {
        let Some((group, tail)) = rest.split_at_checked(length) else { return false };
        digits.push_str(group);
        rest = if digits.len() < 32 { tail.strip_prefix('-').unwrap_or(tail) } else { tail };
    }

    let has_version = version.is_none_or(|version| digits.chars().nth(12) == Some(version));
    let has_variant =
        !matches!(version, Some('4' | '5')) || digits.chars().nth(16).is_some_and(|digit| "89abAB".contains(digit));

    rest.is_empty() && digits.bytes().all(|byte| byte.is_ascii_hexdigit()) && has_version && has_variant
}

fn is_isbn10(text: &str) -> bool {
    let digits = isbn_digits(text);
    let weighted = digits.iter().zip(1..).map(|(digit, weight)| digit * weight);
    digits.len() == 10 && digits.iter().take(9).all(|digit| *digit < 10) && weighted.sum::<u32>().is_multiple_of(11)
}

fn is_isbn13(text: &str) -> bool {
    let digits = isbn_digits(text);
    let weighted = digits.iter().zip([1, 3].into_iter().cycle()).map(|(digit, weight)| digit * weight);
    digits.len() == 13 && digits.iter().all(|digit| *digit < 10) && weighted.sum::<u32>().is_multiple_of(10)
}

/// Returns the digits without spaces and dashes; `X` is 10. Empty if there are other characters.
fn isbn_digits(text: &str) -> Vec<u32> {
    let parts = text.chars().filter(|c| !matches!(c, ' ' | '\t' | '\n' | '\x0c' | '\r' | '-'));
    let digits = parts.take(14).map(|c| if c == 'X' { Some(10) } else { c.to_digit(10) });
    digits.collect::<Option<_>>().unwrap_or_default()
}

fn is_credit_card(text: &str) -> bool {
    let digits: String = text.chars().filter(char::is_ascii_digit).take(20).collect();
    let issuers = "^(4[0-9]{12}([0-9]{3})?|5[1-5][0-9]{14}|6(011|5[0-9]{2})[0-9]{12}|3[47][0-9]{13}|\
                   3(0[0-5]|[68][0-9])[0-9]{11}|(2131|1800|35[0-9]{3})[0-9]{11})$";
    let luhn = digits.chars().rev().zip([false, true].into_iter().cycle()).filter_map(|(digit, is_doubled)| {
        let digit = digit.to_digit(10)?;
        Some(if is_doubled { digit * 2 / 10 + digit * 2 % 10 } else { digit })
    });

    matches(&digits, issuers) && luhn.sum::<u32>().is_multiple_of(10)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Valid and invalid texts of every format.
    #[test]
    fn texts() {
        let table: &[(&str, &[&str], &[&str])] = &[
            (
                "bsonobjectid",
                &["507f1f77bcf86cd799439011"],
                &["", "507f1f77bcf86cd79943901", "507f1f77bcf86cd79943901g"],
            ),
            ("byte", &["YQ==", "YWI=", "YWJj"], &["", "YQ=", "YQ", "====", "Y-==", "YQ==YQ=="]),
            (
                "cidr",
                &["10.0.0.0/8", "010.0.0.1/32", "fd00::/8"],
                &["10.0.0.0", "10.0.0.0/33", "fd00::/129", "a/8", ""],
            ),
            ("creditcard", &["4111 1111 1111 1111", "378282246310005"], &["4111 1111 1111 1112", "", "1234"]),
            (
                "date",
                &["2024-02-29", "0001-01-01"],
                &["2023-02-29", "2024-2-9", "24-02-09", "2024-13-01", "", "2024-02-29 "],
            ),
            (
                "date-time",
                &["2024-02-29T23:59:59Z", "2024-02-29t00:00:00.123+01:00"],
                &["2024-02-29", "2024-02-29T24:00:00Z", "2024-02-29T23:59:60Z", "2024-02-29 00:00:00Z", "T", ""],
            ),
            (
                "duration",
                &["1h30m", "1.5h", "0", "-0", "-5s", "2 days", "3 wk", "5µs", "10 Minutes"],
                &["", "1", "h", "5 parsecs", "99999999999999999999s"],
            ),
            (
                "email",
                &["a@b", "a.b+c@example.com", "Ann <a@b.c>", "\"A, B\" <a@b.c>", "\"a b\"@c", "é@ü", "a@[127.0.0.1]"],
                &["", "a", "a@", "@b", "a b@c", "a..b@c", ".a@c", "a@b.", "<a@b", "a@b@c", "a@[b]", "Ann, B <a@b>"],
            ),
            ("hexcolor", &["#fff", "A0b1C2"], &["#ffff", "", "#ggg"]),
            (
                "hostname",
                &["a", "example.com", "a-b.example.com", "ä.example.com"],
                &["", "-a", "a-.com", "a..com", "a.c0m", "my-host"],
            ),
            ("ipv4", &["10.0.0.1", "010.0.0.1", "::ffff:1.2.3.4"], &["10.0.0", "10.0.0.256", "::1", "", "1.2.3.4.5"]),
            ("ipv6", &["::1", "fd00::1"], &["10.0.0.1", "", ":::", "fe80::1%eth0"]),
            ("isbn", &["0-321-75104-3", "978-0321751041"], &["0-321-75104-4", "9780321751042", ""]),
            ("isbn10", &["0321751043", "097522980X"], &["978-0321751041", "X321751043"]),
            ("isbn13", &["978-0321751041"], &["0321751043"]),
            ("k8s-short-name", &["a-1"], &["", "A", "a.b", "-a"]),
            ("k8s-long-name", &["a-1.b"], &["", "A", "a..b"]),
            (
                "mac",
                &["01:23:45:67:89:ab", "01-23-45-67-89-AB", "0123.4567.89ab", "01:23:45:67:89:ab:cd:ef"],
                &["", "01:23:45:67:89", "01:23:45-67:89:ab", "01:23:45:67:89:ag", "0123:4567:89ab"],
            ),
            ("password", &["", "x"], &[]),
            ("rgbcolor", &["rgb(0, 10,255)"], &["rgb(0,0)", "rgb(0,0,256)", ""]),
            ("ssn", &["123-45-6789"], &["123456789", "123-45-678", ""]),
            (
                "uri",
                &["/a", "http://a.b/c?d#e", "mailto:x", "http://[::1]:80/", "http://u:p@h/%20", "*", "http://h:/"],
                &["", "a", "a/b", "http://a b/", "http://h:x/", "http://a%20b/", "/%zz", "http://[::1/", ":x", "/a\n"],
            ),
            ("uuid", &["123e4567-e89b-12d3-a456-426614174000", "123E4567E89B12D3A456426614174000"], &["", "123e4567"]),
            ("uuid3", &["123e4567-e89b-32d3-a456-426614174000"], &["123e4567-e89b-12d3-a456-426614174000"]),
            ("uuid4", &["123e4567-e89b-42d3-a456-426614174000"], &["123e4567-e89b-42d3-c456-426614174000"]),
            ("uuid5", &["123e4567-e89b-52d3-b456-426614174000"], &["123e4567-e89b-42d3-a456-426614174000"]),
        ];

        for (format, good, bad) in table {
            for text in *good {
                assert_eq!(check_text(format, text), Some(true), "{format}: {text:?}");
            }
            for text in *bad {
                assert_eq!(check_text(format, text), Some(false), "{format}: {text:?}");
            }
        }

        assert_eq!(table.len(), STRINGS.len());
        assert_eq!(check_text("int-or-string", "x"), None);
    }

    #[test]
    fn numbers() {
        for (ty, format, number, expected) in [
            (JsonType::Integer, "int32", "2147483647", true),
            (JsonType::Integer, "int32", "2147483648", false),
            (JsonType::Integer, "int32", "5.0", true),
            (JsonType::Integer, "int32", "5.5", false),
            (JsonType::Integer, "int64", "2147483648", true),
            (JsonType::Integer, "", "9223372036854775808", false),
            (JsonType::Number, "float", "3.4e38", true),
            (JsonType::Number, "float", "-3.5e38", false),
            (JsonType::Number, "double", "3.5e38", true),
        ] {
            assert_eq!(holds(ty, format, &number.parse().expect("is a number")), expected, "{number} as {format}");
        }
    }

    /// A format applies only to its own type.
    #[test]
    fn effective_formats() {
        for (format, types, expected) in [
            ("date-time", &[JsonType::String][..], "date-time"),
            ("int32", &[JsonType::Integer], "int32"),
            ("int32", &[JsonType::String], ""),
            ("date", &[JsonType::Integer], ""),
            ("uri", &[JsonType::Object], ""),
            ("uri", &[], "uri"),
            ("uint16", &[JsonType::Integer], ""),
        ] {
            assert_eq!(effective(format, types), expected, "{format} of {types:?}");
        }
    }
}
