# The webhooks and policies match only a group that does not exist, so nothing is ever called.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: checks}
webhooks:
  - name: checks.example.com
    clientConfig: {service: {namespace: shop, name: checks, path: /validate, port: 8443}, caBundle: Y2VydA==}
    rules: [{operations: [CREATE, UPDATE], apiGroups: [absent.example.com], apiVersions: [v1], resources: [things, things/status], scope: Namespaced}]
    failurePolicy: Ignore
    matchPolicy: Exact
    namespaceSelector: {matchLabels: {team: shop}}
    objectSelector: {matchExpressions: [{key: skip, operator: DoesNotExist}]}
    matchConditions: [{name: not-system, expression: "!request.userInfo.username.startsWith('system:')"}]
    sideEffects: None
    timeoutSeconds: 5
    admissionReviewVersions: [v1]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: defaults}
webhooks:
  - name: defaults.example.com
    clientConfig: {url: "https://hooks.invalid/mutate"}
    rules: [{operations: ["*"], apiGroups: [absent.example.com], apiVersions: ["*"], resources: ["*"]}]
    reinvocationPolicy: IfNeeded
    sideEffects: NoneOnDryRun
    admissionReviewVersions: [v1, v1beta1]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: replicas}
spec:
  failurePolicy: Ignore
  paramKind: {apiVersion: v1, kind: ConfigMap}
  matchConstraints:
    resourceRules: [{operations: [CREATE], apiGroups: [absent.example.com], apiVersions: [v1], resources: [things]}]
    excludeResourceRules: [{operations: [CREATE], apiGroups: [absent.example.com], apiVersions: [v1], resources: [things], resourceNames: [free]}]
  matchConditions: [{name: named, expression: has(object.metadata.name)}]
  variables: [{name: replicas, expression: object.spec.replicas}]
  validations: [{expression: variables.replicas < 5, message: too many, messageExpression: "'too many'", reason: Forbidden}]
  auditAnnotations: [{key: replicas, valueExpression: string(object.spec.replicas)}]
status:
  observedGeneration: 1
  typeChecking: {expressionWarnings: [{fieldRef: "spec.validations[0].expression", warning: unknown field}]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: replicas}
spec:
  policyName: absent
  validationActions: [Deny, Audit]
  paramRef: {name: settings, namespace: shop, parameterNotFoundAction: Deny}
  matchResources: {namespaceSelector: {matchLabels: {team: shop}}, matchPolicy: Exact}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: widgets, singular: widget, kind: Widget, listKind: WidgetList, shortNames: [wd], categories: [all]}
  conversion: {strategy: None}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}, scale: {specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas, labelSelectorPath: .status.selector}}
      additionalPrinterColumns: [{name: Color, type: string, jsonPath: .color, priority: 1, format: byte}]
      selectableFields: [{jsonPath: .color}]
      schema: {openAPIV3Schema: {type: object, properties: {color: {type: string}}}}
    - name: v1beta1
      served: true
      storage: false
      deprecated: true
      deprecationWarning: use v1
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: gadgets.example.com}
spec:
  group: example.com
  scope: Cluster
  names: {plural: gadgets, kind: Gadget}
  conversion:
    strategy: Webhook
    webhook: {conversionReviewVersions: [v1], clientConfig: {service: {namespace: shop, name: absent, path: /convert}}}
  versions:
    - name: v1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          required: [size]
          x-kubernetes-validations: [{rule: self.size < 9, message: too large, reason: FieldValueForbidden, fieldPath: .size}]
          properties:
            size: {type: integer, format: int32, minimum: 1, maximum: 10, default: 2}
            color: {type: string, enum: [red, blue], pattern: "^[a-z]+$", maxLength: 10, nullable: true}
            port: {x-kubernetes-int-or-string: true, anyOf: [{type: integer}, {type: string}]}
            labels: {type: object, additionalProperties: {type: string}, x-kubernetes-map-type: atomic}
            parts:
              type: array
              maxItems: 5
              x-kubernetes-list-type: map
              x-kubernetes-list-map-keys: [name]
              items: {type: object, required: [name], properties: {name: {type: string}}}
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1.reports.example.com}
spec:
  group: reports.example.com
  version: v1
  groupPriorityMinimum: 100
  versionPriority: 10
  insecureSkipTLSVerify: true
  service: {namespace: shop, name: absent, port: 8443}
---
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: gpu}
spec:
  selectors: [{cel: {expression: device.driver == 'gpu.example.com'}}]
  config: [{opaque: {driver: gpu.example.com, parameters: {shared: true}}}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: gpu}
spec:
  devices:
    requests:
      - {name: first, exactly: {deviceClassName: gpu, allocationMode: ExactCount, count: 2}}
      - {name: second, firstAvailable: [{name: large, deviceClassName: gpu}]}
    constraints: [{requests: [first], matchAttribute: gpu.example.com/model}]
status:
  allocation: {devices: {results: [{request: first, driver: gpu.example.com, pool: node-1, device: gpu-0}]}}
  reservedFor: [{resource: pods, name: web, uid: web}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: gpus}
spec:
  metadata: {labels: {app: web}}
  spec: {devices: {requests: [{name: first, exactly: {deviceClassName: gpu}}]}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: node-1}
spec:
  driver: gpu.example.com
  nodeName: node-1
  pool: {name: node-1, generation: 1, resourceSliceCount: 1}
  devices: [{name: gpu-0, attributes: {model: {string: large}, cores: {int: 8}}, capacity: {memory: {value: 16Gi}}}]
