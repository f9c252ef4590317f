//! The floating address.

use std::net::SocketAddr;
use std::sync::Arc;

use quilt_api::Api;

pub(crate) struct FloatingAddress {}

impl FloatingAddress {
    /// `listen` is the address of the API.
    pub(crate) fn new(_api: &Arc<Api>, _listen: SocketAddr) -> Arc<Self> {
        Arc::new(Self {})
    }

    pub(crate) async fn run(self: Arc<Self>, _stop: impl Future<Output = ()>) {}

    pub(crate) fn alarm(&self) -> Option<String> {
        None
    }
}
