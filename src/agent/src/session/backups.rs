//! The requests of a [`Session`] for the backups of volumes.

use std::time::Duration;

use quilt_api_types::service::Success;
use quilt_api_types::volume_backups::{BackupTasks, TaskReport};
use reqwest::header::HeaderMap;
use reqwest::{Body, Client, Method, Response};

use super::{Session, SessionError};
use crate::client::ApiRequest;
use crate::replicas::{FRESH, root_cause};

/// Longer than a replica waits for its turn, for a body, and for the store.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(900);

impl Session {
    pub(crate) async fn list_backup_tasks(
        &self,
        volumes: &[String],
        wait_secs: u64,
    ) -> Result<BackupTasks, SessionError> {
        let path = self.path(&format!("/backup-tasks?wait_secs={wait_secs}&volumes={}", volumes.join(",")));
        Ok(self.send(ApiRequest::get(path).long_poll(Duration::from_secs(wait_secs)).of_new_route()).await?.body)
    }

    pub(crate) async fn report_task(&self, volume: &str, body: &TaskReport) -> Result<(), SessionError> {
        let request = ApiRequest::post(self.path(&format!("/volumes/{volume}/report")), body);
        self.send::<Success>(request.of_new_route()).await.map(drop)
    }

    /// `side` is `own` for the repository of the volume's claim, and `source` for the one that it is filled from.
    pub(crate) fn open_repository(&self, volume: &str, side: &str) -> Result<RepositoryClient, String> {
        let base = self.path(&format!("/volumes/{volume}/restic/{side}/"));
        Ok(RepositoryClient { http: self.inner.control.build_bulk_client()?, session: self.clone(), base })
    }
}

/// Sends requests of restic's REST protocol to any replica. It repeats none.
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
        let request = request.header("x-quilt-node-token", &self.session.inner.token).timeout(TRANSFER_TIMEOUT);
        tokio::select! {
            sent = request.body(body).send() => sent.map_err(|error| format!("{}: {}", replica.url, root_cause(&error))),
            () = replicas.supervise(&replica) => Err(format!("{} does not respond", replica.url)),
        }
    }
}
