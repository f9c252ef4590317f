//! The table of routes that the OpenAPI document describes, but other crates serve. `quilt-server` builds its router
//! for `/api/admin` from this table. `quilt-kube-api` serves the routes that list the past changes of a cluster and
//! restore its objects.

use quilt_api_types::add_ons::AddOnStates;
use quilt_api_types::admin_keys::{
    AdminKeys, CreatedAdminKey, ExportedRootKey, Login, LoginToken, NewAdminKey, NewLoginToken, RootKeyStatus,
    SavedRootKey,
};
use quilt_api_types::backups::{BackupClusters, BackupList, Prune, Schedule, ScheduleChange};
use quilt_api_types::history::{Commands, History};
use quilt_api_types::hosts::{HostParts, Hosts, NewHost};
use quilt_api_types::operators::{
    ChangedReplica, CreatedReplicaToken, Endpoint, JoinRequest, Joined, LimitChanges, NewName, NewReplica,
    NewReplicaToken, NewRule, NewVip, Promotion, ReplicaTokens, Revoked, Transfer, Transferred,
};
use quilt_api_types::restart::{AgentList, RestartState};
use quilt_api_types::restore::{Export, Restore, RestoreRequest};
use quilt_api_types::status::Status;
use quilt_api_types::support::{LogLevel, NewLogLevel};
use quilt_kube_api::control_plane::AgentsWithout;
use quilt_kube_api::limits::Settings;

use self::Access::{Admin, Anybody, User};
use crate::openapi::operation::{Operation, Parameter, action, delete, download, get, patch, post, put};

/// A group of routes: a tag of the OpenAPI document, and a section of the reference manual.
pub(crate) struct Group {
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
    /// The path template, the required credential and the operation of each route.
    pub(crate) routes: &'static [(&'static str, Access, Operation)],
}

/// Who may use a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Anybody,
    Admin,
    ReplicaToken,
    LoginToken,
    /// Any user that the cluster's Kubernetes API accepts, as far as RBAC allows.
    User,
}

const STATUS: &[Parameter] = &[
    Parameter::text("from", "`leader` asks the leader, which alone knows the progress of the others. Default `local`."),
    Parameter::flag("inactive", "Also count the objects that are stored but have no effect."),
];
const ENCRYPT: Parameter = Parameter::flag("encrypt", "Encrypt the whole file with the root key.");
const BACKUP: Parameter = Parameter::text("name", "The name of a stored backup, or its last part.").required();
const CLUSTER: Parameter = Parameter::text("cluster", "The ID of a cluster.").required();
const NAMESPACE: Parameter = Parameter::text("namespace", "Only this Namespace and its objects.");
const AT: Parameter = Parameter::text("at", "A revision, a time in RFC 3339, or a duration ago such as `10m`.");
const PLAN: Parameter = Parameter::text("plan", "The `id` of the restore.").required();
const COMMANDS: &[Parameter] = &[
    NAMESPACE,
    Parameter::number("limit", "Most commands, up to 1,000. Default 20."),
    Parameter::flag("automatic", "Include programs with a service account, such as operators."),
];
const HISTORY: &[Parameter] = &[
    Parameter::text("resource", "As kubectl takes it: `deploy`, `Deployment` or `deployments.apps`."),
    NAMESPACE,
    Parameter::text("name", "Only the objects with this name."),
    Parameter::text("since", "Only changes after a revision, a time in RFC 3339, or a duration ago such as `30m`."),
    Parameter::number("before", "Only changes before this revision: the `next` of the previous page."),
    Parameter::number("limit", "Most changes of a page, up to 1,000. Default 100."),
    Parameter::flag("status", "Include changes of `status`."),
    Parameter::flag("created", "Include the fields with which an object was created."),
    Parameter::flag("system", "Include what controllers, the scheduler and nodes have changed."),
];

pub(crate) static GROUPS: &[&Group] = &[&REPLICAS, &CERTIFICATES, &BACKUPS, &CHANGES];

