//! Generates the manual's table of lasting faults, which are faults that outlast every timeout. Each row puts into
//! words what the [observer](super::observer), which keeps probing every replica, has recorded under one such fault.

use std::ops::Range;
use std::time::{Duration, Instant};

use serde::Serialize;

use super::member::{Access, StatusClaims};
use super::observer::{Answer, Conduct, RECENT, Record};
use super::scenario::Scenario;

pub(super) const HEADER: &str =
    "| lasting fault | what clients see | what the status says | etcd |\n| --- | --- | --- | --- |\n";

/// What was seen under a lasting fault, in words. If several faults began one after the other, times count from the
/// last.
#[derive(Debug, Clone, Serialize)]
pub struct Symptoms {
    /// What clients saw.
    pub clients: String,
    /// What the status and the readiness of the replicas said.
    pub health: String,
}

impl Symptoms {
    pub(super) fn describe(record: &Record, time: &Range<Instant>) -> Self {
        let readiness = describe_readiness(record, time);
        let health = match describe_status(record, time) {
            Some(status) => format!("{status}; {readiness}"),
            None => readiness,
        };
        Self { clients: describe_service(record, time), health }
    }

    /// Adds how long a large write took, or that it has failed.
    pub(super) fn add_large_write(&mut self, took: Option<Duration>) {
        let outcome = took.map_or_else(|| "fails".to_owned(), |took| format!("takes {}", format_seconds(took)));
        self.clients += &format!("; the large write {outcome}");
    }
}

pub(super) fn format_row(scenario: &Scenario, quiltd: Option<&Symptoms>, etcd: Option<&Symptoms>) -> String {
    let faults: Vec<String> = scenario.faults().map(|fault| fault.to_string()).collect();
    let quiltd =
        quiltd.map_or_else(|| "not measured |".to_owned(), |seen| format!("{} | {}", seen.clients, seen.health));
    let etcd = etcd.map(|seen| format!("{}; {}", seen.clients, seen.health)).unwrap_or_default();
    format!("| `{}`: {} | {quiltd} | {etcd} |\n", scenario.name, faults.join(", then "))
}

fn format_seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f64())
}

/// Describes the requests of the members that serve in the end.
fn describe_service(record: &Record, time: &Range<Instant>) -> String {
    let serving: Vec<&Conduct> = record.values().filter(|conduct| conduct.serves(time.end)).collect();
    if serving.is_empty() {
        let reading = record.values().filter(|conduct| conduct.has_served(Access::Read, time.end, RECENT));
        return match reading.count() {
            0 => "none serves".to_owned(),
            count => format!("{count} of {} serve only reads", record.len()),
        };
    }

    let mut longest_wait = Duration::ZERO;
    let mut answers: Vec<&Answer> = Vec::new();
    for conduct in &serving {
        let own: Vec<&Answer> = conduct.answers.iter().filter(|answer| time.contains(&answer.began)).collect();
        longest_wait = longest_wait.max(find_longest_wait(&own));
        answers.extend(own);
    }

    // The median latency of each kind of request.
    let [read, write] = Access::BOTH.map(|access| {
        let served = answers.iter().filter(|answer| answer.access == access && answer.error.is_none());
        let mut times: Vec<Duration> = served.map(|answer| answer.ended - answer.began).collect();
        times.sort_unstable();
        times.get(times.len() / 2).map_or(0, Duration::as_millis)
    });
    let failed = answers.iter().filter(|answer| answer.error.is_some()).count();

    format!(
        "{} of {} serve, reads in {read} ms and writes in {write} ms; the longest wait is {}, and {failed} of {} requests fail",
        serving.len(),
        record.len(),
        format_seconds(longest_wait),
        answers.len()
    )
}

/// Returns the longest time from the start of a request until it, or a later one of its kind, has succeeded.
fn find_longest_wait(answers: &[&Answer]) -> Duration {
    let measure_wait = |asked: &&Answer| {
        let mut later = answers.iter().filter(|other| other.access == asked.access && other.began >= asked.began);
        Some(later.find(|other| other.error.is_none())?.ended - asked.began)
    };
    answers.iter().filter_map(measure_wait).max().unwrap_or_default()
}

/// Describes what the leader's status says in the end, and since when. Returns `None` for etcd, which has no such
/// status.
fn describe_status(record: &Record, time: &Range<Instant>) -> Option<String> {
    let last = record.values().filter_map(|conduct| Some((conduct, conduct.health.last()?.status.as_ref()?)));
    let (conduct, last) = last.max_by_key(|(_, status)| (status.leads, status.term))?;
    let summarize = |status: &StatusClaims| match (status.leads, status.is_healthy) {
        (true, true) => format!("`healthy`, {} tolerated", status.failures_tolerated),
        (true, false) => format!("`degraded`, {} tolerated", status.failures_tolerated),
        (false, _) if status.has_contact => "the leader gives no status".to_owned(),
        (false, _) => "`no leader`".to_owned(),
    };
    let describe_start = |holds: &dyn Fn(&StatusClaims) -> bool| {
        let same = conduct.health.iter().rev().take_while(|health| health.status.as_ref().is_some_and(holds));
        format_start(same.last().map_or(time.end, |first| first.asked), time)
    };

    let summary = summarize(last);
    let mut text = format!("{summary}, {}", describe_start(&|status| summarize(status) == summary));
    if let Some(alarm) = last.alarms.first() {
        text += &format!("; an alarm {}: `{alarm}`", describe_start(&|status| !status.alarms.is_empty()));
    }
    Some(text)
}

fn describe_readiness(record: &Record, time: &Range<Instant>) -> String {
    let find_start = |conduct: &Conduct| {
        Some(conduct.health.iter().rev().take_while(|health| health.is_ready != Some(true)).last()?.asked)
    };
    let starts: Vec<Instant> = record.values().filter_map(find_start).collect();

    match starts.iter().max() {
        Some(latest) => format!("{} not ready {}", starts.len(), format_start(*latest, time)),
        None => "all ready".to_owned(),
    }
}

fn format_start(start: Instant, time: &Range<Instant>) -> String {
    if start <= time.start { "throughout".to_owned() } else { format!("after {}", format_seconds(start - time.start)) }
}

#[cfg(test)]
mod tests {
    // In the strings of these tests, each letter is one second of a replica. The replica serves both reads and writes
    // (`b`), only reads (`r`) or nothing (`n`). With a capital letter it says that it is ready.
    use super::super::observer::make_record;
    use super::*;

    #[test]
    fn symptoms_have_the_measured_times() {
        let begun = Instant::now();
        let mut record = make_record(begun, &["BRRRBBBBBB", "BRRBBBBBBB", "BNNNNNnnnn"]);
        for health in &mut record.get_mut(&1).unwrap().health[4..] {
            health.status = Some(StatusClaims { leads: true, ..StatusClaims::default() });
        }

        let seen = Symptoms::describe(&record, &(begun..begun + Duration::from_secs(10)));

        let clients =
            "2 of 3 serve, reads in 0 ms and writes in 0 ms; the longest wait is 3.0 s, and 5 of 40 requests fail";
        assert_eq!(seen.clients, clients);
        assert_eq!(seen.health, "`degraded`, 0 tolerated, after 4.0 s; 1 not ready after 6.0 s");
    }
}
