//! Sends the HTTP request of a probe or a hook, as a kubelet does.

use std::sync::LazyLock;
use std::time::Duration;

use quilt_values::well_known::KUBERNETES_VERSION;
use reqwest::header::{ACCEPT, CONNECTION, HeaderMap, HeaderName, HeaderValue, USER_AGENT};
use reqwest::redirect::{self, Attempt, Policy};
use tokio::time::timeout;

use crate::pod::HttpGetAction;
use crate::supervisor::probe::action::{Purpose, describe, describe_dial};

const REDIRECTS_MAX: usize = 10;
/// How much of a body is read. The body is read at all because a server logs an error if its client leaves early.
const BODY_BYTES_MAX: usize = 10 << 10;

/// The client of all probes. Like a kubelet's client, it keeps no connection and verifies no certificate: a probe only
/// checks that the server responds.
static CLIENT: LazyLock<reqwest::Result<reqwest::Client>> = LazyLock::new(|| {
    let builder = reqwest::Client::builder().no_proxy().pool_max_idle_per_host(0).http1_title_case_headers();
    builder.tls_danger_accept_invalid_certs(true).redirect(Policy::custom(follow_on_same_host)).referer(false).build()
});

/// Sends the request. As with a kubelet, a hook succeeds with any response, and a probe that is redirected to another
/// host succeeds with a warning.
pub(super) async fn get(
    action: &HttpGetAction,
    address: &str,
    purpose: Purpose,
    limit: Duration,
) -> Result<Option<String>, String> {
    let scheme = if action.scheme.eq_ignore_ascii_case("https") { "https" } else { "http" };
    let url = format!("{scheme}://{address}/{}", action.path.strip_prefix('/').unwrap_or(&action.path));
    let request = CLIENT.as_ref().map_err(ToString::to_string)?.get(&url).headers(headers(action, purpose));

    let exchange = async {
        let mut response = request.send().await?;
        let mut body = Vec::new();
        while body.len() < BODY_BYTES_MAX
            && let Some(chunk) = response.chunk().await?
        {
            body.extend_from_slice(&chunk);
        }
        body.truncate(BODY_BYTES_MAX);
        Ok::<_, reqwest::Error>((response.status().as_u16(), body))
    };

    let reason = match timeout(limit, exchange).await {
        Ok(Ok((status, _))) if purpose == Purpose::Hook || (200..300).contains(&status) => return Ok(None),
        Ok(Ok((300..400, body))) => {
            return Ok(Some(format!("Probe terminated redirects, Response body: {}", String::from_utf8_lossy(&body))));
        }
        Ok(Ok((status, _))) => return Err(format!("HTTP probe failed with statuscode: {status}")),
        Ok(Err(error)) if error.is_connect() => quilt_tls::explain_algorithms(&describe_dial(address, &error)),
        Ok(Err(error)) => describe(&error),
        Err(_elapsed) => "context deadline exceeded".to_owned(),
    };
    Err(format!("Get {url:?}: {reason}"))
}

fn headers(action: &HttpGetAction, purpose: Purpose) -> HeaderMap {
    let (major, minor) = KUBERNETES_VERSION;
    let agent = format!("kube-{}/{major}.{minor}", if purpose == Purpose::Probe { "probe" } else { "lifecycle" });

    let mut headers = HeaderMap::new();
    for header in &action.http_headers {
        // Only a value from bytes may have characters outside ASCII.
        let value = HeaderValue::from_bytes(header.value.as_bytes());
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(&header.name), value) {
            headers.append(name, value);
        }
    }

    for (name, default) in [(USER_AGENT, agent.as_str()), (ACCEPT, "*/*"), (CONNECTION, "close")] {
        if let Ok(default) = HeaderValue::from_str(default) {
            headers.entry(name).or_insert(default);
        }
    }

    headers
}

/// Like a kubelet, does not follow a redirect to another host. The redirect itself counts as a success.
fn follow_on_same_host(attempt: Attempt<'_>) -> redirect::Action {
    let first = attempt.previous().first().and_then(|url| url.host_str());
    if attempt.url().host_str() != first {
        attempt.stop()
    } else if attempt.previous().len() >= REDIRECTS_MAX {
        attempt.error("stopped after 10 redirects")
    } else {
        attempt.follow()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn a_header_may_have_characters_outside_ascii() {
        let action = serde_json::json!({"port": 80, "httpHeaders": [{"name": "X-City", "value": "Zürich"}]});
        let action = serde_json::from_value(action).expect("an action");

        assert_eq!(headers(&action, Purpose::Probe)["x-city"].as_bytes(), "Zürich".as_bytes());
    }

    /// Redirects on the same host are followed. A redirect to another host counts as a success.
    #[tokio::test]
    async fn redirects() {
        let _already_installed = quilt_tls::crypto_provider().install_default();
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
        let address = listener.local_addr().expect("an address");
        let server = tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = vec![0; 4096];
                let read = stream.read(&mut request).await.unwrap_or(0);
                let answer = match String::from_utf8_lossy(&request[..read]).split(' ').nth(1) {
                    Some("/login") => "302 Found\r\nlocation: /broken",
                    Some("/away") => "302 Found\r\nlocation: http://elsewhere.invalid/",
                    Some("/loop") => "302 Found\r\nlocation: /loop",
                    _ => "500 Broken",
                };
                let answer = format!("HTTP/1.1 {answer}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
                let _gone = stream.write_all(answer.as_bytes()).await;
            }
        });

        let get = async |path: &str, purpose| {
            let action = HttpGetAction { path: path.to_owned(), ..HttpGetAction::default() };
            get(&action, &address.to_string(), purpose, Duration::MAX).await
        };

        assert_eq!(get("/login", Purpose::Probe).await, Err("HTTP probe failed with statuscode: 500".to_owned()));
        assert_eq!(get("/login", Purpose::Hook).await, Ok(None));
        assert_eq!(
            get("/away", Purpose::Probe).await,
            Ok(Some("Probe terminated redirects, Response body: ".to_owned()))
        );
        assert!(get("/loop", Purpose::Probe).await.is_err_and(|reason| reason.ends_with("stopped after 10 redirects")));

        server.abort();
    }
}
