//! [`Transport`]: sends the requests of `object_store` with the HTTP client that the rest of the program uses.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http_body_util::BodyExt;
use md5::{Digest, Md5};
use object_store::ClientOptions;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use quilt_api_types::backups::{Credentials, Target};
use quilt_kube_api::authn::external::service_tls;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub(crate) struct Transport {
    client: reqwest::Client,
    credential: Arc<AwsCredential>,
    region: String,
}

impl Transport {
    pub(super) fn new(target: &Target, keys: &Credentials, region: &str) -> anyhow::Result<Self> {
        let tls = if target.endpoint.as_ref().is_some_and(|endpoint| endpoint.starts_with("http://")) {
            anyhow::ensure!(target.ca.is_none(), "a CA is given, but the endpoint does not begin with https://");
            quilt_tls::tls_client()?.with_root_certificates(rustls::RootCertStore::empty()).with_no_client_auth()
        } else {
            service_tls(target.ca.as_deref()).map_err(|why| anyhow::anyhow!("no CA to verify the store with: {why}"))?
        };
        let client = reqwest::Client::builder().use_preconfigured_tls(tls).connect_timeout(CONNECT_TIMEOUT);
        let client = client.no_proxy().redirect(reqwest::redirect::Policy::none()).build()?;
        let credential = AwsCredential {
            key_id: keys.access_key_id.clone(),
            secret_key: keys.secret_access_key.clone(),
            token: keys.session_token.clone(),
        };
        Ok(Self { client, credential: Arc::new(credential), region: region.to_owned() })
    }

    /// A bucket with Object Lock needs a checksum of each upload. Unlike the newer ones, every store knows this one. Amazon
    /// refuses it unless it is signed, so the request is signed again.
    async fn add_md5(&self, request: &mut HttpRequest) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let (mut body, mut md5) = (request.body().clone(), Md5::new());
        while let Some(frame) = body.frame().await {
            frame?.data_ref().into_iter().for_each(|data| md5.update(data));
        }
        request.headers_mut().insert("content-md5", STANDARD.encode(md5.finalize()).try_into()?);
        let sha256 = request.headers().get("x-amz-content-sha256").map(hex::decode).transpose()?;
        Ok(AwsAuthorizer::new(&self.credential, "s3", &self.region).try_authorize(request, sha256.as_deref())?)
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
        if request.method() == hyper::Method::PUT {
            let added = self.add_md5(&mut request).await;
            added.map_err(|error| HttpError::new(HttpErrorKind::Request, std::io::Error::other(error)))?;
        }
        let request = request.map(reqwest::Body::wrap).try_into().map_err(classify_error)?;
        let response = hyper::Response::from(self.client.execute(request).await.map_err(classify_error)?);
        Ok(response.map(|body| HttpResponseBody::new(body.map_err(classify_error))))
    }
}

/// The kind decides whether the request is repeated.
fn classify_error(error: reqwest::Error) -> HttpError {
    HttpError::new(if error.is_connect() { HttpErrorKind::Connect } else { HttpErrorKind::Interrupted }, error)
}
