//! [`Netlink`]: a connection to the kernel's links, addresses, routes and neighbours.

use std::io;
use std::ops::Deref;

use rtnetlink::{Error, Handle};
use tokio_util::task::AbortOnDropHandle;

pub(super) struct Netlink {
    handle: Handle,
    _connection: AbortOnDropHandle<()>,
}

impl Netlink {
    pub(super) fn open() -> Result<Self, String> {
        // With strict checking, which Linux has since 4.20, a dump has only the routing table that was asked for.
        let opened = rtnetlink::new_connection_with_strict_check().or_else(|_| rtnetlink::new_connection());
        let (connection, handle, _) = opened.map_err(|error| format!("cannot open a netlink socket: {error}"))?;
        Ok(Self { handle, _connection: AbortOnDropHandle::new(tokio::spawn(connection)) })
    }
}

impl Deref for Netlink {
    type Target = Handle;

    fn deref(&self) -> &Handle {
        &self.handle
    }
}

/// Returns a function that formats an error of `action`, such as "list the links".
pub(super) fn cannot(action: impl std::fmt::Display) -> impl FnOnce(Error) -> String {
    move |error| match error {
        Error::NetlinkError(refusal) => format!("cannot {action}: {}", io::Error::from(refusal)),
        other => format!("cannot {action}: {other}"),
    }
}
