//! The table of routes for *operators*, the people who administer the control plane.
//!
//! The routes manage tenants (the owners of clusters), their credentials and budgets (limits on what they may store),
//! and settings of clusters.

use quilt_api_types::clusters::{Cluster, ClusterSettings, Undelete};
use quilt_api_types::keys::{CreatedKey, Keys, NewKey, TokenKey, TokenKeys};
use quilt_api_types::tenants::{
    Budget, CreatedTenant, DeletedTenants, Enforcement, NewTenant, NewToken, PodSecurityFloor, Tenant, TenantChange,
    Tenants, Token,
};
use quilt_kube_api::http::problem::Code;

use super::Group;
use super::clusters::NOW;
use crate::openapi::operation::{Path, action, delete, get, patch, post};
use crate::openapi::route::Route;

pub(super) static GROUP: Group = Group {
    name: "operators",
    about: "Tenants, their credentials and budgets, and settings of clusters.",
    paths: &[
        Path {
            template: "/api/admin/tenants",
            route: |_| Route::Tenants,
            operations: &[
                get::<Tenants>("listTenants", "List the tenants, oldest first"),
                post::<NewTenant>("createTenant", "Create a tenant with a first API key")
                    .answers::<CreatedTenant>(201)
                    .refuses(&[Code::NameTaken]),
            ],
        },
        Path {
            template: "/api/admin/tenants/{tenant}",
            route: |[tenant, ..]| Route::Tenant { tenant },
            operations: &[
                patch::<TenantChange>("setTenant", "Disable or enable a tenant").answers::<Tenant>(200),
                delete("deleteTenant", "Delete a tenant with its keys and clusters")
                    .query(&[NOW])
                    .refuses(&[Code::BuiltIn]),
            ],
        },
        Path {
            template: "/api/admin/deleted-tenants",
            route: |_| Route::DeletedTenants,
            operations: &[get::<DeletedTenants>(
                "listDeletedTenants",
                "List the tenants that can be undeleted, the last deleted first",
            )],
        },
        Path {
            template: "/api/admin/tenants/{tenant}/undelete",
            route: |[tenant, ..]| Route::UndeleteTenant { tenant },
            operations: &[post::<Undelete>("undeleteTenant", "Bring a deleted tenant back with its keys and clusters")
                .answers::<Tenant>(200)
                .refuses(&[Code::NameTaken])],
        },
        Path {
            template: "/api/admin/tenants/{tenant}/keys",
            route: |[tenant, ..]| Route::TenantKeys { tenant },
            operations: &[
                get::<Keys>("listKeys", "List the API keys of a tenant, oldest first"),
                post::<NewKey>("createKey", "Create another API key of a tenant")
                    .answers::<CreatedKey>(201)
                    .refuses(&[Code::NotFound]),
            ],
        },
        Path {
            template: "/api/admin/tenants/{tenant}/keys/{key}",
            route: |[tenant, key, _]| Route::TenantKey { tenant, key },
            operations: &[delete("revokeKey", "Revoke an API key on every replica")],
        },
        Path {
            template: "/api/admin/tenants/{tenant}/tokens",
            route: |[tenant, ..]| Route::TenantTokens { tenant },
            operations: &[
                post::<NewToken>("createToken", "Create a token of a tenant, which is valid for a limited time")
                    .answers::<Token>(201),
                delete("revokeTokens", "Revoke all tokens of a tenant on every replica"),
            ],
        },
        Path {
            template: "/api/admin/tenants/{tenant}/budget",
            route: |[tenant, ..]| Route::TenantBudget { tenant },
            operations: &[
                patch::<Budget>("setBudget", "Change limits of a tenant's budget").answers::<Tenant>(200),
                delete("resetBudget", "Give a tenant the default budget again").answers::<Tenant>(200),
            ],
        },
        Path {
            template: "/api/admin/tenants/{tenant}/pod-security",
            route: |[tenant, ..]| Route::TenantPodSecurity { tenant },
            operations: &[patch::<PodSecurityFloor>("setPodSecurityFloor", "Set the Pod Security floor of a tenant")
                .answers::<Tenant>(200)],
        },
        Path {
            template: "/api/admin/budgets",
            route: |_| Route::Budgets,
            operations: &[patch::<Enforcement>("enforceBudgets", "Enforce the budgets of all tenants, or stop")],
        },
        Path {
            template: "/api/admin/clusters/{cluster}",
            route: |[cluster, ..]| Route::AdminCluster { cluster },
            operations: &[patch::<ClusterSettings>(
                "setCluster",
                "Change the timeouts for silent nodes, or switch WireGuard",
            )
            .refuses(&[Code::Conflict])
            .answers::<Cluster>(200)],
        },
        Path {
            template: "/api/admin/clusters/{cluster}/token-keys",
            route: |[cluster, ..]| Route::TokenKeys { cluster },
            operations: &[
                get::<TokenKeys>(
                    "listTokenKeys",
                    "List the keys of the cluster's service-account tokens, oldest first",
                ),
                action("rotateTokenKey", "Sign new tokens with a new key").answers::<TokenKey>(201),
            ],
        },
        Path {
            template: "/api/admin/clusters/{cluster}/token-keys/{key}",
            route: |[cluster, key, _]| Route::TokenKey { cluster, key },
            operations: &[delete("retireTokenKey", "Revoke all tokens of a key")],
        },
    ],
};
