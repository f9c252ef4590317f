//! Tenants and their clusters. A *tenant* is a customer of the control plane, and a *cluster* is one of its virtual
//! Kubernetes APIs.
//!
//! - `admin`: the routes with which an operator manages tenants, keys, tokens and budgets.
//! - `clusters`: creates, lists and changes clusters.
//! - `service_ranges`: chooses the Service CIDR of a new cluster.
//! - `join_tokens`: the tokens with which agents register their nodes in a cluster.
//! - `deletion`: deletes and undeletes clusters and tenants.
//! - `backup_records`: records which clusters have volume backups, and which tenants' backups must be purged.

pub(crate) mod admin;
pub(crate) mod backup_records;
pub(crate) mod clusters;
pub(crate) mod deletion;
pub(crate) mod join_tokens;
pub(crate) mod service_ranges;
