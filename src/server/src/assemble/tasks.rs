//! [`Tasks`]: the background tasks of a replica, which stop together.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use quilt_kube_api::audit::Audit;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

#[derive(Default)]
pub(super) struct Tasks {
    running: JoinSet<()>,
    stopping: watch::Sender<bool>,
    /// The writer of the audit log. It stops last, so that it records the events of the last requests.
    pub(super) audit_writer: Option<(Arc<Audit>, JoinHandle<()>)>,
}

impl Tasks {
    /// Starts a task that ends by itself once the watch channel that it is given becomes true, which signals the stop.
    pub(super) fn spawn_watching<T>(&mut self, task: impl FnOnce(watch::Receiver<bool>) -> T)
    where
        T: Future<Output = ()> + Send + 'static,
    {
        self.running.spawn(task(self.stopping.subscribe()));
    }

    /// Starts a task that ends by itself once the future that it is given completes, which signals the stop.
    pub(super) fn spawn<T>(&mut self, task: impl FnOnce(BoxFuture<'static, ()>) -> T)
    where
        T: Future<Output = ()> + Send + 'static,
    {
        self.spawn_watching(|stopping| task(stopped(stopping).boxed()));
    }

    /// Starts a task that is cancelled when `stop` is called.
    pub(super) fn spawn_until_stop(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn(|stop| futures::future::select(task.boxed(), stop).map(drop));
    }

    /// Signals all tasks to stop, and waits until they have ended.
    pub(super) async fn stop(mut self) {
        self.stopping.send_replace(true);
        while self.running.join_next().await.is_some() {}

        if let Some((audit, writer)) = self.audit_writer {
            audit.close();
            let _ = writer.await;
        }
    }
}

async fn stopped(mut stopping: watch::Receiver<bool>) {
    // An error means that the sender was dropped, which also means stop.
    let _ = stopping.wait_for(|stop| *stop).await;
}
