//! [`Streams`] connects a command that runs for `kubectl exec` or `attach` to its client, independently of the wire
//! protocol.

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use crate::progress::closed;

pub type Input = Box<dyn AsyncRead + Send + Unpin>;
pub type Output = Box<dyn AsyncWrite + Send + Unpin>;

/// The client's side of a command. A stream that the client did not ask for is `None`.
///
/// When the client has left, all that it has sent can still be read from `stdin`, and writes to the outputs fail.
pub struct Streams {
    /// The command's standard input, which ends when the client closes it.
    pub stdin: Option<Input>,
    pub stdout: Option<Output>,
    /// Always `None` with a terminal.
    pub stderr: Option<Output>,
    /// The size of the client's terminal, whenever it changes. The channel is closed when the client has left.
    pub size: watch::Receiver<TerminalSize>,
}

impl Streams {
    /// Completes when the client has left.
    pub fn client_left(&self) -> impl Future<Output = ()> + use<> {
        closed(self.size.clone())
    }
}

/// The size of a terminal in characters; 0 if it is not known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TerminalSize {
    #[serde(rename = "Width", alias = "width")]
    pub columns: u16,
    #[serde(rename = "Height", alias = "height")]
    pub rows: u16,
}

impl TerminalSize {
    /// The maximum length of a message with a size.
    pub(crate) const MESSAGE_MAX: usize = 1 << 10;

    /// Parses the size in a client's message. As in Go, the names of the fields are case-insensitive.
    pub(crate) fn parse(message: &[u8]) -> Option<Self> {
        serde_json::from_slice(&message.to_ascii_lowercase()).ok()
    }
}

/// Which streams a client asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Wanted {
    pub stdin: bool,
    pub stdout: bool,
    /// Always false with a terminal, which has only one output.
    pub stderr: bool,
    pub terminal: bool,
}
