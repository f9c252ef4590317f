//! [`Join`]: performs the steps by which a host without a replica joins a control plane, and takes them back if one
//! fails.

use std::time::Duration;

use anyhow::Context;
use quilt_api_types::operators::Promotion;
use quilt_host::exit::{self, Failure, Hinted};
use quilt_host::output;
use quilt_host::tls::files::ReplicaFiles;
use reqwest::Method;

use super::host::Roles;
use super::journal::{self, Before, Journal, Stage};
use super::keys::{self, Admission, Keys, Validity};
use super::leave::Leave;
use super::server::{self, Arrival};
use super::steps::{JOIN, JoinStep};
use crate::client::Connection;
use crate::host::parts;
use crate::setup_token::NewSetupToken;

/// How long one request for the vote waits for the learner to catch up.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Join<'a> {
    roles: &'a Roles<'a>,
    /// `None` if a join is continued without a token.
    admission: Option<Admission>,
    before: Before,
    /// The URLs of the other replicas.
    addresses: Vec<String>,
    /// Set by the step that gets the key.
    keys: Option<Keys>,
    /// Whether an earlier command has made the replica, which may have served as a voter ever since.
    has_earlier_replica: bool,
}

impl<'a> Join<'a> {
    /// Checks with the control plane that this host can join. Nothing is changed.
    pub(super) fn check(roles: &'a Roles<'a>, admission: Admission) -> anyhow::Result<Self> {
        let addresses = admission.token.addresses.clone();
        let data_dir = roles.replica_draft.settings.data_dir().to_owned();

        // A host that replaces only its replica has a key already.
        let login = keys::find_login(&admission.reached.ca_pem);
        let known = login.map(|login| Keys::find(&addresses, &login.ca, &data_dir)).transpose()?.flatten();
        let mut parts = roles.read_parts()?;
        parts.keys = known.map(|keys| keys.own).unwrap_or_default();

        if admission.check(&parts)? == Validity::UsedUp && parts.keys.is_empty() {
            return Err(keys::refuse_used_token());
        }

        let before = Before::read(data_dir, parts.node_id, &parts.keys)?;
        Ok(Self { roles, admission: Some(admission), before, addresses, keys: None, has_earlier_replica: false })
    }

    /// Continues the join that an earlier command has begun.
    pub(super) fn resume(
        roles: &'a Roles<'a>,
        admission: Option<Admission>,
        before: Before,
        addresses: Vec<String>,
    ) -> anyhow::Result<Self> {
        let is_same = admission.as_ref().is_none_or(|it| keys::has_ca(&journal::ca_file(), &it.reached.ca_pem));
        if !is_same || before.data_dir != roles.replica_draft.settings.data_dir() {
            return Err(Failure::Refused("this host has begun to join with another token or data-dir".into()))
                .hint("repeat that command, or give that join up: quiltd setup host --remove");
        }

        before.check_data_dir()?;
        let has_earlier_replica = roles.read_parts()?.replica.is_some();
        Ok(Self { roles, admission, before, addresses, keys: None, has_earlier_replica })
    }

    /// Performs all steps, and returns a connection with the host's key.
    pub(super) fn run(mut self) -> anyhow::Result<Connection> {
        let Err(error) = JOIN.into_iter().try_for_each(|step| self.perform(step)) else {
            // The journal's copy of the CA is gone.
            let ca = Some(ReplicaFiles::new(&self.before.data_dir).serving_ca());
            return Ok(Connection { ca, ..self.keys()?.connection.clone() });
        };

        if self.has_earlier_replica && self.may_have_vote().unwrap_or(true) {
            output::note(
                "the join is not taken back, since its replica may have a vote; repeat this command, or give the join up: \
                 quiltd setup host --remove",
            );
            return Err(error);
        }

        output::note("the join has failed: taking it back");
        match Leave::take_back(&self.before, &self.addresses) {
            Ok(()) => output::note("the join is taken back; the next attempt may need a new token"),
            Err(cause) => output::note(&format!(
                "warning: cannot take the join back yet: {}; repeat this command",
                exit::first_line(&cause)
            )),
        }
        Err(error)
    }

    fn perform(&mut self, step: JoinStep) -> anyhow::Result<()> {
        let Roles { replica, replica_draft, options, rights, .. } = self.roles;
        match step {
            JoinStep::Begin => {
                if let Some(admission) = &self.admission {
                    journal::write_file(&journal::ca_file(), &admission.reached.ca_pem)?;
                }
                Journal { stage: Stage::Joining(self.before.clone()), addresses: self.addresses.clone() }.write()
            }
            JoinStep::GetKey => {
                output::note("getting the admin key of this host");
                self.keys = Some(self.get_key()?);
                Ok(())
            }
            JoinStep::AddLearner => self.add_learner(),
            JoinStep::StartReplica => server::launch(replica, replica_draft, options, *rights, Arrival::Joining),
            JoinStep::RegisterNode => self.roles.start_node(self.keys()?),
            JoinStep::Promote => self.promote(),
            JoinStep::Finish => Journal::remove(),
        }
    }

    fn keys(&self) -> anyhow::Result<&Keys> {
        self.keys.as_ref().context("this host has no admin key")
    }

    fn may_have_vote(&self) -> anyhow::Result<bool> {
        let id = self.roles.read_parts()?.replica;
        let status = self.keys()?.connection.status()?;
        Ok(status.leader.is_none() || status.members.iter().any(|member| Some(member.id) == id && member.voter))
    }

    fn get_key(&self) -> anyhow::Result<Keys> {
        let find = || Keys::find(&self.addresses, &journal::ca_file(), &self.before.data_dir);
        if let Some(keys) = find()?.filter(|keys| !keys.own.is_empty()) {
            return Ok(keys);
        }

        let admission = self.admission.as_ref().ok_or_else(super::host::require_token)?;
        admission.get_key(&self.roles.read_parts()?)?;
        find()?.context("the control plane refuses the key that it has just stored")
    }

    fn add_learner(&self) -> anyhow::Result<()> {
        let parts = self.roles.read_parts()?;
        if parts.replica.is_some() {
            return Ok(());
        }

        output::note("adding the replica as a learner");
        let keys = self.keys()?;
        let find_record = || {
            let hosts = parts::list_recorded(&keys.connection)?;
            anyhow::Ok(hosts.into_iter().find(|host| host.keys.iter().any(|key| keys.own.contains(key))))
        };
        // A replica in the record is from an attempt that was killed before it had stored the certificates.
        if let Some(id) = find_record()?.and_then(|host| host.replica) {
            parts::remove_replica(&keys.connection, id)?;
        }
        self.before.delete_new_files()?;
        keys.record(&parts)?;

        let host = find_record()?.map(|host| host.name);
        let token = NewSetupToken::for_replica_of(host).request(&keys.connection)?;
        server::enroll(&self.roles.replica_draft, &token, token.reach()?.url)
    }

    fn promote(&self) -> anyhow::Result<()> {
        let id = self.roles.read_parts()?.replica.context("the data of the replica is gone")?;
        let limit = self.roles.options.wait_timeout;
        let connection = self.keys()?.connection.with_extra_time(PROMOTION_TIMEOUT);
        let body = Promotion { timeout_secs: Some(PROMOTION_TIMEOUT.min(limit).as_secs().max(1)) };

        let promote = || connection.execute(&Method::POST, &format!("/api/admin/replicas/{id}/promote"), &body);
        self.roles.replica.wait("the replica to get its vote", limit, promote)
    }
}
