//! The last phase of the noisy-neighbour test: the abusive tenants (*offenders*) fill the replica's *pool* of memory
//! for request bodies, and the operator sees the alarm and disables them. Their open streams and uploads must then end.

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use reqwest::{Response, StatusCode};
use tokio::time::timeout;

use super::offender::{Answers, BODY_BYTES, Offender};
use super::operator::Operator;
use super::quiet::QuietTenant;
use super::slow::{PIECES, Uploads, read_to_end};
use super::table::Case;
use crate::wait::{LIMIT, until};

const POOL: &str = "bodies";
const UPLOAD: &str = "POST /clusters/{cluster}/api/v1/namespaces/default/configmaps";

pub(super) struct Disabling<'a> {
    pub(super) operator: &'a Operator,
    pub(super) quiet: &'a QuietTenant,
    pub(super) offenders: &'a [Offender<'a>],
    /// The IDs of the offenders.
    pub(super) tenants: &'a [String],
    pub(super) answers: &'a Answers,
}

impl Disabling<'_> {
    pub(super) async fn run(&self, cases: &[Case]) -> Result<()> {
        let streams = self.open_streams(cases).await?;
        let load = try_join_all(self.offenders.iter().map(|offender| offender.read_histories(1)));
        let (_, uploads) = tokio::try_join!(load, self.fill_pool_and_disable())?;

        for (request, response) in streams {
            let ended = timeout(LIMIT, read_to_end(response)).await;
            ended.with_context(|| format!("{request} goes on although its tenant is disabled"))?;
        }

        // Tolerate that half of the uploads time out, since on a slow host some do just before their tenant is
        // disabled.
        let ended = timeout(LIMIT, uploads.wait_for_end()).await.context("uploads of disabled tenants go on")?;
        let timed_out = ended.iter().filter(|(_, status)| *status == Some(StatusCode::REQUEST_TIMEOUT)).count();
        ensure!(2 * timed_out <= ended.len(), "{timed_out} uploads of disabled tenants lasted until their time limit");
        self.answers.note_uploads(&ended);
        Ok(())
    }

    /// Lets each offender begin each request whose response has no end.
    async fn open_streams<'c>(&self, cases: &'c [Case]) -> Result<Vec<(&'c str, Response)>> {
        let mut streams = Vec::new();
        for offender in self.offenders {
            for case in cases.iter().filter(|case| case.endless) {
                // Use HTTP/1.1 with a connection for each request, since unread responses would block the other
                // requests of a shared connection.
                let mut caller = offender.caller.clone();
                caller.client = caller.http1.clone();
                let open = || async { Ok(caller.build_request(case)?.send().await?.error_for_status()?) };
                streams.push((case.send.as_str(), until(&case.send, open).await?));
            }
        }
        Ok(streams)
    }

    /// Fills the pool, checks its alarm and metrics, and disables the offenders. Returns the uploads that were open
    /// until then.
    async fn fill_pool_and_disable(&self) -> Result<Uploads> {
        let mut uploads = self.fill_pool().await?;
        until("the alarm", || self.operator.check_alarm(POOL, self.tenants)).await?;
        let refusals = self.operator.read_metric("quiltd_pool_refusals_total", POOL).await?;
        ensure!(refusals > 0, "the metrics count no refusal");
        let used = self.operator.read_metric("quiltd_pool_used", POOL).await?;
        ensure!(used >= BODY_BYTES - PIECES, "the metrics count only {used} bytes of the uploads");
        ensure!(!self.operator.list_holdings(self.tenants).await?.is_empty(), "the metrics name no offender");
        self.quiet.wait_for_rounds(2).await?;

        self.answers.note_uploads(&uploads.take_ended()?);
        try_join_all(self.tenants.iter().map(|tenant| self.operator.disable_tenant(tenant))).await?;
        Ok(uploads)
    }

    /// Sends more than the whole pool holds, in bodies that lack only their last bytes. Smaller bodies take the space
    /// that the large ones leave.
    async fn fill_pool(&self) -> Result<Uploads> {
        let capacity = self.operator.read_metric("quiltd_pool_capacity", POOL).await?;
        let large = std::iter::repeat_n(BODY_BYTES, capacity.div_ceil(BODY_BYTES * self.offenders.len()));
        let smaller = (1..10).map(|halvings| BODY_BYTES >> halvings);

        let case = Case { send: UPLOAD.to_owned(), ..Case::default() };
        let mut uploads = Uploads::default();
        for bytes in large.chain(smaller) {
            for offender in self.offenders {
                uploads.begin(&offender.caller, &case, bytes - PIECES, PIECES).await?;
            }
        }
        Ok(uploads)
    }
}