static REPLICAS: Group = Group {
    name: "replicas",
    about: "Status, membership, restarts, limits of users, and the log of a replica.",
    routes: &[
        (
            "/api/admin/status",
            Admin,
            get::<Status>("getStatus", "Show the status of the control plane; it needs no leader").query(STATUS),
        ),
        ("/api/admin/metrics", Admin, download("getMetrics", "Get the metrics of this replica", "text/plain")),
        (
            "/api/admin/replicas",
            Admin,
            post::<NewReplica>("addReplica", "Add a replica as a learner").answers::<ChangedReplica>(201),
        ),
        ("/api/admin/replicas/{id}", Admin, delete("removeReplica", "Remove a replica")),
        (
            "/api/admin/replicas/{id}/promote",
            Admin,
            post::<Promotion>("promoteReplica", "Make a learner a voter").answers::<ChangedReplica>(200),
        ),
        (
            "/api/admin/replicas/{id}/demote",
            Admin,
            action("demoteReplica", "Make a voter a learner").answers::<ChangedReplica>(200),
        ),
        ("/api/admin/hosts", Admin, get::<Hosts>("listHosts", "List the hosts with their replicas, nodes and keys")),
        ("/api/admin/hosts", Admin, post::<HostParts>("recordHost", "Record the parts of a host")),
        (
            "/api/admin/hosts/join",
            Access::LoginToken,
            post::<NewHost>("admitHost", "Check a new host, and exchange its login token for an admin key"),
        ),
        (
            "/api/admin/replicas/join",
            Access::ReplicaToken,
            post::<JoinRequest>("joinReplica", "Join as a new replica").answers::<Joined>(201),
        ),
        (
            "/api/admin/replica-tokens",
            Admin,
            get::<ReplicaTokens>("listReplicaTokens", "List the replica tokens, oldest first"),
        ),
        (
            "/api/admin/replica-tokens",
            Admin,
            post::<NewReplicaToken>("createReplicaToken", "Create a replica token").answers::<CreatedReplicaToken>(201),
        ),
        ("/api/admin/replica-tokens/{id}", Admin, delete("revokeReplicaToken", "Revoke a replica token")),
        (
            "/api/admin/leader",
            Admin,
            post::<Transfer>("transferLeadership", "Make another replica the leader").answers::<Transferred>(200),
        ),
        (
            "/api/admin/restart",
            Admin,
            post::<RestartState>("submitRestart", "Begin, resume or cancel a rolling restart, or hold the level")
                .answers::<RestartState>(200),
        ),
        ("/api/admin/restart/agents", Admin, get::<AgentList>("listAgents", "List the agents of all clusters")),
        (
            "/api/admin/addons",
            Admin,
            get::<AddOnStates>("listAddOns", "List the states of the add-ons of all replicas"),
        ),
        ("/api/admin/limits", Admin, get::<Settings>("getLimits", "Show the limits of users")),
        (
            "/api/admin/limits",
            Admin,
            patch::<LimitChanges>("setLimits", "Change the limits of users").answers::<Settings>(200),
        ),
        (
            "/api/admin/limits/rules/{name}",
            Admin,
            put::<NewRule>("setLimitRule", "Add or replace a rule of the limits").answers::<Settings>(200),
        ),
        (
            "/api/admin/limits/rules/{name}",
            Admin,
            delete("removeLimitRule", "Remove a rule of the limits").answers::<Settings>(200),
        ),
        ("/api/admin/log-level", Admin, get::<LogLevel>("getLogLevel", "Show the log levels of this replica")),
        (
            "/api/admin/log-level",
            Admin,
            put::<NewLogLevel>("setLogLevel", "Set other log levels for a time").answers::<LogLevel>(200),
        ),
        (
            "/api/admin/log-level",
            Admin,
            delete("resetLogLevel", "End the temporary log levels").answers::<LogLevel>(200),
        ),
        (
            "/api/admin/debug/config",
            Admin,
            download("getConfiguration", "Get the configuration of this replica", "text/plain"),
        ),
        ("/api/admin/debug/log", Admin, download("getRecentLog", "Get the last lines of its log", "text/plain")),
    ],
};

