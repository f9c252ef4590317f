//! The flags by which a replica accepts tokens of other services: OpenID Connect issuers, and a webhook that reviews
//! tokens. They have the same names as those of kube-apiserver.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quilt_kube_api::authn::external::{ExternalError, ExternalFiles, ExternalLogins, ReviewVersion};

use crate::client::duration;

#[derive(Debug, clap::Args)]
pub(crate) struct LoginFlags {
    /// Accept the ID tokens of the OpenID Connect issuers in this file, an apiserver.config.k8s.io/v1
    /// AuthenticationConfiguration; the file is read again when it changes.
    #[arg(long, env = "QUILTD_AUTHENTICATION_CONFIG", value_name = "FILE")]
    authentication_config: Option<PathBuf>,
    /// Ask the webhook in this kubeconfig about unknown bearer tokens; the file is read again when it changes.
    #[arg(long, env = "QUILTD_AUTHENTICATION_TOKEN_WEBHOOK_CONFIG_FILE", value_name = "FILE")]
    authentication_token_webhook_config_file: Option<PathBuf>,
    /// How long answers of the token webhook are cached.
    #[arg(long, default_value = "2m", value_parser = duration, value_name = "DURATION")]
    authentication_token_webhook_cache_ttl: Duration,
    /// Version of the TokenReview that is sent to the token webhook: v1 or v1beta1.
    #[arg(long, default_value_t = ReviewVersion::default(), value_name = "VERSION")]
    authentication_token_webhook_version: ReviewVersion,
}

impl LoginFlags {
    /// Reads the configured files. Returns `None` if no service is configured.
    pub(crate) fn open(self) -> Result<Option<Arc<ExternalLogins>>, ExternalError> {
        let files = ExternalFiles {
            authentication: self.authentication_config,
            webhook: self.authentication_token_webhook_config_file,
            webhook_cache_ttl: self.authentication_token_webhook_cache_ttl,
            webhook_version: self.authentication_token_webhook_version,
            ..ExternalFiles::default()
        };
        if files.authentication.is_none() && files.webhook.is_none() {
            return Ok(None);
        }

        ExternalLogins::open(files).map(Some)
    }

    /// The arguments that give another process the same configuration.
    pub(crate) fn arguments(&self) -> Vec<String> {
        let mut arguments = Vec::new();
        if let Some(file) = &self.authentication_config {
            arguments.push(format!("--authentication-config={}", file.display()));
        }
        if let Some(file) = &self.authentication_token_webhook_config_file {
            let cache_ttl_ms = self.authentication_token_webhook_cache_ttl.as_millis();
            arguments.extend([
                format!("--authentication-token-webhook-config-file={}", file.display()),
                format!("--authentication-token-webhook-cache-ttl={cache_ttl_ms}ms"),
                format!("--authentication-token-webhook-version={}", self.authentication_token_webhook_version),
            ]);
        }
        arguments
    }
}
