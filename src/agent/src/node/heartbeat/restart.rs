//! [`Restart`]: handles the requests to restart the agent, which the control plane sends in the responses to
//! heartbeats.

use std::path::PathBuf;

use quilt_api_types::restart::{HEADER_BYTES_MAX, NO_REQUEST};
use quilt_durable as durable;
use tracing::warn;

use crate::options::{AgentOptions, PrepareRestart};

pub(super) struct Restart {
    prepare: PrepareRestart,
    /// The file that passes the ID of the last restart request on to the restarted agent.
    file: PathBuf,
    /// The header for heartbeats: the ID of the last request, followed by the reason if it has failed.
    pub(super) header: String,
}

impl Restart {
    /// Reads the last request. Returns `None` if the program cannot restart.
    pub(super) fn load(options: &AgentOptions) -> Option<Self> {
        let file = options.data_dir.join("restart");
        let stored = std::fs::read_to_string(&file).unwrap_or_else(|_| NO_REQUEST.to_owned());
        Some(Self { prepare: options.prepare_restart?, file, header: header_text(&stored) })
    }

    /// Prepares the restart for a request, which is tried only once. Returns whether the agent has to stop now.
    pub(super) async fn accept_request(&mut self, request: &str) -> bool {
        if self.header.split(' ').next() == Some(request) {
            return false;
        }

        let prepared = match durable::replace(&self.file, request.as_bytes()) {
            Ok(()) => (self.prepare)().await,
            Err(error) => Err(format!("cannot write '{}': {error}", self.file.display())),
        };
        let Err(reason) = prepared else { return true };

        warn!(%reason, "cannot restart");
        self.header = header_text(&format!("{request} {reason}"));
        false
    }
}

/// Makes a text fit into an HTTP header.
fn header_text(text: &str) -> String {
    let letters = text.chars().map(|letter| if letter.is_ascii_graphic() { letter } else { ' ' });
    letters.take(HEADER_BYTES_MAX).collect::<String>().trim().to_owned()
}
