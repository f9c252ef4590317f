//! [`Observer`]: keeps sending reads, writes and questions about health to every member (a replica of quiltd or a
//! member of etcd), and records the answers. It judges nothing: [`health`](super::health),
//! [`majority`](super::majority) and [`table`](super::table) read its record.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::member::{Access, Health, Member};

/// The time between two reads, and between two questions about health.
const INTERVAL: Duration = Duration::from_millis(500);
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// A member serves at a moment if it has answered a read and a write within this time before.
pub(super) const RECENT: Duration = Duration::from_secs(3);

/// How a read or a write has ended.
#[derive(Debug, Clone)]
pub(super) struct Answer {
    pub(super) access: Access,
    pub(super) began: Instant,
    pub(super) ended: Instant,
    pub(super) error: Option<String>,
}

/// What one member has answered and what it has said about its health, each in the order of time.
#[derive(Debug, Clone, Default)]
pub(super) struct Conduct {
    pub(super) answers: Vec<Answer>,
    pub(super) health: Vec<Health>,
    /// The start times of the requests that have no answer yet.
    under_way: Vec<Instant>,
}

impl Conduct {
    /// Whether a request of this kind has succeeded in the time `within` before `at`.
    pub(super) fn has_served(&self, access: Access, at: Instant, within: Duration) -> bool {
        let earlier = &self.answers[..self.answers.partition_point(|answer| answer.ended <= at)];
        let mut recent = earlier.iter().rev().take_while(|answer| at - answer.ended <= within);
        recent.any(|answer| answer.access == access && answer.error.is_none())
    }

    /// Whether both a read and a write have succeeded shortly before `at`.
    pub(super) fn serves(&self, at: Instant) -> bool {
        Access::BOTH.into_iter().all(|access| self.has_served(access, at, RECENT))
    }
}

/// The conduct of each member, keyed by its id.
pub(super) type Record = BTreeMap<u16, Conduct>;

#[derive(Default)]
pub(super) struct Observer {
    record: Arc<Mutex<Record>>,
    /// Each member with the tasks that query it. The tasks end when the member is removed.
    members: BTreeMap<u16, (Member, JoinSet<()>)>,
}

impl Observer {
    pub(super) fn add_member(&mut self, id: u16, member: Member) {
        let mut tasks = JoinSet::new();
        tasks.spawn(send_requests(id, member.clone(), Access::Read, Arc::clone(&self.record)));
        tasks.spawn(send_requests(id, member.clone(), Access::Write, Arc::clone(&self.record)));
        tasks.spawn(ask_for_health(id, member.clone(), Arc::clone(&self.record)));
        self.members.insert(id, (member, tasks));
    }

    pub(super) fn retain_members(&mut self, ids: &[u16]) {
        self.members.retain(|id, _| ids.contains(id));
    }

    pub(super) fn member(&self, id: u16) -> Option<&Member> {
        self.members.get(&id).map(|(member, _)| member)
    }

    pub(super) fn record(&self) -> Record {
        lock(&self.record).clone()
    }

    /// Whether a request to this member has begun before `time`, and has neither an answer nor a timeout yet.
    pub(super) fn awaits_answer(&self, id: u16, time: Instant) -> bool {
        lock(&self.record).get(&id).is_some_and(|conduct| conduct.under_way.iter().any(|began| *began < time))
    }

    /// Drops the entries that are older than `age`, so that a run of hours does not fill the memory.
    pub(super) fn trim_record(&self, age: Duration) {
        for conduct in lock(&self.record).values_mut() {
            conduct.answers.retain(|answer| answer.ended.elapsed() < age + RECENT);
            conduct.health.retain(|health| health.asked.elapsed() < age);
        }
    }
}

fn lock(record: &Mutex<Record>) -> MutexGuard<'_, Record> {
    record.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sends requests of one kind to a member at a fixed rate. A request does not wait for the one before it, so that a
/// request that hangs does not hide when service returns.
async fn send_requests(id: u16, member: Member, access: Access, record: Arc<Mutex<Record>>) {
    let mut under_way = JoinSet::new();
    loop {
        let member = member.clone();
        let record = Arc::clone(&record);
        under_way.spawn(async move {
            let began = Instant::now();
            lock(&record).entry(id).or_default().under_way.push(began);
            let error = member.request(access).await.err().map(|error| format!("{error:#}"));

            let mut record = lock(&record);
            let conduct = record.entry(id).or_default();
            conduct.under_way.retain(|other| *other != began);
            conduct.answers.push(Answer { access, began, ended: Instant::now(), error });
        });

        tokio::time::sleep(if access == Access::Write { WRITE_INTERVAL } else { INTERVAL }).await;
        while under_way.try_join_next().is_some() {}
    }
}

async fn ask_for_health(id: u16, member: Member, record: Arc<Mutex<Record>>) {
    loop {
        let health = member.ask_health().await;
        lock(&record).entry(id).or_default().health.push(health);
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Makes up a record for tests. Each replica has a letter for each second: it serves both kinds of requests (`b`), only
/// reads (`r`) or nothing (`n`). With a capital letter it says that it is ready.
#[cfg(test)]
pub(super) fn make_record(begun: Instant, replicas: &[&str]) -> Record {
    let mut record = Record::new();
    for (id, seconds) in (1..).zip(replicas) {
        let conduct = record.entry(id).or_default();
        for (second, letter) in (0..).zip(seconds.chars()) {
            let at = begun + Duration::from_secs(second);
            for (access, served) in [(Access::Read, "bBrR"), (Access::Write, "bB")] {
                let error = (!served.contains(letter)).then(|| "503".to_owned());
                conduct.answers.push(Answer { access, began: at, ended: at, error });
            }
            conduct.health.push(Health { asked: at, is_ready: Some(letter.is_uppercase()), status: None });
        }
    }
    record
}
