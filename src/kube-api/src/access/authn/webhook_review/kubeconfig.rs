//! Parses the kubeconfig that says where the authentication webhook is, and how the control plane logs in there.

use std::path::Path;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use reqwest::{RequestBuilder, Url};
use rustls::ClientConfig;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject;
use serde_json::Value;
use tokio::sync::Semaphore;

use super::cache::Cache;
use super::{CALLS_MAX, Health, Webhook};
use crate::access::authn::external::{Calls, ExternalError, ExternalFiles, http};
use crate::access::settings::{Files, Setting, Settings, SettingsError};

/// How the control plane logs in at the webhook, besides a client certificate.
pub(super) enum Credential {
    None,
    Bearer(String),
    Basic { username: String, password: String },
}

impl std::fmt::Debug for Credential {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::None => "None",
            Self::Bearer(_) => "Bearer(***)",
            Self::Basic { .. } => "Basic(***)",
        })
    }
}

impl Credential {
    pub(super) fn add_to(&self, request: RequestBuilder) -> RequestBuilder {
        match self {
            Self::None => request,
            Self::Bearer(token) => request.bearer_auth(token),
            Self::Basic { username, password } => request.basic_auth(username, Some(password)),
        }
    }
}

/// The fields of a kubeconfig that are refused, because they would change how the webhook is called.
const UNSUPPORTED: [&str; 5] = ["insecure-skip-tls-verify", "tls-server-name", "proxy-url", "exec", "auth-provider"];

/// Reads the files that a kubeconfig refers to, and adds the kubeconfig's path to errors.
struct KubeconfigReader<'a> {
    files: &'a mut Files,
    path: &'a Path,
}

impl KubeconfigReader<'_> {
    fn refuse(&self, error: SettingsError) -> ExternalError {
        ExternalError::Settings(self.path.to_owned(), error)
    }

    /// Returns the decoded content of the field `{name}-data`, or else the content of the file that the field `name`
    /// names.
    fn data(&mut self, object: &Setting<'_>, name: &str) -> Result<Option<String>, ExternalError> {
        let inline = object.at(&format!("{name}-data"));
        if !inline.value().is_null() {
            let text = inline.as_text().map_err(|error| self.refuse(error))?;
            let decoded = STANDARD.decode(text).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            return decoded.map(Some).ok_or_else(|| self.refuse(inline.refuse("expected text in base64")));
        }
        self.file(object, name)
    }

    /// Returns the content of the file that the field `name` names. As in client-go, its path is relative to the
    /// kubeconfig.
    fn file(&mut self, object: &Setting<'_>, name: &str) -> Result<Option<String>, ExternalError> {
        let field = object.at(name);
        match object.text(name).map_err(|error| self.refuse(error))? {
            "" => Ok(None),
            file => {
                let path = self.path.parent().unwrap_or_else(|| Path::new("")).join(file);
                let content = self.files.read(&path).map_err(|error| self.refuse(field.refuse(error.to_string())))?;
                Ok(Some(String::from_utf8_lossy(&content).into_owned()))
            }
        }
    }
}

impl Webhook {
    pub(in crate::access::authn) fn parse(
        settings: &Settings,
        path: &Path,
        files: &mut Files,
        options: &ExternalFiles,
    ) -> Result<Self, ExternalError> {
        let mut reader = KubeconfigReader { files, path };
        let (cluster, user) = current_context(settings).map_err(|error| reader.refuse(error))?;

        let server = cluster.required_text("server").map_err(|error| reader.refuse(error))?;
        let url = Url::parse(server).ok().filter(|url| matches!(url.scheme(), "http" | "https") && url.has_host());
        let url =
            url.ok_or_else(|| reader.refuse(cluster.at("server").refuse("expected a URL such as https://host/path")))?;

        let authorities = reader.data(&cluster, "certificate-authority")?;
        let mut tls = http::tls(authorities.as_deref())
            .map_err(|error| reader.refuse(cluster.at("certificate-authority").refuse(error)))?;

        let mut credential = Credential::None;
        if let Some(user) = user {
            if let Some(certificate) = reader.data(&user, "client-certificate")? {
                let key = reader.data(&user, "client-key")?.unwrap_or_default();
                let added = add_certificate(&mut tls, &certificate, &key);
                added.map_err(|error| reader.refuse(user.at("client-certificate").refuse(error)))?;
            }
            credential = parse_credential(&mut reader, &user)?;
        }

        let client = http::sender(tls).map_err(|error| reader.refuse(cluster.refuse(error)))?;
        Ok(Self {
            url,
            client,
            credential,
            version: options.webhook_version,
            cache: Cache::new(options.webhook_cache_ttl),
            pending: Mutex::default(),
            calls: Semaphore::new(CALLS_MAX),
            ended: Calls::default(),
            health: Mutex::new(Health::default()),
        })
    }
}

