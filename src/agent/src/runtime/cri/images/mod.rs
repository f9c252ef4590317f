//! The images of a node. The agent pulls and removes them as a kubelet does, with a kubelet's reasons and Events. The
//! command line imports and lists them through an [`ImageStore`].
//!
//! | module | job |
//! | --- | --- |
//! | `reference`, `logins` | parse the name of an image, and choose the logins for it |
//! | `pulls`, `backoff` | run pulls, and delay them after failures |
//! | `rename` | gives an image from a mirror with `rewrite` its own name |
//! | `collect` | removes unused images |
//! | `store`, `archive` | import, list and remove images for the command line |
//! | `oci`, `demo` | build images in memory |

mod archive;
mod backoff;
mod collect;
mod demo;
mod logins;
pub(super) mod oci;
mod pulls;
mod reference;
mod rename;
mod store;

pub use demo::{DEMO_NAMES, import_demo};
pub use store::{ImageStore, StoredImage, import};

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quilt_api_types::agents::NodeImage;
use quilt_values::well_known::NO_IMAGE;
use tokio::time::Instant;
use tracing::warn;

use self::backoff::PullBackoff;
use self::collect::Collector;
use self::pulls::{PullRequest, Pulls};
use self::reference::{Reference, is_digest};
use crate::control_plane::events::EventType::{Normal, Warning};
use crate::control_plane::events::{EventReporter, EventType};
use crate::options::AgentOptions;
use crate::pod::references::References;
use crate::pod::{Container, Pod};
use crate::runtime::cri::api;
use crate::runtime::cri::client::{Client, repeated};
use crate::runtime::cri::containerd::{Paths, Registries};
use crate::runtime::{PulledImage, StartError, StartReason};

/// The most images that the Node lists, as with a kubelet.
const LISTED_MAX: usize = 50;
/// The most names that the Node lists for each image, as with a kubelet.
const NAMES_MAX: usize = 5;

/// A Pod, and the name of the container that needs an image.
type About<'a> = (&'a Pod, &'a str);

/// Describes an image for the status of a container. Among the image's names, it prefers the one that the container has
/// `asked` for.
pub(super) fn describe(image: &api::Image, asked: &str) -> PulledImage {
    let tag = Reference::parse(asked)
        .ok()
        .map(|reference| reference.to_string())
        .filter(|name| image.repo_tags.contains(name));
    let name = tag.as_ref().or_else(|| image.repo_tags.first()).unwrap_or(&image.id).clone();
    PulledImage { name, id: image.repo_digests.first().unwrap_or(&image.id).clone() }
}

/// The agent's access to images. Cheap to clone. Unused images are removed in the background until the last clone is
/// dropped.
#[derive(Debug, Clone)]
pub(crate) struct Images {
    client: Client,
    events: EventReporter,
    pulls: Arc<Pulls>,
    backoff: Arc<Mutex<PullBackoff>>,
    collector: Arc<Collector>,
}

impl Images {
    pub(crate) fn new(client: Client, options: &AgentOptions, events: EventReporter) -> Self {
        let collector = Arc::new(Collector::new(client.clone(), Paths::new(&options.data_dir)));
        tokio::spawn(Collector::run(Arc::downgrade(&collector), options.containers.image_gc_threshold_percent));

        let registries = Registries::read(options.containers.registries_file.as_deref());
        let registries = registries.inspect_err(|error| warn!(%error, "the file of registries has become invalid"));
        Self {
            pulls: Pulls::new(client.clone(), registries.unwrap_or_default()),
            client,
            events,
            backoff: Arc::default(),
            collector,
        }
    }

    /// Lists the largest images, the largest first.
    pub(crate) async fn list(&self) -> Option<Vec<NodeImage>> {
        let describe = |api::Image { mut repo_digests, mut repo_tags, size, .. }| {
            // Sort the names, because the runtime returns them in any order.
            repo_digests.sort();
            repo_tags.sort();
            NodeImage { names: repo_digests.into_iter().chain(repo_tags).take(NAMES_MAX).collect(), size_bytes: size }
        };

        let listed = self.client.images().list_images(api::Empty {}).await.ok()?.into_inner().images;
        let mut images: Vec<_> = listed.into_iter().map(describe).collect();
        images.sort_by(|one, other| (other.size_bytes, &one.names).cmp(&(one.size_bytes, &other.names)));
        images.truncate(LISTED_MAX);
        Some(images)
    }

    /// Removes all unused images. This frees disk space before pods are evicted for it.
    pub(crate) async fn remove_unused(&self) {
        self.collector.collect(None).await;
    }

