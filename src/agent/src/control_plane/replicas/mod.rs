//! [`Replicas`]: the replicas of a control plane as a client sees them. The agent, its TCP proxy for the API and the
//! command line choose their replica here.
//!
//! A replica is *given* if the user has named its address, and *learned* if another replica has named it. A *probe* is
//! `GET /readyz` without a credential. It shows whether a replica can serve, and its response names the other replicas.
//!
//! A probe can be sent to several replicas at a time, which a write cannot. So a request goes only to a replica that
//! has answered a probe. The caller decides how old that answer may be.

mod members;
mod proxy;
mod race;
mod replica;
mod tls;

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quilt_api_types::agents::PASSTHROUGH_HEADER;
use reqwest::{Client, Url};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;
use tracing::{info, warn};

use self::members::Members;
pub use self::members::read_advertised;
use self::proxy::PROXY;
pub(crate) use self::proxy::{append_proxy, use_proxy};
pub(crate) use self::race::race;
use self::replica::Health;
pub use self::replica::Replica;
pub use self::tls::{http_client, tls_config};

/// How long a replica has to answer before the next one is tried as well.
pub(crate) const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// The default time limit for a probe. It grows on a slow link, and the user can set another for the given replicas.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between the probes of a replica that is in use.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// How long a replica may be silent or not ready before its clients move to one that is ready.
const GRACE: Duration = Duration::from_secs(1);
/// How long the result of a health probe is reused instead of probing again.
pub const FRESH: Duration = Duration::from_secs(1);
/// How long [`Replicas::choose_given_first`] waits for the given addresses alone.
const GIVEN_DELAY: Duration = Duration::from_secs(2);
const REFRESH_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// Whether a client uses more replicas than those that it was given.
#[derive(Debug, Clone)]
pub enum Discovery {
    Off,
    /// The client learns replicas. It keeps them for the next run in this file, if one is given.
    On(Option<PathBuf>),
}

/// Which replicas [`Replicas::refresh`] probes.
#[derive(Debug, Clone, Copy)]
pub enum Refresh {
    All,
    /// Only the replica in use, because thousands of agents must not each have a connection to every replica.
    InUse,
}

/// The replicas that did not respond to a probe, and why.
pub type Unreachable = Vec<(Arc<Replica>, reqwest::Error)>;

/// The outcome of probes that found no replica ready.
#[derive(Debug, Default)]
pub(crate) struct NoneReady {
    pub(crate) responded: Vec<Arc<Replica>>,
    unreachable: Unreachable,
}

/// The known replicas and their health. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Replicas {
    inner: Arc<Inner>,
    measures_round_trips: bool,
}

#[derive(Debug)]
struct Inner {
    given: Vec<String>,
    discovery: Discovery,
    timeout: Duration,
    state: Mutex<State>,
    /// The URL of the replica that was chosen last.
    in_use: watch::Sender<Option<String>>,
}

#[derive(Debug)]
struct State {
    /// Replaced when the CAs of the control plane change.
    http: Client,
    members: Members,
    /// The given replicas, followed by the learned ones.
    all: Vec<Arc<Replica>>,
}

impl State {
    fn set_members(&mut self, members: Members) {
        self.all.retain(|replica| replica.is_given || members.urls().any(|url| url == replica.url));
        for url in members.urls() {
            if self.all.iter().all(|replica| replica.url != url) {
                self.all.push(Arc::new(Replica::new(url, false)));
            }
        }
        self.members = members;
    }
}

impl Replicas {
    /// Creates the set of replicas. `given` are URLs without a trailing slash, and `timeout` limits their probes.
    #[must_use]
    pub fn new(given: Vec<String>, http: Client, discovery: Discovery, timeout: Duration) -> Self {
        let all = given.iter().map(|url| Arc::new(Replica::new(url.clone(), true))).collect();
        let mut state = State { http, members: Members::default(), all };
        if let Discovery::On(Some(file)) = &discovery {
            state.set_members(Members::read(file, &given));
        }

        Self {
            inner: Arc::new(Inner {
                given,
                discovery,
                timeout,
                state: Mutex::new(state),
                in_use: watch::Sender::default(),
            }),
            measures_round_trips: false,
        }
    }

