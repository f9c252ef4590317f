//! [`RestartClient`]: requests to a control plane during a rolling restart, when any replica may be down for a moment.
//!
//! The replicas, which the status calls *members*, each store a copy of the restart's state, and merge the copies.

use std::time::{Duration, Instant};

use quilt_api_types::restart::{Agent, AgentList, RestartState};
use quilt_api_types::status::Status;
use quilt_host::exit::{self, Failure, hinted};
use quilt_host::restart::plan;
use reqwest::Method;

use crate::client::Connection;
use crate::status::require_leader;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy)]
pub(super) struct RestartClient<'a>(pub(super) &'a Connection);

/// Returns the ID of a running member that has not stored all of `state`.
fn find_uninformed(state: &RestartState, status: &Status) -> Option<u64> {
    status.members.iter().filter(|member| plan::answers_leader(member)).find_map(|member| {
        let known = &plan::report_of(member)?.state;
        let mut merged = known.clone();
        plan::merge_state(&mut merged, state);
        (merged != *known).then_some(member.id)
    })
}

impl RestartClient<'_> {
    pub(super) fn leader_status(self) -> anyhow::Result<Status> {
        let status = self.0.status()?;
        require_leader(&status)?;
        anyhow::ensure!(status.is_from_leader(), Failure::Unavailable("the leader does not answer".into()));
        Ok(Status::clone(&status))
    }

    /// Polls the leader's status until `find_obstacle` finds nothing in it that prevents the command.
    ///
    /// One read is not enough, because what the members report to the leader is up to a second old. After `--timeout`,
    /// the last status is returned even if it has an obstacle.
    pub(super) fn settled_status(self, find_obstacle: impl Fn(&Status) -> Option<String>) -> anyhow::Result<Status> {
        let started = Instant::now();
        loop {
            let status = self.leader_status();
            let may_change = status.as_ref().map_or_else(exit::is_temporary, |status| find_obstacle(status).is_some());
            if !may_change || started.elapsed() >= self.0.timeout {
                return status;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Polls the leader's status until `find_obstacle` finds no obstacle in it.
    pub(super) fn wait_for(
        self,
        limit: Duration,
        mut find_obstacle: impl FnMut(&Status) -> anyhow::Result<Option<String>>,
    ) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            let obstacle = match self.leader_status().and_then(|status| find_obstacle(&status)) {
                Ok(None) => return Ok(()),
                Ok(Some(obstacle)) => obstacle,
                Err(error) if exit::is_temporary(&error) => exit::first_line(&error),
                Err(error) => return Err(error),
            };

            if started.elapsed() >= limit {
                let error = Failure::TimedOut(format!("still waiting after {limit:?}: {obstacle}"));
                return Err(hinted(error, "see quiltd status, and the logs of the replicas"));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until every running member has stored `state`.
    pub(super) fn spread_state(self, state: &RestartState, limit: Duration) -> anyhow::Result<()> {
        self.wait_for(limit, |status| {
            self.submit_state(state, status)?;
            Ok(find_uninformed(state, status).map(|id| format!("replica {id} has not stored the change")))
        })
    }

    /// Sends `state` to one replica, unless the members know it already.
    pub(super) fn submit_state(self, state: &RestartState, status: &Status) -> anyhow::Result<()> {
        let known = plan::collect_state(status);
        let mut merged = known.clone();
        plan::merge_state(&mut merged, state);
        if merged == known {
            return Ok(());
        }

        self.ask_any(status, |connection| connection.execute(&Method::POST, "/api/admin/restart", state))
    }

    pub(super) fn list_agents(self, status: &Status) -> anyhow::Result<Vec<Agent>> {
        self.ask_any(status, |connection| connection.get("/api/admin/restart/agents"))
            .map(|AgentList { agents }| agents)
    }

    /// Sends a request to one replica after the other until one is available: first to those in `--address`, then to
    /// those that the status names.
    fn ask_any<T>(self, status: &Status, send: impl Fn(&Connection) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let mut urls: Vec<&String> = self.0.address.iter().collect();
        if !self.0.discovery.no_discovery {
            urls.extend(status.members.iter().filter_map(|member| plan::report_of(member)?.url.as_ref()));
        }

        let mut reason = "no replica is in --address".to_owned();
        for url in urls {
            let mut connection = Connection { address: vec![url.clone()], ..self.0.clone() };
            connection.discovery.no_discovery = true;
            match send(&connection) {
                Err(error) if exit::is_temporary(&error) => reason = exit::first_line(&error),
                result => return result,
            }
        }
        Err(Failure::Unavailable(reason).into())
    }
}
