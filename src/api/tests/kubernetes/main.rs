//! Tests of the Kubernetes API. They run in one process with an in-memory replica and without sockets, but through the
//! same code as in production.

mod admission;
mod aggregation;
mod authorized;
mod bad_input;
mod bodies;
mod built_in_objects;
mod certificates;
mod connection;
mod conversion;
mod crud;
mod custom;
mod deletion;
mod documents;
mod field_managers;
mod history;
mod https_server;
mod kubelets;
mod limits;
mod lists;
mod logins;
mod logs;
mod metrics;
mod patches;
mod quotas;
mod request_scope;
mod revocation;
mod roles;
mod secrets;
mod service_accounts;
mod services;
mod short_lived;
mod streaming;
mod subresources;
mod support;
mod watches;