/// Returns the field `value` of the entry called `name` in a list of the kubeconfig.
fn find_entry<'a>(
    root: &Setting<'a>,
    list: &str,
    value: &str,
    name: &str,
) -> Result<Option<Setting<'a>>, SettingsError> {
    let mut entries = root.items(list)?.into_iter();
    let Some(found) = entries.find(|entry| entry.text("name") == Ok(name)) else { return Ok(None) };
    let found = found.at(value);

    let is_set = |field: &Setting<'_>| *field.value() != Value::Bool(false);
    let unsupported = UNSUPPORTED.into_iter().filter_map(|name| found.field(name)).find(is_set);
    match unsupported {
        Some(field) => Err(field.refuse("not supported here")),
        None => Ok(Some(found)),
    }
}

/// Returns the cluster and the user of the current context.
fn current_context(settings: &Settings) -> Result<(Setting<'_>, Option<Setting<'_>>), SettingsError> {
    let root = settings.root();
    let missing = |field: &Setting<'_>, kind: &str, name: &str| field.refuse(format!("there is no {kind} {name:?}"));
    let name = root.required_text("current-context")?;
    let context = find_entry(&root, "contexts", "context", name)?;
    let context = context.ok_or_else(|| missing(&root.at("current-context"), "context", name))?;

    let name = context.required_text("cluster")?;
    let cluster = find_entry(&root, "clusters", "cluster", name)?;
    let cluster = cluster.ok_or_else(|| missing(&context.at("cluster"), "cluster", name))?;

    match context.text("user")? {
        "" => Ok((cluster, None)),
        name => match find_entry(&root, "users", "user", name)? {
            None => Err(missing(&context.at("user"), "user", name)),
            user => Ok((cluster, user)),
        },
    }
}

fn parse_credential(reader: &mut KubeconfigReader<'_>, user: &Setting<'_>) -> Result<Credential, ExternalError> {
    let text = |name: &str| user.text(name).map(str::to_owned);
    let token = text("token").map_err(|error| reader.refuse(error))?;
    let username = text("username").map_err(|error| reader.refuse(error))?;
    let password = text("password").map_err(|error| reader.refuse(error))?;

    // As in client-go, `tokenFile` has precedence over `token`.
    Ok(match reader.file(user, "tokenFile")? {
        Some(token) => Credential::Bearer(token.trim().to_owned()),
        None if !token.is_empty() => Credential::Bearer(token),
        None if !username.is_empty() => Credential::Basic { username, password },
        None => Credential::None,
    })
}

fn add_certificate(tls: &mut ClientConfig, certificate: &str, key: &str) -> Result<(), String> {
    let chain = http::certificates(certificate)?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|error| format!("client-key: {error}"))?;
    let key = quilt_tls::crypto_provider().key_provider.load_private_key(key).map_err(|error| error.to_string())?;

    // Check here that the key matches the certificate. rustls has such a check, but cannot read a certificate of X.509
    // version 1.
    let first = chain.first().and_then(|first| x509_parser::parse_x509_certificate(first).ok());
    let certified = first.map(|(_, first)| first.public_key().raw.to_vec());
    let certified = certified.ok_or("client-certificate: not an X.509 certificate")?;
    if key.public_key().is_some_and(|own| own[..] != certified[..]) {
        return Err("client-certificate and client-key do not match".to_owned());
    }

    let certified = CertifiedKey::new(chain, key);
    tls.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certified));
    Ok(())
}