static CERTIFICATES: Group = Group {
    name: "certificates",
    about: "Certificates, shared names, admin keys and the root key.",
    routes: &[
        (
            "/api/admin/ca",
            Anybody,
            download("getCa", "Get the CA of the serving certificates", "application/x-pem-file"),
        ),
        (
            "/api/admin/certificates/renew",
            Admin,
            action("renewCertificates", "Have every replica renew its certificates"),
        ),
        (
            "/api/admin/certificates/replace-ca",
            Admin,
            action("replaceCa", "Replace the CAs; the earlier ones stay trusted"),
        ),
        ("/api/admin/certificates/retire-ca", Admin, action("retireCa", "End the trust in earlier CAs")),
        (
            "/api/admin/certificates/agents",
            Admin,
            get::<AgentsWithout>("listAgentsWithoutCa", "Count the agents that lack the current CA"),
        ),
        (
            "/api/admin/certificates/clients/{cluster}",
            Admin,
            delete("revokeClients", "Revoke all client certificates of a cluster").answers::<Revoked>(200),
        ),
        ("/api/admin/endpoint", Anybody, get::<Endpoint>("getSharedNames", "Show the names that all replicas share")),
        (
            "/api/admin/endpoint/names",
            Admin,
            post::<NewName>("addSharedName", "Add a shared name").answers::<Endpoint>(200),
        ),
        (
            "/api/admin/endpoint/names/{name}",
            Admin,
            delete("removeSharedName", "Remove a shared name or the floating address").answers::<Endpoint>(200),
        ),
        (
            "/api/admin/endpoint/vip",
            Admin,
            put::<NewVip>("setFloatingAddress", "Set the floating address").answers::<Endpoint>(200),
        ),
        ("/api/admin/keys", Admin, get::<AdminKeys>("listAdminKeys", "List the admin keys and login tokens")),
        (
            "/api/admin/keys",
            Admin,
            post::<NewAdminKey>("createAdminKey", "Create an admin key").answers::<CreatedAdminKey>(201),
        ),
        ("/api/admin/keys/{id}", Admin, delete("revokeAdminKey", "Revoke an admin key or a login token")),
        (
            "/api/admin/login-tokens",
            Admin,
            post::<NewLoginToken>("createLoginToken", "Create a login token").answers::<LoginToken>(201),
        ),
        (
            "/api/admin/login",
            Access::LoginToken,
            post::<Login>("logIn", "Exchange a login token for an admin key").answers::<CreatedAdminKey>(201),
        ),
        ("/api/admin/root-key", Admin, get::<RootKeyStatus>("getRootKeyStatus", "Show which root key is in use")),
        (
            "/api/admin/root-key/export",
            Admin,
            action("exportRootKey", "Get the root key").answers::<ExportedRootKey>(200),
        ),
        (
            "/api/admin/root-key/saved",
            Admin,
            post::<SavedRootKey>("confirmRootKeyExport", "Confirm that the exported key is saved"),
        ),
        (
            "/api/admin/root-key/rotate",
            Admin,
            action("rotateRootKey", "Begin to replace the root key").answers::<RootKeyStatus>(202),
        ),
    ],
};

static BACKUPS: Group = Group {
    name: "backups",
    about: "Backups of the control plane.",
    routes: &[
        (
            "/api/admin/snapshot",
            Admin,
            download("downloadBackup", "Take a backup and send it", "application/octet-stream").query(&[ENCRYPT]),
        ),
        (
            "/api/admin/backups",
            Admin,
            get::<BackupList>("listBackups", "List the backups of this replica and of the bucket"),
        ),
        ("/api/admin/backups", Admin, action("takeBackup", "Take a backup and store it").answers::<BackupList>(200)),
        (
            "/api/admin/backups/prune",
            Admin,
            post::<Prune>("pruneBackups", "Delete the backups that the schedule does not keep")
                .answers::<BackupList>(200),
        ),
        ("/api/admin/backups/schedule", Admin, get::<Schedule>("getSchedule", "Show the schedule of backups")),
        (
            "/api/admin/backups/schedule",
            Admin,
            patch::<ScheduleChange>("setSchedule", "Change the schedule of backups").answers::<Schedule>(200),
        ),
        (
            "/api/admin/backups/clusters",
            Admin,
            get::<BackupClusters>("listBackupClusters", "List the clusters in a backup").query(&[BACKUP]),
        ),
        (
            "/api/admin/backups/export",
            Admin,
            get::<Export>("exportFromBackup", "Get the objects of a cluster in a backup")
                .query(&[BACKUP, CLUSTER, NAMESPACE]),
        ),
    ],
};

static CHANGES: Group = Group {
    name: "history",
    about: "Who has changed what in a cluster, and restores of its objects. Errors are a Status of Kubernetes.",
    routes: &[
        (
            "/clusters/{cluster}/quilt/history",
            User,
            get::<History>("getHistory", "List the changes of a cluster, the newest first").query(HISTORY),
        ),
        (
            "/clusters/{cluster}/quilt/commands",
            User,
            get::<Commands>("listCommands", "List the last commands of users, which can be undone").query(COMMANDS),
        ),
        (
            "/clusters/{cluster}/quilt/export",
            User,
            get::<Export>("exportCluster", "Get the objects of a cluster, now or at an earlier point")
                .query(&[NAMESPACE, AT]),
        ),
        (
            "/clusters/{cluster}/quilt/restore",
            User,
            post::<RestoreRequest>("restoreObjects", "Plan or make a restore; 202 if it is still running")
                .continuing()
                .answers::<Restore>(200),
        ),
        (
            "/clusters/{cluster}/quilt/restore",
            User,
            get::<Restore>("getRestore", "Show a restore; 202 if it is still running").continuing().query(&[PLAN]),
        ),
    ],
};
