//! The log level of a replica.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewLogLevel {
    /// A log level, or the levels of single modules, in the syntax of the replica's flag `--log`.
    pub level: String,
    pub ttl_secs: u64,
}

impl NewLogLevel {
    pub const TTL_SECS_MAX: u64 = 24 * 3_600;
}

/// The log levels of one replica.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LogLevel {
    pub replica: u64,
    /// The level from the replica's flag `--log`.
    pub configured: String,
    /// A level that overrides `configured` for `remaining_secs`.
    pub temporary: Option<String>,
    pub remaining_secs: Option<u64>,
}
