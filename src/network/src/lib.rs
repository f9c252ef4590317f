//! `quilt-network`: the network of a node's Pods: routes, Services, policies and DNS.
#![forbid(unsafe_code)]

pub mod dns;
