//! [`Owner`]: the replica and the control plane that a data directory belongs to. It is determined before anything in
//! the directory is opened or written, and flags that contradict it are refused.

use std::path::{Path, PathBuf};

use anyhow::Context;
use quilt_proto::ReplicaId;
use quilt_storage::Home;

use crate::exit::{Failure, Hinted, hinted};
use crate::http::certificates;
use crate::identity::token::{ReplicaToken, ca_hash};
use crate::identity::{self, Membership};
use crate::tls::files::{self, ReplicaFiles};

#[derive(Debug)]
pub struct Owner {
    data_dir: PathBuf,
    pub control_plane: String,
    pub replica: ReplicaId,
    /// The ID and address with which the replica joined. `None` for one of the *first replicas*, with which the control
    /// plane was created.
    pub joined: Option<Membership>,
    /// The IDs and peer addresses of the first replicas, if `quiltd init` wrote the directory.
    pub initial_cluster: Vec<(ReplicaId, String)>,
    has_data: bool,
}

impl Owner {
    /// Finds the owner of `data_dir`, or `None` if the directory is free for a new replica. With `joining`, a directory
    /// whose join was interrupted counts as free.
    pub fn read(data_dir: &Path, joining: bool) -> anyhow::Result<Option<Self>> {
        let paths = ReplicaFiles::new(data_dir);
        if quilt_storage::has_pending_restore(data_dir) && !(paths.bootstrap().exists() && paths.peer().0.exists()) {
            let error = format!("the restore into directory '{}' was interrupted at its end", data_dir.display());
            return Err(Failure::Refused(error)).hint("start the replica, which finishes it: quiltd setup server");
        }

        let stored = Home::identity_of(data_dir)?;
        let has_data = data_dir.join("log").exists();
        if !paths.bootstrap().exists() {
            return match stored {
                None => refuse_parent_of_replicas(data_dir).map(|()| None),
                Some(_) if joining && !has_data => Ok(None),
                Some(stored) => Err(explain_missing_keys(data_dir, &stored, has_data)),
            };
        }

        let bootstrap = identity::bootstrap(&paths.bootstrap())?;
        let certificate = certificates(&files::read(&paths.peer().0)?)?;
        let replica = certificate.first().and_then(quilt_raft::replica_of);
        let replica = replica.with_context(|| format!("'{}' is not for a replica", paths.peer().0.display()))?;
        if let Some(stored) = stored
            && (stored.replica, &stored.cluster) != (replica, &bootstrap.control_plane)
        {
            return Err(Failure::Refused(format!(
                "directory '{}' contains data of replica {} of control plane {}, but keys of replica {replica} of control plane {}",
                data_dir.display(),
                stored.replica,
                stored.cluster,
                bootstrap.control_plane
            )))
            .hint("restore the files that belong to the data: bootstrap.json, root.key and tls/");
        }

        Ok(Some(Self {
            data_dir: data_dir.to_owned(),
            control_plane: bootstrap.control_plane,
            replica: ReplicaId(replica),
            joined: bootstrap.joined,
            initial_cluster: bootstrap
                .initial_cluster
                .into_iter()
                .map(|(id, address)| (ReplicaId(id), address))
                .collect(),
            has_data,
        }))
    }

    pub fn describe(&self) -> String {
        let Self { data_dir, control_plane, replica, .. } = self;
        format!("directory '{}' belongs to control plane {control_plane} (replica {replica})", data_dir.display())
    }

    pub fn check_id(&self, id: Option<u64>) -> anyhow::Result<()> {
        match id {
            Some(id) if id != self.replica.0 => {
                Err(Failure::Refused(format!("{}, not to replica {id}", self.describe())))
                    .hint(format!("use --id {}, or the directory of that replica with --data-dir", self.replica))
            }
            _ => Ok(()),
        }
    }

