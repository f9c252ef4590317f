//! [`Levels`]: raises the feature level, and keeps out replicas that do not support the level in force.
//!
//! A *feature level* names the commands and formats that the replicas may use; `quilt_state::feature` defines them. The
//! command that raises the level cannot be read by earlier releases. So that command enters the log only after every
//! member, learners included, has just confirmed that it supports the new level, and no member is added meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use openraft::type_config::TypeConfigExt;
use quilt_proto::{FeatureLevel, command};

use crate::base::error::AdminError;
use crate::base::host::{Handle, watch};
use crate::base::types::TypeConfig;
use crate::election::leadership::Leadership;
use crate::leader::membership::Membership;
use crate::request::proposer::Proposer;
use crate::state::applied::Applied;
use crate::transport::Peers;

/// How often the leader checks whether the members support more than the level in force.
const TICK: Duration = Duration::from_secs(1);
/// Time limit for the command that raises the level to be applied. After a timeout, the next check tries again.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// The version of this `quiltd`. It is stored with a raised level, to name a release that supports that level.
const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// A switch that keeps this replica from raising the feature level while it is set.
#[derive(Clone, Debug, Default)]
pub struct LevelHold(Arc<AtomicBool>);

impl LevelHold {
    pub fn set(&self, is_held: bool) {
        self.0.store(is_held, Ordering::SeqCst);
    }

    #[must_use]
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

/// What this replica knows about the feature levels that replicas support.
pub(crate) struct Levels {
    pub(crate) id: u64,
    /// The highest level this replica supports.
    pub(crate) supported: u32,
    pub(crate) hold: LevelHold,
    pub(crate) applied: Arc<Applied>,
    pub(crate) peers: Arc<Peers>,
    /// The replica's own runtime, which owns the connections.
    pub(crate) control: Handle,
}

impl Levels {
    fn in_force(&self) -> u32 {
        self.applied.mark().feature_level
    }

    /// Refuses a replica that answers at its address but supports less than the level in force: it could not read the
    /// log. A replica that is not running yet is checked when it is promoted to voter.
    pub(crate) async fn admit(self: &Arc<Self>, id: u64, address: &str) -> Result<(), AdminError> {
        if self.in_force() == 0 {
            return Ok(());
        }

        let levels = Arc::clone(self);
        let at = address.to_owned();
        let asked = self.control.spawn(async move { levels.peers.feature_level_at(id, &at).await }).await;
        self.check(id, asked.map_err(|_| AdminError::Stopped)?)
    }

    /// Like [`Self::admit`], but for a member: uses the level from its last periodic report instead of asking it.
    pub(crate) fn admit_member(&self, id: u64) -> Result<(), AdminError> {
        self.check(id, self.peers.report(id).map(|report| report.feature_level))
    }

    fn check(&self, id: u64, supports: Option<u32>) -> Result<(), AdminError> {
        let level = self.in_force();
        match supports {
            Some(supported) if supported < level => Err(AdminError::Refused(refusal(id, supported, level))),
            _ => Ok(()),
        }
    }

    /// Raises the level whenever this replica leads and every member supports a higher one, up to the highest this
    /// release knows.
    pub(crate) async fn keep_raised(
        &self,
        membership: Arc<Membership>,
        proposer: Arc<Proposer>,
        mut leadership: watch::Receiver<Leadership>,
    ) {
        while self.in_force() < self.supported {
            if leadership.wait_for(|now| now.held().is_some()).await.is_err() {
                return;
            }

            let has_raised = if self.hold.is_set() { false } else { self.raise(&membership, &proposer).await };
            if !has_raised {
                TypeConfig::sleep(TICK).await;
            }
        }
    }

    /// Raises the level to the highest that every member supports. Returns whether it has risen.
    async fn raise(&self, membership: &Membership, proposer: &Proposer) -> bool {
        let in_force = self.in_force();
        let reported =
            |id| if id == self.id { Some(self.supported) } else { Some(self.peers.report(id)?.feature_level) };
        let lowest_reported = membership.members().into_iter().map(reported).min().flatten();
        if lowest_reported.is_none_or(|lowest| lowest <= in_force) {
            return false;
        }

        // A member's last periodic report may come from its previous process, which may have run another release. So
        // each member is asked again.
        let _no_member_is_added = membership.turn().await;
        let asked = membership.members().into_iter().map(|id| async move {
            if id == self.id { Some(self.supported) } else { self.peers.feature_level(id).await }
        });
        let level = match join_all(asked).await.into_iter().min().flatten() {
            Some(lowest) if lowest > in_force && !self.hold.is_set() => lowest,
            _ => return false,
        };

        let raised = FeatureLevel { level, release: RELEASE.to_owned() };
        let Ok(done) = proposer.command(command::Kind::RaiseFeatureLevel(raised)) else { return false };
        let done = matches!(TypeConfig::timeout(COMMAND_TIMEOUT, done).await, Ok(Ok(true)));
        if done {
            tracing::info!(level, "raised the feature level: every member supports it");
        }

        done
    }
}

/// Explains why a replica that supports less than the level in force cannot join.
#[must_use]
pub fn refusal(id: impl std::fmt::Display, supported: u32, level: u32) -> String {
    format!(
        "replica {id} supports feature level {supported}, and this control plane is at level {level}: \
         install the release of quiltd there that the other replicas run"
    )
}
