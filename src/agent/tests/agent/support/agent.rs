//! Runs the real agent in the process of a test.

use futures::TryFutureExt;
use quilt_agent::{AgentError, AgentOptions, RuntimeKind};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::LIMIT;

/// An agent that runs in the process of the test.
pub(crate) struct Agent {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<(), AgentError>>,
}

impl Agent {
    pub(crate) fn start(options: AgentOptions) -> Self {
        let (stop, stopped) = oneshot::channel();
        let has_containers = options.runtime == RuntimeKind::Cri;
        let run = quilt_agent::run(options, async move {
            let _dropped = stopped.await;
        });

        let run = run.inspect_err(|error| tracing::error!(%error, "the agent has ended"));

        let task = if has_containers {
            // Give the agent its own Tokio runtime, so that all its tasks end with it, as they do when its process
            // exits. An agent that the test starts afterwards needs the ports that those tasks listen on.
            tokio::task::spawn_blocking(|| tokio::runtime::Runtime::new().expect("threads").block_on(run))
        } else {
            tokio::spawn(run)
        };

        Self { stop, task }
    }

    pub(crate) async fn stop(self) -> Result<(), AgentError> {
        let _gone = self.stop.send(());
        tokio::time::timeout(LIMIT, self.task).await.expect("ends").expect("no panic")
    }

    /// Waits until the agent stops by itself.
    pub(crate) async fn result(self) -> Result<(), AgentError> {
        tokio::time::timeout(LIMIT, self.task).await.expect("ends").expect("no panic")
    }
}
