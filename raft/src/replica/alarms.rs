//! Collects the alarms in a replica's status: one sentence for each condition that needs an operator's attention.

use std::time::Duration;

use quilt_proto::ReplicaId;

use super::Replica;
use crate::base::wall::{self, WallClock};
use crate::election::leadership::Leadership;
use crate::repair::log_guard::describe_conflict;
use crate::repair::removal;
use crate::replica::status::Member;
use crate::transport::connection::describe_lost_log;
use crate::transport::{SLOW_BITS_PER_SECOND, SLOW_ROUND_TRIP};

impl Replica {
    /// Returns the alarms by their kind.
    pub(super) fn alarms(&self, members: &[Member], leadership: Leadership) -> [(&'static str, Vec<String>); 11] {
        let inner = &self.inner;
        let is_unreached =
            |member: &&Member| leadership.held().is_some() && !member.voter && member.last_heard_ms.is_none();
        let unreached = members.iter().filter(is_unreached).map(|Member { id, address, .. }| {
            format!(
                "replica {id} has not answered at {address}: start it, and open that port in its firewall; if that \
                 address is wrong, run quiltd operator raft remove {id}, and let it join again with an empty directory \
                 and the right --peer-advertise"
            )
        });

        let mut clocks = inner.peers.wall_clocks();
        clocks.push(WallClock { id: inner.options.id, ahead_ms: 0 });

        let slow = members.iter().filter(|member| member.disk_is_slow == Some(true)).map(|member| {
            let id = member.id;
            let ms = member.log_sync_us.unwrap_or(0) / 1_000;
            format!("the disk of replica {id} is slow: a sync of its log takes {ms} ms")
        });

        let state_differences = inner.alarms.lock().clone();
        let lost_logs = inner.peers.all().into_iter().filter(|peer| peer.has_lost_log());
        let removed = if inner.removal.is_confirmed() { vec![removal::ALARM.to_owned()] } else { Vec::new() };

        [
            ("conflict", self.describe_conflicts()),
            ("lost_log", lost_logs.map(|peer| describe_lost_log(peer.id)).collect()),
            ("link_slow", members.iter().filter_map(|member| describe_slow_link(self.id(), member)).collect()),
            ("state", state_differences),
            ("removed", removed),
            ("epoch", inner.peers.other_epochs.alarms(inner.options.id.0, inner.options.epoch)),
            ("unreached", unreached.collect()),
            ("link", inner.peers.broken_links.alarms()),
            ("clock", wall::alarms(&clocks, inner.clock.wall_is_behind())),
            (
                "disk_full",
                members.iter().filter_map(|member| member.disk_room?.alarm(member.id, member.voter)).collect(),
            ),
            ("disk_slow", slow.collect()),
        ]
    }

    /// Describes each replica, this one included, that still has acknowledged writes which the other replicas have
    /// lost.
    pub(super) fn describe_conflicts(&self) -> Vec<String> {
        let peers = &self.inner.peers;
        let own = peers.conflict.get().map(|conflict| (self.id().0, conflict.clone()));
        let others = peers.all().into_iter().filter_map(|peer| Some((peer.id, peer.report()?.health.conflict?)));
        others.chain(own).map(|(id, conflict)| describe_conflict(id, &conflict)).collect()
    }
}

fn describe_slow_link(from: ReplicaId, to: &Member) -> Option<String> {
    let round_trip = Duration::from_micros(to.round_trip_us.unwrap_or(0));
    let what = if round_trip > SLOW_ROUND_TRIP {
        format!("a round trip takes {} ms, and up to 300 ms are supported", round_trip.as_millis())
    } else {
        let bits = to.bits_per_second.filter(|bits| *bits < SLOW_BITS_PER_SECOND)?;
        format!("it carries {} kbit/s, and at least 3 Mbit/s are needed", bits / 1_000)
    };

    Some(format!("the link from replica {from} to replica {} is slow: {what}", to.id))
}
