//! Tests of the validation of HorizontalPodAutoscalers.

use serde_json::json;

use super::{errors, kind, with};

#[test]
fn autoscalers() {
    let scaler = json!({"apiVersion": "autoscaling/v2", "metadata": {"name": "h", "namespace": "d"}, "spec": {
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}, "maxReplicas": 3,
        "behavior": {"scaleUp": {}}}});
    let resource = |target| json!([{"type": "Resource", "resource": {"name": "cpu", "target": target}}]);
    let policy =
        |value: i64, period: i64| json!({"policies": [{"type": "Pods", "value": value, "periodSeconds": period}]});

    let table = [
        ("/spec/maxReplicas", json!(3), ""),
        ("/spec/minReplicas", json!(-1), "spec.minReplicas: Invalid value: -1: must be greater than or equal to 1"),
        (
            "/spec/minReplicas",
            json!(4),
            "spec.maxReplicas: Invalid value: 3: must be greater than or equal to `minReplicas`",
        ),
        ("/spec/scaleTargetRef/name", json!(null), "spec.scaleTargetRef.name: Required value"),
        (
            "/spec/behavior/scaleDown",
            policy(0, 15),
            "spec.behavior.scaleDown.policies[0].value: Invalid value: 0: must be greater than zero",
        ),
        (
            "/spec/behavior/scaleDown",
            policy(1, 1801),
            "spec.behavior.scaleDown.policies[0].periodSeconds: Invalid value: 1801: must be less than or equal to 1800",
        ),
        (
            "/spec/behavior/scaleDown",
            json!({"policies": []}),
            "spec.behavior.scaleDown.policies: Required value: must specify at least one Policy",
        ),
        (
            "/spec/behavior/scaleDown",
            json!({"stabilizationWindowSeconds": 3601}),
            "spec.behavior.scaleDown.stabilizationWindowSeconds: Invalid value: 3601: must be less than or equal to 3600",
        ),
        (
            "/spec/behavior/scaleDown",
            json!({"selectPolicy": "Any"}),
            "spec.behavior.scaleDown.selectPolicy: Unsupported value: \"Any\": supported values: \"Disabled\", \"Max\", \"Min\"",
        ),
        (
            "/spec/metrics",
            resource(json!({"type": "Utilization", "averageUtilization": 0})),
            "spec.metrics[0].resource.target.averageUtilization: Invalid value: 0: must be greater than 0",
        ),
        (
            "/spec/metrics",
            resource(json!({"type": "Utilization"})),
            "spec.metrics[0].resource.target.averageUtilization: Required value: must set either a target raw value or a \
             target utilization",
        ),
        (
            "/spec/metrics",
            resource(json!({"type": "AverageValue", "averageValue": "-1"})),
            "spec.metrics[0].resource.target.averageValue: Invalid value: \"-1\": must be positive",
        ),
        (
            "/spec/metrics",
            json!([{"type": "Pods"}]),
            "spec.metrics[0].pods: Required value: must populate information for the given metric source",
        ),
    ];

    for (at, value, expected) in table {
        let found = errors(kind("autoscaling", "v2", "HorizontalPodAutoscaler"), &with(&scaler, at, value.clone()));
        let expected: Vec<&str> = [expected].into_iter().filter(|text| !text.is_empty()).collect();
        assert_eq!(found, expected, "{at} = {value}");
    }
}