    /// Lets time limits grow with the round trip to each replica. The agent uses this, while the command line keeps the
    /// limit that its user has set.
    pub(crate) fn with_measured_timeouts(self) -> Self {
        Self { measures_round_trips: true, ..self }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.inner.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[must_use]
    pub fn given(&self) -> &[String] {
        &self.inner.given
    }

    /// The URLs of the given replicas, then those of the learned ones.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        self.state().all.iter().map(|replica| replica.url.clone()).collect()
    }

    #[must_use]
    pub fn http(&self) -> Client {
        self.state().http.clone()
    }

    /// Sends further requests with another client.
    pub fn trust(&self, http: Client) {
        self.state().http = http;
    }

    /// Lists all replicas but those in `except`. The replica in use is first, and replicas that have failed are last.
    pub(crate) fn by_preference(&self, except: &[Arc<Replica>]) -> Vec<Arc<Replica>> {
        let mut all = self.state().all.clone();
        all.retain(|replica| except.iter().all(|other| other.url != replica.url));
        // The keys are cached, because the health may change during the sort.
        all.sort_by_cached_key(|one| (one.health() == Health::Failed, !self.is_in_use(one)));
        all
    }

    /// Chooses a replica that is not in `tried`: one that was ready at most `max_age` ago, or else one that responds at
    /// all.
    ///
    /// # Errors
    /// No replica responds. The list is empty if all were in `tried`.
    pub async fn choose(&self, tried: &[Arc<Replica>], max_age: Duration) -> Result<Arc<Replica>, Unreachable> {
        self.choose_among(self.by_preference(tried), max_age).await
    }

    /// Chooses a given replica, and a learned one only if no given replica responds. This is for requests that ask a
    /// replica about itself, which should reach the replica that the user has named.
    ///
    /// # Errors
    /// No replica responds. The list is empty if all were in `tried`.
    pub async fn choose_given_first(&self, tried: &[Arc<Replica>]) -> Result<Arc<Replica>, Unreachable> {
        let (given, learned) = self.by_preference(tried).into_iter().partition(|replica| replica.is_given);
        let unreachable = Mutex::new(Vec::new());
        let attempt = async |group| {
            let chosen = self.choose_among(group, FRESH).await;
            chosen.map_err(|more| unreachable.lock().unwrap_or_else(PoisonError::into_inner).extend(more)).ok()
        };

        let chosen = race(vec![attempt(given), attempt(learned)], GIVEN_DELAY).await;
        chosen.ok_or_else(|| unreachable.into_inner().unwrap_or_else(PoisonError::into_inner))
    }

    async fn choose_among(&self, among: Vec<Arc<Replica>>, max_age: Duration) -> Result<Arc<Replica>, Unreachable> {
        let chosen = self.open_ready(among, max_age, |replica| std::future::ready(Some(replica))).await;
        chosen.or_else(|NoneReady { responded, unreachable }| responded.into_iter().next().ok_or(unreachable))
    }

    /// Probes the replicas `among` in staggered attempts, and calls `open` for those that are ready. Returns the first
    /// success of `open`. Its replica is the one in use from then on.
    pub(crate) async fn open_ready<T, F: Future<Output = Option<T>>>(
        &self,
        among: Vec<Arc<Replica>>,
        max_age: Duration,
        open: impl Fn(Arc<Replica>) -> F,
    ) -> Result<T, NoneReady> {
        let outcome = Mutex::new(NoneReady::default());
        let responded = Notify::new();

        let mut attempts = Vec::new();
        for replica in among {
            let outcome = &outcome;
            let responded = &responded;
            let open = &open;
            attempts.push(async move {
                let is_fresh = matches!(replica.health(), Health::Ready(at) if at.elapsed() < max_age);
                let is_ready = if is_fresh { Ok(true) } else { self.probe(&replica).await };
                match is_ready {
                    Ok(true) => {
                        let opened = open(Arc::clone(&replica)).await?;
                        self.prefer(&replica);
                        return Some(opened);
                    }
                    Ok(false) => {
                        outcome.lock().unwrap_or_else(PoisonError::into_inner).responded.push(replica);
                        responded.notify_one();
                    }
                    Err(error) => {
                        outcome.lock().unwrap_or_else(PoisonError::into_inner).unreachable.push((replica, error));
                    }
                }
                None
            });
        }

        let opened = tokio::select! {
            biased;
            opened = race(attempts, ATTEMPT_DELAY) => opened,
            // Without a Raft majority, the other replicas may all hang. So the wait ends soon after one has responded:
            // that replica can at least tell the client why it is not ready.
            () = async { responded.notified().await; sleep(GRACE).await; } => None,
        };
        opened.ok_or_else(|| outcome.into_inner().unwrap_or_else(PoisonError::into_inner))
    }

