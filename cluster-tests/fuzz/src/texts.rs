//! Fuzz targets for short texts: cron schedules, durations, environment files, quantities, selectors, JSON paths and
//! tokens.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quilt_objects::views::select::FieldSelector;
use quilt_objects::views::select::field_selector::Operator;
use quilt_values::jsonpath::JsonPath;
use quilt_values::jwt::{Jwt, parse_claims};
use quilt_values::label_selector::LabelSelector;
use quilt_values::quantity::Quantity;
use quilt_values::schedule::Schedule;
use quilt_values::timestamp::Timestamp;
use quilt_values::{duration, env_file};
use serde_json::Value;

use crate::patches::DEPLOYMENT;
use crate::text;

/// The input has three lines: a time, a zone and a schedule. Checks that searching forwards and backwards finds the
/// same times.
pub(crate) fn check_cron(input: &[u8]) -> Option<()> {
    let (after, rest) = text(input)?.split_once('\n')?;
    let (zone, schedule) = rest.split_once('\n')?;
    let after = Timestamp::parse(after)?;
    let schedule = Schedule::parse(schedule, Some(zone)).ok()?;

    let next = schedule.next(after)?;
    assert!(next > after, "{}", schedule.format(next));
    assert_eq!(schedule.latest(after, next), Some(next));
    assert_eq!(schedule.latest(after, next.minus_secs(1)), None);
    Some(())
}

pub(crate) fn check_duration(input: &[u8]) -> Option<()> {
    let nanos = duration::parse(text(input)?)?;
    assert_eq!(duration::parse(&duration::format(nanos)), Some(nanos));
    Some(())
}

/// Checks that the variables are the same after they are written again, in quotes unless they contain one.
pub(crate) fn check_env_file(input: &[u8]) -> Option<()> {
    let variables = env_file::parse(text(input)?).ok()?;
    let write = |(name, value): (&String, &String)| {
        if value.contains('\'') { format!("{name}={value}\n") } else { format!("{name}='{value}'\n") }
    };
    let written: String = ["#\n".to_owned()].into_iter().chain(variables.iter().map(write)).collect();
    assert_eq!(env_file::parse(&written), Ok(variables));
    Some(())
}

/// Checks that the canonical form of a quantity has the same value, and is its own canonical form.
pub(crate) fn check_quantity(input: &[u8]) -> Option<()> {
    let quantity: Quantity = text(input)?.parse().ok()?;
    let canonical = quantity.to_string();
    let again: Quantity = canonical.parse().expect(&canonical);
    assert_eq!(again, quantity);
    assert_eq!(again.to_string(), canonical);
    assert_eq!(quantity.minus(quantity), Quantity::ZERO);
    assert!(quantity.value().unsigned_abs() <= quantity.milli_value().unsigned_abs());
    Some(())
}

/// Checks that a selector that is written and parsed again selects the same labels.
pub(crate) fn check_label_selector(input: &[u8]) -> Option<()> {
    let selector = LabelSelector::parse(text(input)?).ok()?;
    let written = selector.to_string();
    let again = LabelSelector::parse(&written).expect(&written);
    assert_eq!(again.to_string(), written);
    for value in [None, Some(""), Some("a"), Some("5")] {
        assert_eq!(again.matches_with(|_| value), selector.matches_with(|_| value), "{value:?}");
    }
    Some(())
}

/// Checks that terms that are written with their escapes are parsed as the same terms.
pub(crate) fn check_field_selector(input: &[u8]) -> Option<()> {
    let selector = FieldSelector::parse_any(text(input)?).ok()?;
    let written = selector.terms().iter().map(|term| {
        let operator = if term.operator == Operator::Equal { "==" } else { "!=" };
        let value = term.value.replace('\\', r"\\").replace(',', r"\,").replace('=', r"\=");
        format!("{}{operator}{value}", term.field)
    });

    let again = FieldSelector::parse_any(&written.collect::<Vec<_>>().join(","));
    assert_eq!(again.as_ref().map(FieldSelector::terms), Ok(selector.terms()));
    assert_eq!(again.map(|again| again.matches(&DEPLOYMENT)), Ok(selector.matches(&DEPLOYMENT)));
    Some(())
}

/// Checks that the fast search for the first value agrees with the search for all values.
pub(crate) fn check_jsonpath(input: &[u8]) -> Option<()> {
    let path: JsonPath = text(input)?.parse().ok()?;
    assert_eq!(path.first(&DEPLOYMENT), path.find(&DEPLOYMENT).first().copied());
    Some(())
}

/// The input is a token, or lines with its parts before they are encoded. Checks that only one base64 encoding of a
/// signature is accepted, and that the parsed header agrees with what `serde_json` reads from it.
pub(crate) fn check_jwt(input: &[u8]) -> Option<()> {
    let parts: Vec<_> = input.split(|byte| *byte == b'\n').map(|part| URL_SAFE_NO_PAD.encode(part)).collect();
    let token = if parts.len() > 1 { &parts.join(".") } else { text(input)? };
    let jwt = Jwt::parse(token)?;
    assert_eq!(format!("{}.{}", jwt.signed, URL_SAFE_NO_PAD.encode(&jwt.signature)), token);

    let header = URL_SAFE_NO_PAD.decode(token.split('.').next()?).expect("base64");
    let header: Value = serde_json::from_slice(&header).expect("JSON");
    assert_eq!(header["alg"].as_str(), Some(&*jwt.algorithm));
    assert_eq!(header["kid"].as_str(), jwt.key_id.as_deref());
    assert!(header["crit"].is_null());
    parse_claims(jwt.signed).map(drop)
}
