//! [`DiscoveryOptions`]: whether a command uses the replica addresses that it learns from responses, and in which
//! directory it keeps them.

use std::path::PathBuf;

use quilt_agent::replicas::Discovery;
use ring::digest::{SHA256, digest};

#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct DiscoveryOptions {
    /// Use only the replicas in --address, and learn no others from them.
    #[arg(long, global = true, env = "QUILTD_NO_DISCOVERY", value_parser = clap::builder::BoolishValueParser::new())]
    pub(crate) no_discovery: bool,
    /// Directory for the addresses of replicas that commands have learned; ~/.local/state/quiltd by default.
    #[arg(long, global = true, env = "QUILTD_STATE_DIR", value_name = "DIR")]
    state_dir: Option<PathBuf>,
}

impl DiscoveryOptions {
    /// Returns the directory for learned replicas, or `None` for a user without a home.
    pub(crate) fn directory(&self) -> Option<PathBuf> {
        let xdg = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
        let default = || Some(xdg.or_else(|| Some(std::env::home_dir()?.join(".local/state")))?.join("quiltd"));
        std::path::absolute(self.state_dir.clone().or_else(default)?).ok()
    }

    pub(crate) fn discovery(&self, addresses: &[String], ca_pem: &str) -> Discovery {
        if self.no_discovery {
            return Discovery::Off;
        }
        let file = format!("replicas-{}.json", control_plane_name(addresses, ca_pem));
        Discovery::On(self.directory().map(|directory| directory.join(file)))
    }
}

/// Returns a hexadecimal hash that identifies a control plane on a client's host. The CA alone would not do, since a
/// copy that was restored from a backup has the same CA.
pub(crate) fn control_plane_name(addresses: &[String], ca_pem: &str) -> String {
    let mut parts: Vec<&str> = addresses.iter().map(String::as_str).collect();
    parts.sort_unstable();
    parts.extend(ca_pem.split_whitespace());
    hex::encode(&digest(&SHA256, parts.join(" ").as_bytes()).as_ref()[..8])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_ca_name_a_control_plane() {
        let name = |addresses: [&str; 2], ca| control_plane_name(&addresses.map(str::to_owned), ca);
        assert_eq!(name(["a", "b"], "one\ntwo\n"), name(["b", "a"], "one\r\ntwo"));
        assert_ne!(name(["a", "b"], "one"), name(["a", "c"], "one"));
        assert_ne!(name(["a", "b"], "one"), name(["a", "b"], "two"));
    }
}
