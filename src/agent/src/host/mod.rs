//! The machine on which the agent runs: its properties, its clock and the agent's own files.
//!
//! | module | job |
//! | --- | --- |
//! | [`identity`] | the agent's data directory, and the node's identity in that directory |
//! | [`certificate`] | the self-signed certificate of the kubelet endpoint |
//! | [`storage_path`] | chooses the directory for the data of PersistentVolumeClaims |
//! | [`replica_disk`] | whether a replica of the control plane shares a file system with the Pods |
//! | [`facts`] | the name, address, software and capacity of the host |
//! | [`mounts`] | reads the mount table, and unmounts everything below a directory |
//! | [`shared_file`] | opens files that a container can open too |
//! | [`clock`] | reads the wall clock and formats times |
//! | [`progress`] | records when work last advanced, for time limits on stalled work |

pub(crate) mod certificate;
pub(crate) mod clock;
pub(crate) mod facts;
pub(crate) mod identity;
pub(crate) mod mounts;
pub(crate) mod progress;
pub(crate) mod replica_disk;
pub(crate) mod shared_file;
pub(crate) mod storage_path;
