//! The table of routes about the server itself, which need no credential.

use quilt_api_types::service::{Document, Health};

use super::Group;
use crate::openapi::operation::{Path, get};
use crate::openapi::route::Route;

pub(super) static GROUP: Group = Group {
    name: "service",
    about: "Without a credential.",
    paths: &[
        Path {
            template: "/health",
            route: |_| Route::Health,
            operations: &[get::<Health>("getHealth", "Show that the process runs")],
        },
        Path {
            template: "/openapi/quilt.json",
            route: |_| Route::OpenApiDocument,
            operations: &[get::<Document>("getDocument", "Get this document").conditional()],
        },
    ],
};
