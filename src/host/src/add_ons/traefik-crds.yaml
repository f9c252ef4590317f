# The kinds that Traefik watches. Their CRDs fill in the defaults that it relies on, and check the common fields, since one object
# that it cannot read stops its whole provider. They take any other field.
#
# A spec is given by its shape: the name of a type, a list with the shape of its items, or the shapes of fields. Beside a shape
# in `$is` stand further keywords of its schema.
- group: gateway.networking.k8s.io
  versions: [v1, v1beta1]
  kinds:
    - {kind: GatewayClass, plural: gatewayclasses, scope: Cluster, spec: {controllerName: string}}
    - kind: Gateway
      spec:
        gatewayClassName: string
        addresses: [{type: {$is: string, default: IPAddress}, value: string}]
        listeners:
          - name: string
            hostname: string
            port: integer
            protocol: string
            allowedRoutes:
              default: {}
              $is:
                namespaces: {default: {}, $is: {from: {$is: string, default: Same}, selector: {}}}
                kinds: [{group: &own {$is: string, default: gateway.networking.k8s.io}, kind: string}]
            tls:
              mode: {$is: string, default: Terminate}
              certificateRefs: [{group: &core {$is: string, default: ""}, kind: {$is: string, default: Secret}, name: string}]
    - kind: HTTPRoute
      spec:
        <<: &route
          hostnames: [string]
          parentRefs: [{group: *own, kind: {$is: string, default: Gateway}, name: string, sectionName: string, port: integer}]
        rules:
          default: [{}]
          maxItems: 16
          $is:
            - matches:
                default: [{}]
                $is:
                  - path: {default: {}, $is: {type: {$is: string, default: PathPrefix}, value: {$is: string, default: /}}}
                    method: string
                    headers: &matchers [{type: {$is: string, default: Exact}, name: string, value: string}]
                    queryParams: *matchers
              backendRefs: &backends
                - {group: *core, kind: {$is: string, default: Service}, name: string, port: integer, weight: {$is: integer, default: 1}}
              timeouts: {request: string, backendRequest: string}
              filters: &filters
                maxItems: 16
                $is:
                  - required: [type]
                    x-kubernetes-validations:
                      - {rule: "self.type != 'RequestHeaderModifier' || has(self.requestHeaderModifier)", message: requestHeaderModifier is missing}
                      - {rule: "self.type != 'ResponseHeaderModifier' || has(self.responseHeaderModifier)", message: responseHeaderModifier is missing}
                      - {rule: "self.type != 'RequestRedirect' || has(self.requestRedirect)", message: requestRedirect is missing}
                      - {rule: "self.type != 'URLRewrite' || has(self.urlRewrite)", message: urlRewrite is missing}
                      - {rule: "self.type != 'ExtensionRef' || has(self.extensionRef)", message: extensionRef is missing}
                    $is:
                      type: string
                      requestHeaderModifier: &modifier {set: &headers [{name: string, value: string}], add: *headers, remove: [string]}
                      responseHeaderModifier: *modifier
                      requestRedirect: {scheme: string, hostname: string, port: integer, path: {}, statusCode: {$is: integer, default: 302}}
                      urlRewrite: {hostname: string, path: {}}
                      extensionRef: {}
    - {kind: ReferenceGrant, spec: {from: [{}], to: [{}]}}
- group: gateway.networking.k8s.io
  versions: [v1]
  kinds:
    - kind: GRPCRoute
      spec:
        <<: *route
        rules:
          maxItems: 16
          $is: [{matches: [{method: {type: {$is: string, default: Exact}}, headers: *matchers}], backendRefs: *backends, filters: *filters}]
    - {kind: TLSRoute, spec: {<<: *route, rules: [{backendRefs: *backends}]}}
    - {kind: BackendTLSPolicy, plural: backendtlspolicies, spec: {targetRefs: [{}], validation: {}}}
- group: traefik.io
  versions: [v1alpha1]
  kinds:
    - kind: IngressRoute
      spec: &ingress {entryPoints: [string], routes: [{match: string, priority: integer, services: [{}], middlewares: [{}]}], tls: {}}
    - {kind: IngressRouteTCP, spec: *ingress}
    - {kind: IngressRouteUDP, spec: *ingress}
    - kind: Middleware
      spec:
        chain: {middlewares: [{}]}
        ipAllowList: {sourceRange: [string]}
        rateLimit: {average: integer, burst: integer}
        redirectScheme: {scheme: string, port: string, permanent: boolean}
        stripPrefix: {prefixes: [string]}
    - {kind: MiddlewareTCP}
    - {kind: ServersTransport}
    - {kind: ServersTransportTCP}
    - {kind: TLSOption}
    - {kind: TLSStore}
    - {kind: TraefikService}
