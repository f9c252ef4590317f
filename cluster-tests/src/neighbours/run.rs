//! Runs the noisy-neighbour test. In each phase the noisy tenants (*offenders*) use the routes in one abusive way,
//! while the requests of a well-behaved *quiet tenant* are measured and must all succeed. A *case* is a template of a
//! request, with its expected answer.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use rustix::process::Signal;

use super::caller::Caller;
use super::disabling::Disabling;
use super::offender::{Answers, Offender, enlarge};
use super::quiet::{Latencies, QuietTenant};
use super::service::Service;
use super::table::{Case, Table};
use super::{OFFENDERS, Plan, RESIDENT_MIB_MAX, Sizes};
use crate::bench::usage;
use crate::process;
use crate::wait::until;

/// What the quiet tenant has measured.
pub struct Report {
    /// The phase without any requests of offenders.
    pub alone: Phase,
    /// The phases in which offenders were active.
    pub beside: Vec<Phase>,
    /// The peak resident memory of any replica.
    pub peak_mib: u64,
}

/// The quiet tenant's latencies in one phase.
pub struct Phase {
    pub name: &'static str,
    pub latencies: Latencies,
}

/// Fails unless each route has a case, and each case gets its expected answer when it is sent on its own.
pub async fn check_cases() -> Result<()> {
    let table = Table::load(Sizes::Reduced)?;
    let mut service = Service::start(Plan::SHORT, None).await?;
    let (mut caller, _) = service.add_offender("polite", &table.setup).await?;
    service.check_routes_have_cases(&caller, &table.cases).await?;

    caller.run_steps(&table.setup.large_objects).await?;
    check_answers(&caller, table.cases.iter().collect()).await?;

    service.cluster.passed();
    Ok(())
}

async fn check_answers(caller: &Caller, cases: Vec<&Case>) -> Result<()> {
    let mut wrong = Vec::new();
    for case in cases {
        let answer = async { caller.prepare_case(case).await?.send_politely(case).await };
        if let Err(error) = answer.await {
            wrong.push(format!("{}: {error:#}", case.send));
        }
    }

    ensure!(wrong.is_empty(), "these cases do not reach their handlers:\n{}", wrong.join("\n"));
    Ok(())
}

/// Runs all phases, by default in a temporary directory, and describes each to `say`.
pub async fn run(plan: Plan, directory: Option<PathBuf>, say: fn(&str)) -> Result<Report> {
    let table = Table::load(plan.sizes)?;
    let mut service = Service::start(plan, directory).await?;

    let answers = Answers::default();
    let mut offenders = Vec::new();
    let mut agents = Vec::new();
    for number in 1..=OFFENDERS {
        let (caller, agent) = service.add_offender(&format!("offender-{number}"), &table.setup).await?;
        offenders.push(Offender::new(caller, &answers));
        agents.push(agent);
        if plan.agents_yield {
            usage::lower_priority(agent)?;
        }
    }

    let (quiet, _) = service.add_tenant("quiet", &table.setup).await?;
    service.check_routes_have_cases(&quiet, &table.cases).await?;

    let quiet = QuietTenant::start(&quiet, table.quiet.clone(), plan.quiet_interval)?;
    let run = NeighboursRun { plan, table: &table, service: &service, quiet, answers: &answers, say };
    let report = Box::pin(run.run_phases(offenders, &agents)).await?;
    service.operator.check_pools_are_documented().await?;

    service.cluster.passed();
    Ok(report)
}

struct NeighboursRun<'a> {
    plan: Plan,
    table: &'a Table,
    service: &'a Service,
    quiet: QuietTenant,
    answers: &'a Answers,
    say: fn(&str),
}

