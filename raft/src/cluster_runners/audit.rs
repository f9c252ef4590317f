//! [`Audit`]: plays a sequence of writes and of leaderships that begin and end, and compares the index that a runner
//! maintains with one that is built anew from the stored objects.
//!
//! `Audit` serves the property tests of the controllers and of the scheduler.
//!
//! A *runner* is the controllers or the scheduler of one cluster, and its *index* is its in-memory view of that
//! cluster's objects.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::select;
use parking_lot::Mutex;
use quilt_proto::{Event, Key, KeyError, KeyPrefix, Op, Record, Revision, Txn};
use quilt_shares::Holder;
use tokio::sync::{mpsc, watch};

use super::{Changes, ClusterRunner, ClusterRunners, READ_DEADLINE, RunRequests, RunnerError, RunnerInbox};
use crate::base::host;
use crate::base::leader_id::LeaderId;
use crate::cluster_runners::cluster_memory::{CacheSize, ClusterMemory};
use crate::replica::Replica;
use crate::state::hub::Batch;
use crate::state::view::Limit;

/// A test of one kind of runner. It runs on a single replica, for the cluster `default`, which always exists.
pub struct Audit<R: ClusterRunner> {
    pub replica: Replica,
    pub new: Box<dyn Fn(RunnerInbox<R::Message>) -> R + Send + Sync>,
    /// Returns the revision of an index, and a description of all its content. The description must not depend on the
    /// order of changes that led to this content.
    pub describe: fn(&R) -> (Revision, String),
}

/// A step of the sequence that an `Audit` plays.
#[derive(Debug)]
pub enum AuditStep {
    Write(Op),
    /// Leads while the runner's task is polled this many times, so that the leadership can end at any point where the
    /// runner awaits.
    Lead(u64),
}

type Comparisons = Arc<Mutex<Vec<[String; 2]>>>;

impl<R: ClusterRunner> Audit<R> {
    /// Plays the steps. For each start and each end of a leadership, returns the descriptions of the maintained index
    /// and of the one built anew.
    ///
    /// # Panics
    /// The replica does not lead, or refuses a write.
    pub async fn run(self, steps: Vec<AuditStep>) -> Vec<[String; 2]> {
        let replica = self.replica.clone();
        let audit = Arc::new(self);
        let compared = Comparisons::default();
        let runners =
            ClusterRunners::new("audited", 1, ClusterMemory::unlimited()).with_delays(Duration::ZERO, Duration::ZERO);
        let kept = Arc::clone(&compared);
        let new = move |_: &str, inbox| Audited((audit.new)(inbox), Arc::clone(&audit), Arc::clone(&kept));

        let history = async {
            for step in steps {
                match step {
                    AuditStep::Write(op) => {
                        replica.propose(Txn::new(Vec::new(), vec![op]), READ_DEADLINE).await.expect("written");
                    }
                    AuditStep::Lead(turns) => {
                        let leader = replica.leadership().borrow().held();
                        let known = compared.lock().len();
                        let waiting = async {
                            while compared.lock().len() == known {
                                host::yield_now().await;
                            }
                            // Yield twice for each poll, because the runner itself yields once before each piece of
                            // work.
                            for _ in 0..2 * turns {
                                host::yield_now().await;
                            }
                        };
                        select(pin!(runners.lead(leader.expect("a leader"))), pin!(waiting)).await;
                    }
                }
            }
        };

        select(pin!(runners.keep_running(&replica, new, |_| {})), pin!(history)).await;
        std::mem::take(&mut *compared.lock())
    }
}

/// A runner that compares its index with a newly built one whenever a leadership begins or ends.
struct Audited<R: ClusterRunner>(R, Arc<Audit<R>>, Comparisons);

impl<R: ClusterRunner> Audited<R> {
    fn compare(&self) -> Result<(), RunnerError> {
        let Self(runner, audit, compared) = self;
        let (revision, found) = (audit.describe)(runner);

        let mut listed = (audit.new)(RunnerInbox {
            holder: Holder::operators(),
            record: watch::Sender::default().subscribe(),
            messages: mpsc::channel(1).1,
            run_requests: RunRequests::new(mpsc::channel(1).1),
            cache_size: CacheSize::new(&ClusterMemory::unlimited(), ""),
        });

        let view = audit.replica.own_view().at(revision)?;
        for prefix in R::list_prefixes("default")? {
            let page = view.scan(&prefix, None, Limit { records: usize::MAX, bytes: usize::MAX })?;
            for (key, record) in &page.records {
                listed.add_record(key, record);
            }
        }
        listed.follow(&Batch { events: Vec::new(), upto: revision });

        compared.lock().push([found, (audit.describe)(&listed).1]);
        Ok(())
    }
}

impl<R: ClusterRunner> ClusterRunner for Audited<R> {
    type Message = R::Message;

    const TIMED_RESOURCES: &[(&str, &str)] = R::TIMED_RESOURCES;

    fn list_prefixes(cluster: &str) -> Result<Vec<KeyPrefix>, KeyError> {
        R::list_prefixes(cluster)
    }

    fn is_woken_by(key: &Key) -> bool {
        R::is_woken_by(key)
    }

    fn is_urgent(event: &Event) -> bool {
        R::is_urgent(event)
    }

    fn add_record(&mut self, key: &Key, record: &Record) {
        self.0.add_record(key, record);
    }

    fn follow(&mut self, batch: &Batch) {
        self.0.follow(batch);
    }

    fn has_timed_objects(&self) -> bool {
        self.0.has_timed_objects()
    }

    async fn lead(&mut self, leader: LeaderId, changes: &mut Changes) -> Result<(), RunnerError> {
        self.compare()?;
        self.0.lead(leader, changes).await
    }

    fn stand_down(&mut self) -> Result<(), RunnerError> {
        self.0.stand_down()?;
        self.compare()
    }

    fn inbox(&mut self) -> &mut RunnerInbox<R::Message> {
        self.0.inbox()
    }

    fn into_inbox(self) -> RunnerInbox<R::Message> {
        self.0.into_inbox()
    }
}
