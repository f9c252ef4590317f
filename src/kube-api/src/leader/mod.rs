//! Background loops that the Raft leader runs for the API itself.
//!
//! `endpoints` publishes the addresses of the replicas as the Endpoints of the Service `kubernetes`. `api_services`
//! probes the servers of aggregated APIs. `joining` maintains what kubelets need to join a cluster, such as the
//! ConfigMap `cluster-info` and Pod subnets. `kubelets` collects the CPU and memory usage of kubelets and their Pods.
//!
//! The controllers, which act on users' objects, are in the crate `quilt-controllers`.

pub mod api_services;
pub mod endpoints;
mod extension_authentication;
pub mod joining;
pub(crate) mod kubelets;
mod rounds;
