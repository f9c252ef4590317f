//! The floating address: a virtual IP that one ready replica, its *holder*, has at a time (decision 55 in
//! `docs/decisions/`).
//!
//! The address is in the replicated state, but its holder is not. Every replica reports to the leader four times a
//! second, and the leader's reply names the holder.

mod arp;
mod candidate;
mod choice;
mod interface;

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quilt_api_types::operators::Vip;
use quilt_kube_api::Api;
use quilt_kube_api::control_plane::Roster;
use quilt_proto::leader_service::LeaderRequest;
use quilt_raft::{Consistency, Leadership};
use quilt_tls::Acceptor;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use self::candidate::Candidate;
use self::choice::{Choice, State};
use self::interface::{InUse, Interface};
use crate::connections::Connections;
use crate::listener::Services;

/// The time between two reads of the address from the state.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The time limit for a report. It is short, so that the holder keeps renewing the address during an election, and soon
/// reports to the next leader.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of unanswered ARP probes after which an address counts as unused.
const PROBES: u32 = 2;

/// What a listener on the floating address serves.
#[derive(Clone)]
pub(crate) struct Serving {
    pub(crate) tls: Acceptor,
    pub(crate) services: Services,
    pub(crate) connections: Arc<Connections>,
}

#[derive(Serialize, Deserialize)]
struct Report {
    address: SocketAddrV4,
    replica: u64,
    /// The state of the reporting replica. `None` only asks who the holder is.
    state: Option<State>,
}

impl LeaderRequest for Report {
    const SERVICE: &'static str = "floating-address";
    type Reply = Choice;
}

pub(crate) struct FloatingAddress {
    api: Arc<Api>,
    /// The address on which this replica's API listens.
    pub(crate) listen: SocketAddr,
    alarm: Mutex<Option<String>>,
    /// The leader's choice of the holder, with the Raft term and the address for which it was made.
    choice: Mutex<Option<((u64, SocketAddrV4), Choice)>>,
}

impl FloatingAddress {
    pub(crate) fn new(api: &Arc<Api>, listen: SocketAddr) -> Arc<Self> {
        Arc::new(Self { api: Arc::clone(api), listen, alarm: Mutex::default(), choice: Mutex::default() })
    }

    /// Makes this replica a candidate for the floating address whenever one is configured. The address is handed over
    /// when `stop` completes.
    pub(crate) async fn run(self: Arc<Self>, serving: Serving, stop: impl Future<Output = ()>) {
        let leader = Arc::clone(&self);
        self.api.replica.serve_requests(move |report| Arc::clone(&leader).answer(report));

        let mut stop = std::pin::pin!(stop);
        let mut is_stopping = false;
        while !is_stopping {
            let address = self.stored_address();
            let end = CancellationToken::new();
            let wait_for_end = async {
                while !is_stopping && self.stored_address() == address {
                    is_stopping = tokio::time::timeout(CHECK_INTERVAL, &mut stop).await.is_ok();
                }
                if !is_stopping {
                    self.choice.lock().take_if(|((_, made_for), _)| Some(*made_for) == address);
                }
                end.cancel();
            };
            let take_part = async {
                if let Some(address) = address {
                    Box::pin(Candidate { floating: &self, address, serving: &serving, end: &end }.run()).await;
                }
            };

            tokio::join!(wait_for_end, take_part);
            *self.alarm.lock() = None;
        }
    }

    /// Returns the reason why this replica cannot hold the address, if any.
    pub(crate) fn alarm(&self) -> Option<String> {
        self.alarm.lock().clone()
    }

    /// Asks the leader for the holder of the address, and for the reasons why any members cannot hold it.
    pub(crate) async fn describe(&self, address: SocketAddrV4) -> Vip {
        let Choice { named, is_held, mut problems, .. } = self.ask_leader(address, None).await.unwrap_or_default();
        let members = self.api.replica.status().members;
        problems.retain(|id, _| members.iter().any(|member| member.id.0 == *id));
        let holder = if is_held { named } else { None };
        Vip { ip: address.ip().to_string(), holder, problems }
    }

    /// Describes another use of `ip`, if this replica can detect one. Each replica checks again before it takes the
    /// address.
    pub(crate) async fn find_other_use(&self, ip: Ipv4Addr) -> Option<String> {
        let members = self.api.replica.status().members;
        if let Some(member) = members.iter().find(|member| member.address.starts_with(&format!("{ip}:"))) {
            return Some(format!("it is the address of replica {}", member.id));
        }

        if self.listen.ip().is_loopback() {
            return None;
        }

        let interface = match Interface::open(ip).await {
            Ok(interface) => interface,
            Err(error) => return error.downcast().ok().map(|InUse(how)| how),
        };
        for _ in 0..PROBES {
            if let Some(InUse(how)) = interface.probe().await.ok()? {
                return Some(how);
            }
        }
        None
    }

    fn stored_address(&self) -> Option<SocketAddrV4> {
        Roster::shared_names(&self.api.replica.own_view()).ok()??.floating
    }

    /// Sends a report to the leader and returns its choice. `None` if no leader with a majority answers in time.
    async fn ask_leader(&self, address: SocketAddrV4, state: Option<State>) -> Option<Choice> {
        let timeout = if state.is_some() { REPORT_TIMEOUT } else { QUERY_TIMEOUT };
        let replica = &self.api.replica;
        replica.request_leader(&Report { address, replica: replica.id().0, state }, timeout).await.ok()
    }

    /// Handles a replica's report on the leader.
    async fn answer(self: Arc<Self>, report: Report) -> Result<Choice, String> {
        let Report { address, replica, state } = report;
        let Leadership::Leader(leader) = *self.api.replica.leadership().borrow() else {
            return Err("this replica does not lead".into());
        };
        if self.stored_address() != Some(address) {
            return Err(format!("{address} is not the floating address"));
        }

        let choice = {
            let mut known = self.choice.lock();
            known.take_if(|(made_for, _)| *made_for != (leader.term, address));
            let (_, choice) = known.get_or_insert_with(|| ((leader.term, address), Choice::default()));
            if let Some(state) = &state {
                choice.record(replica, state);
            }
            choice.clone()
        };

        // Confirm the leadership before replying. Otherwise a leader that is cut off from the majority could keep
        // naming its holder, which would go on announcing the address after a new leader has chosen another holder.
        self.api.replica.read(Consistency::Linearizable, QUERY_TIMEOUT).await.map_err(|error| error.to_string())?;
        Ok(choice)
    }
}
