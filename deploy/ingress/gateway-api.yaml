# The kinds of the Gateway API's standard channel that Traefik watches. Each field has its type and its default, because
# one object that Traefik cannot decode would stop all routes. Formats and most rules between fields are not checked.
apiVersion: v1
kind: List
# The parts that the definitions share.
parts:
- &text {type: string}
- &texts {type: array, items: *text}
- &labels {type: object, additionalProperties: *text}
- &count {type: integer, format: int32, minimum: 0, maximum: 1000000}
- &port {type: integer, format: int32, minimum: 1, maximum: 65535}
- &status {type: object, x-kubernetes-preserve-unknown-fields: true}
- &approval {api-approved.kubernetes.io: "unapproved, Trireme's schemas of the Gateway API"}
- &age {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
- &route-columns [{name: Hostnames, type: string, jsonPath: .spec.hostnames}, *age]
- &reference
  type: object
  required: [group, kind, name]
  properties: &reference-fields {group: *text, kind: *text, name: *text, namespace: *text}
- &secret
  type: object
  required: [name]
  properties: {<<: *reference-fields, group: &core {type: string, default: ""}, kind: {type: string, default: Secret}}
- &backend
  type: object
  required: [name]
  properties: &backend-fields {<<: *reference-fields, group: *core, kind: {type: string, default: Service}, port: *port}
- &weighted-fields {<<: *backend-fields, weight: {<<: *count, default: 1}}
- &parents
  type: array
  items:
    type: object
    required: [name]
    properties:
      <<: *reference-fields
      group: &gateway-group {type: string, default: gateway.networking.k8s.io}
      kind: {type: string, default: Gateway}
      sectionName: *text
      port: *port
- &exact {type: string, enum: [Exact, RegularExpression], default: Exact}
- &value-matches
  type: array
  items: {type: object, required: [name, value], properties: {name: *text, value: *text, type: *exact}}
- &headers {type: array, items: {type: object, required: [name, value], properties: {name: *text, value: *text}}}
- &header-modifier {type: object, properties: {set: *headers, add: *headers, remove: *texts}}
- &path-modifier
  type: object
  required: [type]
  properties: {type: {type: string, enum: [ReplaceFullPath, ReplacePrefixMatch]}, replaceFullPath: *text, replacePrefixMatch: *text}
  x-kubernetes-validations:
  - rule: has(self.replaceFullPath) == (self.type == 'ReplaceFullPath') && has(self.replacePrefixMatch) != has(self.replaceFullPath)
    message: must have exactly the field that its type names
- &filters
  type: array
  maxItems: 16
  items:
    type: object
    required: [type]
    properties:
      type:
        type: string
        enum: [RequestHeaderModifier, ResponseHeaderModifier, RequestMirror, RequestRedirect, URLRewrite, ExtensionRef]
      requestHeaderModifier: *header-modifier
      responseHeaderModifier: *header-modifier
      requestMirror:
        type: object
        required: [backendRef]
        properties:
          backendRef: *backend
          percent: *count
          fraction: {type: object, required: [numerator], properties: {numerator: *count, denominator: {<<: *count, default: 100}}}
      requestRedirect:
        type: object
        properties:
          scheme: {type: string, enum: [http, https]}
          hostname: *text
          path: *path-modifier
          port: *port
          statusCode: {type: integer, enum: [301, 302, 303, 307, 308], default: 302}
      urlRewrite: {type: object, properties: {hostname: *text, path: *path-modifier}}
      extensionRef: *reference
    x-kubernetes-validations:
    - rule: >-
        has(self.requestHeaderModifier) == (self.type == 'RequestHeaderModifier') &&
        has(self.responseHeaderModifier) == (self.type == 'ResponseHeaderModifier') &&
        has(self.requestMirror) == (self.type == 'RequestMirror') && has(self.requestRedirect) == (self.type == 'RequestRedirect') &&
        has(self.urlRewrite) == (self.type == 'URLRewrite') && has(self.extensionRef) == (self.type == 'ExtensionRef')
      message: must have exactly the field that its type names
- &filtered-backends
  type: array
  maxItems: 16
  items: {type: object, required: [name], properties: {<<: *weighted-fields, filters: *filters}}
- &selector
  type: object
  properties:
    matchLabels: *labels
    matchExpressions:
      type: array
      items: {type: object, required: [key, operator], properties: {key: *text, operator: *text, values: *texts}}
- &v1 {name: v1, served: true, storage: true, subresources: {status: {}}}
- &v1beta1 {name: v1beta1, storage: false}

items:
- &definition
  apiVersion: apiextensions.k8s.io/v1
  kind: CustomResourceDefinition
  metadata: {name: gatewayclasses.gateway.networking.k8s.io, annotations: *approval}
  spec:
    group: gateway.networking.k8s.io
    scope: Cluster
    names: {kind: GatewayClass, plural: gatewayclasses, shortNames: [gc]}
    versions:
    - &class
      <<: *v1
      additionalPrinterColumns:
      - {name: Controller, type: string, jsonPath: .spec.controllerName}
      - {name: Accepted, type: string, jsonPath: '.status.conditions[?(@.type=="Accepted")].status'}
      - *age
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            status: *status
            spec:
              type: object
              required: [controllerName]
              properties: {controllerName: *text, description: *text, parametersRef: *reference}
    - {<<: [*v1beta1, *class]}

- <<: *definition
  metadata: {name: gateways.gateway.networking.k8s.io, annotations: *approval}
  spec:
    group: gateway.networking.k8s.io
    scope: Namespaced
    names: {kind: Gateway, plural: gateways, shortNames: [gtw]}
    versions:
    - &gateway
      <<: *v1
      additionalPrinterColumns:
      - {name: Class, type: string, jsonPath: .spec.gatewayClassName}
      - {name: Address, type: string, jsonPath: ".status.addresses[*].value"}
      - {name: Programmed, type: string, jsonPath: '.status.conditions[?(@.type=="Programmed")].status'}
      - *age
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            status: *status
            spec:
              type: object
              required: [gatewayClassName, listeners]
              properties:
                gatewayClassName: *text
                addresses: {type: array, items: {type: object, properties: {type: {type: string, default: IPAddress}, value: *text}}}
                infrastructure: {type: object, properties: {labels: *labels, annotations: *labels, parametersRef: *reference}}
                listeners:
                  type: array
                  minItems: 1
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [name]
                  items:
                    type: object
                    required: [name, port, protocol]
                    properties:
                      name: *text
                      hostname: *text
                      port: *port
                      protocol: *text
                      tls:
                        type: object
                        properties:
                          mode: {type: string, enum: [Terminate, Passthrough], default: Terminate}
                          certificateRefs: {type: array, items: *secret}
                          options: *labels
                      allowedRoutes:
                        type: object
                        default: {}
                        properties:
                          kinds: {type: array, items: {type: object, required: [kind], properties: {group: *gateway-group, kind: *text}}}
                          namespaces:
                            type: object
                            default: {}
                            properties: {from: {type: string, enum: [All, Selector, Same], default: Same}, selector: *selector}
    - {<<: [*v1beta1, *gateway]}

- <<: *definition
  metadata: {name: httproutes.gateway.networking.k8s.io, annotations: *approval}
  spec:
    group: gateway.networking.k8s.io
    scope: Namespaced
    names: {kind: HTTPRoute, plural: httproutes}
    versions:
    - &http
      <<: *v1
      additionalPrinterColumns: *route-columns
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            status: *status
            spec:
              type: object
              properties:
                parentRefs: *parents
                hostnames: *texts
                rules:
                  type: array
                  maxItems: 16
                  default: [{}]
                  items:
                    type: object
                    properties:
                      name: *text
                      filters: *filters
                      backendRefs: *filtered-backends
                      timeouts: {type: object, properties: {request: *text, backendRequest: *text}}
                      matches:
                        type: array
                        default: [{}]
                        items:
                          type: object
                          properties:
                            method: {type: string, enum: [GET, HEAD, POST, PUT, DELETE, CONNECT, OPTIONS, TRACE, PATCH]}
                            headers: *value-matches
                            queryParams: *value-matches
                            path:
                              type: object
                              default: {}
                              properties:
                                type: {type: string, enum: [Exact, PathPrefix, RegularExpression], default: PathPrefix}
                                value: {type: string, default: /}
    - {<<: [*v1beta1, *http]}

- <<: *definition
  metadata: {name: grpcroutes.gateway.networking.k8s.io, annotations: *approval}
  spec:
    group: gateway.networking.k8s.io
    scope: Namespaced
    names: {kind: GRPCRoute, plural: grpcroutes}
    versions:
    - <<: *v1
      additionalPrinterColumns: *route-columns
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            status: *status
            spec:
              type: object
              properties:
                parentRefs: *parents
                hostnames: *texts
                rules:
                  type: array
                  maxItems: 16
                  items:
                    type: object
                    properties:
                      name: *text
                      filters: *filters
                      backendRefs: *filtered-backends
                      matches:
                        type: array
                        items:
                          type: object
                          properties:
                            method: {type: object, properties: {type: *exact, service: *text, method: *text}}
                            headers: *value-matches

- <<: *definition
  metadata: {name: tlsroutes.gateway.networking.k8s.io, annotations: *approval}
  spec:
    group: gateway.networking.k8s.io
    scope: Namespaced
    names: {kind: TLSRoute, plural: tlsroutes}
    versions:
    - <<: *v1
      additionalPrinterColumns: *route-columns
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            status: *status
            spec:
              type: object
              required: [rules]
              properties:
                parentRefs: *parents
                hostnames: *texts
                rules:
                  type: array
                  items:
                    type: object
                    properties:
                      name: *text
                      backendRefs: {type: array, items: {type: object, required: [name], properties: *weighted-fields}}

- <<: *definition
  metadata: {name: referencegrants.gateway.networking.k8s.io, annotations: *approval}
  spec:
    group: gateway.networking.k8s.io
    scope: Namespaced
    names: {kind: ReferenceGrant, plural: referencegrants, shortNames: [refgrant]}
    versions:
    - &grant
      name: v1beta1
      served: true
      storage: true
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [from, to]
              properties:
                from:
                  type: array
                  items: {type: object, required: [group, kind, namespace], properties: {group: *text, kind: *text, namespace: *text}}
                to: {type: array, items: {type: object, required: [group, kind], properties: {group: *text, kind: *text, name: *text}}}
    - {<<: *grant, name: v1, storage: false}

- <<: *definition
  metadata: {name: backendtlspolicies.gateway.networking.k8s.io, annotations: *approval}
  spec:
    group: gateway.networking.k8s.io
    scope: Namespaced
    names: {kind: BackendTLSPolicy, plural: backendtlspolicies, shortNames: [btlspolicy]}
    versions:
    - <<: *v1
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            status: *status
            spec:
              type: object
              required: [targetRefs, validation]
              properties:
                options: *labels
                targetRefs:
                  type: array
                  items:
                    type: object
                    required: [group, kind, name]
                    properties: {group: *text, kind: *text, name: *text, sectionName: *text}
                validation:
                  type: object
                  required: [hostname]
                  properties:
                    hostname: *text
                    caCertificateRefs: {type: array, items: *reference}
                    wellKnownCACertificates: *text
                    subjectAltNames:
                      type: array
                      items: {type: object, required: [type], properties: {type: *text, hostname: *text, uri: *text}}
