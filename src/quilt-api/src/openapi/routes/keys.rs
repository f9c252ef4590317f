//! The table of routes with which a tenant manages its own API keys, and reads its budget (the limits on what it may
//! store).

use quilt_api_types::keys::{CreatedKey, Keys, NewKey};
use quilt_api_types::tenants::OwnTenant;
use quilt_kube_api::access::authn::Role;
use quilt_kube_api::http::problem::Code;

use super::Group;
use crate::openapi::operation::{Path, delete, get, post};
use crate::openapi::route::Route;

pub(super) static GROUP: Group = Group {
    name: "keys",
    about: "API keys with which a tenant lets others into its clusters, and its budget.",
    paths: &[
        Path {
            template: "/api/keys",
            route: |_| Route::OwnKeys,
            operations: &[
                get::<Keys>("listOwnKeys", "List the API keys of the tenant, oldest first").needs(Role::Owner),
                post::<NewKey>("createOwnKey", "Create an API key, which may do less than the first one")
                    .answers::<CreatedKey>(201)
                    .needs(Role::Owner)
                    .refuses(&[Code::NotFound]),
            ],
        },
        Path {
            template: "/api/keys/{key}",
            route: |[key, ..]| Route::OwnKey { key },
            operations: &[delete("revokeOwnKey", "Revoke an API key on every replica").needs(Role::Owner)],
        },
        Path {
            template: "/api/tenant",
            route: |_| Route::OwnTenant,
            operations: &[get::<OwnTenant>("getOwnTenant", "Get the tenant of the key, with its budget and usage")],
        },
    ],
};
