//! How a request on any replica reaches the leader.
//!
//! - [`destination`]: which replica leads, and [`contact`]: whether the leader can be reached.
//! - A write: [`request_forwarder`] sends it to the leader, whose [`proposer`] batches writes into log entries. The
//!   path ends in [`crate::apply`].
//! - A linearizable read: [`read`] asks the leader for the index that this replica must have applied.
//! - A call of a service that runs on the leader: [`service`].

pub(crate) mod contact;
pub(crate) mod destination;
mod pacing;
pub(crate) mod proposer;
pub(crate) mod read;
pub(crate) mod request_forwarder;
pub(crate) mod service;
