//! Gives an image that was pulled under a rewritten name the name that its Pod has asked for. CRI has no call for that,
//! so this uses containerd's own API.

use std::collections::BTreeSet;

use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::reference::Reference;
use super::store::{POLL_INTERVAL, VISIBLE_TIMEOUT, has_name, request};
use crate::runtime::cri::api::containerd::{DeleteImageRequest, GetImageRequest, Image, ImageMessage};
use crate::runtime::cri::client::{Client, once};

const GET: &str = "/containerd.services.images.v1.Images/Get";
const CREATE: &str = "/containerd.services.images.v1.Images/Create";
const UPDATE: &str = "/containerd.services.images.v1.Images/Update";
const DELETE: &str = "/containerd.services.images.v1.Images/Delete";

/// Replaces the names that the pull of `pulled` has given to the image `id` with those of `wanted`.
pub(super) async fn rename(client: &Client, id: &str, pulled: &Reference, wanted: &Reference) -> Result<(), Status> {
    // The image is looked up by its ID, because another pull of the same name may have removed that name just now.
    let found: ImageMessage = client.call_containerd(GET, GetImageRequest { name: id.to_owned() }).await?;
    let image = found.image.unwrap_or_default();
    let digest = image.target.as_ref().map_or("", |target| &target.digest);
    let list_names = |name: &Reference| BTreeSet::from([name.to_string(), name.with_digest(digest).to_string()]);

    for name in list_names(wanted) {
        store_name(client, Image { name, ..image.clone() }).await?;
    }

    let old_names = list_names(pulled);
    for name in old_names.iter().cloned() {
        match client.call_containerd::<_, ()>(DELETE, DeleteImageRequest { name }).await {
            Err(status) if status.code() != Code::NotFound => return Err(status),
            _ => {}
        }
    }

    // containerd's CRI plugin learns of the changes by events.
    let deadline = Instant::now() + VISIBLE_TIMEOUT;
    while Instant::now() < deadline {
        let seen = once(client.images().image_status(request(&wanted.to_string()))).await?.image;
        if seen.is_some_and(|seen| seen.id == id && !has_name(&seen, |name| old_names.contains(name))) {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
    Err(Status::deadline_exceeded(format!("the runtime does not show the image as {wanted}")))
}

/// Creates a name, or moves it from the image that has it.
async fn store_name(client: &Client, image: Image) -> Result<(), Status> {
    let message = ImageMessage { image: Some(image) };
    match client.call_containerd::<_, ()>(CREATE, message.clone()).await {
        Err(status) if status.code() == Code::AlreadyExists => client.call_containerd(UPDATE, message).await,
        created => created,
    }
}
