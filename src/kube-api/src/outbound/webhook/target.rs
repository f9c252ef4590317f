//! [`Target`]: the address of a webhook and the certificates to trust there, parsed from its `clientConfig`.

use std::time::Duration;

use http::Uri;
use quilt_objects::rules::custom::ca_bundle;
use quilt_values::field;
use serde_json::Value;

use crate::outbound::allow::{HTTPS, authority, normalize_host};
use crate::outbound::{Place, ServicePort};

#[derive(Debug)]
pub(crate) struct Target {
    pub(super) place: Place,
    pub(super) path: String,
    /// The trusted certificates, in DER. One of them has signed the webhook's certificate, or is that certificate.
    pub(super) authorities: Vec<Vec<u8>>,
    /// The time limit of the call, which is sent to the webhook.
    timeout: Duration,
}

impl Target {
    pub(crate) fn parse(client_config: &Value) -> Result<Self, String> {
        let (place, path) = match field::text(client_config, &["url"]) {
            Some(url) => parse_url(url).ok_or_else(|| format!("{url:?} is not a URL such as https://host/path"))?,
            None => {
                let text = |key| field::text_or_empty(client_config, &["service", key]).to_owned();
                let port = field::int(client_config, &["service", "port"]).and_then(|port| port.try_into().ok());
                let service =
                    ServicePort { namespace: text("namespace"), name: text("name"), port: port.unwrap_or(HTTPS) };
                let path = text("path");
                (Place::Service(service), format!("/{}", path.trim_start_matches('/')))
            }
        };

        let bundle = field::text_or_empty(client_config, &["caBundle"]);
        if bundle.is_empty() {
            return Err("clientConfig.caBundle is required: no other authorities are trusted".to_owned());
        }
        Ok(Self { place, path, authorities: ca_bundle::certificates(bundle)?, timeout: super::TIMEOUT })
    }

    pub(crate) const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Returns the name that the certificate of the webhook must have.
    pub(super) fn host(&self) -> String {
        match &self.place {
            Place::Service(service) => format!("{}.{}.svc", service.name, service.namespace),
            Place::Url { host, .. } | Place::Pod { name: host, .. } => host.clone(),
        }
    }

    /// Returns the host and the port, for the header `Host` and for messages.
    pub(super) fn authority(&self) -> String {
        match &self.place {
            Place::Service(service) => authority(&self.host(), service.port),
            Place::Url { host, port } | Place::Pod { name: host, port, .. } => authority(host, *port),
        }
    }

    /// Returns the part of the URL after the host. As with kube-apiserver, the parameter `timeout` says how long the
    /// call may take.
    pub(super) fn path_and_query(&self) -> String {
        format!("{}?timeout={}s", self.path, self.timeout.as_secs())
    }

    pub(super) fn url(&self) -> String {
        format!("https://{}{}", self.authority(), self.path_and_query())
    }
}

fn parse_url(url: &str) -> Option<(Place, String)> {
    let url: Uri = url.parse().ok()?;
    // Nothing but a port may follow the host, and nothing may precede it.
    let port = match url.authority()?.as_str().strip_prefix(url.host()?)? {
        "" => HTTPS,
        rest => rest.strip_prefix(':')?.parse().ok()?,
    };

    let host = normalize_host(url.host()?);
    let is_valid = url.scheme_str() == Some("https") && !host.is_empty() && url.query().is_none();
    is_valid.then(|| (Place::Url { host, port }, format!("/{}", url.path().trim_start_matches('/'))))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A CA bundle that is just valid enough to be parsed.
    const BUNDLE: &str = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCk1BY3dBREFBQXdFQQotLS0tLUVORCBDRVJUSUZJQ0FURS0tLS0t";

    #[test]
    fn client_configs_are_parsed() {
        let url = |config: Value| Target::parse(&config).map(|target| target.url());
        let service = json!({"name": "hook", "namespace": "ops", "port": 8443, "path": "/convert"});
        assert_eq!(
            url(json!({"service": service, "caBundle": BUNDLE})).as_deref(),
            Ok("https://hook.ops.svc:8443/convert?timeout=30s")
        );
        assert_eq!(
            url(json!({"url": "https://Hooks.example.com/a", "caBundle": BUNDLE})).as_deref(),
            Ok("https://hooks.example.com:443/a?timeout=30s")
        );
        assert_eq!(
            url(json!({"url": "https://[::1]:9443", "caBundle": BUNDLE})).as_deref(),
            Ok("https://[::1]:9443/?timeout=30s")
        );

        for wrong in ["http://a", "https://", "https://me@a", "https://a/?x=y", "a", "https://a:99999"] {
            assert!(url(json!({"url": wrong, "caBundle": BUNDLE})).is_err(), "{wrong}");
        }

        let refused = url(json!({"url": "https://a"})).expect_err("refused");
        assert!(refused.contains("caBundle is required"), "{refused}");
    }
}
