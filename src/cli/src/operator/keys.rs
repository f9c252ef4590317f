//! `quiltd operator keys`: creates, lists and revokes the admin keys with which operators authenticate. Also exports
//! and rotates the *root key*, which encrypts Secrets, private keys and backups.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use quilt_api_types::Verbatim;
use quilt_api_types::admin_keys::{
    AdminKey, AdminKeys, AdminRole, CreatedAdminKey, ExportedRootKey, NewAdminKey, RootKeyStatus, SavedRootKey,
};
use quilt_host::exit::{Failure, hinted};
use quilt_host::tls::files;
use quilt_host::{input, output};
use quilt_kube_api::RootKey;
use quilt_kube_api::seal::fingerprint;
use reqwest::Method;

use crate::client::session::{Limit, Session};
use crate::client::{Connection, block_on, duration};
use crate::confirm::Confirm;
use crate::format::Output;
use crate::listing::{cell, timestamp};

const KEYS: &str = "/api/admin/keys";
const ROOT_KEY: &str = "/api/admin/root-key";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Manage admin keys and the root key.
///
/// Operators authenticate with admin keys. The root key encrypts Secrets, private keys and backups.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  quiltd operator keys create ada > ada.key\n  quiltd operator keys list\n  quiltd operator keys export root.key"
)]
pub(crate) struct Keys {
    #[command(subcommand)]
    verb: KeysVerb,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, clap::Subcommand)]
enum KeysVerb {
    /// Create an admin key and print it. It is shown once.
    #[command(
        after_help = "Examples:\n  quiltd operator keys create ada > ada.key\n  quiltd operator keys create support --role view --ttl 8h > support.key"
    )]
    Create {
        /// Name of the key, for lists and the audit log.
        name: String,
        /// What the key may do: admin allows everything, and view allows reading, except for sensitive data such as
        /// Secrets, the contents of backups and the root key.
        #[arg(long, default_value = "admin", value_parser = role_parser())]
        role: AdminRole,
        /// How long the key is valid, such as 8h. By default it does not expire.
        #[arg(long, value_parser = duration, value_name = "DURATION")]
        ttl: Option<Duration>,
        #[command(flatten)]
        output: Output,
    },
    /// List the valid admin keys and unused login tokens.
    #[command(after_help = "Examples:\n  quiltd operator keys list\n  quiltd operator keys list -o json")]
    List {
        #[command(flatten)]
        output: Output,
    },
    /// Revoke an admin key or a login token, effective at once on every replica.
    ///
    /// The last key with the role admin that does not expire cannot be revoked.
    #[command(after_help = "Examples:\n  quiltd operator keys revoke first --yes")]
    Revoke {
        /// Name or ID, as shown by quiltd operator keys list.
        key: String,
        /// Only show what would be revoked.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Save the root key, with the earlier root keys that it has replaced. No backup can be restored without its root
    /// key.
    #[command(after_help = "Examples:\n  quiltd operator keys export root.key")]
    Export {
        /// File to write, or - for standard output. Only an earlier export of this control plane is overwritten.
        file: PathBuf,
    },
    /// Replace the root key, and encrypt all Secrets and private keys again.
    ///
    /// All replicas have to run. The control plane does the work, and continues if this command ends. If a rotation is
    /// under way, the command waits for it instead of starting another. Export the new key afterwards.
    #[command(after_help = "Examples:\n  quiltd operator keys rotate-root --yes")]
    RotateRoot {
        /// How long to wait for the end of the rotation.
        #[arg(long, default_value = "10m", value_parser = duration, value_name = "TIME")]
        wait_timeout: Duration,
        /// Only show which key would be replaced, or the progress of a rotation that is under way.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        confirm: Confirm,
    },
}

fn role_parser() -> impl TypedValueParser<Value = AdminRole> {
    PossibleValuesParser::new(AdminRole::NAMES).try_map(|name| AdminRole::parse(&name).ok_or("unknown role"))
}

impl Keys {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let connection = &self.connection;
        match self.verb {
            KeysVerb::Create { name, role, ttl, output } => {
                let new = NewAdminKey { name, role: Some(role), ttl_secs: ttl.map(|ttl| ttl.as_secs()) };
                let created: Verbatim<CreatedAdminKey> = connection.request(&Method::POST, KEYS, &new)?;
                // The expiry is printed, because it may be earlier than `--ttl` asks for: a new key does not outlive
                // the key that creates it.
                if let Some(end) = created.expires_at.and_then(timestamp) {
                    output::note(&format!("the key expires at {end}"));
                }
                output.show(&created, |created| output::line(&created.key))
            }
            KeysVerb::List { output } => {
                output.show(&connection.get::<Verbatim<AdminKeys>>(KEYS)?, |all| print_keys(all))
            }
            KeysVerb::Revoke { key, dry_run, confirm } => revoke_key(connection, &key, dry_run, confirm),
            KeysVerb::Export { file } => export_root_key(connection, &file),
            KeysVerb::RotateRoot { wait_timeout, dry_run, confirm } => {
                rotate_root_key(connection, wait_timeout, dry_run, confirm)
            }
        }
    }
}

fn label(key: &AdminKey) -> String {
    if key.name.is_empty() { "(login token)".to_owned() } else { output::printable(&key.name).into_owned() }
}

fn print_keys(all: &AdminKeys) {
    let row = |key: &AdminKey| {
        let expires = key.expires_at.map_or_else(|| "never".to_owned(), |end| cell(timestamp(end)));
        let current = if key.id == all.own_id { "*" } else { "" };
        vec![key.id.clone(), label(key), key.role.to_string(), cell(timestamp(key.created_at)), expires, current.into()]
    };
    let rows: Vec<_> = all.keys.iter().chain(&all.login_tokens).map(row).collect();
    output::table(&["ID", "NAME", "ROLE", "CREATED", "EXPIRES", "CURRENT"], &rows);
}

