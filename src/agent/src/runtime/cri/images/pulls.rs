//! [`Pulls`]: the pulls in progress. Pods that want the same image with the same logins share one.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quilt_api_types::agents::RegistryLogin;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::runtime::cri::api::{AuthConfig, ImageSpec, PullImageRequest};
use crate::runtime::cri::client::{Client, is_unavailable};
use crate::runtime::cri::containerd::Registries;

const PARALLEL_MAX: usize = 4;
/// containerd 1.6 would wait for ever for a download that has stalled.
const PULL_TIMEOUT: Duration = Duration::from_secs(2 * 60 * 60);
/// A pull is cancelled when no Pod has waited for it for this long. One that has changed comes back at once.
const ABANDONED_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PullRequest {
    pub(super) image: String,
    pub(super) registry: String,
    /// Those of the Pod. They are tried in turn, and then those of the node.
    pub(super) logins: Vec<RegistryLogin>,
}

#[derive(Debug, Clone)]
pub(super) struct Pulled {
    pub(super) image_id: String,
    /// Without the wait for other pulls.
    pub(super) duration: Duration,
}

#[derive(Debug, Clone)]
pub(super) struct PullError {
    pub(super) message: String,
    /// The runtime was down, which says nothing about the registry.
    pub(super) is_transient: bool,
}

type Progress = watch::Sender<Option<Result<Pulled, PullError>>>;

#[derive(Debug)]
pub(super) struct Pulls {
    client: Client,
    registries: Registries,
    running: Mutex<Vec<(PullRequest, Progress)>>,
    slots: Semaphore,
}

impl Pulls {
    pub(super) fn new(client: Client, registries: Registries) -> Arc<Self> {
        Arc::new(Self { client, registries, running: Mutex::default(), slots: Semaphore::new(PARALLEL_MAX) })
    }

    /// Cancel safe.
    pub(super) async fn pull(self: &Arc<Self>, request: &PullRequest) -> Result<Pulled, PullError> {
        loop {
            let mut progress = self.join(request);
            // It ends without a result if it was abandoned just now.
            if let Some(result) = progress.wait_for(Option::is_some).await.ok().and_then(|result| result.clone()) {
                return result;
            }
        }
    }

    fn running(&self) -> MutexGuard<'_, Vec<(PullRequest, Progress)>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn join(self: &Arc<Self>, request: &PullRequest) -> watch::Receiver<Option<Result<Pulled, PullError>>> {
        let mut running = self.running();
        if let Some((_, progress)) = running.iter().find(|(other, _)| other == request) {
            return progress.subscribe();
        }
        let (progress, receiver) = watch::channel(None);
        running.push((request.clone(), progress.clone()));
        let (pulls, request) = (Arc::clone(self), request.clone());
        tokio::spawn(async move {
            let result = tokio::select! {
                result = pulls.try_logins(&request) => Some(result),
                () = abandoned(&progress) => None,
            };
            pulls.running().retain(|(other, _)| *other != request);
            progress.send_replace(result);
        });
        receiver
    }

    async fn try_logins(&self, request: &PullRequest) -> Result<Pulled, PullError> {
        let _slot = self.slots.acquire().await;
        let start = Instant::now();
        let logins = request.logins.iter().map(|RegistryLogin { username, password, .. }| AuthConfig {
            username: username.clone(),
            password: password.clone(),
            ..AuthConfig::default()
        });
        let mut logins: Vec<_> = logins.chain(self.registries.logins(&request.registry)).map(Some).collect();
        if logins.is_empty() {
            logins.push(None);
        }
        let mut errors = Vec::new();
        for auth in logins {
            let pull = PullImageRequest { image: Some(ImageSpec { image: request.image.clone() }), auth };
            match timeout(PULL_TIMEOUT, self.client.images().pull_image(pull)).await {
                Ok(Ok(pulled)) => {
                    return Ok(Pulled { image_id: pulled.into_inner().image_ref, duration: start.elapsed() });
                }
                Ok(Err(status)) if is_unavailable(&status) => {
                    return Err(PullError { message: status.message().to_owned(), is_transient: true });
                }
                Ok(Err(status)) => errors.push(status.message().to_owned()),
                Err(_elapsed) => errors.push("the pull has timed out".to_owned()),
            }
        }
        errors.dedup();
        Err(PullError { message: errors.join("; "), is_transient: false })
    }
}

async fn abandoned(progress: &Progress) {
    loop {
        progress.closed().await;
        sleep(ABANDONED_AFTER).await;
        if progress.is_closed() {
            return;
        }
    }
}
