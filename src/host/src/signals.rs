//! Handles the signals of the long-running commands (`quiltd server`, `agent` and `dev`), and sends notifications to
//! systemd.

use std::io::IsTerminal;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::OnceLock;

use tokio::signal::unix::{SignalKind, signal};

/// The variable that makes a process stop when its standard input closes.
///
/// `quiltd dev` sets it for its children, whose standard input is a pipe that closes when dev exits, even if dev is
/// killed. A replica of `quiltd dev` that a user starts by hand does not have the variable.
pub const STOP_WITH_STDIN: &str = "QUILTD_STOP_WITH_STDIN";

static FROM_TERMINAL: OnceLock<bool> = OnceLock::new();

fn has_terminal() -> bool {
    std::io::stdin().is_terminal() || std::io::stdout().is_terminal() || std::io::stderr().is_terminal()
}

/// Installs a handler for SIGHUP, which would otherwise kill the process without a clean shutdown. Call it at the very
/// start of the command.
pub fn handle_sighup() -> std::io::Result<()> {
    FROM_TERMINAL.get_or_init(has_terminal);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // The handler stays installed although nothing waits for the signal yet.
    runtime.block_on(async { signal(SignalKind::hangup()).map(drop) })
}

/// Notifies systemd that this service has started (sd_notify(3)).
pub fn notify_ready() {
    notify_systemd("READY=1");
}

/// Sends a message of sd_notify(3), if systemd has started this process.
pub fn notify_systemd(message: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };

    let name = socket.as_encoded_bytes().strip_prefix(b"@");
    let address = name.map_or_else(|| SocketAddr::from_pathname(&socket), SocketAddr::from_abstract_name);
    let sent = address.and_then(|address| UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address));
    if let Err(error) = sent {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

/// Completes when the process shall stop: on SIGTERM, on Ctrl-C, when the terminal it was started from closes, or, for
/// a child of `quiltd dev`, when its standard input closes.
pub async fn termination() {
    let wait = |kind| async move {
        match signal(kind) {
            Ok(mut signals) => drop(signals.recv().await),
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        () = wait(SignalKind::terminate()) => {}
        () = wait(SignalKind::interrupt()) => {}
        () = terminal_closed() => {}
        () = parent_exited() => {}
    }
}

/// Completes when the terminal has closed, and reloads the configuration on any other SIGHUP. A closed terminal has to
/// stop the process, because the user can no longer press Ctrl-C.
async fn terminal_closed() {
    let Ok(mut hangups) = signal(SignalKind::hangup()) else { return std::future::pending().await };
    loop {
        if FROM_TERMINAL.get() == Some(&true) && !has_terminal() {
            tracing::info!("terminal closed: stopping");
            return;
        }
        let Some(()) = hangups.recv().await else {
            return std::future::pending().await;
        };
        if FROM_TERMINAL.get() != Some(&true) || has_terminal() {
            crate::config::reload();
        }
    }
}

async fn parent_exited() {
    if std::env::var_os(STOP_WITH_STDIN).is_none() {
        return std::future::pending().await;
    }

    // Read on a separate thread: a blocked read of standard input would delay the shutdown of the runtime.
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
        let _ = sender.send(());
    });
    let _ = receiver.await;
}
