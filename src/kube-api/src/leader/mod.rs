//! Loops that the leader runs for the API itself. Those that act on users' objects are controllers.

pub mod api_services;
pub mod endpoints;
mod extension_authentication;
pub mod joining;
pub(crate) mod kubelets;

use std::time::Duration;

use tokio::time::Instant;

/// Lets a loop over all clusters share its thread with requests. After an election it has work in each of them.
struct Pace(Instant);

impl Pace {
    const TURN: Duration = Duration::from_millis(1);

    fn start() -> Self {
        Self(Instant::now())
    }

    /// Pauses for a turn once the loop has had one.
    async fn pause(&mut self) {
        if self.0.elapsed() >= Self::TURN {
            tokio::time::sleep(Self::TURN).await;
            self.0 = Instant::now();
        }
    }
}
