//! [`Candidate`] is one replica's part in holding the floating address (a virtual IP). It reports to the leader whether
//! it can hold the address, and keeps the address on its interface while the leader names it as the holder.

use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::choice::State;
use super::interface::{InUse, Interface, LIFETIME};
use super::{FloatingAddress, PROBES, Serving};
use crate::listener;

const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// The time between ARP announcements. They are repeated, because an announcement may be lost, or be overridden by a
/// later ARP reply of the previous holder.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two checks of the interface, and before a retry after a failure.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After another host was found using the address, this many ARP probes must go unanswered, which takes ten seconds.
/// That host may belong to another control plane, which uses the same address and is just moving it between its
/// replicas.
const PROBES_AFTER_CONFLICT: u32 = 40;

pub(super) struct Candidate<'a> {
    pub(super) floating: &'a FloatingAddress,
    pub(super) address: SocketAddrV4,
    pub(super) serving: &'a Serving,
    pub(super) end: &'a CancellationToken,
}

/// The times at which the holder last renewed and announced the address.
struct Held {
    renewed: Instant,
    announced: Option<Instant>,
}

impl Candidate<'_> {
    pub(super) async fn run(self) {
        let mut probes = PROBES;
        while let Some(prepared) = self.end.run_until_cancelled(self.prepare(probes)).await {
            let outcome = match prepared {
                Ok((interface, socket)) => self.serve(&interface, socket).await,
                Err(error) => Err(error),
            };
            let Err(error) = outcome else { return };

            probes = if error.is::<InUse>() { PROBES_AFTER_CONFLICT } else { PROBES };
            let alarm = format!("cannot hold the floating address {}: {error:#}", self.address.ip());
            let previous = self.floating.alarm.lock().replace(alarm.clone());
            if previous.as_ref() != Some(&alarm) {
                tracing::warn!("{alarm}");
            }
            self.report(State::Unable(format!("{error:#}"))).await;
            self.end.run_until_cancelled(sleep(CHECK_INTERVAL)).await;
        }
    }

    /// Reports `state` to the leader. Returns whether the leader names this replica as the holder, or `None` without an
    /// answer.
    async fn report(&self, state: State) -> Option<bool> {
        let choice = self.floating.ask_leader(self.address, Some(state)).await?;
        Some(choice.named == Some(self.floating.api.replica.id().0))
    }

    /// Checks that this replica can hold the address, and that no host other than a replica has it. Also opens a
    /// listener for the address, unless the API's wildcard listener gets those connections anyway.
    async fn prepare(&self, mut probes: u32) -> anyhow::Result<(Interface, Option<TcpListener>)> {
        let listen = self.floating.listen;
        ensure!(!listen.ip().is_loopback(), "it serves only its own host, at {listen}; change its --listen");
        let interface = Interface::open(*self.address.ip()).await?;

        while probes > 0 {
            let other = interface.probe().await?;
            match (self.floating.ask_leader(self.address, None).await, other) {
                (None, _) => sleep(CHECK_INTERVAL).await,
                // Once the leader has named a holder, an answer to the ARP probe may come from that holder, and is no
                // conflict.
                (Some(choice), _) if choice.named.is_some() => break,
                (Some(_), Some(in_use)) => return Err(in_use.into()),
                (Some(_), None) => probes -= 1,
            }
        }

        if listen.ip().is_unspecified() && listen.port() == self.address.port() {
            return Ok((interface, None));
        }
        Ok((interface, Some(bind(self.address).with_context(|| format!("cannot listen on {}", self.address))?)))
    }

    async fn serve(&self, interface: &Interface, socket: Option<TcpListener>) -> anyhow::Result<()> {
        let (stop, stopping) = watch::channel(false);
        let Serving { tls, services, connections } = self.serving.clone();
        let listener =
            socket.map(|socket| tokio::spawn(listener::serve(socket, Some(tls), services, connections, stopping)));

        let mut held = None;
        let outcome = self.end.run_until_cancelled(self.follow_leader(interface, &mut held)).await;

        stop.send_replace(true);
        if held.is_some() {
            // Keep the address a little longer, because the packets that tell clients that their connections are closed
            // can be sent only while this host has the address.
            sleep(REPORT_INTERVAL).await;
            self.release(interface).await;
            self.report(State::Unready).await;
        }

        if let Some(listener) = listener {
            listener.await?;
        }
        outcome.unwrap_or(Ok(()))
    }

    /// Keeps reporting to the leader, and takes or releases the address as the leader decides. It returns only with an
    /// error.
    async fn follow_leader(&self, interface: &Interface, held: &mut Option<Held>) -> anyhow::Result<()> {
        let mut checked = Instant::now();
        loop {
            let began = Instant::now();
            if checked.elapsed() >= CHECK_INTERVAL {
                interface.check().await?;
                checked = began;
            }

            let is_ready = self.floating.api.is_ready().await;
            // Do not count as the holder if the last renewal is older than the lifetime after which the kernel removes
            // the address, as after this process was suspended. Another replica may have the address by now.
            let is_holding = || held.as_ref().is_some_and(|held| held.renewed.elapsed() < LIFETIME);
            let state = match is_ready {
                true if is_holding() => State::Holding,
                true => State::Able,
                false => State::Unready,
            };

            let is_named = self.report(state).await;
            // Without a leader, the holder keeps the address for as long as it is ready.
            if is_ready && is_named.unwrap_or_else(is_holding) {
                self.hold(interface, held, is_named.is_some()).await?;
            } else if held.is_some() {
                *held = None;
                self.release(interface).await;
            }
            *self.floating.alarm.lock() = None;
            sleep_until((began + REPORT_INTERVAL).into()).await;
        }
    }

    /// Adds or renews the address. It is announced only if `is_confirmed`, which means that the leader has just named
    /// this replica.
    async fn hold(&self, interface: &Interface, held: &mut Option<Held>, is_confirmed: bool) -> anyhow::Result<()> {
        interface.add_address().await?;
        let now = Instant::now();
        let held = held.get_or_insert_with(|| {
            tracing::info!(address = %self.address.ip(), interface = interface.name(), "took the floating address");
            Held { renewed: now, announced: None }
        });
        held.renewed = now;

        if is_confirmed && held.announced.is_none_or(|at| now - at >= ANNOUNCE_INTERVAL) {
            match interface.announce() {
                Ok(()) => held.announced = Some(now),
                Err(error) => tracing::debug!(%error, "announcing the floating address failed and is retried"),
            }
        }
        Ok(())
    }

    async fn release(&self, interface: &Interface) {
        interface.remove_address().await;
        tracing::info!(address = %self.address.ip(), "released the floating address");
    }
}

/// Listens on an address that the host does not have yet.
fn bind(address: SocketAddrV4) -> std::io::Result<TcpListener> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    rustix::net::sockopt::set_ip_freebind(&socket, true)?;
    socket.bind(address.into())?;
    socket.listen(listener::BACKLOG.into())
}
