//! [`StoredNode`]: reads the node's identity from a data directory without locking it, for commands that run beside the
//! agent.

use std::path::Path;

use crate::control_plane::client::{ControlPlane, parse_server};
use crate::control_plane::session::Session;
use crate::error::AgentError;
use crate::host::identity::DataDirectory;
use crate::node::requirements::CriRecord;
use crate::node::trust::Authority;
use crate::options::AgentOptions;

#[derive(Debug)]
pub struct StoredNode {
    pub id: String,
    pub name: String,
    pub cluster: String,
    /// Whether the node's runtime is `cri`.
    pub has_containers: bool,
}

impl StoredNode {
    /// Reads the node. Returns `None` before the agent has joined.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn read(data_dir: &Path) -> Result<Option<Self>, AgentError> {
        let has_containers = CriRecord::read(data_dir)?.is_some();
        let identity = DataDirectory::without_lock(data_dir).identity()?;
        Ok(identity.map(|identity| Self {
            id: identity.node_id,
            name: identity.name,
            cluster: identity.cluster,
            has_containers,
        }))
    }

    /// Checks that the options do not rename the node.
    ///
    /// # Errors
    /// The options have another name than the node in their data directory.
    pub fn check_name(options: &AgentOptions) -> Result<(), AgentError> {
        let identity = DataDirectory::without_lock(&options.data_dir).identity()?;
        identity.map_or(Ok(()), |identity| identity.check_name(options.name.as_deref()))
    }

    /// Asks the control plane whether it knows the node of the agent with these options, and returns its name.
    ///
    /// # Errors
    /// The control plane does not know the node, or cannot be asked.
    pub async fn confirm(options: &AgentOptions) -> Result<String, Box<dyn std::error::Error + Send + Sync>> {
        let data = DataDirectory::without_lock(&options.data_dir);
        let identity = data.identity()?.ok_or("it has not registered")?;

        let authority = Authority::read(options.ca_file.as_deref(), &data)?;
        let servers = options.servers.iter().map(|server| parse_server(server)).collect::<Result<Vec<_>, _>>()?;
        let control = ControlPlane::new(&servers, &authority.certificates, &data)?;
        Session::new(control, &identity).allocation().await?;
        Ok(identity.name)
    }
}
