//! Tests which replica gets a request, with fake servers whose answers each test chooses.

use std::sync::atomic::{AtomicUsize, Ordering};

use clap::Parser;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::*;

const OK: &str = "200 OK";
const NO_LEADER: &str = "503 Service Unavailable\r\naudit-id: 1\r\nretry-after: 1\r\n\
                         x-ratelimit-limit: 9\r\nx-ratelimit-remaining: 8\r\nx-ratelimit-reset: 1";
/// The connection stays open without a response.
const HANGS: &str = "hangs";
/// The connection is closed without a response.
const DIES: &str = "dies";

/// Starts a server with one answer for the session's readiness probes and one for requests. Returns its URL, and a
/// counter of the requests that it has received.
async fn server(probe: &'static str, request: &'static str) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    let requests = Arc::<AtomicUsize>::default();
    let count = Arc::clone(&requests);

    tokio::spawn(async move {
        let mut hanging = Vec::new();
        while let Ok((stream, _)) = listener.accept().await {
            let mut stream = BufReader::new(stream);
            let mut head = String::new();
            while stream.read_line(&mut head).await.is_ok_and(|bytes| bytes > 2) {}

            let is_request = !head.is_empty() && !head.starts_with("GET /readyz ");
            count.fetch_add(usize::from(is_request), Ordering::SeqCst);
            let has_hung = request == HANGS && count.load(Ordering::SeqCst) > 0;
            match if is_request || has_hung { request } else { probe } {
                HANGS => hanging.push(stream),
                DIES => {}
                answer => {
                    let response = format!("HTTP/1.1 {answer}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
                    let _gone = stream.write_all(response.as_bytes()).await;
                }
            }
        }
    });
    (url, requests)
}

fn session(addresses: &[&str]) -> Session {
    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        connection: Connection,
    }
    let line = Line::parse_from(["quiltd", "--no-discovery", "--timeout", "1h", "--address", &addresses.join(",")]);
    Session::open(&line.connection, Limit::Total).expect("opens")
}

/// A write without an idempotency key goes to the next replica only if the first has certainly not applied it.
#[tokio::test]
async fn a_request_is_repeated_only_if_that_is_safe() {
    let plain = "/api/admin/replicas";
    let keyed = "/api/clusters";
    for (probe, answer, method, path, expected) in [
        (HANGS, OK, Method::POST, plain, [0, 1]),
        (DIES, OK, Method::POST, plain, [0, 1]),
        ("500 Internal Server Error", OK, Method::POST, plain, [0, 1]),
        (OK, NO_LEADER, Method::POST, plain, [1, 1]),
        (OK, NO_LEADER, Method::GET, plain, [1, 1]),
        (OK, "503 Service Unavailable", Method::POST, plain, [1, 0]),
        (OK, "503 Service Unavailable", Method::GET, plain, [1, 1]),
        (OK, DIES, Method::POST, plain, [1, 0]),
        (OK, DIES, Method::DELETE, keyed, [1, 0]),
        (OK, DIES, Method::POST, keyed, [1, 1]),
        (OK, HANGS, Method::POST, keyed, [1, 1]),
        ("404 Not Found", OK, Method::GET, plain, [1, 0]),
    ] {
        let (first, at_first) = server(probe, answer).await;
        let (second, at_second) = server(OK, OK).await;
        let session = session(&[&first, &second]);
        if expected[0] == 1 {
            // Make the session choose the first server. On a busy host the second server might otherwise answer its
            // probe first.
            let others = [session.replicas.choose(&[], FRESH).await.expect("responds")];
            if others[0].url == second {
                session.replicas.choose(&others, FRESH).await.expect("responds");
            }
        }

        let result = session.request::<Value>(&method, path, &()).await;
        let case = format!("{probe}, {answer}, {method} {path}: {result:?}");
        assert_eq!([at_first.load(Ordering::SeqCst), at_second.load(Ordering::SeqCst)], expected, "{case}");
        assert_eq!(result.is_ok(), expected[1] == 1 || answer == OK, "{case}");
    }
}

/// A 503 has `Retry-After` and the rate limit headers, like a 429, but the session fails at once instead of waiting.
#[tokio::test]
async fn a_503_of_all_replicas_is_an_error() {
    let (url, requests) = server("500 Internal Server Error", NO_LEADER).await;
    let error = session(&[&url]).get::<Value>("/api/clusters").await.expect_err("no leader");
    assert!(exit::is_temporary(&error), "{error}");
    assert_eq!(requests.load(Ordering::SeqCst), 1);
}

/// A command that polls slows down only when half of its rate limit is used. It then spreads the remaining requests
/// until the end of the limit's time window.
#[test]
fn requests_are_spread_over_the_rest_of_the_window() {
    let now = jiff::Timestamp::from_second(1_000).expect("a time");
    let pause =
        |remaining, resets_at| RateLimit { limit: 100, remaining, resets_at, retry_after: None }.pause(now).as_millis();
    assert_eq!([pause(99, 1_060), pause(50, 1_030), pause(1, 1_030), pause(10, 990)], [0, 600, 5_000, 0]);
}

#[tokio::test]
async fn each_warning_is_shown_once() {
    let session = session(&["http://127.0.0.1:1"]);
    let mut headers = header::HeaderMap::new();
    headers.append(header::WARNING, header::HeaderValue::from_static(r#"299 - "a \"limit\"""#));
    assert_eq!(session.new_warnings(&headers), [r#"a "limit""#]);
    assert!(session.new_warnings(&headers).is_empty());
}
