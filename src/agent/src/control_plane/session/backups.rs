//! The requests that a node sends to the control plane for the backups of volumes. Backups are made with restic, and
//! the replicas forward its requests to the object store that holds the restic repositories.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{TryStreamExt, stream};
use http_body_util::BodyExt;
use quilt_api_types::service::Success;
use quilt_api_types::volume_backups::{BackupTasks, DirectoryReport, DirectoryVerdict, TaskReport};
use reqwest::header::HeaderMap;
use reqwest::{Body, Client, Method, Response};
use tokio::time::timeout;

use super::{Session, SessionError};
use crate::control_plane::client::{ApiRequest, log_if_failed};
use crate::control_plane::replicas::{FRESH, root_cause};
use crate::host::progress::LastProgress;

/// How long a transfer may stand still. That is longer than a replica makes a transfer wait for other transfers and for
/// the object store.
const PAUSE_MAX: Duration = Duration::from_secs(900);

impl Session {
    pub(crate) async fn list_backup_tasks(
        &self,
        volumes: &[String],
        wait_secs: u64,
    ) -> Result<BackupTasks, SessionError> {
        let path = self.path(&format!("/backup-tasks?wait_secs={wait_secs}&volumes={}", volumes.join(",")));
        Ok(self.send(ApiRequest::get(path).long_poll(Duration::from_secs(wait_secs))).await?.body)
    }

    pub(crate) async fn report_task(&self, volume: &str, body: &TaskReport) -> Result<(), SessionError> {
        let request = ApiRequest::post(self.path(&format!("/volumes/{volume}/report")), body);
        self.send::<Success>(request).await.map(drop)
    }

    pub(crate) async fn report_directories(&self, body: &DirectoryReport) -> Result<DirectoryVerdict, SessionError> {
        Ok(self.send(ApiRequest::post(self.path("/directories"), body).on_new_route()).await?.body)
    }

    /// Returns a client for a restic repository. `side` is `own` for the repository that holds the backups of the
    /// volume's PersistentVolumeClaim, and `source` for the repository that the volume is restored from.
    pub(crate) fn open_repository(&self, volume: &str, side: &str) -> Result<RepositoryClient, String> {
        let base = self.path(&format!("/volumes/{volume}/restic/{side}/"));
        Ok(RepositoryClient { http: self.inner.control.build_bulk_client()?, session: self.clone(), base })
    }
}

/// Sends requests of restic's REST protocol to any replica. It does not retry.
#[derive(Debug)]
pub(crate) struct RepositoryClient {
    session: Session,
    http: Client,
    base: String,
}

impl RepositoryClient {
    pub(crate) async fn send(
        &self,
        method: Method,
        file: &str,
        headers: HeaderMap,
        body: Body,
    ) -> Result<Response, String> {
        let replicas = &self.session.inner.control.replicas;
        let replica = replicas.choose(&[], FRESH).await.map_err(|_| "no server responds")?;
        let request = self.http.request(method, format!("{}{}{file}", replica.url, self.base)).headers(headers);
        let request = request.header("x-quilt-node-token", &self.session.inner.identity.token);

        let upload = Arc::new(LastProgress::default());
        let sending = request.body(record_progress(body, Arc::clone(&upload))).send();
        let sent = tokio::select! {
            sent = upload.limit_pause(PAUSE_MAX, sending) => sent,
            () = replicas.supervise(&replica) => return Err(format!("{} does not respond", replica.url)),
        };
        let sent = sent.map_err(|stalled| format!("{}: {stalled}", replica.url))?;
        let response = sent.map_err(|error| format!("{}: {}", replica.url, root_cause(&error)))?;

        log_if_failed(&replica, &response);
        Ok(http::Response::from(response).map(|body| limit_pauses(body, PAUSE_MAX)).into())
    }
}

fn record_progress(body: Body, progress: Arc<LastProgress>) -> Body {
    Body::wrap(body.map_frame(move |frame| {
        progress.record();
        frame
    }))
}

/// Makes a body fail when its next part does not arrive within `pause`.
fn limit_pauses(body: Body, pause: Duration) -> Body {
    Body::wrap_stream(stream::try_unfold(body.into_data_stream(), move |mut chunks| async move {
        let chunk = timeout(pause, chunks.try_next()).await?.map_err(io::Error::other)?;
        io::Result::Ok(chunk.map(|chunk| (chunk, chunks)))
    }))
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;

    use super::*;

    #[tokio::test]
    async fn an_upload_advances_when_its_body_is_read() {
        let progress = Arc::new(LastProgress::default());
        let body = record_progress("pack".into(), Arc::clone(&progress));
        assert!(!progress.is_within(Duration::MAX));

        body.collect().await.unwrap();
        assert!(progress.is_within(Duration::MAX));
    }

    #[tokio::test]
    async fn a_download_fails_where_it_stalls() {
        let stalling = stream::iter([io::Result::Ok("pa")]).chain(stream::pending());
        let mut chunks = limit_pauses(Body::wrap_stream(stalling), Duration::ZERO).into_data_stream();

        assert_eq!(chunks.try_next().await.unwrap().unwrap(), "pa");
        assert!(chunks.try_next().await.is_err());
    }
}
