//! The fault [`Firewall`]: new connections to or from one replica are blocked.
//!
//! The worst case is that the blocked replica leads. So the fault either blocks the leader, or blocks a follower and
//! then asks the leader to hand leadership over to that follower.

use std::fmt::{self, Display, Formatter};
use std::sync::Arc;

use anyhow::Result;
use quilt_test_support::Rng;

use super::{Proof, Target, members};
use crate::cluster::Cluster;
use crate::proxy::{Link, Place};

/// Which connections the firewall blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Blocked {
    /// The connections to the leader are reset and no replica can open a new one to it, as if its address had changed.
    Address,
    /// No replica can open a new connection to one follower, which is then offered the leadership. Existing connections
    /// continue.
    Inbound,
    /// One follower cannot open new connections to the other replicas, and is then offered the leadership. Existing
    /// connections continue.
    Outbound,
}

impl Display for Blocked {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Address => "another address of the leader",
            Self::Inbound => "no new connections to the next leader",
            Self::Outbound => "no new connections from the next leader",
        })
    }
}

#[derive(Debug)]
pub struct Firewall {
    pub(super) id: u16,
    /// The blocked links, each with the number of connection attempts that it had held back before the fault.
    links: Vec<(Arc<Link>, u64)>,
}

impl Firewall {
    pub(super) async fn begin(cluster: &Cluster, rng: &mut Rng, blocked: Blocked) -> Result<Self> {
        let target = if blocked == Blocked::Address { Target::Leader } else { Target::Follower };
        let id = target.one(cluster, rng).await?;

        let network = cluster.network();
        let mut links = Vec::new();
        for other in cluster.ids().into_iter().filter(|other| *other != id) {
            let (from, to) = if blocked == Blocked::Outbound { (id, other) } else { (other, id) };
            let link = network.link(Place::Replica(from), Place::Replica(to));
            links.push((Arc::clone(&link), link.passed().dials_held));
            link.block_dials();
            if blocked == Blocked::Address {
                link.reset();
            }
        }

        if blocked != Blocked::Address {
            members::offer_leadership(cluster, id).await?;
        }
        Ok(Self { id, links })
    }

    pub(super) fn end(self) -> Proof {
        let held = self.links.iter().map(|(link, before)| link.passed().dials_held - before).sum();
        for (link, _) in &self.links {
            link.heal();
        }
        Proof::counted(held, "dials held")
    }
}
