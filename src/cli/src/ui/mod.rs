//! `quiltd ui`: serves the web console on a loopback address, and opens it in a browser.

pub(crate) mod relay;

use std::io::IsTerminal;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::Context;
use axum::Router;
use axum::serve::ListenerExt;
use quilt_agent::replicas::{PROBE_TIMEOUT, Refresh, Replicas};
use quilt_api_types::console::{INFO_PATH, SESSION_PATH};
use quilt_host::exit::Hinted;
use quilt_host::tls::files;
use quilt_host::{http, output, signals};
use reqwest::Method;
use tokio::net::TcpListener;

use crate::client::{Connection, block_on};
use crate::server::loopback;
use crate::ui::relay::Relay;

/// The default port. It is fixed, so that bookmarks work.
const PORT: u16 = 7480;

/// Open the web console in a browser.
///
/// The command serves the console on this host, from whichever replica is ready, until you stop the command. The
/// printed URL logs you in with your API key; it works once, within 5 minutes. Press Enter for a new URL.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  quiltd ui\n  quiltd ui --no-open --token-file acme.key")]
pub(crate) struct Ui {
    /// Loopback address for the browser; by default 127.0.0.1:7480, or a free port if 7480 is in use.
    #[arg(long, value_parser = loopback, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// Only print the URL. By default the URL is also opened with $BROWSER, or on a desktop with xdg-open.
    #[arg(long)]
    no_open: bool,
    #[command(flatten)]
    connection: Connection,
}

impl Ui {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let key = self.connection.key(SESSION_PATH)?;
        self.connection.execute(&Method::GET, if key.is_some() { SESSION_PATH } else { INFO_PATH }, &())?;

        let replicas = self.find_replicas()?;
        let relay = Relay::new(replicas.clone(), key);
        block_on(async {
            let listener = self.bind().await?;
            let address = listener.local_addr()?;

            let links = Arc::clone(&relay);
            let print_url = move || {
                links.create_link().map(|link| format!("http://{address}{link}")).inspect(|url| output::line(url))
            };
            let url = print_url()?;
            output::note("Enter prints a new link. Ctrl-C stops.");
            if !self.no_open {
                std::thread::spawn(move || open_browser(&url));
            }
            if !is_in_background() {
                std::thread::spawn(move || {
                    std::io::stdin().lines().map_while(Result::ok).try_for_each(|_| print_url().map(drop))
                });
            }

            let listener = listener.tap_io(|stream| _ = stream.set_nodelay(true));
            tokio::select! {
                served = axum::serve(listener, Router::new().fallback(Relay::handle).with_state(relay)).into_future() => served?,
                () = replicas.refresh(Refresh::All) => {}
                () = signals::termination() => {}
            }
            Ok(())
        })
    }

    fn find_replicas(&self) -> anyhow::Result<Replicas> {
        let Connection { address, ca, discovery, .. } = &self.connection;
        let ca_pem = ca.as_deref().map(files::read).transpose().context("--ca")?;
        let client = http::relay_client(ca_pem.as_deref(), address, PROBE_TIMEOUT)?;
        let discovery = discovery.discovery(address, ca_pem.as_deref().unwrap_or_default());
        Ok(Replicas::new(address.clone(), client, discovery, PROBE_TIMEOUT))
    }

    async fn bind(&self) -> anyhow::Result<TcpListener> {
        let defaults = || [PORT, 0].map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port))).to_vec();
        let addresses = self.listen.map_or_else(defaults, |given| vec![given]);
        TcpListener::bind(addresses.as_slice())
            .await
            .with_context(|| format!("cannot listen on {}", addresses[0]))
            .hint("choose another address with --listen IP:PORT")
    }
}

/// Whether this process is a background job of its terminal. Such a job is stopped if it reads from the terminal.
fn is_in_background() -> bool {
    let stat = procfs::process::Process::myself().and_then(|process| process.stat());
    // `tpgid` is the process group that is in the foreground of the terminal.
    std::io::stdin().is_terminal() && stat.is_ok_and(|stat| stat.pgrp != stat.tpgid)
}

fn open_browser(url: &str) {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    // Use `xdg-open` only on a desktop. Elsewhere it would start a text browser in this terminal.
    let desktop = variable("DISPLAY").or_else(|| variable("WAYLAND_DISPLAY")).map(|_| "xdg-open".into());

    for program in variable("BROWSER").into_iter().chain(desktop) {
        let mut command = Command::new(program);
        // In a process group of its own, the browser outlives Ctrl-C.
        command.arg(url).process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        if command.status().is_ok_and(|status| status.success()) {
            return;
        }
    }

    output::note("No browser could be started: open the link yourself.");
}
