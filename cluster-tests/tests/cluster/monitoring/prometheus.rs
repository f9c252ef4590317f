//! Runs Debian's [`Prometheus`] and `promtool` for the tests of monitoring. Both come from the directory of programs
//! that `cargo xtask nodes` installs for test hosts.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use cluster_tests::client::{Client, Credential};
use cluster_tests::cluster::{Cluster, elements, free_address};
use cluster_tests::process::Process;
use reqwest::Method;
use serde_json::{Value, json};

/// Returns the command line that runs a program with the libraries that it was installed with.
pub(crate) fn command(name: &str) -> Result<Vec<String>> {
    let root = std::env::var_os("QUILTD_NODE_PROGRAMS").map(PathBuf::from);
    let root = root.filter(|root| root.join("usr/bin").join(name).exists());
    let root = root.with_context(|| {
        format!("this test needs {name}: set QUILTD_NODE_PROGRAMS to what `cargo xtask nodes` prints")
    })?;

    let libraries = root.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH));
    let mut files = std::fs::read_dir(&libraries)?.flatten();
    let loader = files.find(|file| file.file_name().to_string_lossy().starts_with("ld-linux")).context("no loader")?;
    let words = [loader.path(), "--library-path".into(), libraries, root.join("usr/bin").join(name)];
    Ok(words.iter().map(|word| word.display().to_string()).collect())
}

/// Fails unless promtool can parse the text, and finds no fault with its names.
pub(super) async fn lint_metrics(directory: &Path, text: &str) -> Result<()> {
    let words = command("promtool")?;
    let file = directory.join("scraped");
    std::fs::write(&file, text)?;

    let mut promtool = tokio::process::Command::new(&words[0]);
    let output =
        promtool.args(&words[1..]).args(["check", "metrics"]).stdin(std::fs::File::open(file)?).output().await?;
    ensure!(output.status.success(), "promtool: {}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
    Ok(())
}

/// A running Prometheus server, which is killed when dropped.
pub(super) struct Prometheus {
    _process: Process,
    client: Client,
}

impl Prometheus {
    /// Scrapes `targets` over plain HTTP as the job `quiltd`.
    pub(super) fn start(cluster: &Cluster, targets: &[String], rules: &str, interval: &str) -> Result<Self> {
        let directory = cluster.directory();
        let config = json!({
            "global": {"scrape_interval": interval, "evaluation_interval": interval},
            "rule_files": ["alerts.yaml"],
            "scrape_configs": [{"job_name": "quiltd", "static_configs": [{"targets": targets}]}],
        });
        std::fs::write(directory.join("alerts.yaml"), rules)?;
        std::fs::write(directory.join("prometheus.yml"), config.to_string())?;

        let mut words = command("prometheus")?;
        let address = free_address(1)?;
        words.extend([
            format!("--config.file={}/prometheus.yml", directory.display()),
            format!("--storage.tsdb.path={}/tsdb", directory.display()),
            format!("--web.listen-address={address}"),
            "--scrape.discovery-reload-interval=100ms".to_owned(),
        ]);

        let mut process = Process::new(words.remove(0).into(), words, directory.join("prometheus.log"));
        process.start()?;
        Ok(Self {
            _process: process,
            client: Client::new(&format!("http://{address}"), cluster.ca_pem(), Credential::None)?,
        })
    }

    /// Evaluates an expression, and returns the labels of each series in its result.
    pub(super) async fn query(&self, expression: &str) -> Result<Vec<Value>> {
        let request = self.client.request(Method::GET, "/api/v1/query").query(&[("query", expression)]);
        let answer = self.client.send(request).await?.expect(200)?;
        Ok(elements(&answer["data"]["result"]).map(|series| series["metric"].clone()).collect())
    }

    /// Returns the alert rules with their `state`. Fails until all have been evaluated.
    pub(super) async fn rules(&self) -> Result<Vec<Value>> {
        let answer = self.client.get("/api/v1/rules").await?.expect(200)?;
        let rules: Vec<Value> = elements(&answer["data"]["groups"][0]["rules"]).cloned().collect();
        ensure!(!rules.is_empty(), "not all are evaluated: {answer}");
        ensure!(rules.iter().all(|rule| rule["health"] == "ok"), "not all are evaluated: {answer}");
        Ok(rules)
    }
}
