//! Binds the ports of a replica.

use std::net::SocketAddr;

use anyhow::Context;
use quilt_host::exit::Hinted;
use quilt_host::options::Options;
use quilt_host::ui_port::UiPort;
use tokio::net::TcpListener;

use crate::listener;

/// The listening sockets for clients. Connections wait in their backlog until the replica has started.
pub(super) struct ApiListeners {
    pub(super) tls: TcpListener,
    pub(super) plain: Option<TcpListener>,
    pub(super) metrics: Option<TcpListener>,
    pub(super) ui: Option<(TcpListener, UiPort)>,
}

impl ApiListeners {
    pub(super) async fn bind(options: &Options) -> anyhow::Result<Self> {
        let tls = bind(options.listen, "--listen").await?;
        let plain = match options.http_listen {
            Some(address) => Some(bind(address, "--http-listen").await?),
            None => None,
        };
        let metrics = match options.metrics_listen {
            Some(address) => Some(bind(address, "--metrics-listen").await?),
            None => None,
        };
        let ui = match &options.ui {
            Some(ui) => Some((bind(ui.listen, "--ui-listen").await?, ui.clone())),
            None => None,
        };

        Ok(Self { tls, plain, metrics, ui })
    }
}

/// Listens on `address`. The hint of an error names `flag`, which sets that address.
pub(super) async fn bind(address: SocketAddr, flag: &str) -> anyhow::Result<TcpListener> {
    let listener = TcpListener::bind(address)
        .await
        .with_context(|| format!("cannot listen on {address}"))
        .hint(format!("stop the process that uses this port, or choose another address with {flag} IP:PORT"))?;
    rustix::net::listen(&listener, listener::BACKLOG.into())?;
    Ok(listener)
}