    /// Checks the *replica token* in `token_file`: the secret with which a replica joins, which names the control plane
    /// by the hash of its CA.
    ///
    /// A token of another control plane is refused. So is any token for a first replica that has never started. A
    /// replica that has joined may keep its `--join` flags, even if its token file has since been deleted.
    pub fn check_token(&self, token_file: &Path) -> anyhow::Result<()> {
        let paths = ReplicaFiles::new(&self.data_dir);
        let own = ca_hash(&files::read(&paths.serving_ca())?)?;
        let former = files::read(&paths.former_authorities()).unwrap_or_default();
        let token = files::read(token_file).ok().and_then(|text| ReplicaToken::parse(&text).ok());
        // `None` if there is no readable token. A token may name a CA that has been replaced since.
        let is_own = token.map(|token| token.ca_hash == own || former.contains(&token.ca_hash));

        let has_joined = self.joined.is_some();
        if is_own.unwrap_or(has_joined) {
            if has_joined || self.has_data {
                return Ok(());
            }
            return Err(Failure::Refused(format!("{}: it is a first replica and cannot join", self.describe())))
                .hint("leave out --join and --token-file");
        }

        Err(Failure::Refused(self.describe())).hint(format!(
            "to join another control plane, run quiltd setup server --remove, move {} away, and repeat this command; \
             or use an empty directory with --data-dir",
            self.data_dir.display()
        ))
    }
}

/// Prepares a directory for a start after an interrupted restore. A restore that has taken effect is finished. If it
/// has not, and the directory has no replica, the start is refused: it would create a new, empty control plane.
pub fn settle_restore(data_dir: &Path) -> anyhow::Result<()> {
    quilt_storage::finish_restore(data_dir)?;
    if quilt_storage::has_unfinished_restore(data_dir) && Home::identity_of(data_dir)?.is_none() {
        let error = format!("the restore into directory '{}' is not finished", data_dir.display());
        return Err(Failure::Refused(error)).hint(
            "run quiltd backup restore again; for a new control plane, delete the directories restoring* in it instead",
        );
    }
    Ok(())
}

/// Returns the error for a directory that has data without keys, or an unfinished join. Bootstrapping a new control
/// plane there would hide the problem.
fn explain_missing_keys(data_dir: &Path, stored: &quilt_storage::Identity, has_data: bool) -> anyhow::Error {
    let text = format!(
        "directory '{}' belongs to control plane {} (replica {}), but its keys are missing",
        data_dir.display(),
        stored.cluster,
        stored.replica
    );
    let hint = if has_data {
        "restore bootstrap.json, root.key and tls/, or remove this replica and join with an empty directory"
    } else {
        "joining was interrupted: start with --join again, or empty the directory"
    };
    hinted(Failure::Refused(text), hint)
}