    fn prefer(&self, replica: &Replica) {
        if self.is_in_use(replica) {
            return;
        }

        if let Some(before) = self.inner.in_use.send_replace(Some(replica.url.clone())) {
            info!(from = %before, to = %replica.url, "using another replica");
        }
    }

    fn is_in_use(&self, replica: &Replica) -> bool {
        self.inner.in_use.borrow().as_ref() == Some(&replica.url)
    }

    /// Returns a receiver of the URL of the replica that requests go to first.
    pub(crate) fn watch_in_use(&self) -> watch::Receiver<Option<String>> {
        self.inner.in_use.subscribe()
    }

    /// Probes a replica, and returns whether it is ready. Any status below 500 counts as ready, because a proxy in
    /// front of the replica may not pass `/readyz` on.
    async fn probe(&self, replica: &Arc<Replica>) -> Result<bool, reqwest::Error> {
        let proxy = Url::parse(&replica.url).ok().and_then(|url| PROXY.describe(&url));
        let mut response = match self.send_probe(replica).await {
            Ok(response) => response,
            // A timeout during a download from this replica is no failure, because the answer may be queued behind the
            // download. Keep the known health.
            Err(error) if error.is_timeout() && replica.downloads.is_within(GRACE) => {
                return Ok(replica.health() != Health::Failed);
            }
            Err(error) => {
                error.url().inspect(|url| PROXY.note_failure(url, proxy.is_some()));
                let way = proxy.map(|proxy| format!(" (through the proxy {proxy} of HTTPS_PROXY)")).unwrap_or_default();
                replica.mark_failed(&format!("{}{way}", root_cause(&error)));
                return Err(error);
            }
        };
        PROXY.note_success(response.url(), response.remote_addr());

        // The error page of a proxy lacks the header, and says nothing about the replicas behind it.
        let is_proxied = response.headers().contains_key(PASSTHROUGH_HEADER);
        if is_proxied || !response.status().is_server_error() {
            replica.needs_passthrough.store(is_proxied, Ordering::Relaxed);
        }

        // The body must be read, so that the connection can be used again.
        let body = response.chunk().await.ok().flatten().unwrap_or_default();
        if response.status().is_server_error() {
            let body = String::from_utf8_lossy(&body);
            let check = body.lines().find_map(|line| line.strip_prefix("[-]"));
            replica.mark_failed(&check.map_or_else(|| format!("HTTP status {}", response.status()), str::to_owned));
            return Ok(false);
        }

        replica.mark_ready();
        // Learn the other replicas only over TLS, which proves that their addresses come from the control plane.
        if response.url().scheme() == "https"
            && let Some(header) = response.headers().get(members::HEADER)
        {
            self.learn(header.to_str().unwrap_or_default());
        }
        Ok(true)
    }

    async fn send_probe(&self, replica: &Arc<Replica>) -> reqwest::Result<reqwest::Response> {
        let usual = if replica.is_given { self.inner.timeout } else { self.inner.timeout.min(PROBE_TIMEOUT) };
        let request = self.http().get(format!("{}/readyz", replica.url)).timeout(replica.scale_timeout(usual));
        let start = Instant::now();
        let response = request.send().await;

        match &response {
            Ok(_) if self.measures_round_trips => replica.record_round_trip(start.elapsed()),
            Err(error) if self.measures_round_trips && error.is_timeout() => {
                let replica = Arc::clone(replica);
                tokio::spawn(async move { replica.measure_round_trip().await });
            }
            _ => {}
        }

        response
    }

