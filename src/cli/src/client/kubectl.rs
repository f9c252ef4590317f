//! [`Kubectl`]: sends requests through the kubectl program, for users who have only a kubeconfig. kubectl supports
//! every form of credential that a kubeconfig can have.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, ensure};
use serde::de::DeserializeOwned;

pub(crate) struct Kubectl {
    kubeconfig: Option<PathBuf>,
    /// The path of the server URL in the kubeconfig, such as `/clusters/ID`. `kubectl get --raw` ignores that path, so
    /// each request has to repeat it.
    prefix: String,
}

impl Kubectl {
    /// Fails without kubectl, or without a current context.
    pub(crate) fn open(kubeconfig: Option<PathBuf>) -> anyhow::Result<Self> {
        let kubectl = Self { kubeconfig, prefix: String::new() };
        let server = kubectl.run(&["config", "view", "--minify", "--output=jsonpath={.clusters[0].cluster.server}"])?;
        let url: reqwest::Url = server.parse().context("the kubeconfig has no URL of a server")?;
        Ok(Self { prefix: url.path().trim_end_matches('/').to_owned(), ..kubectl })
    }

    /// Sends a GET request. `path` is relative to the cluster's URL.
    pub(crate) fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        Ok(serde_json::from_str(&self.run(&["get", "--raw", &format!("{}/{path}", self.prefix)])?)?)
    }

    fn run(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new("kubectl");
        if let Some(file) = &self.kubeconfig {
            command.arg("--kubeconfig").arg(file);
        }
        let output = command.args(arguments).output().context("cannot run kubectl, which reads the kubeconfig")?;
        ensure!(output.status.success(), "kubectl: {}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(String::from_utf8(output.stdout)?)
    }
}
