//! Runs work only while this replica leads, and lets such work list records and then watch them without a gap.

use std::future::Future;
use std::time::Duration;

use futures::future::{Either, select};
use openraft::type_config::TypeConfigExt;
use quilt_proto::{Key, KeyPrefix, Record};

use crate::base::error::ReadError;
use crate::base::host;
use crate::base::leader_id::LeaderId;
use crate::base::types::TypeConfig;
use crate::replica::Replica;
use crate::state::hub::EventStream;
use crate::state::view::{Consistency, Limit, View};

/// Pause before restarting work that ended while this replica still leads.
const RESTART_AFTER: Duration = Duration::from_millis(500);
/// Size of a page when listing. Other tasks run between two pages, and an index takes in a page in a few milliseconds.
const PAGE: Limit = Limit { records: 128, bytes: 256 << 10 };

impl Replica {
    /// Runs `work` whenever this replica leads, until `stop` completes. When leadership is lost, the work's future is
    /// dropped; work that ends earlier is restarted after a pause.
    pub async fn while_leading<F>(&self, stop: impl Future<Output = ()>, mut work: impl FnMut(LeaderId) -> F)
    where
        F: Future<Output = ()>,
    {
        let mut leadership = self.leadership();
        let mut stop = std::pin::pin!(stop);
        loop {
            let held = leadership.borrow_and_update().held();
            let leading = async {
                let Some(leader) = held else { return std::future::pending().await };
                loop {
                    work(leader).await;
                    TypeConfig::sleep(RESTART_AFTER).await;
                }
            };

            let leading = std::pin::pin!(leading);
            let changed = std::pin::pin!(leadership.changed());
            let over = std::pin::pin!(async {
                match select(changed, leading).await {
                    Either::Left((changed, _)) => changed.is_err(),
                    Either::Right((never, _)) => never,
                }
            });
            match select(&mut stop, over).await {
                Either::Left(_) | Either::Right((true, _)) => return,
                Either::Right((false, _)) => {}
            }
        }
    }

    /// Calls `each` for every record under the prefixes of `list`, as of one revision, then watches the prefix `watch`
    /// from that revision.
    ///
    /// No change in between is missed or repeated. The stream's first position is the revision of the list.
    ///
    /// # Errors
    /// See [`ReadError`]; the records passed to `each` are incomplete then.
    pub async fn list_then_watch(
        &self,
        consistency: Consistency,
        deadline: Duration,
        list: &[KeyPrefix],
        watch: KeyPrefix,
        each: impl FnMut(&Key, &Record),
    ) -> Result<EventStream, ReadError> {
        self.list_view_then_watch(self.read(consistency, deadline).await?, list, watch, each).await
    }

    /// Like [`Replica::list_then_watch`], but lists from the given view.
    pub(crate) async fn list_view_then_watch(
        &self,
        view: View,
        list: &[KeyPrefix],
        watch: KeyPrefix,
        mut each: impl FnMut(&Key, &Record),
    ) -> Result<EventStream, ReadError> {
        for prefix in list {
            let mut after: Option<Key> = None;
            loop {
                let page = view.scan(prefix, after.as_ref(), PAGE)?;
                for (key, record) in &page.records {
                    each(key, record);
                }

                after = page.records.into_iter().last().map(|(key, _)| key);
                if !page.more || after.is_none() {
                    break;
                }
                host::yield_now().await;
            }
        }

        Ok(self.watch(watch, view.revision()))
    }
}
