//! `quiltd setup server`: checks this host, writes the replica's configuration and systemd unit, starts the replica,
//! and waits until it serves.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use quilt_host::config::Settings;
use quilt_host::exit::{self, Failure, Hinted};
use quilt_host::identity::first_start::Ranges;
use quilt_host::identity::owner::Owner;
use quilt_host::options::describe_lost_address;
use quilt_host::tls::files::{self, ReplicaFiles};
use quilt_host::{http, output};

use super::addresses::{self, own_url};
use super::draft::Draft;
use super::service::{self, Service};
use super::{Options, checks, leave};
use crate::client::{block_on, parse_listen};
use crate::login::StoredLogin;
use crate::setup_token::{NewSetupToken, Purpose, SetupToken};
use crate::{Command, config};

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a replica whose host has lost its former address. The wait is short, because only the sole
/// replica of a control plane can serve at a new address.
const MOVED_TIMEOUT: Duration = Duration::from_secs(20);
/// The only directory that the unit may write without a drop-in.
const STATE_DIRECTORY: &str = "/var/lib/quiltd";

/// Whether a replica comes with a token of a running control plane.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Arrival {
    Joining,
    /// It begins a control plane, or is a member already.
    Other,
}

/// The Linux capabilities of a replica's service.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Rights {
    Usual,
    FloatingAddress,
}

impl From<bool> for Rights {
    fn from(allow_vip: bool) -> Self {
        if allow_vip { Self::FloatingAddress } else { Self::Usual }
    }
}

pub(super) fn set_up(service: &Service, draft: &Draft, options: &Options, rights: Rights) -> anyhow::Result<()> {
    if !options.dry_run {
        quilt_storage::finish_restore(draft.settings.data_dir())?;
    }

    let token = options.read_token(Purpose::Server)?;
    let is_first = token.is_none() && Owner::read(draft.settings.data_dir(), false)?.is_none();
    let arrival = if token.is_some() { Arrival::Joining } else { Arrival::Other };
    check(service, draft, arrival)?;

    let url = token.as_ref().map(SetupToken::reach).transpose()?.map(|reached| reached.url);
    if options.dry_run {
        return print_plan(draft, url.as_deref());
    }
    if let Some((token, url)) = token.as_ref().zip(url) {
        enroll(draft, token, url)?;
    }
    launch(service, draft, options, rights, arrival)?;

    let login = own_login(&draft.settings)?;
    if login.token_file.exists() {
        login.store_if_first()?;
    }

    if is_first {
        let connection = login.connection();
        service.wait("the first keys", options.wait_timeout, || connection.status())?;
        output::note("tokens for two more replicas, 100 nodes and one login, valid for an hour:");
        NewSetupToken::first().iter().try_for_each(|token| token.print(&connection))?;
        output::note("give each to --join-file of: quiltd setup server, quiltd setup agent, quiltd login");
    }

    if login.token_file.exists() {
        output::note("for more tokens: quiltd setup token server|agent|login");
    } else if token.is_some() {
        output::note("to use quiltd and kubectl on this host too, give a login token to: quiltd login --join-file -");
    } else {
        let url = own_url(&draft.settings)?;
        let ca = login.ca.display();
        output::note(&format!(
            "to use quiltd on this host: quiltd login --address {url} --ca {ca} --token-file ADMIN_KEY"
        ));
    }
    Ok(())
}

/// Returns the *login* (address, CA and key) for this host's replica, with the admin key that a new control plane
/// creates. Only the first replica has the file of that key.
pub(super) fn own_login(settings: &Settings) -> anyhow::Result<StoredLogin> {
    let paths = ReplicaFiles::new(settings.data_dir());
    let mut urls = vec![own_url(settings)?];
    addresses::append(&mut urls, addresses::local_url(settings)?);
    Ok(StoredLogin { addresses: urls, ca: paths.serving_ca(), token_file: paths.new_admin_key() })
}

/// Checks the host and the settings. Nothing is changed.
pub(super) fn check(service: &Service, draft: &Draft, arrival: Arrival) -> anyhow::Result<()> {
    let settings = &draft.settings;
    let data_dir = settings.data_dir();
    config::parse(settings)?.check()?;
    let owner = Owner::read(data_dir, arrival == Arrival::Joining)?;
    let is_running = service.is_running();

    match &owner {
        Some(owner) => leave::check_not_left(data_dir, owner)?,
        None => check_free(data_dir, is_running)?,
    }
    if !is_running {
        checks::check_ports(settings)?;
    }
    checks::check_disk(data_dir, owner.is_none())?;

    if owner.is_none() && arrival == Arrival::Other {
        checks::check_ranges(read_ranges(settings)?)?;
    } else if ["pod-cidr", "service-cidr"].iter().any(|key| draft.is_changed(key)) {
        output::note("warning: --pod-cidr and --service-cidr have no effect after the first start of a control plane");
    }
    checks::check_add_on_directory(settings)?;
    checks::check_time_server();
    Ok(())
}

