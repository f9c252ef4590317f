//! [`Offender`]: a noisy tenant, which sends huge, frequent and slow requests. Every answer but 500 is acceptable.
//!
//! A *case* is a template of a request. A *history* is a series of writes that makes objects costly to read.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use futures::future::try_join_all;
use reqwest::{Response, StatusCode};

use super::caller::Caller;
use super::slow::{self, EndedUpload, PIECES, Uploads};
use super::table::{Case, History, Setup};

/// The length of a huge body. Both the Quilt API and the Kubernetes API still accept it.
pub(super) const BODY_BYTES: usize = 3_100_000;
/// The number of requests that share a connection. A replica serves 250 at once on each.
const STREAMS_PER_CONNECTION: usize = 200;

/// The answers that the offenders got.
#[derive(Default)]
pub(super) struct Answers {
    /// How often each status came. 0 stands for a lost connection.
    pub(super) counts: RefCell<BTreeMap<u16, usize>>,
    /// The requests that got 500, each with the start of its answer.
    pub(super) internal_errors: RefCell<BTreeSet<String>>,
}

impl Answers {
    fn note(&self, request: &str, status: Option<StatusCode>, body: &str) {
        *self.counts.borrow_mut().entry(status.map_or(0, u16::from)).or_default() += 1;
        if status == Some(StatusCode::INTERNAL_SERVER_ERROR) {
            self.internal_errors.borrow_mut().insert(format!("{request}: {body:.300}"));
        }
    }

    pub(super) fn note_uploads(&self, uploads: &[EndedUpload]) {
        for (request, status) in uploads {
            self.note(request, *status, "a slow upload");
        }
    }
}

pub(super) struct Offender<'a> {
    pub(super) caller: Caller,
    answers: &'a Answers,
    /// The histories that this offender has written, each with a caller for the cluster that it is in.
    histories: Vec<(Caller, &'a History)>,
}

/// Returns the largest variants of a case: one for each body in `case.huge`, one for each of `paddings` in a field that
/// no route knows, and the case itself if it is already large.
pub(super) fn enlarge(case: &Case, paddings: &[String]) -> Vec<Case> {
    let mut bodies = case.huge.clone();
    if let Some(members) = case.body.as_ref().and_then(|body| body.strip_prefix('{')) {
        let comma = if members == "}" { "" } else { "," };
        bodies.extend(paddings.iter().map(|padding| format!(r#"{{"padding":{padding}{comma}{members}"#)));
    }

    let mut enlarged: Vec<Case> = bodies.into_iter().map(|body| Case { body: Some(body), ..case.clone() }).collect();
    if case.large {
        enlarged.push(case.clone());
    }
    enlarged
}

impl<'a> Offender<'a> {
    pub(super) const fn new(caller: Caller, answers: &'a Answers) -> Self {
        Self { caller, answers, histories: Vec::new() }
    }

    pub(super) async fn write_histories(&mut self, setup: &Setup, histories: Vec<&'a History>) -> Result<()> {
        self.caller.run_steps(&setup.large_objects).await?;
        for history in histories {
            let mut caller = self.caller.clone();
            caller.run_steps(&setup.cluster).await?;
            caller.run_steps(&history.writes).await?;
            self.histories.push((caller, history));
        }
        Ok(())
    }

    pub(super) async fn read_histories(&self, at_once: usize) -> Result<()> {
        for (caller, history) in &self.histories {
            for case in &history.reads {
                try_join_all((0..at_once).map(|_| self.send(caller, case))).await?;
            }
        }
        Ok(())
    }

    /// Sends one case after the other, each `at_once` times concurrently.
    pub(super) async fn send_cases(&self, cases: Vec<&Case>, at_once: usize) -> Result<()> {
        for case in cases {
            let caller = self.caller.prepare_case(case).await?;
            try_join_all((0..at_once).map(|_| self.send(&caller, case))).await?;
        }
        Ok(())
    }

    async fn send(&self, caller: &Caller, case: &Case) -> Result<()> {
        match caller.exchange(case).await {
            Ok((status, body)) => self.answers.note(&case.send, Some(status), &body),
            Err(error) if error.is::<reqwest::Error>() => self.answers.note(&case.send, None, ""),
            Err(error) => return Err(error.context(case.send.clone())),
        }
        Ok(())
    }

    /// Sends the cases, and returns their responses unread. Cases with `announce`, the length of an extra-large upload,
    /// are left out.
    pub(super) async fn leave_unread(&self, cases: &[Case]) -> Result<Vec<Response>> {
        let requests = self.prepare_cases(cases.iter().filter(|case| case.announce.is_none())).await?;
        // Small requests go first: once the tenant has used up its part of a resource that the replica shares among
        // tenants, further requests may not reach their handlers.
        let (few, many): (_, Vec<_>) = requests.into_iter().partition(|(_, case)| case.copies.is_none() && !case.large);
        let (streams, others) = many.into_iter().partition(|(_, case)| case.status == Some(101));

        let mut responses = self.begin_requests(few).await?;
        responses.extend(self.begin_requests(streams).await?);
        responses.extend(self.begin_requests(others).await?);
        Ok(responses)
    }

    /// Sends all requests at once, because each may wait for seconds before it is refused.
    async fn begin_requests(&self, mut requests: Vec<(Caller, &Case)>) -> Result<Vec<Response>> {
        for sharing in requests.chunks_mut(STREAMS_PER_CONNECTION) {
            let client = slow::connect_without_buffer(&self.caller.client).await?;
            for (caller, _) in sharing {
                caller.client = client.clone();
            }
        }

        let responses = requests.iter().map(async |(caller, case)| {
            let response = caller.build_request(case)?.send().await.ok();
            self.answers.note(&case.send, response.as_ref().map(Response::status), "an unread response");
            anyhow::Ok(response)
        });
        Ok(try_join_all(responses).await?.into_iter().flatten().collect())
    }

    /// Begins a long and a short upload for all cases with a body. Some routes refuse the long one for its length.
    pub(super) async fn trickle_bodies(&self, cases: &[Case]) -> Result<Uploads> {
        let mut uploads = Uploads::default();
        for (caller, case) in self.prepare_cases(cases.iter().filter(|case| case.body.is_some())).await? {
            for bytes in [case.announce.unwrap_or(BODY_BYTES), 2 * PIECES] {
                uploads.begin(&caller, case, 1, bytes - 1).await?;
            }
        }
        Ok(uploads)
    }

    /// Prepares the cases, and returns each with its caller, repeated `case.copies` times (once by default).
    async fn prepare_cases<'c>(&self, cases: impl Iterator<Item = &'c Case>) -> Result<Vec<(Caller, &'c Case)>> {
        let mut prepared = Vec::new();
        for case in cases {
            let caller = self.caller.prepare_case(case).await?;
            prepared.extend(std::iter::repeat_n((caller, case), case.copies.unwrap_or(1)));
        }
        Ok(prepared)
    }
}
