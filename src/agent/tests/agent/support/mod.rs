//! The fixtures for the tests of the node agent, which runs against a fake control plane:
//!
//! - `control_plane`: [`FakeControlPlane`], on which a test places Pods and waits for the agent's reports.
//! - `state`: the data that the control plane holds and records.
//! - `server`: one replica of that control plane, and the faults that it can simulate.
//! - `routes`: the responses of the replicas.
//! - `agent`: [`Agent`], the real agent in the process of the test.

mod agent;
mod control_plane;
mod routes;
mod server;
mod state;

use std::time::Duration;

pub(crate) use self::agent::Agent;
pub(crate) use self::control_plane::{FakeControlPlane, authority, bound_claim};
pub(crate) use self::server::Fault;
pub(crate) use self::state::State;

/// The time limit for every wait in these tests. It is longer than any of them takes on a slow host.
pub(crate) const LIMIT: Duration = Duration::from_secs(60);

/// The subnet that the control plane allocates to the node.
pub(crate) const POD_SUBNET: &str = "10.42.0.0/24";

/// Returns the SHA-256 digest in hexadecimal.
pub(crate) fn sha256(bytes: &(impl AsRef<[u8]> + ?Sized)) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, bytes.as_ref()))
}

/// Waits until a process has written a whole line to the file, and returns the file's content.
pub(crate) async fn content(path: &std::path::Path) -> String {
    let deadline = tokio::time::Instant::now() + LIMIT;
    loop {
        if let Ok(text) = std::fs::read_to_string(path)
            && text.ends_with('\n')
        {
            return text;
        }

        assert!(tokio::time::Instant::now() < deadline, "{} stays empty", path.display());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
