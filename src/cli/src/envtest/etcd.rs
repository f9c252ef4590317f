//! Runs quiltd under the name `etcd`, for envtest (the test harness of controller-runtime). It only answers the health
//! check that envtest waits for, since quiltd as kube-apiserver needs no etcd.

use anyhow::Context;
use axum::routing::get;
use axum::{Json, Router};
use quilt_host::exit::Failure;
use quilt_host::options::Servers;
use quilt_host::signals::termination;
use reqwest::Url;
use serde_json::json;
use tokio::net::TcpListener;

use super::flags::{Flags, parse_value};

pub(super) const HELP: &str = "\
quiltd in place of etcd, for envtest. It answers GET /health and stores nothing.

  --listen-client-urls URL   where to answer (default http://localhost:2379)

Other flags are accepted with a warning.";

pub(super) fn serve(mut flags: Flags, _: Servers) -> anyhow::Result<()> {
    let urls = flags.take_list("listen-client-urls");
    let url: Url = parse_value("listen-client-urls", urls.first().map_or("http://localhost:2379", String::as_str))?;
    if url.scheme() != "http" {
        return Err(Failure::Usage(format!("invalid value '{url}' for --listen-client-urls: expected http://")).into());
    }

    flags.warn_of_rest();
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(answer_health(&url))
}

async fn answer_health(url: &Url) -> anyhow::Result<()> {
    let bound = TcpListener::bind(url.socket_addrs(|| None)?.as_slice()).await;
    let port = bound.with_context(|| format!("cannot listen on {url}"))?;

    let health = || async { Json(json!({"health": "true", "reason": ""})) };
    let routes: Router = Router::new().route("/health", get(health));
    tokio::select! {
        served = axum::serve(port, routes).into_future() => Ok(served?),
        () = termination() => Ok(()),
    }
}
