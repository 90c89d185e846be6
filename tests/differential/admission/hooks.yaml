# The webhooks and policies that a step can select. The names of validating webhooks start with "validate".
webhook:
  sideEffects: None
  admissionReviewVersions: [v1]
  timeoutSeconds: 20  # Kubernetes sends a webhook less once the request's own deadline is nearer.
  rules: &namespaced
    - &all {operations: ["*"], apiGroups: ["*"], apiVersions: ["*"], resources: ["*/*"], scope: Namespaced}
policy:
  rules: &maps
    - {<<: *all, resources: [configmaps]}

mutating:
  first-again: {reinvocationPolicy: IfNeeded}
  mutate:
    rules: &everything
      - *all
      - <<: *all
        scope: Cluster
        resources: [namespaces/*, nodes/proxy, certificatesigningrequests/*, priorityclasses, tokenreviews,
                    validatingwebhookconfigurations, validatingadmissionpolicybindings,
                    selfsubjectreviews, subjectaccessreviews, selfsubjectaccessreviews, selfsubjectrulesreviews]
  second-again: {reinvocationPolicy: IfNeeded}
  third-again: {reinvocationPolicy: IfNeeded}
  lenient-again: {reinvocationPolicy: IfNeeded, failurePolicy: Ignore}
  labelled: {objectSelector: &labelled {matchLabels: {a: b}}}
  unlabelled: {objectSelector: &unlabelled {matchExpressions: [{key: a, operator: DoesNotExist}]}}
  lenient: {failurePolicy: Ignore}
  hasty: {timeoutSeconds: 1}
  beta: {admissionReviewVersions: [v1beta1]}
  older:
    rules: &older
      - {<<: *all, apiGroups: [$prefix.example.com, autoscaling, ""], apiVersions: [v1]}
  broken: {matchConditions: [object.missing == 1]}

validating:
  validate: {rules: *everything}
  validate-more: {}
  validate-labelled: {objectSelector: *labelled}
  validate-unlabelled: {objectSelector: *unlabelled}
  validate-lenient: {failurePolicy: Ignore}
  validate-hasty: {timeoutSeconds: 1}
  validate-hasty-lenient: {timeoutSeconds: 1, failurePolicy: Ignore}
  validate-beta: {admissionReviewVersions: [v1beta1, v1]}
  validate-future: {admissionReviewVersions: [v9, v1]}
  validate-older: {rules: *older}
  validate-exact: {rules: *older, matchPolicy: Exact}
  validate-bindings: {rules: [{<<: *all, resources: [bindings]}]}
  validate-forced: {matchConditions: ["has(request.options.gracePeriodSeconds)", "request.options.gracePeriodSeconds == 0"]}
  validate-unnamed: {matchConditions: ["!has(request.name)"]}
  validate-permitted: {matchConditions: ["authorizer.requestResource.check('patch').allowed()"]}
  validate-broken: {matchConditions: [object.missing == 1]}
  validate-twice-broken: {matchConditions: [object.missing == 1, object.other == 1]}
  validate-broken-lenient: {matchConditions: [object.missing == 1], failurePolicy: Ignore}
  validate-broken-false: {matchConditions: [object.missing == 1, "false"]}

# Keeps controllers from changing the objects of scenarios, so that both sides are in the same state.
freeze:
  rules:
    - {<<: *all, resources: [pods/*, replicasets/*, deployments/*, replicationcontrollers/*, persistentvolumeclaims/*,
                             resourcequotas/*, poddisruptionbudgets/*, horizontalpodautoscalers/*, services/*]}
  validations:
    - expression: "'$prefix' in request.userInfo.groups || request.userInfo.username == 'system:apiserver'"

policies:
  denying: {validations: [{expression: "false", message: first}, {expression: "false", message: second}]}
  denying-all: {rules: *everything, validations: [{expression: "false", reason: Forbidden}]}
  warning: {binding: {validationActions: [Warn, Audit]}, validations: [{expression: "false"}, {expression: "1 > 2"}]}
  failing: {validations: [{expression: object.missing == 1}]}
  failing-lenient: {failurePolicy: Ignore, validations: [{expression: object.missing == 1}]}
  failing-warning: {binding: {validationActions: [Warn]}, validations: [{expression: object.missing == 1}]}
  failing-condition: {matchConditions: [object.missing == 1], validations: [{expression: "true"}]}
  failing-annotation:
    binding: {validationActions: [Warn]}
    auditAnnotations: [{key: a, valueExpression: string(object.missing)}]
  named: {rules: [{<<: *all, resources: [configmaps], resourceNames: [a]}], validations: [{expression: "false"}]}
  older-policy:
    rules: *older
    validations: [{expression: "false", messageExpression: "[string(object.apiVersion), request.kind.version, request.resource.version, request.requestKind.version].join(' ')"}]
  with-params:
    paramKind: {apiVersion: v1, kind: Secret}
    binding: {paramRef: {selector: {matchLabels: {a: b}}, parameterNotFoundAction: Allow}}
    validations: [{expression: "false", messageExpression: "'against ' + params.metadata.name"}]
  # Each message is "FIELD is WORDS". The order of the words is not compared.
  describe:
    rules: *everything
    binding: {validationActions: [Warn]}
    variables:
      - {name: request, expression: dyn(request)}
    validations:
      - {expression: "false", messageExpression: "'request is ' + variables.request.map(k, k).join(' ')"}
      - {expression: "false", messageExpression: "'operation is ' + request.operation + (request.dryRun ? ' dry' : '')"}
      - {expression: "false", messageExpression: "'name is ' + request.?name.orValue('none')"}
      - {expression: "false", messageExpression: "'namespace is ' + request.?namespace.orValue('none')"}
      - {expression: "false", messageExpression: "'kind is ' + request.kind.group + '/' + request.kind.kind"}
      - {expression: "false", messageExpression: "'resource is ' + request.resource.resource + '/' + request.?subResource.orValue('')"}
      - {expression: "false", messageExpression: "'user is ' + variables.request.userInfo.map(k, k).join(' ')"}
      - {expression: "false", messageExpression: "'options is ' + (request.options == null ? 'null' : request.options.map(k, k).join(' '))"}
      - {expression: "false", messageExpression: "'object is ' + (object == null ? 'null' : object.map(k, k).join(' '))"}
      - {expression: "false", messageExpression: "'metadata is ' + (object == null || !has(object.metadata) ? 'none' : object.metadata.map(k, k).join(' '))"}
      - {expression: "false", messageExpression: "'oldObject is ' + (oldObject == null ? 'null' : oldObject.map(k, k).join(' '))"}
      - {expression: "false", messageExpression: "'namespaceObject is ' + (namespaceObject == null ? 'null' : dyn(namespaceObject).map(k, k).join(' ') + ' ' + dyn(namespaceObject.metadata).map(k, k).join(' '))"}
