//! The lowest layer of the crate: the parts of HTTP that need no stored state, such as errors, paths, query parameters,
//! media types and bodies.

pub(crate) mod compress;
pub(crate) mod connection;
pub mod headers;
pub mod negotiate;
pub(crate) mod observed_body;
pub mod problem;
pub mod query;
pub mod request_body;
pub(crate) mod request_labels;
pub(crate) mod request_metrics;
pub mod route;
pub(crate) mod tls;
