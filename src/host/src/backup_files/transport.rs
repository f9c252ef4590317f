//! [`Transport`] sends the S3 requests of the `object_store` library with the HTTP client that the rest of the program
//! uses, and adds checksums to them.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::TryStreamExt;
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
/// Stores close an idle connection after 5 s or more, and a request that races with the close fails. So we close it
/// first.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
const SHA256_HEADER: &str = "x-amz-content-sha256";

#[derive(Clone, Debug)]
pub(crate) struct Transport {
    client: reqwest::Client,
    credential: Arc<AwsCredential>,
    region: String,
}

impl Transport {
    pub(super) fn new(target: &Target, keys: &Credentials, region: &str) -> anyhow::Result<Self> {
        let mut tls = if target.endpoint.as_ref().is_some_and(|endpoint| endpoint.starts_with("http://")) {
            anyhow::ensure!(target.ca.is_none(), "a CA is given, but the endpoint does not begin with https://");
            quilt_tls::tls_client()?.with_root_certificates(rustls::RootCertStore::empty()).with_no_client_auth()
        } else {
            service_tls(target.ca.as_deref()).map_err(|why| anyhow::anyhow!("no CA to verify the store with: {why}"))?
        };
        // Use HTTP/1.1. With HTTP/2, downloads that are not being read would fill the flow-control window that all
        // requests share.
        tls.alpn_protocols.clear();

        let client = reqwest::Client::builder().tls_backend_preconfigured(tls).connect_timeout(CONNECT_TIMEOUT);
        let client = client.http1_only().pool_idle_timeout(IDLE_TIMEOUT);
        let client = client.no_proxy().redirect(reqwest::redirect::Policy::none()).build()?;

        let credential = AwsCredential {
            key_id: keys.access_key_id.clone(),
            secret_key: keys.secret_access_key.clone(),
            token: keys.session_token.clone(),
        };
        Ok(Self { client, credential: Arc::new(credential), region: region.to_owned() })
    }

    /// Adds `Content-MD5` to uploads, because a bucket with Object Lock requires a checksum, and MD5 is the only one
    /// that every store supports. Amazon refuses the header unless it is signed, so the request is signed again.
    ///
    /// A payload that the library has left unsigned is hashed on another thread, and signed too.
    async fn add_checksums(&self, request: &mut HttpRequest) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let chunks: Vec<Bytes> = request.body().clone().into_data_stream().try_collect().await?;
        let signed = request.headers().get(SHA256_HEADER).and_then(|text| hex::decode(text).ok());
        let (md5, sha256) = match signed {
            Some(sha256) => (compute_md5(&chunks), sha256),
            None => tokio::task::spawn_blocking(move || (compute_md5(&chunks), compute_sha256(&chunks))).await?,
        };

        if request.method() == hyper::Method::PUT && !request.headers().contains_key("x-amz-copy-source") {
            request.headers_mut().insert("content-md5", md5.try_into()?);
        }
        Ok(AwsAuthorizer::new(&self.credential, "s3", &self.region).try_authorize(request, Some(&sha256))?)
    }
}

fn compute_md5(chunks: &[Bytes]) -> String {
    let mut md5 = Md5::new();
    for chunk in chunks {
        md5.update(chunk);
    }
    STANDARD.encode(md5.finalize())
}

fn compute_sha256(chunks: &[Bytes]) -> Vec<u8> {
    let mut sha256 = ring::digest::Context::new(&ring::digest::SHA256);
    for chunk in chunks {
        sha256.update(chunk);
    }
    sha256.finish().as_ref().to_vec()
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let added = self.add_checksums(&mut request).await;
        added.map_err(|error| HttpError::new(HttpErrorKind::Request, std::io::Error::other(error)))?;

        let request = request.map(reqwest::Body::wrap).try_into().map_err(classify_error)?;
        let response = hyper::Response::from(self.client.execute(request).await.map_err(classify_error)?);
        Ok(response.map(|body| HttpResponseBody::new(body.map_err(classify_error))))
    }
}

/// Converts an error for `object_store`, which decides by the error's kind whether to retry the request.
fn classify_error(error: reqwest::Error) -> HttpError {
    HttpError::new(if error.is_connect() { HttpErrorKind::Connect } else { HttpErrorKind::Interrupted }, error)
}
