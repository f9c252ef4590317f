//! [`ExternalFiles`]: the configuration files of external login services. They are read at the start, and again when
//! they change.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};

use super::{ExternalLogins, RefusalLog, ReviewVersion, TokenFile};
use crate::access::authn::oidc::{self, Issuer};
use crate::access::authn::webhook_review::Webhook;
use crate::access::settings::{FileError, Files, Settings, SettingsError};

/// How often to try again to fetch the public keys of an OIDC issuer, as long as no attempt has succeeded.
const PREPARE_EVERY: Duration = Duration::from_secs(60);

/// The options of kube-apiserver with the same names.
#[derive(Clone, Debug, Default)]
pub struct ExternalFiles {
    /// `--authentication-config`.
    pub authentication: Option<PathBuf>,
    /// `--authentication-token-webhook-config-file`, a kubeconfig.
    pub webhook: Option<PathBuf>,
    /// `--authentication-token-webhook-cache-ttl`.
    pub webhook_cache_ttl: Duration,
    /// `--authentication-token-webhook-version`.
    pub webhook_version: ReviewVersion,
    /// The content of `--token-auth-file`, which is read only once.
    pub tokens: TokenFile,
}

/// A configuration of logins cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ExternalError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{}: {}", .0.display(), .1)]
    Settings(PathBuf, SettingsError),
}

impl ExternalLogins {
    /// Reads the configuration.
    ///
    /// # Errors
    /// See [`ExternalError`].
    pub fn open(files: ExternalFiles) -> Result<Arc<Self>, ExternalError> {
        let logins = Self {
            files,
            issuers: RwLock::default(),
            webhook: RwLock::default(),
            refusals: RefusalLog::default(),
            read: Mutex::default(),
        };

        let mut read = ReadFiles::default();
        logins.read_issuers(&mut read.authentication)?;
        logins.read_webhook(&mut read.webhook)?;
        *logins.read.lock() = read;

        Ok(Arc::new(logins))
    }

    /// Reads the configuration again whenever it changes. An invalid configuration changes nothing, and is logged.
    pub async fn follow(self: Arc<Self>, stop: impl Future<Output = ()>) {
        self.prepare_issuers();
        let ReadFiles { mut authentication, mut webhook } = self.read.lock().clone();
        tokio::pin!(stop);

        loop {
            let outcome = tokio::select! {
                () = authentication.changed() => self.read_issuers(&mut authentication),
                () = webhook.changed() => self.read_webhook(&mut webhook),
                () = tokio::time::sleep(PREPARE_EVERY) => {
                    self.prepare_issuers();
                    continue;
                }
                () = &mut stop => return,
            };

            match outcome {
                Ok(()) => tracing::info!("the configuration of logins has changed"),
                Err(error) => tracing::error!(%error, "the new configuration of logins is ignored"),
            }
            self.prepare_issuers();
        }
    }

    /// Starts to fetch the public keys of each OIDC issuer whose keys are not cached yet.
    fn prepare_issuers(&self) {
        for issuer in self.issuers.read().iter() {
            issuer.prepare();
        }
    }

    fn read_issuers(&self, files: &mut Files) -> Result<(), ExternalError> {
        let Some(path) = &self.files.authentication else { return Ok(()) };
        let settings = settings(files, path)?;

        let before: Arc<Vec<Arc<Issuer>>> = Arc::clone(&self.issuers.read());
        let issuers = oidc::parse(&settings, &before).map_err(|error| ExternalError::Settings(path.clone(), error))?;
        *self.issuers.write() = Arc::new(issuers);
        Ok(())
    }

    fn read_webhook(&self, files: &mut Files) -> Result<(), ExternalError> {
        let Some(path) = &self.files.webhook else { return Ok(()) };
        let webhook = Webhook::parse(&settings(files, path)?, path, files, &self.files)?;
        *self.webhook.write() = Some(Arc::new(webhook));
        Ok(())
    }
}

/// The files that were read for each configuration at the start, which are then watched for changes.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadFiles {
    authentication: Files,
    webhook: Files,
}

fn settings(files: &mut Files, path: &Path) -> Result<Settings, ExternalError> {
    Settings::parse(&files.read(path)?).map_err(|error| ExternalError::Settings(path.to_owned(), error))
}
