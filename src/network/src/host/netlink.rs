//! [`Netlink`]: a connection to the kernel's links, addresses, routes and neighbours.

use std::ops::Deref;

use futures::{FutureExt, Stream, TryStreamExt};
use rtnetlink::{Error, Handle};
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

/// Collects the netlink dump that `begin` starts. A change in the kernel, such as the link of a new Pod, interrupts a
/// dump, which is then repeated.
///
/// # Errors
/// The kernel refuses the dump, or interrupts it every time.
pub async fn collect_dump<T, S: Stream<Item = Result<T, Error>>>(begin: impl Fn() -> S) -> Result<Vec<T>, Error> {
    for _ in 0..DUMP_ATTEMPTS {
        match begin().try_collect().await {
            Err(Error::IncompleteDump) => {}
            result => return result,
        }
    }

    Err(Error::IncompleteDump)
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

    use super::*;

    #[tokio::test]
    async fn an_interrupted_dump_is_repeated_from_its_start() {
        for (interruptions, expected) in [(0, Some(vec![1, 2])), (19, Some(vec![1, 2])), (20, None)] {
            let begun = Cell::new(0);
            let begin = || {
                let is_interrupted = begun.replace(begun.get() + 1) < interruptions;
                futures::stream::iter([Ok(1), if is_interrupted { Err(Error::IncompleteDump) } else { Ok(2) }])
            };

            assert_eq!(collect_dump(begin).await.ok(), expected, "{interruptions} interruptions");
        }
    }
}