/// Refuses a directory that contains data directories. `quiltd init` and `quiltd dev` write one for each replica, and
/// their parent is easily passed by mistake.
fn refuse_parent_of_replicas(data_dir: &Path) -> anyhow::Result<()> {
    let Ok(entries) = std::fs::read_dir(data_dir) else { return Ok(()) };
    let entries = entries.filter_map(Result::ok).filter(|entry| entry.file_name() != quilt_storage::RESTORING);
    let mut paths = entries.map(|entry| entry.path());
    match paths.find(|path| ReplicaFiles::new(path).bootstrap().exists()) {
        None => Ok(()),
        Some(replica) => Err(Failure::Refused(format!(
            "'{}' is not a data directory, but contains the data directories of replicas",
            data_dir.display()
        )))
        .hint(format!("use one of them, such as --data-dir {}", replica.display())),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quilt_storage::Identity;

    use super::*;
    use crate::tls::authority::Authority;

    struct Fixture {
        dir: PathBuf,
        serving: Authority,
        peer: Authority,
    }

    impl Drop for Fixture {
        fn drop(&mut self) {
            let _ = std::fs::remove_dir_all(&self.dir);
        }
    }

    impl Fixture {
        fn new() -> Self {
            let dir = std::env::temp_dir().join(format!("quiltd-owner-{}", uuid::Uuid::new_v4()));
            files::private_dir(&dir).expect("creates");
            let authority = |name| Authority::create(name).expect("creates");
            Self { dir, serving: authority("serving"), peer: authority("peer") }
        }

        /// Creates the data directory of a replica that has joined, or of one of the first replicas.
        fn replica(&self, name: &str, id: u64, joined: bool) -> PathBuf {
            let dir = self.dir.join(name);
            let paths = ReplicaFiles::new(&dir);
            identity::issue(&paths, ReplicaId(id), &self.serving, &self.peer, &[]).expect("signs");
            identity::write_authorities(&paths, &self.serving, &self.peer).expect("writes");
            if joined {
                let membership = Membership { replica: id, address: "10.0.0.4:7443".into(), is_provisional: false };
                identity::write_joined(&paths, "plane", "", membership).expect("writes");
            } else {
                let members = BTreeMap::from([(id, "10.0.0.1:7443".to_owned()), (9, "10.0.0.9:7443".to_owned())]);
                identity::write_bootstrap(&paths, "plane", "key", None, &members).expect("writes");
            }
            dir
        }

        fn token(&self, authority: &Authority) -> PathBuf {
            let hash = ca_hash(&authority.pair().certificate).expect("a hash");
            let file = self.dir.join(format!("{}.token", &hash[..8]));
            let token = ReplicaToken { secret: "qr_x".into(), ca_hash: hash };
            files::write_private(&file, token.text().as_bytes()).expect("writes");
            file
        }
    }

    fn store(dir: &Path, cluster: &str, replica: u64) {
        Home::prepare(dir, Identity { cluster: cluster.into(), replica }, 0).expect("writes");
    }

    fn owner(dir: &Path) -> Owner {
        Owner::read(dir, false).expect("readable").expect("owned")
    }

    fn refusal<T: std::fmt::Debug>(result: anyhow::Result<T>) -> String {
        let error = result.expect_err("refused");
        let failure = error.chain().find_map(|cause| cause.downcast_ref::<Failure>());
        assert!(matches!(failure, Some(Failure::Refused(_))), "{error:?}");
        error.to_string()
    }

    /// A replica that has joined restarts with the same flags, even if its token file is missing. A token of another
    /// control plane is refused.
    #[test]
    fn a_joined_replica_keeps_its_flags() {
        let fixture = Fixture::new();
        let joined = owner(&fixture.replica("joined", 4, true));
        assert_eq!(joined.replica, ReplicaId(4));
        joined.check_token(&fixture.token(&fixture.serving)).expect("its own");
        joined.check_token(&fixture.dir.join("missing.token")).expect("no longer needed");

        let other = Authority::create("another").expect("creates");
        let error = refusal(joined.check_token(&fixture.token(&other)));
        assert!(error.contains("belongs to control plane plane (replica 4)\nhint: to join another"), "{error}");
    }

    #[test]
    fn a_first_replica_does_not_join_another_control_plane() {
        let fixture = Fixture::new();
        let dir = fixture.replica("first", 1, false);
        let other = fixture.token(&Authority::create("another").expect("creates"));

        for file in [other, fixture.dir.join("missing.token")] {
            let error = refusal(owner(&dir).check_token(&file));
            assert!(error.contains("belongs to control plane plane (replica 1)\nhint: to join another"), "{error}");
        }

        // A first replica that has never started is refused even with a token of its own control plane, because it
        // would ignore `--join` and bootstrap a second control plane by itself.
        let own = fixture.token(&fixture.serving);
        assert!(refusal(owner(&dir).check_token(&own)).contains("leave out --join"));

        store(&dir, "plane", 1);
        std::fs::create_dir(dir.join("log")).expect("creates");
        owner(&dir).check_token(&own).expect("it is a member");
    }

    /// `--id` must match the keys and the data, and keys and data must belong to the same replica.
    #[test]
    fn another_id_is_refused() {
        let fixture = Fixture::new();
        let dir = fixture.replica("second", 2, false);

        owner(&dir).check_id(Some(2)).expect("its own");
        owner(&dir).check_id(None).expect("none given");
        assert!(refusal(owner(&dir).check_id(Some(3))).contains("(replica 2), not to replica 3"));
        assert_eq!(owner(&dir).initial_cluster.len(), 2);

        store(&dir, "elsewhere", 2);
        assert!(refusal(Owner::read(&dir, false)).contains("but keys of replica 2 of control plane plane"));
    }

    /// No control plane is bootstrapped where there is data without keys, or in the parent of data directories.
    #[test]
    fn a_directory_in_use_is_refused() {
        let fixture = Fixture::new();
        let free = fixture.dir.join("free");
        assert!(Owner::read(&free, false).expect("readable").is_none());

        store(&free, "plane", 4);
        assert!(Owner::read(&free, true).expect("readable").is_none(), "an interrupted join is resumed");
        assert!(refusal(Owner::read(&free, false)).contains("joining was interrupted"));

        std::fs::create_dir(free.join("log")).expect("creates");
        assert!(refusal(Owner::read(&free, true)).contains("its keys are missing"));

        fixture.replica("replica-1", 1, false);
        assert!(refusal(Owner::read(&fixture.dir, false)).contains("--data-dir"));
    }
}