fn find_key<'a>(all: &'a AdminKeys, wanted: &str) -> anyhow::Result<&'a AdminKey> {
    let by_id = all.keys.iter().chain(&all.login_tokens).find(|key| key.id == wanted);
    let named: Vec<&AdminKey> = all.keys.iter().filter(|key| key.name == wanted).collect();
    let failure = match (by_id, named.as_slice()) {
        (Some(key), _) | (None, &[key]) => return Ok(key),
        (None, []) => Failure::NotFound(format!("no admin key has the name or ID '{wanted}'")),
        (None, several) => Failure::Usage(format!("{} admin keys have the name '{wanted}'", several.len())),
    };
    Err(hinted(failure, "give an ID from quiltd operator keys list"))
}

fn revoke_key(connection: &Connection, wanted: &str, is_dry_run: bool, confirm: Confirm) -> anyhow::Result<()> {
    let all: AdminKeys = connection.get(KEYS)?;
    let key = find_key(&all, wanted)?;
    let is_lasting_admin = |other: &AdminKey| other.role == AdminRole::Admin && other.expires_at.is_none();
    if !all.keys.iter().any(|other| other.id != key.id && is_lasting_admin(other)) {
        let error = Failure::Refused(quilt_kube_api::control_plane::RosterError::LastAdminKey.to_string());
        return Err(hinted(error, "create another one first: quiltd operator keys create NAME"));
    }

    let own = if key.id == all.own_id { ", which this command uses" } else { "" };
    let what = format!("{} with ID {}{own}", label(key), key.id);
    if is_dry_run {
        output::line(&format!("would revoke {what}"));
        return Ok(());
    }

    confirm.ask(&format!("Revoke {what}?"))?;
    connection.execute(&Method::DELETE, &format!("{KEYS}/{}", key.id), &())?;
    output::line(&format!("revoked {what}"));
    Ok(())
}

fn export_root_key(connection: &Connection, file: &Path) -> anyhow::Result<()> {
    let exported: ExportedRootKey = connection.request(&Method::POST, &format!("{ROOT_KEY}/export"), &())?;
    let ring = RootKey::parse(&exported.root_key).context("the control plane has sent no valid root key")?;
    let fingerprint = fingerprint(&ring);

    if input::is_stdin(file) {
        output::line(&ring.text());
        anyhow::ensure!(!output::is_useless(), "cannot write the root key to standard output");
    } else {
        files::write_chunks(file, std::iter::once(Ok(add_saved_keys(ring, file)?.text().into())))?;
        output::line(&format!("saved the root key {fingerprint} to '{}'", file.display()));
    }

    connection.execute(&Method::POST, &format!("{ROOT_KEY}/saved"), &SavedRootKey { fingerprint })
}

/// Adds the keys of an earlier export in `file` to `ring`, which holds the current root key and those that it has
/// replaced.
///
/// A control plane that was restored from a backup may lack some of the exported keys. A file that is neither empty nor
/// an export of this control plane is refused.
fn add_saved_keys(ring: RootKey, file: &Path) -> anyhow::Result<RootKey> {
    if file.metadata().ok().is_none_or(|found| found.is_file() && found.len() == 0) {
        return Ok(ring);
    }

    let saved = if file.is_file() { RootKey::parse(&input::read(file)?) } else { None };
    let related = saved.filter(|saved| saved.fingerprints().iter().any(|known| ring.only(known).is_some()));
    related.map(|saved| ring.followed_by(&saved)).ok_or_else(|| {
        let error = format!("'{}' exists, and is not a root key of this control plane", file.display());
        hinted(Failure::Refused(error), "choose another file")
    })
}

fn rotate_root_key(connection: &Connection, limit: Duration, is_dry_run: bool, confirm: Confirm) -> anyhow::Result<()> {
    let RootKeyStatus { fingerprint, rotation } = connection.get(ROOT_KEY)?;
    if is_dry_run {
        output::line(&match rotation {
            Some(rotation) => format!("a rotation is under way: {}", rotation.progress),
            None => format!("would replace the root key {fingerprint}"),
        });
        return Ok(());
    }

    if rotation.is_none() {
        confirm.ask(&format!("Replace the root key {fingerprint}? Your copy of it will not open later backups."))?;
        connection.execute(&Method::POST, &format!("{ROOT_KEY}/rotate"), &())?;
    }

    let new = block_on(async {
        let mut progress = "no replica responds".to_owned();
        tokio::time::timeout(limit, Box::pin(wait_for_rotation(connection, &mut progress))).await.map_err(|_| {
            let hint = "it continues by itself; start or remove the replicas that quiltd status shows as silent";
            hinted(Failure::TimedOut(format!("the rotation has not finished: {progress}")), hint)
        })?
    })?;

    output::line(&format!("the root key is now {new}; save it: quiltd operator keys export FILE"));
    Ok(())
}

/// Waits until the rotation has ended, and returns the fingerprint of the new key. Prints each change of progress, and
/// keeps the last in `progress`.
async fn wait_for_rotation(connection: &Connection, progress: &mut String) -> anyhow::Result<String> {
    let session = Session::open(connection, Limit::Total)?;
    session.persist();

    loop {
        let status: RootKeyStatus = session.get(ROOT_KEY).await?;
        let Some(rotation) = status.rotation else { return Ok(status.fingerprint) };
        if rotation.progress != *progress {
            *progress = rotation.progress;
            output::note(progress);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
