//! [`Pulls`]: the image pulls in progress. Pods that want the same image with the same logins share one pull.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quilt_api_types::agents::RegistryLogin;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};
use tracing::Instrument;

use super::reference::Reference;
use super::rename::rename;
use crate::runtime::cri::api::{AuthConfig, ImageSpec, PullImageRequest, containerd};
use crate::runtime::cri::client::{Client, is_unavailable};
use crate::runtime::cri::containerd::{Registries, Rewritten};

const PARALLEL_MAX: usize = 4;
/// How long a pull may run without a check of its progress. After this time it goes on only while downloads advance,
/// because containerd 1.6 would wait for ever for a stalled download. The time is long because containerd shows no
/// progress while it unpacks, and other runtimes show none at all.
const UNCHECKED_TIME: Duration = Duration::from_secs(2 * 60 * 60);
/// How long all downloads may stand still after [`UNCHECKED_TIME`].
const PAUSE_MAX: Duration = Duration::from_secs(10 * 60);
/// A pull is cancelled when no Pod has waited for it for this long. It is not cancelled at once, because a Pod that
/// changes stops waiting and then immediately waits again.
const ABANDONED_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PullRequest {
    pub(super) image: String,
    pub(super) registry: String,
    /// The logins from the Pod's pull secrets. They are tried in turn, and then the node's own logins.
    pub(super) logins: Vec<RegistryLogin>,
}

#[derive(Debug, Clone)]
pub(super) struct Pulled {
    pub(super) image_id: String,
    /// The duration of the pull, without the wait for other pulls.
    pub(super) duration: Duration,
}

#[derive(Debug, Clone)]
pub(super) struct PullError {
    pub(super) message: String,
    /// Whether the runtime was down, which says nothing about the registry.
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

    /// Pulls an image, or waits for a running pull of the same request. Cancel safe.
    pub(super) async fn pull(self: &Arc<Self>, request: &PullRequest) -> Result<Pulled, PullError> {
        loop {
            let mut progress = self.join(request);
            // A pull ends without a result if it was abandoned just now. The loop then starts a new one.
            if let Some(result) = progress.wait_for(Option::is_some).await.ok().and_then(|result| result.clone()) {
                return result;
            }
        }
    }

    fn running(&self) -> MutexGuard<'_, Vec<(PullRequest, Progress)>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Subscribes to the running pull of this request, or starts one.
    fn join(self: &Arc<Self>, request: &PullRequest) -> watch::Receiver<Option<Result<Pulled, PullError>>> {
        let mut running = self.running();
        if let Some((_, progress)) = running.iter().find(|(other, _)| other == request) {
            return progress.subscribe();
        }

        let (progress, receiver) = watch::channel(None);
        running.push((request.clone(), progress.clone()));
        let pulls = Arc::clone(self);
        let request = request.clone();
        let work = async move {
            let result = tokio::select! {
                result = pulls.run(&request) => Some(result),
                () = abandoned(&progress) => None,
            };
            pulls.running().retain(|(other, _)| *other != request);
            progress.send_replace(result);
        };
        tokio::spawn(work.in_current_span());

        receiver
    }

    async fn run(&self, request: &PullRequest) -> Result<Pulled, PullError> {
        let _slot = self.slots.acquire().await;
        let start = Instant::now();
        let finish = |image_id| Pulled { image_id, duration: start.elapsed() };

        let mut earlier_failure = String::new();
        if let Ok(wanted) = Reference::parse(&request.image)
            && let Some(rewritten) = self.registries.rewrite(&request.registry, &wanted.path)
        {
            match self.pull_rewritten(request, &wanted, &rewritten).await {
                Ok(image_id) => return Ok(finish(image_id)),
                Err(error) if error.is_transient => return Err(error),
                Err(error) => earlier_failure = format!("as {} from the mirrors: {}; ", rewritten.path, error.message),
            }
        }

        let pulled = self.try_logins(request, &request.image).await;
        pulled.map(finish).map_err(|error| PullError { message: earlier_failure + &error.message, ..error })
    }

    /// Pulls an image from the mirrors under its rewritten name, and stores it under its own. Returns its ID.
    async fn pull_rewritten(
        &self,
        request: &PullRequest,
        wanted: &Reference,
        rewritten: &Rewritten,
    ) -> Result<String, PullError> {
        let name = wanted.with_repository(&rewritten.registry, &rewritten.path);
        let name =
            name.map_err(|why| PullError { message: format!("{why}; correct the rewrite"), is_transient: false })?;
        let image_id = self.try_logins(request, &name.to_string()).await?;

        match rename(&self.client, &image_id, &name, wanted).await {
            Ok(()) => Ok(image_id),
            Err(status) => {
                Err(PullError { message: status.message().to_owned(), is_transient: is_unavailable(&status) })
            }
        }
    }

    /// Pulls `image` with the logins for the request, and returns its ID.
    async fn try_logins(&self, request: &PullRequest, image: &str) -> Result<String, PullError> {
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
            let pull = PullImageRequest { image: Some(ImageSpec { image: image.to_owned() }), auth };
            let mut images = self.client.images();
            let stalled = async {
                sleep(UNCHECKED_TIME).await;
                wait_until_unchanged(PAUSE_MAX, || list_downloads(&self.client)).await;
            };
            let answer = tokio::select! {
                answer = images.pull_image(pull) => Some(answer),
                () = stalled => None,
            };

            match answer {
                Some(Ok(pulled)) => return Ok(pulled.into_inner().image_ref),
                Some(Err(status)) if is_unavailable(&status) => {
                    return Err(PullError { message: status.message().to_owned(), is_transient: true });
                }
                Some(Err(status)) => errors.push(status.message().to_owned()),
                None => errors.push("the pull has timed out".to_owned()),
            }
        }

        errors.dedup();
        Err(PullError { message: errors.join("; "), is_transient: false })
    }
}

/// Returns the bytes that containerd has of each incomplete layer. It does not say which pull a layer belongs to.
async fn list_downloads(client: &Client) -> BTreeMap<String, i64> {
    let path = "/containerd.services.content.v1.Content/ListStatuses";
    let listed: containerd::ListStatusesResponse =
        client.call_containerd(path, containerd::ListStatusesRequest {}).await.unwrap_or_default();
    listed.statuses.into_iter().map(|status| (status.r#ref, status.offset)).collect()
}

async fn wait_until_unchanged<F: Future<Output: PartialEq>>(interval: Duration, mut read: impl FnMut() -> F) {
    let mut before = read().await;
    loop {
        sleep(interval).await;
        let now = read().await;
        if now == before {
            return;
        }
        before = now;
    }
}

/// Completes when no Pod has waited for the pull for [`ABANDONED_AFTER`].
async fn abandoned(progress: &Progress) {
    loop {
        progress.closed().await;
        sleep(ABANDONED_AFTER).await;
        if progress.is_closed() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_pull_is_given_up_at_its_first_pause() {
        let mut offsets = [1, 2, 3, 3, 4].into_iter();
        wait_until_unchanged(Duration::ZERO, || std::future::ready(offsets.next())).await;
        assert_eq!(offsets.next(), Some(4));
    }
}
