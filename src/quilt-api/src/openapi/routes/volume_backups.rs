//! The table of routes for backups of PersistentVolumeClaims: for tenants (the owners of clusters), for operators of
//! the control plane, and for the nodes that run restic.

use quilt_api_types::volume_backups::{
    BackupPassword, BackupTasks, ChangedBackups, DirectoryReport, DirectoryVerdict, EraseBackups, TaskReport,
    UndeleteBackups, VolumeBackups,
};
use quilt_kube_api::access::authn::Role;
use quilt_kube_api::http::problem::Code;

use super::Group;
use super::agents::{TIMEOUT, WAIT};
use crate::openapi::operation::{FILE_TYPE, Parameter, Path, action, delete, download, get, post};
use crate::openapi::route::{AgentVerb, Route};

pub(super) static GROUP: Group = Group {
    name: "volume backups",
    about: "Backups of the directories of claims.",
    paths: &[
        Path {
            template: "/api/clusters/{cluster}/volume-backups",
            route: |[cluster, ..]| Route::VolumeBackups { cluster, is_admin: false },
            operations: &[get::<VolumeBackups>("listVolumeBackups", "List the backups of each claim, oldest first")
                .query(SELECTION)
                .refuses(&[Code::Conflict])],
        },
        Path {
            template: "/api/clusters/{cluster}/volume-backups/password",
            route: |[cluster, ..]| Route::BackupPassword { cluster, is_admin: false },
            operations: &[get::<BackupPassword>("getBackupPassword", "Get what restic needs to read the backups")
                .needs(Role::Owner)
                .refuses(&[Code::Conflict])],
        },
        Path {
            template: "/api/admin/clusters/{cluster}/volume-backups",
            route: |[cluster, ..]| Route::VolumeBackups { cluster, is_admin: true },
            operations: &[get::<VolumeBackups>(
                "listAnyVolumeBackups",
                "List the backups of each claim, oldest first, also of a deleted cluster",
            )
            .query(SELECTION)
            .refuses(&[Code::Conflict])],
        },
        Path {
            template: "/api/admin/clusters/{cluster}/volume-backups/password",
            route: |[cluster, ..]| Route::BackupPassword { cluster, is_admin: true },
            operations: &[get::<BackupPassword>(
                "getAnyBackupPassword",
                "Get what restic needs to read the backups, also of a deleted cluster",
            )
            .needs(Role::Owner)
            .refuses(&[Code::Conflict])],
        },
        Path {
            template: "/api/clusters/{cluster}/volume-backups/undelete",
            route: |[cluster, ..]| Route::UndeleteBackups { cluster, is_admin: false },
            operations: &[post::<UndeleteBackups>(
                "undeleteVolumeBackups",
                "Bring back the backups that nodes have deleted",
            )
            .answers::<ChangedBackups>(200)
            .needs(Role::Owner)
            .refuses(&[Code::Conflict])],
        },
        Path {
            template: "/api/clusters/{cluster}/volume-backups/erase",
            route: |[cluster, ..]| Route::EraseBackups { cluster, is_admin: false },
            operations: &[post::<EraseBackups>("eraseVolumeBackups", "Remove backups from the bucket for good")
                .answers::<ChangedBackups>(200)
                .needs(Role::Owner)
                .refuses(&[Code::Conflict])],
        },
        Path {
            template: "/api/admin/clusters/{cluster}/volume-backups/undelete",
            route: |[cluster, ..]| Route::UndeleteBackups { cluster, is_admin: true },
            operations: &[post::<UndeleteBackups>(
                "undeleteAnyVolumeBackups",
                "Bring back the backups that nodes have deleted, of any tenant",
            )
            .answers::<ChangedBackups>(200)
            .needs(Role::Owner)
            .refuses(&[Code::Conflict])],
        },
        Path {
            template: "/api/admin/clusters/{cluster}/volume-backups/erase",
            route: |[cluster, ..]| Route::EraseBackups { cluster, is_admin: true },
            operations: &[post::<EraseBackups>(
                "eraseAnyVolumeBackups",
                "Remove backups from the bucket for good, of any tenant",
            )
            .answers::<ChangedBackups>(200)
            .needs(Role::Owner)
            .refuses(&[Code::Conflict])],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/backup-tasks",
            route: |[cluster, node, _]| Route::Agent { cluster, node, verb: AgentVerb::BackupTasks },
            operations: &[get::<BackupTasks>("listBackupTasks", "List the work that is due on volumes of the node")
                .query(&[
                    Parameter::text("volumes", "Up to 200 PersistentVolumes, separated by commas.").required(),
                    Parameter { about: "How many seconds an empty answer may wait for a change.", ..WAIT },
                    TIMEOUT,
                ])
                .refuses(&[Code::UnprocessableEntity])],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/directories",
            route: |[cluster, node, _]| Route::Agent { cluster, node, verb: AgentVerb::Directories },
            operations: &[post::<DirectoryReport>(
                "reportDirectories",
                "Report the directories of volumes on the node",
            )
            .answers::<DirectoryVerdict>(200)],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/volumes/{volume}/report",
            route: |[cluster, node, volume]| Route::Agent { cluster, node, verb: AgentVerb::VolumeReport { volume } },
            operations: &[post::<TaskReport>("reportVolumeTask", "Report the progress or the end of work on a volume")
                .refuses(&[Code::Conflict])],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/volumes/{volume}/restic/{side}",
            route: |[cluster, node, volume]| Route::Agent { cluster, node, verb: AgentVerb::Restic { volume } },
            operations: &[action("createRepository", "Begin a repository of restic")
                .without_json()
                .refuses(RESTIC_ERRORS)],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/volumes/{volume}/restic/{side}/{file}",
            route: |[cluster, node, volume]| Route::Agent { cluster, node, verb: AgentVerb::Restic { volume } },
            operations: &[
                download(
                    "readRepository",
                    "Get `config`, `password` or `check`, or list the files of a kind",
                    FILE_TYPE,
                )
                .refuses(RESTIC_ERRORS),
                action("writeRepositoryConfig", "Store the file `config` or `check`")
                    .taking_file()
                    .refuses(RESTIC_ERRORS),
            ],
        },
        Path {
            template: "/api/agent/clusters/{cluster}/nodes/{node}/volumes/{volume}/restic/{side}/{kind}/{hash}",
            route: |[cluster, node, volume]| Route::Agent { cluster, node, verb: AgentVerb::Restic { volume } },
            operations: &[
                download("readRepositoryFile", "Get a file, or with `Range` a part of it", FILE_TYPE)
                    .refuses(RESTIC_ERRORS),
                action("writeRepositoryFile", "Store a file under its SHA-256")
                    .query(SNAPSHOT_DETAILS)
                    .taking_file()
                    .refuses(RESTIC_ERRORS),
                delete("deleteRepositoryFile", "Delete a file; an owner can undelete it for a week")
                    .without_json()
                    .refuses(RESTIC_ERRORS),
            ],
        },
    ],
};

const RESTIC_ERRORS: &[Code] = &[Code::NotFound, Code::Conflict];

const SNAPSHOT_DETAILS: &[Parameter] = &[
    Parameter::text("bytes", "For a snapshot, the size of its files."),
    Parameter::text("moment", "For a snapshot, `one-moment`, `files-changed` or `command-skipped`."),
];

const SELECTION: &[Parameter] = &[
    Parameter::text("namespace", "Only those of this namespace."),
    Parameter::text("claim", "Only those of claims with this name."),
    Parameter::flag("deleted", "List those that can be undeleted instead."),
    Parameter::text("into", "The ID of a cluster to add grants for. It needs all rights."),
];