    /// Takes over the list of replicas from the header of a probe's response, and stores it.
    fn learn(&self, header: &str) {
        let Discovery::On(file) = &self.inner.discovery else { return };
        let mut state = self.state();
        let Some(members) = state.members.updated(header).filter(|members| *members != state.members) else { return };

        let knew_more = state.all.len() > self.given().len();
        state.set_members(members.clone());
        let knows_more = state.all.len() > self.given().len();
        drop(state);

        info!(replicas = %members.urls().collect::<Vec<_>>().join(","), "learned the replicas");
        if (knew_more || knows_more)
            && let Some(file) = file
            && let Err(error) = members.write(file, self.given())
        {
            warn!(file = %file.display(), %error, "cannot store the replicas: the next start knows only the given ones");
        }
    }

    /// Keeps the list of replicas up to date, and never completes. It probes more often at first, when replicas may
    /// still be starting.
    pub async fn refresh(&self, which: Refresh) {
        let mut pause = PROBE_INTERVAL;
        loop {
            match which {
                // Skip the probe during a download: it would be queued behind the download, so another replica would
                // answer first and be chosen.
                Refresh::InUse if self.by_preference(&[]).iter().any(|one| one.downloads.is_within(GRACE)) => {}
                Refresh::InUse => drop(self.choose(&[], Duration::ZERO).await),
                Refresh::All => {
                    let all = self.by_preference(&[]);
                    futures::future::join_all(all.iter().map(|replica| self.probe(replica))).await;
                }
            }
            sleep(pause).await;
            pause = (pause * 2).min(REFRESH_INTERVAL_MAX);
        }
    }

    /// Completes when a replica that is in use has hung or not been ready for a second, and another one is ready.
    pub async fn supervise(&self, replica: &Arc<Replica>) {
        let probe = async {
            let _turn = replica.prober.lock().await;
            loop {
                sleep(PROBE_INTERVAL).await;
                tokio::select! {
                    biased;
                    () = self.wait_until_ready(replica) => {}
                    () = self.find_replacement(replica) => break,
                }
            }
            replica.mark_failed("it does not respond");
            replica.lost.notify_waiters();
        };

        tokio::select! {
            biased;
            () = replica.lost.notified() => {}
            () = probe => {}
        }
    }

    /// Does the same as [`Replicas::supervise`], but begins to probe only once other requests have failed at this
    /// replica or gone elsewhere.
    pub(crate) async fn supervise_if_suspect(&self, replica: &Arc<Replica>) {
        while replica.health() != Health::Failed && self.is_in_use(replica) {
            sleep(PROBE_INTERVAL).await;
        }
        self.supervise(replica).await;
    }

    async fn wait_until_ready(&self, replica: &Arc<Replica>) {
        while !self.probe(replica).await.unwrap_or(false) {
            sleep(PROBE_INTERVAL).await;
        }
    }

    /// Completes when `replica` has failed or gone silent, and another replica is ready. The other replica is probed
    /// anew, so that a pause of this host or of its network causes no failover.
    async fn find_replacement(&self, replica: &Arc<Replica>) {
        loop {
            let received = replica.received();
            let failed = async {
                sleep(GRACE).await;
                while replica.health() != Health::Failed {
                    sleep(PROBE_INTERVAL).await;
                }
            };
            let _is_paused = replica.downloads.limit_pause(GRACE, failed).await;

            // On a slow link, `replica` may send data again while the other replicas are probed. The failover is then
            // abandoned.
            let paused = Instant::now();
            let is_lost = || {
                let has_sent = replica.received() != received || replica.downloads.is_within(paused.elapsed());
                !has_sent || replica.health() == Health::Failed
            };
            let resumed = async {
                while is_lost() {
                    sleep(ATTEMPT_DELAY).await;
                }
            };

            let others = self.by_preference(std::slice::from_ref(replica));
            let confirm = |_| std::future::ready(is_lost().then_some(()));
            tokio::select! {
                biased;
                () = resumed => {}
                found = self.open_ready(others, Duration::ZERO, confirm) => if found.is_ok() {
                    return;
                },
            }
        }
    }
}

/// Returns the text of an error's innermost cause. The text of reqwest itself is only "error sending request".
pub(crate) fn root_cause(error: &reqwest::Error) -> String {
    let mut text = if error.is_timeout() { "timeout".to_owned() } else { error.to_string() };
    let mut source = std::error::Error::source(error);
    while let Some(cause) = source {
        text = cause.to_string();
        source = cause.source();
    }
    text
}
