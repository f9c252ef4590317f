//! [`Void`]: the reason why a chaos run proves nothing, so that it neither passes nor fails. The causes are a closed
//! list, and all of them lie in the harness or its host. Whatever else goes wrong in a run is a failure of the product.

use std::fmt::{self, Display, Formatter};

use serde::{Serialize, Serializer};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The run needs the library that injects disk and clock faults, or the previous build, and that is not available.
    MissingTool,
    /// The harness could not use a file, a socket or a process of its own.
    HarnessError,
    /// The host was measured to withhold so much CPU or disk time that the product is not to blame for a delay.
    BusyHost,
    /// A fault found nothing that it could break.
    NoEffect,
    /// A fault destroyed every copy of the data, which no system survives.
    NoCopyLeft,
    /// The clients made too few of the requests that a guarantee under test is about.
    TooLittleLoad,
}

impl Cause {
    /// Returns the reason for a void run with this cause.
    pub fn explain(self, detail: impl Into<String>) -> Void {
        Void { cause: self, detail: detail.into() }
    }
}

impl Display for Cause {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::MissingTool => "missing tool",
            Self::HarnessError => "error of the harness",
            Self::BusyHost => "busy host",
            Self::NoEffect => "no effect",
            Self::NoCopyLeft => "no copy left",
            Self::TooLittleLoad => "too little load",
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct Void {
    pub cause: Cause,
    pub detail: String,
}

/// A reason appears in the JSON report as one string.
impl Serialize for Void {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{}: {}", self.cause, self.detail))
    }
}
