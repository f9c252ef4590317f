//! Parses stored JSON within the current request's allowance, which is its budget of memory and time.

use quilt_shares::allowance;
use serde::Deserialize;
use serde::de::Error as _;

use crate::parsed_size::parsed_bytes;

/// The parsed size of a text up to this length is not estimated. It is a few megabytes at most, which is not worth the
/// time of an estimate.
const SHORT_BYTES: usize = 32 << 10;

/// Parses like `serde_json::from_slice`, but a request that cannot afford the value is stopped before the value is
/// built.
///
/// # Errors
/// The text is not valid, or the request has to stop.
pub fn parse<'a, T: Deserialize<'a>>(text: &'a [u8]) -> Result<T, serde_json::Error> {
    let is_estimated = text.len() > SHORT_BYTES && allowance::holder().is_some();
    let expected = if is_estimated { parsed_bytes(text) } else { 0 };
    allowance::charge_ahead(expected).map_err(serde_json::Error::custom)?;

    serde_json::from_slice(text)
}
