//! Decides when a leader counts as lost, and which replica starts an election then.
//!
//! openraft runs the election; this module decides when one starts, because openraft's timeouts are fixed for as long
//! as a replica runs. On an overloaded host a heartbeat may be half a second late, and with a lease of 250 ms a healthy
//! leader would be replaced again and again. So every follower measures how late heartbeats arrive and its timers fire
//! ([`Delays`]), and adapts its lease to that ([`Lease`]).
//!
//! **Why leases of different lengths are safe.** No data depends on leases: votes and logs decide what is committed,
//! and a linearizable read asks a quorum. A lease is a follower's promise not to vote for another replica for that
//! time. The follower sends the length of its lease with every answer to a heartbeat, so a leader counts only on what a
//! quorum has promised, whatever the leader's own delays are. A follower with a longer lease only votes later. A
//! follower that finds the leader's process ended is free of its promise. Should the follower be wrong, the old
//! leader's own writes are still refused, because each is *fenced*: the write names the leadership under which it may
//! be appended.
//!
//! - [`delays`], [`lease`] and [`campaign`]: the follower's side. [`reset`] elects at once when the leader's process
//!   has ended.
//! - [`choice`]: which voter should lead. With [`priority`], a replica lets a better one start an election first, and
//!   also one that is done [`loading`] its indexes.
//! - [`heartbeat`]: the leader's side.
//! - [`role`] and [`leadership`]: publish the result to the layers above.

mod campaign;
pub(crate) mod choice;
mod delays;
mod heartbeat;
pub(crate) mod leadership;
mod lease;
pub(crate) mod loading;
pub(crate) mod priority;
mod reset;
pub(crate) mod role;

pub(crate) use campaign::Elections;
pub(crate) use delays::Delays;
pub(crate) use heartbeat::{Heartbeats, promised_until};
pub(crate) use lease::Lease;
pub(crate) use reset::campaign_on_reset;

use crate::base::types::TypeConfig;

type Instant = openraft::alias::InstantOf<TypeConfig>;
