//! [`Candidate`]: a replica offers to hold the floating address, and holds it while the leader names it.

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
/// Announcements are repeated, because one may be lost, or be followed by an answer of the previous holder.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
/// Between two checks of the interface, also after one has failed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Ten seconds: the other host may belong to another control plane, whose address is just moving.
const PROBES_AFTER_CONFLICT: u32 = 40;

pub(super) struct Candidate<'a> {
    pub(super) floating: &'a FloatingAddress,
    pub(super) address: SocketAddrV4,
    pub(super) serving: &'a Serving,
    pub(super) end: &'a CancellationToken,
}

/// When the holder has last renewed and announced the address.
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
            if self.floating.alarm.lock().replace(alarm.clone()).as_ref() != Some(&alarm) {
                tracing::warn!("{alarm}");
            }
            self.report(State::Unable(format!("{error:#}"))).await;
            self.end.run_until_cancelled(sleep(CHECK_INTERVAL)).await;
        }
    }

    /// Whether the leader names this replica, if it answers.
    async fn report(&self, state: State) -> Option<bool> {
        let choice = self.floating.ask_leader(self.address, Some(state)).await?;
        Some(choice.named == Some(self.floating.api.replica.id().0))
    }

    /// Checks that this replica can hold the address, and that no host but a replica has it. Returns a listener, unless
    /// that of the API gets the address's connections too.
    async fn prepare(&self, mut probes: u32) -> anyhow::Result<(Interface, Option<TcpListener>)> {
        let listen = self.floating.listen;
        ensure!(!listen.ip().is_loopback(), "it serves only its own host, at {listen}; change its --listen");
        let interface = Interface::open(*self.address.ip()).await?;
        while probes > 0 {
            let other = interface.probe().await?;
            match (self.floating.ask_leader(self.address, None).await, other) {
                (None, _) => sleep(CHECK_INTERVAL).await,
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
            // Clients learn that their connections end only while the address is here.
            sleep(REPORT_INTERVAL).await;
            self.release(interface).await;
            self.report(State::Unready).await;
        }
        if let Some(listener) = listener {
            listener.await?;
        }
        outcome.unwrap_or(Ok(()))
    }

    /// Ends only with an error.
    async fn follow_leader(&self, interface: &Interface, held: &mut Option<Held>) -> anyhow::Result<()> {
        let mut checked = Instant::now();
        loop {
            let began = Instant::now();
            if checked.elapsed() >= CHECK_INTERVAL {
                interface.check().await?;
                checked = began;
            }
            let is_ready = self.floating.api.is_ready().await;
            // After a suspension of this process another replica may have the address.
            let is_holding = || held.as_ref().is_some_and(|held| held.renewed.elapsed() < LIFETIME);
            let state = match is_ready {
                true if is_holding() => State::Holding,
                true => State::Able,
                false => State::Unready,
            };
            let is_named = self.report(state).await;
            // Without a leader the holder stays for as long as it is ready.
            if is_ready && is_named.unwrap_or_else(is_holding) {
                self.hold(interface, held, is_named.is_some()).await?;
            } else if held.take().is_some() {
                self.release(interface).await;
            }
            *self.floating.alarm.lock() = None;
            sleep_until((began + REPORT_INTERVAL).into()).await;
        }
    }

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
