//! A backup and the root key restore a control plane on any address.
