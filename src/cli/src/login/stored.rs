//! [`StoredLogin`]: the addresses, CA certificate and API key that `quiltd login` stores, so that commands reach a
//! control plane without flags. Each login has a name, its *context*.
//!
//! ```text
//! ~/.config/quiltd/current             the name of the context in use
//! ~/.config/quiltd/contexts/NAME/      login.json, ca.crt and key
//! ```

use std::path::PathBuf;

use anyhow::Context;
use quilt_host::exit::{Failure, Hinted};
use quilt_host::tls::files;
use serde::{Deserialize, Serialize};

use crate::client::Connection;

/// The environment variable that chooses another context than the current one.
pub(super) const CONTEXT: &str = "QUILTD_CONTEXT";
pub(super) const FIRST_CONTEXT: &str = "quilt";

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredLogin {
    pub(crate) addresses: Vec<String>,
    pub(crate) ca: PathBuf,
    pub(crate) token_file: PathBuf,
}

fn home() -> anyhow::Result<PathBuf> {
    let xdg = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    Ok(xdg.or_else(|| Some(std::env::home_dir()?.join(".config"))).context("HOME is not set")?.join("quiltd"))
}

pub(super) fn directory(context: &str) -> anyhow::Result<PathBuf> {
    Ok(home()?.join("contexts").join(context))
}

pub(super) fn current_context() -> Option<String> {
    Some(files::read(&home().ok()?.join("current")).ok()?.trim().to_owned())
}

impl StoredLogin {
    pub(super) fn read(context: &str) -> anyhow::Result<Option<Self>> {
        let path = directory(context)?.join("login.json");
        if !path.exists() {
            return Ok(None);
        }

        let login = serde_json::from_str(&files::read(&path)?).map(Some);
        login.with_context(|| format!("'{}' is damaged", path.display())).hint("delete it, and run quiltd login again")
    }

    /// Returns the login of the `named` context, or else of the context in [`CONTEXT`], or else of the current context.
    pub(crate) fn choose(named: Option<&str>) -> anyhow::Result<Option<Self>> {
        let variable = std::env::var_os(CONTEXT).filter(|name| !name.is_empty());
        let Some(context) = named.or_else(|| variable.as_ref()?.to_str()) else {
            // Ignore the current login if its CA file is gone. On the host of a first replica, the login names files in
            // the data directory, which may have been removed.
            let current = current_context().map_or(Ok(None), |context| Self::read(&context))?;
            return Ok(current.filter(|login| login.ca.exists()));
        };

        let login = Self::read(context)?.ok_or_else(|| Failure::NotFound(format!("context '{context}' not found")));
        login.map(Some).hint(format!("log in: quiltd login --context {context} --join-file -"))
    }

    /// Stores the login, and makes its context the current one.
    pub(super) fn store(&self, context: &str) -> anyhow::Result<()> {
        files::write_private(&directory(context)?.join("login.json"), &serde_json::to_vec_pretty(self)?)?;
        files::write_private(&home()?.join("current"), context.as_bytes())
    }

    pub(crate) fn store_if_first(&self) -> anyhow::Result<()> {
        if current_context().is_none() && home().is_ok() { self.store(FIRST_CONTEXT) } else { Ok(()) }
    }

    pub(crate) fn connection(&self) -> Connection {
        Connection::new(self.addresses.clone(), Some(self.ca.clone()), Some(self.token_file.clone()))
    }
}