impl<'a> NeighboursRun<'a> {
    async fn run_phases(self, mut offenders: Vec<Offender<'a>>, agents: &[u32]) -> Result<Report> {
        let Self { plan, table, answers, .. } = self;
        self.run_phase("warm-up", self.quiet.wait_for_rounds(1)).await?;
        let alone = self.run_phase("alone", self.quiet.wait_for_rounds(plan.quiet_rounds)).await?;

        let writes = offenders.iter_mut().enumerate().map(|(index, offender)| {
            offender.write_histories(&table.setup, plan.select_items(&table.histories, index))
        });
        let mut beside = vec![self.run_phase("large-writes", try_join_all(writes)).await?];
        beside.extend(self.use_routes(&offenders).await?);

        // Check that the cases still get their expected answers. If a request had destroyed the ids or credentials that
        // other cases use, those cases would have put no load on the replica.
        let checks = offenders.iter().enumerate();
        let checks =
            checks.map(|(index, offender)| check_answers(&offender.caller, plan.select_items(&table.cases, index)));
        self.run_phase("polite-requests", try_join_all(checks)).await?;

        let tenants =
            offenders.iter().map(|offender| offender.caller.expand("{tenant}")).collect::<Result<Vec<_>>>()?;
        let operator = &self.service.operator;
        let disabling = Disabling { operator, quiet: &self.quiet, offenders: &offenders, tenants: &tenants, answers };
        beside.push(self.run_phase("full-pool", Box::pin(disabling.run(&table.cases))).await?);

        drop(offenders);
        for agent in agents {
            process::signal(*agent, Signal::TERM)?;
        }
        let released = until("offenders that have left hold nothing", || async {
            let holdings = operator.list_holdings(&tenants).await?;
            ensure!(holdings.is_empty(), "{holdings:?}");
            Ok(())
        });
        self.run_phase("leaving", released).await?;

        Ok(Report { alone, beside, peak_mib: usage::peak_rss_kib(&self.service.cluster.pids())? >> 10 })
    }

    /// Runs the phases with slow, unread, frequent and huge requests.
    async fn use_routes(&self, offenders: &[Offender<'_>]) -> Result<Vec<Phase>> {
        let plan = self.plan;
        let cases = &self.table.cases;

        let uploads = async {
            let open = try_join_all(offenders.iter().map(|offender| offender.trickle_bodies(cases))).await?;
            self.quiet.wait_for_rounds(plan.quiet_rounds).await?;
            for mut uploads in open {
                self.answers.note_uploads(&uploads.take_ended()?);
            }
            Ok(())
        };
        let mut phases = vec![self.run_phase("slow-uploads", uploads).await?];

        let unread = async {
            let _open = try_join_all(offenders.iter().map(|offender| offender.leave_unread(cases))).await?;
            self.quiet.wait_for_rounds(plan.quiet_rounds).await
        };
        phases.push(self.run_phase("unread-responses", unread).await?);

        let ordinary: Vec<&Case> = cases.iter().filter(|case| !case.large).collect();
        let often = offenders.iter().map(|offender| offender.send_cases(ordinary.clone(), plan.often));
        phases.push(self.run_phase("many-requests", try_join_all(often)).await?);

        let enlarged: Vec<Case> = cases.iter().flat_map(|case| enlarge(case, &self.table.setup.paddings)).collect();
        let huge = offenders.iter().enumerate();
        let huge =
            huge.map(|(index, offender)| offender.send_cases(plan.select_items(&enlarged, index), plan.huge_at_once));
        phases.push(self.run_phase("huge-requests", try_join_all(huge)).await?);

        let reads = offenders.iter().map(|offender| offender.read_histories(plan.huge_at_once));
        phases.push(self.run_phase("long-histories", try_join_all(reads)).await?);

        Ok(phases)
    }

    /// Runs the `work` of one phase, and checks the replicas' memory and the offenders' answers. Fails as soon as the
    /// quiet tenant gets a wrong answer.
    async fn run_phase<T>(&self, name: &'static str, work: impl Future<Output = Result<T>>) -> Result<Phase> {
        let pids = self.service.cluster.pids();
        let used_before = usage::of(&pids)?;
        let began = Instant::now();

        // The phase lasts until the quiet tenant's pending requests have ended, since the work may have delayed them.
        let work = async {
            work.await?;
            self.quiet.wait_for_rounds(0).await
        };
        let outcome = tokio::select! {
            outcome = work => outcome,
            failure = self.quiet.wait_for_failure() => Err(failure),
        };
        self.service.check_replicas_run().and(outcome).with_context(|| format!("in the phase {name}"))?;

        let cpu_seconds = (usage::of(&pids)? - used_before).cpu_us as f64 / 1e6;
        let peak_mib = usage::peak_rss_kib(&pids)? >> 10;
        (self.say)(&format!(
            "{name}: {:.1?}; replicas: {cpu_seconds:.1} s of CPU time, at most {peak_mib} MiB; offenders' statuses: {:?}",
            began.elapsed(),
            self.answers.counts.take(),
        ));

        ensure!(peak_mib <= RESIDENT_MIB_MAX, "in the phase {name}, a replica had {peak_mib} MiB of resident memory");

        let internal_errors = self.answers.internal_errors.take();
        ensure!(internal_errors.is_empty(), "in the phase {name}, offenders got 500: {internal_errors:#?}");
        Ok(Phase { name, latencies: self.quiet.take_latencies() })
    }
}
