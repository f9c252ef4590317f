//! Backups of the directories of claims, for users and for nodes.

use quilt_api_types::volume_backups::{BackupPassword, BackupTasks, TaskReport, VolumeBackups};
use quilt_kube_api::access::authn::Role;
use quilt_kube_api::http::problem::Code;

use super::Group;
use super::agents::{TIMEOUT, WAIT};
use crate::openapi::operation::{Parameter, Path, get, post};
use crate::path::{AgentVerb, Route};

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
            template: "/api/agent/clusters/{cluster}/nodes/{node}/volumes/{volume}/report",
            route: |[cluster, node, volume]| Route::Agent { cluster, node, verb: AgentVerb::VolumeReport { volume } },
            operations: &[post::<TaskReport>("reportVolumeTask", "Report the progress or the end of work on a volume")
                .refuses(&[Code::Conflict])],
        },
    ],
};

const SELECTION: &[Parameter] = &[
    Parameter::text("namespace", "Only those of this namespace."),
    Parameter::text("claim", "Only those of claims with this name."),
    Parameter::text("into", "The ID of a cluster to add grants for. It needs all rights."),
];
