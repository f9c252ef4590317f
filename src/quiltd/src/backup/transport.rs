//! [`Transport`]: sends the requests of `object_store` with the HTTP client that the rest of the program uses.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http_body_util::BodyExt;
use md5::{Digest, Md5};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use quilt_api::authn::external::service_tls;
use quilt_types::backups::Target;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub(super) struct Transport(reqwest::Client);

impl Transport {
    pub(super) fn new(target: &Target) -> anyhow::Result<Self> {
        let tls = if target.endpoint.as_ref().is_some_and(|endpoint| endpoint.starts_with("http://")) {
            anyhow::ensure!(target.ca.is_none(), "a CA is given, but the endpoint does not begin with https://");
            quilt_raft::tls_client()?.with_root_certificates(rustls::RootCertStore::empty()).with_no_client_auth()
        } else {
            service_tls(target.ca.as_deref()).map_err(|why| anyhow::anyhow!("no CA to verify the store with: {why}"))?
        };
        let client = reqwest::Client::builder().use_preconfigured_tls(tls).connect_timeout(CONNECT_TIMEOUT);
        Ok(Self(client.no_proxy().redirect(reqwest::redirect::Policy::none()).build()?))
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // A bucket with Object Lock needs a checksum of each upload. Unlike the newer ones, every store knows this one.
        if request.method() == hyper::Method::PUT {
            let (mut body, mut digest) = (request.body().clone(), Md5::new());
            while let Some(frame) = body.frame().await {
                frame?.data_ref().into_iter().for_each(|data| digest.update(data));
            }
            if let Ok(value) = STANDARD.encode(digest.finalize()).try_into() {
                request.headers_mut().insert("content-md5", value);
            }
        }
        let request = request.map(reqwest::Body::wrap).try_into().map_err(classify_error)?;
        let response = hyper::Response::from(self.0.execute(request).await.map_err(classify_error)?);
        Ok(response.map(|body| HttpResponseBody::new(body.map_err(classify_error))))
    }
}

/// The kind decides whether the request is repeated.
fn classify_error(error: reqwest::Error) -> HttpError {
    HttpError::new(if error.is_connect() { HttpErrorKind::Connect } else { HttpErrorKind::Interrupted }, error)
}
