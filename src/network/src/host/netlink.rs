//! [`Netlink`]: a connection to the kernel's links, addresses, routes and neighbours.

use std::ops::Deref;

use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use rtnetlink::{Error, Handle, proto};
use rustix::io::Errno;
use tokio_util::task::AbortOnDropHandle;

/// How often a dump is begun before its interruption is an error.
const DUMP_ATTEMPTS: usize = 20;

pub(super) struct Netlink {
    handle: Handle,
    _connection: AbortOnDropHandle<()>,
}

impl Netlink {
    pub(super) fn open() -> Result<Self, String> {
        // With strict checking, which Linux has since 4.20, a dump has only the routing table that was asked for.
        let opened = rtnetlink::new_connection_with_strict_check().or_else(|_| rtnetlink::new_connection());
        let (connection, handle, _) = opened.map_err(|error| format!("cannot open a netlink socket: {error}"))?;
        // If the connection fails, its requests report the error.
        Ok(Self { handle, _connection: AbortOnDropHandle::new(tokio::spawn(connection.map(drop))) })
    }
}

impl Deref for Netlink {
    type Target = Handle;

    fn deref(&self) -> &Handle {
        &self.handle
    }
}

/// Collects the netlink dump that `begin` starts. `what` names its items for errors, as in "the links".
///
/// A change in the kernel, such as the link of a new Pod, interrupts a dump, which is then repeated.
///
/// # Errors
/// The kernel refuses the dump, or interrupts it every time.
pub async fn collect_dump<T, S>(what: &str, begin: impl Fn(&Handle) -> S) -> Result<Vec<T>, String>
where
    S: Stream<Item = Result<T, Error>>,
{
    let failed = cannot(format!("list {what}"));
    for _ in 0..DUMP_ATTEMPTS {
        // Each attempt needs a new socket, because the kernel may still be sending the interrupted dump.
        let netlink = Netlink::open()?;
        let items = begin(&netlink).filter(|item| std::future::ready(!item.as_ref().is_err_and(is_harmless)));

        match items.try_collect().await {
            Err(Error::IncompleteDump) => {}
            result => return result.map_err(failed),
        }
    }

    Err(failed(Error::IncompleteDump))
}

/// Whether a dump is complete without the item that has this error.
fn is_harmless(error: &Error) -> bool {
    match error {
        // An item of another program may not be decodable, such as a link whose alias is not UTF-8.
        Error::NetlinkProtoError(proto::NetlinkProtoError::MalformedMessage { .. }) => true,
        // A routing table exists only once it has had a route.
        Error::NetlinkError(refusal) => -refusal.code == Errno::NOENT.raw_os_error(),
        _ => false,
    }
}

/// Returns a function that formats an error of `action`, such as "list the links".
pub(super) fn cannot(action: impl std::fmt::Display) -> impl FnOnce(Error) -> String {
    move |error| match error {
        Error::NetlinkError(refusal) => format!("cannot {action}: {refusal}"),
        other => format!("cannot {action}: {other}"),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::stream;
    use rtnetlink::packet_core::{DecodeError, ErrorMessage, NetlinkHeader};
    use rtnetlink::sys::SocketAddr;

    use super::*;

    #[tokio::test]
    async fn an_interrupted_dump_is_repeated_from_its_start() {
        for (interruptions, expected) in [(0, Some(vec![1, 2])), (19, Some(vec![1, 2])), (20, None)] {
            let begun = Cell::new(0);
            let begin = |_: &Handle| {
                let is_interrupted = begun.replace(begun.get() + 1) < interruptions;
                stream::iter([Ok(1), if is_interrupted { Err(Error::IncompleteDump) } else { Ok(2) }])
            };

            assert_eq!(collect_dump("numbers", begin).await.ok(), expected, "{interruptions} interruptions");
        }
    }

    #[tokio::test]
    async fn a_dump_skips_undecodable_items_and_a_missing_table() {
        let refuse = |errno: Errno| Error::NetlinkError(ErrorMessage::new(-errno.raw_os_error(), vec![], vec![]));
        let undecodable = Error::NetlinkProtoError(proto::NetlinkProtoError::MalformedMessage {
            header: NetlinkHeader::default(),
            source: SocketAddr::new(0, 0),
            error: DecodeError::invalid_mac_address(1),
        });

        for (error, expected) in [
            (undecodable, Ok(vec![1, 2])),
            (refuse(Errno::NOENT), Ok(vec![1, 2])),
            (refuse(Errno::PERM), Err("cannot list numbers: Operation not permitted (os error 1)".to_owned())),
        ] {
            let items = Cell::new(vec![Ok(1), Err(error), Ok(2)]);
            assert_eq!(collect_dump("numbers", |_| stream::iter(items.take())).await, expected);
        }
    }
}