    /// Returns the image of a container, and pulls it if the pull policy says so. Cancel safe, and cheap while the pull
    /// is delayed by backoff.
    pub(crate) async fn ensure(
        &self,
        pod: &Pod,
        container: &Container,
        references: &References,
    ) -> Result<api::Image, StartError> {
        let about = (pod, container.name.as_str());
        let name = &container.image;

        if !references.missing_pull_secrets.is_empty() {
            let message = format!(
                "Unable to retrieve some image pull secrets ({}); attempting to pull the image may not succeed.",
                references.missing_pull_secrets.join(", ")
            );
            self.events.report(pod, Warning, "FailedToRetrieveImagePullSecret", &message);
        }

        if name == NO_IMAGE {
            let message = "the workload names no image, and this node runs only containers from images: set image";
            return Err(self.fail(about, "InspectFailed", "InvalidImageName", message.to_owned()));
        }
        let reference = Reference::parse(name).map_err(|error| {
            let message =
                format!("Failed to apply default image tag {name:?}: couldn't parse image name {name:?}: {error}");
            self.fail(about, "InspectFailed", "InvalidImageName", message)
        })?;
        let image = if is_digest(name) { name.clone() } else { reference.to_string() };
        let policy = match container.image_pull_policy.as_str() {
            "" if reference.is_latest() => "Always",
            policy => policy,
        };

        let present = self.inspect(about, name, &image).await?;
        let is_present = present.is_some();
        if policy != "Always"
            && let Some(present) = present
        {
            self.report(about, Normal, "Pulled", &format!("Container image {name:?} already present on machine"));
            return Ok(present);
        }

        if policy == "Never" {
            let message = format!("Container image {name:?} is not present with pull policy of Never");
            return Err(self.fail(about, "ErrImageNeverPull", "ErrImageNeverPull", message));
        }

        let logins = logins::matching(&references.registry_logins, &reference);
        let request = PullRequest { image, registry: reference.registry, logins };
        self.check_backoff(about, name, &request)?;
        self.pull(about, name, request, is_present).await
    }

    fn backoff(&self) -> MutexGuard<'_, PullBackoff> {
        self.backoff.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn check_backoff(&self, about: About<'_>, name: &str, request: &PullRequest) -> Result<(), StartError> {
        let mut backoff = self.backoff();
        let Some(failed) = backoff.delaying(&about.0.uid, request, Instant::now()) else { return Ok(()) };

        let message = format!("Back-off pulling image {name:?}");
        if !failed.is_reported {
            failed.is_reported = true;
            self.report(about, Normal, "BackOff", &message);
            self.report(about, Warning, "Failed", "Error: ImagePullBackOff");
        }

        Err(StartError {
            reason: StartReason::Other("ImagePullBackOff"),
            message: format!("{message}: ErrImagePull: {}", failed.message),
        })
    }

    async fn pull(
        &self,
        about: About<'_>,
        name: &str,
        request: PullRequest,
        is_present: bool,
    ) -> Result<api::Image, StartError> {
        self.report(about, Normal, "Pulling", &format!("Pulling image {name:?}"));
        let start = Instant::now();

        let mut message = match self.pulls.pull(&request).await {
            Ok(pulled) => {
                let total = start.elapsed();
                if let Some(image) = self.inspect(about, name, &pulled.image_id).await? {
                    self.backoff().reset(&about.0.uid, &request);
                    let message = format!(
                        "Successfully pulled image {name:?} in {:.3?} ({total:.3?} including waiting). Image size: {} bytes.",
                        pulled.duration.min(total),
                        image.size
                    );
                    self.report(about, Normal, "Pulled", &message);
                    return Ok(image);
                }
                "the image was removed right after its pull".to_owned()
            }
            Err(error) if error.is_transient => {
                return Err(StartError { reason: StartReason::Other("ErrImagePull"), message: error.message });
            }
            Err(error) => error.message,
        };

        if is_present {
            message += ". The node has this image: to use it, set imagePullPolicy to IfNotPresent";
        }
        self.report(about, Warning, "Failed", &format!("Failed to pull image {name:?}: {message}"));
        self.report(about, Warning, "Failed", "Error: ErrImagePull");
        self.backoff().record_failure(&about.0.uid, request, message.clone(), Instant::now());
        Err(StartError { reason: StartReason::Other("ErrImagePull"), message })
    }

    /// Looks an image up, and records it as just used. That delays its removal as an unused image, which leaves time to
    /// create the container that needs it.
    async fn inspect(&self, about: About<'_>, name: &str, image: &str) -> Result<Option<api::Image>, StartError> {
        let call = || {
            let mut images = self.client.images();
            let request = store::request(image);
            async move { images.image_status(request).await }
        };

        let status = repeated(call).await.map_err(|status| {
            let message = format!("Failed to inspect image {name:?}: {}", status.message());
            self.fail(about, "InspectFailed", "ImageInspectError", message)
        })?;
        Ok(status.image.inspect(|image| self.collector.record_use(image)))
    }

    fn report(&self, about: About<'_>, event_type: EventType, reason: &str, message: &str) {
        let (pod, container) = about;
        self.events.report_for(pod, container, event_type, reason, message);
    }

    fn fail(&self, about: About<'_>, event: &'static str, reason: &'static str, message: String) -> StartError {
        self.report(about, Warning, event, &message);
        self.report(about, Warning, "Failed", &format!("Error: {reason}"));
        StartError { reason: StartReason::Other(reason), message }
    }
}
