//! [`ProcessRun`]: one run of a container that is a process group of the host.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use futures::future::{BoxFuture, FutureExt, Shared};
use quilt_streams::Streams;

use crate::logs::ContainerLog;
use crate::runtime::process::child::{Process, signal_group};
use crate::runtime::process::live::Live;
use crate::runtime::process::output::Output;
use crate::runtime::process::{attach, exec};
use crate::runtime::{ContainerRun, Exec, Exit, ProcessRecord, RunId, Signal};

pub(super) struct ProcessRun {
    pub(super) container_id: String,
    pub(super) process: ProcessRecord,
    /// The future of [`wait`].
    pub(super) exit: Shared<BoxFuture<'static, Exit>>,
    /// The working directory.
    pub(super) directory: PathBuf,
    /// The command line of the *keeper*, the helper program that is the parent of a container. Commands with a terminal
    /// are started through it too.
    pub(super) keeper: Option<Vec<OsString>>,
    pub(super) log: Arc<ContainerLog>,
    /// The output, for attached clients.
    pub(super) live: Arc<Live>,
    /// Keeps the standard input of a container with `stdinOnce` open.
    pub(super) input: Mutex<Option<File>>,
}

/// Waits until the container's processes have exited and its output is in the log.
pub(super) async fn wait(mut process: Process, output: Output) -> Exit {
    let exit = process.wait().await;

    // Kill the rest of the process group. Only then is the output complete.
    process.kill();
    output.finish().await;
    exit
}

impl ContainerRun for ProcessRun {
    fn id(&self) -> RunId {
        RunId { container_id: self.container_id.clone(), process: Some(self.process.clone()) }
    }

    fn wait(&self) -> BoxFuture<'_, Exit> {
        self.exit.clone().boxed()
    }

    fn signal(&self, signal: Signal) {
        signal_group(self.process.pid, signal);
    }

    fn exec<'a>(&'a self, command: Exec<'a>, streams: Streams) -> BoxFuture<'a, io::Result<Exit>> {
        exec::run(self, command, streams).boxed()
    }

    fn attach(&self, streams: Streams) -> BoxFuture<'_, io::Result<()>> {
        attach::connect(self, streams).map(Ok).boxed()
    }
}