pub(super) fn print_plan(draft: &Draft, join_url: Option<&str>) -> anyhow::Result<()> {
    draft.print();
    output::line(&match (Owner::read(draft.settings.data_dir(), join_url.is_some())?, join_url) {
        (Some(owner), _) => format!("would run replica {} as the service quiltd", owner.replica),
        (None, Some(url)) => format!("would join {url}, and start the service quiltd"),
        (None, None) => "would start a new control plane as the service quiltd".to_owned(),
    });
    Ok(())
}

fn create_data_dir(data_dir: &Path) -> anyhow::Result<()> {
    service::create_shared_dir(data_dir)?;
    Ok(std::fs::set_permissions(data_dir, PermissionsExt::from_mode(0o700))?)
}

/// Writes the configuration and the unit, starts the replica, and waits until it serves.
pub(super) fn launch(
    service: &Service,
    draft: &Draft,
    options: &Options,
    rights: Rights,
    arrival: Arrival,
) -> anyhow::Result<()> {
    let settings = &draft.settings;
    let data_dir = settings.data_dir();
    let is_joining = arrival == Arrival::Joining;
    let owner = Owner::read(data_dir, is_joining)?;
    let was_running = service.is_running();
    create_data_dir(data_dir)?;

    // While the replica runs, the ownership of its data directory is not changed: a replica that runs as root would
    // create further files that root owns. systemd changes the ownership at the next start.
    let mut own = if was_running { Vec::new() } else { vec![data_dir] };
    if let Some(directory) = audit_directory(settings).filter(|directory| !directory.exists()) {
        service::create_shared_dir(directory)?;
        own.push(directory);
    }
    service::give_to_user(&own)?;

    let has_new_settings = draft.write()?;
    let floating = include_str!("../../../quiltd/systemd/floating-address.conf");
    let has_new_rights =
        rights == Rights::FloatingAddress && service.write_drop_in(service::FLOATING_ADDRESS, floating)?;
    let has_new_unit = service.write_unit(&unit_lines(settings))? || has_new_rights;
    service.enable("start")?;
    if was_running && (has_new_unit || has_new_settings) {
        let how =
            if has_new_unit { "systemctl restart quiltd, on one host at a time" } else { "quiltd operator restart" };
        output::note(&format!("the replica runs as before; to apply the changes: {how}"));
        return Ok(());
    }

    let url = own_url(settings)?;
    let local = addresses::local_url(settings)?;
    let paths = ReplicaFiles::new(data_dir);
    // A replica that has data may be the first of several to start, and cannot become ready without the others. So only
    // wait until it is alive.
    let check = if owner.is_some() && !is_joining { "livez" } else { "readyz" };
    let has_fixed_address = settings.value("peer-advertise").is_some();
    let lost = if has_fixed_address { None } else { owner.as_ref().and_then(find_lost_address) };
    let timeout = if lost.is_some() { options.wait_timeout.min(MOVED_TIMEOUT) } else { options.wait_timeout };
    let advice = is_joining.then(|| advise_on_firewall(settings));
    let probe_health = || probe(&paths, &format!("{local}/{check}"));
    let served = service.wait_with_advice("the replica to serve", timeout, advice.as_deref(), probe_health);
    served.map_err(|error| lost.map_or(error, |lost| Failure::Refused(lost).into()))?;

    let id = Owner::read(data_dir, false)?.map(|owner| owner.replica.0).unwrap_or_default();
    // Wait until the replica has advertised its address, so that a `quiltd login` that follows at once learns that
    // address.
    if is_joining && !url.starts_with("https://127.0.0.1:") {
        service.wait("clients to find it", options.wait_timeout, || {
            let replicas = probe(&paths, &format!("{local}/readyz"))?;
            anyhow::ensure!(replicas.contains_key(&id), "it has not advertised its address");
            Ok(())
        })?;
    }

    // A replica detects the address of its host, and adds it to its certificate, only when it starts.
    if let Err(error) = probe(&paths, &format!("{url}/livez")) {
        let text = format!("replica {id} runs, but does not serve at {url}: {}", exit::first_line(&error));
        return Err(Failure::Unavailable(text))
            .hint("if this host has a new address, run systemctl restart quiltd, and repeat this command");
    }
    output::note(&format!("replica {id} serves at {url}"));
    Ok(())
}

