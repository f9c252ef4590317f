//! The table of routes below `/api/k8s`: for *manifests* (texts with Kubernetes objects), and for *applications* (the
//! named sets of objects that were applied from a manifest).

use quilt_api_types::manifests::{
    AppliedManifest, Apply, Differences, Export, ExportedManifest, Manifest, ManifestSchema, ResourceDetail, Resources,
    UncheckedManifest, Validation,
};
use quilt_kube_api::access::authn::Role;
use quilt_kube_api::http::problem::Code;
use serde_json::json;

use super::Group;
use crate::openapi::operation::{Parameter, Path, delete, get, post};
use crate::openapi::route::Route;

pub(super) static GROUP: Group = Group {
    name: "manifests",
    about: "Manifests, which are applied in one transaction, and the objects of their applications.",
    paths: &[
        Path {
            template: "/api/k8s/schema",
            route: |_| Route::Schema,
            operations: &[get::<ManifestSchema>(
                "getManifestSchema",
                "Get the built-in kinds, and the limits of a manifest",
            )],
        },
        Path {
            template: "/api/k8s/validate",
            route: |_| Route::Validate,
            operations: &[post::<UncheckedManifest>("validateManifest", "Check a manifest without a cluster")
                .answers::<Validation>(200)
                .needs(Role::View)],
        },
        Path {
            template: "/api/k8s/diff",
            route: |_| Route::Diff,
            operations: &[post::<Manifest>("diffManifest", "Show what an apply would do; changes nothing")
                .answers::<Differences>(200)
                .refuses(&[Code::NotFound])],
        },
        Path {
            template: "/api/k8s/apply",
            route: |_| Route::Apply,
            operations: &[post::<AppliedManifest>("applyManifest", "Apply a manifest: all of its objects, or none")
                .answers::<Apply>(202)
                .refuses(&[Code::NotFound])],
        },
        Path {
            template: "/api/k8s/applies/{apply}",
            route: |[id, ..]| Route::Applied { id },
            operations: &[get::<Apply>("getApply", "Get the answer of an apply again, for 24 hours")
                .query(&[CLUSTER])
                .refuses(&[Code::UnprocessableEntity])],
        },
        Path {
            template: "/api/k8s/export",
            route: |_| Route::Export,
            operations: &[post::<Export>("exportApplication", "Get the objects of an application as a manifest")
                .answers::<ExportedManifest>(200)
                .needs(Role::View)
                .refuses(&[Code::NotFound])],
        },
        Path {
            template: "/api/k8s/resources",
            route: |_| Route::Resources,
            operations: &[get::<Resources>("listResources", "List the objects of applications")
                .query(&[
                    CLUSTER,
                    Parameter::text("application", "Only those of this application."),
                    Parameter::text("kind", "Only those of this kind."),
                    SECRETS,
                ])
                .refuses(&[Code::NotFound, Code::UnprocessableEntity])],
        },
        Path {
            template: "/api/k8s/resources/{resource}",
            route: |[id, ..]| Route::Resource { id },
            operations: &[
                get::<ResourceDetail>("getResource", "Get an object of an application")
                    .query(&[CLUSTER, SECRETS])
                    .refuses(&[Code::UnprocessableEntity]),
                delete("deleteResource", "Delete an object of an application, and later what it owns")
                    .query(&[CLUSTER])
                    .refuses(&[Code::UnprocessableEntity]),
            ],
        },
    ],
};

const CLUSTER: Parameter = Parameter { is_required: true, ..Parameter::text("cluster_id", "The cluster.") };
const SECRETS: Parameter = Parameter {
    name: "include_secrets",
    about: "Also show Secrets and their values.",
    is_required: false,
    schema: || json!({"type": "boolean", "default": false}),
};
