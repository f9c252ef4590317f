//! The layer `request`.

pub(crate) mod contact;
pub(crate) mod destination;
pub(crate) mod proposer;
pub(crate) mod read;
pub(crate) mod request_forwarder;
pub(crate) mod service;