pub(super) fn read_ranges(settings: &Settings) -> anyhow::Result<Ranges> {
    let Command::Server(server) = config::parse(settings)?.command else { return Ok(Ranges::default()) };
    server.ranges.read()
}

/// Returns the hint for a joining replica that does not become ready. It is ready only once the leader has connected to it.
fn advise_on_firewall(settings: &Settings) -> String {
    let port = settings.value("peer-listen").and_then(|address| address.rsplit(':').next()).unwrap_or_default();
    format!("the other replicas must reach port {port} of this host, so with ufw run: ufw allow {port}/tcp")
}

/// Returns a message if this host no longer has the address at which the other replicas dial this one.
fn find_lost_address(owner: &Owner) -> Option<String> {
    describe_lost_address(owner.replica, addresses::stored_peer_address(owner)?)
}

/// Checks that a new replica can have `data_dir` to itself, since the directory is given to the replica's user with all
/// that is in it.
fn check_free(data_dir: &Path, is_running: bool) -> anyhow::Result<()> {
    let shown = data_dir.display();
    if is_running {
        return Err(Failure::Refused(format!("a replica runs on this host, but its data is not in {shown}")))
            .hint("stop it first: systemctl stop quiltd");
    }

    let mut entries = std::fs::read_dir(data_dir).into_iter().flatten().flatten();
    let is_ours = data_dir.ends_with(STATE_DIRECTORY.trim_start_matches('/')) || data_dir.join("tls").exists();
    if !is_ours && entries.any(|entry| entry.file_name() != "lost+found") {
        return Err(Failure::Refused(format!("{shown} is not empty, and has no data of a replica")))
            .hint(format!("use a directory of its own: --data-dir {}", data_dir.join("quiltd").display()));
    }
    Ok(())
}

/// Joins before the service starts, so that errors come to the terminal and no token stays on the host.
pub(super) fn enroll(draft: &Draft, token: &SetupToken, url: String) -> anyhow::Result<()> {
    create_data_dir(draft.settings.data_dir())?;
    let mut joining = draft.clone();
    let file = draft.settings.data_dir().join("setup.token");
    joining.set("join", vec![url])?;
    joining.set("token-file", vec![file.display().to_string()])?;
    let Command::Server(server) = config::parse(&joining.settings)?.command else { return Ok(()) };

    files::write_private(&file, token.secret.as_bytes())?;
    let joined = server.owner("quiltd setup token server");
    std::fs::remove_file(file)?;
    joined.map(drop)
}

fn audit_directory(settings: &Settings) -> Option<&Path> {
    Path::new(settings.value("audit-log-path")?).parent()
}

/// Returns the lines of the unit's drop-in that allow the directories and ports of these settings.
fn unit_lines(settings: &Settings) -> String {
    let escape = |path: &Path| path.display().to_string().replace('%', "%%");
    let written = [settings.data_dir()].into_iter().chain(audit_directory(settings));
    let written = written.filter(|path| !path.starts_with(STATE_DIRECTORY));
    let mut lines: String = written.map(|path| format!("ReadWritePaths=\"{}\"\n", escape(path))).collect();

    if settings.data_dir() != Path::new(STATE_DIRECTORY) {
        lines += &format!("EnvironmentFile=\nEnvironmentFile=-{}/server.env\n", escape(settings.data_dir()));
    }

    let addresses = settings.all.iter().filter(|it| it.key().ends_with("listen")).flat_map(|it| &it.values);
    if addresses.filter_map(|it| parse_listen(it).ok()).any(|it| (1..1024).contains(&it.port())) {
        lines += "CapabilityBoundingSet=CAP_NET_BIND_SERVICE\nAmbientCapabilities=CAP_NET_BIND_SERVICE\n";
    }
    lines
}

/// Requests a health endpoint, and returns the addresses of the replicas that the response advertises.
fn probe(paths: &ReplicaFiles, url: &str) -> anyhow::Result<BTreeMap<u64, SocketAddr>> {
    let client = http::direct_client(&files::read(&paths.serving_ca())?, PROBE_TIMEOUT)?;
    let response = block_on(async { Ok(client.get(url).send().await?.error_for_status()?) })?;
    Ok(quilt_agent::replicas::read_advertised(response.headers()))
}
