//! Tests that every served type has a description, and that `texts.json` has the descriptions of Kubernetes.

use std::collections::BTreeMap;

use k8s_openapi::schemars::SchemaGenerator;
use quilt_objects::kinds::registry::registry;
use quilt_objects::views::discovery::Catalogue;
use quilt_objects::views::openapi::{Format, PartWriters, write_built_in};
use quilt_test_support::page;
use serde_json::Value;

use super::{Texts, describe};

/// Types and their fields are described, whether they are served as such or only part of another type.
#[test]
fn types_are_described() {
    let replicas = describe("io.k8s.api.apps.v1.DeploymentSpec", Some("replicas")).expect("described");
    assert!(replicas.starts_with("Number of desired pods."), "{replicas}");

    for definition in ["io.k8s.api.core.v1.PodSpec", "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"] {
        assert!(describe(definition, None).is_some(), "{definition}");
    }

    assert_eq!(describe("no.such.Type", None), None);
}

#[test]
fn every_served_definition_has_a_description() {
    let all = Catalogue::from(registry());
    let mut paths = Vec::new();
    let mut definitions = Vec::new();
    let mut part = PartWriters { paths: &mut paths, definitions: &mut definitions };
    write_built_in(&all, all.kinds(), Format::V2, &describe, &mut part).expect("written");

    let definitions = format!("{{{}}}", String::from_utf8(definitions).expect("text"));
    let definitions: BTreeMap<String, Value> = serde_json::from_str(&definitions).expect("JSON");

    let undescribed = definitions.iter().filter(|(_, definition)| definition.get("description").is_none());
    assert_eq!(undescribed.map(|(name, _)| name).collect::<Vec<_>>(), Vec::<&String>::new());
    assert!(definitions.len() > 500);
}

#[test]
fn the_texts_are_those_of_kubernetes() {
    let json = serde_json::to_string_pretty(&collect_texts()).expect("maps of strings");
    page::check("src/kube-api/src/kubernetes/descriptions/texts.json", &(json + "\n"));
}

fn collect_texts() -> Texts {
    let mut generator = SchemaGenerator::default();
    add_roots(&mut generator);

    let mut texts = Texts::new();
    for (definition, schema) in generator.definitions() {
        let fields = schema["properties"].as_object().into_iter().flatten();
        for (name, part) in fields.chain([(&String::new(), schema)]) {
            if let Some(text) = part["description"].as_str().filter(|text| !text.is_empty()) {
                texts.entry(definition.clone()).or_default().insert(name.clone(), text.to_owned());
            }
        }
    }

    texts
}

/// Adds every type that is served, and with it the types of its fields.
fn add_roots(generator: &mut SchemaGenerator) {
    macro_rules! add {
        ($($root:path,)*) => { $(generator.subschema_for::<$root>();)* };
    }
    add!(
        k8s_openapi::api::admissionregistration::v1::MutatingAdmissionPolicy,
        k8s_openapi::api::admissionregistration::v1::MutatingAdmissionPolicyBinding,
        k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration,
        k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicy,
        k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicyBinding,
        k8s_openapi::api::admissionregistration::v1::ValidatingWebhookConfiguration,
        k8s_openapi::api::apps::v1::ControllerRevision,
        k8s_openapi::api::apps::v1::DaemonSet,
        k8s_openapi::api::apps::v1::Deployment,
        k8s_openapi::api::apps::v1::ReplicaSet,
        k8s_openapi::api::apps::v1::StatefulSet,
        k8s_openapi::api::authentication::v1::SelfSubjectReview,
        k8s_openapi::api::authentication::v1::TokenRequest,
        k8s_openapi::api::authentication::v1::TokenReview,
        k8s_openapi::api::authorization::v1::LocalSubjectAccessReview,
        k8s_openapi::api::authorization::v1::SelfSubjectAccessReview,
        k8s_openapi::api::authorization::v1::SelfSubjectRulesReview,
        k8s_openapi::api::authorization::v1::SubjectAccessReview,
        k8s_openapi::api::autoscaling::v1::HorizontalPodAutoscaler,
        k8s_openapi::api::autoscaling::v1::Scale,
        k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler,
        k8s_openapi::api::batch::v1::CronJob,
        k8s_openapi::api::batch::v1::Job,
        k8s_openapi::api::certificates::v1::CertificateSigningRequest,
        k8s_openapi::api::coordination::v1::Lease,
        k8s_openapi::api::core::v1::Binding,
        k8s_openapi::api::core::v1::ComponentStatus,
        k8s_openapi::api::core::v1::ConfigMap,
        k8s_openapi::api::core::v1::Endpoints,
        k8s_openapi::api::core::v1::Event,
        k8s_openapi::api::core::v1::LimitRange,
        k8s_openapi::api::core::v1::Namespace,
        k8s_openapi::api::core::v1::Node,
        k8s_openapi::api::core::v1::PersistentVolume,
        k8s_openapi::api::core::v1::PersistentVolumeClaim,
        k8s_openapi::api::core::v1::Pod,
        k8s_openapi::api::core::v1::PodTemplate,
        k8s_openapi::api::core::v1::ReplicationController,
        k8s_openapi::api::core::v1::ResourceQuota,
        k8s_openapi::api::core::v1::Secret,
        k8s_openapi::api::core::v1::Service,
        k8s_openapi::api::core::v1::ServiceAccount,
        k8s_openapi::api::discovery::v1::EndpointSlice,
        k8s_openapi::api::events::v1::Event,
        k8s_openapi::api::flowcontrol::v1::FlowSchema,
        k8s_openapi::api::flowcontrol::v1::PriorityLevelConfiguration,
        k8s_openapi::api::networking::v1::IPAddress,
        k8s_openapi::api::networking::v1::Ingress,
        k8s_openapi::api::networking::v1::IngressClass,
        k8s_openapi::api::networking::v1::NetworkPolicy,
        k8s_openapi::api::networking::v1::ServiceCIDR,
        k8s_openapi::api::node::v1::RuntimeClass,
        k8s_openapi::api::policy::v1::Eviction,
        k8s_openapi::api::policy::v1::PodDisruptionBudget,
        k8s_openapi::api::rbac::v1::ClusterRole,
        k8s_openapi::api::rbac::v1::ClusterRoleBinding,
        k8s_openapi::api::rbac::v1::Role,
        k8s_openapi::api::rbac::v1::RoleBinding,
        k8s_openapi::api::resource::v1::DeviceClass,
        k8s_openapi::api::resource::v1::ResourceClaim,
        k8s_openapi::api::resource::v1::ResourceClaimTemplate,
        k8s_openapi::api::resource::v1::ResourceSlice,
        k8s_openapi::api::scheduling::v1::PriorityClass,
        k8s_openapi::api::storage::v1::CSIDriver,
        k8s_openapi::api::storage::v1::CSINode,
        k8s_openapi::api::storage::v1::CSIStorageCapacity,
        k8s_openapi::api::storage::v1::StorageClass,
        k8s_openapi::api::storage::v1::VolumeAttachment,
        k8s_openapi::api::storage::v1::VolumeAttributesClass,
        k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
        k8s_openapi::apimachinery::pkg::apis::meta::v1::DeleteOptions,
        k8s_openapi::apimachinery::pkg::apis::meta::v1::Status,
        k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService,
    );
}
