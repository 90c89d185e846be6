- pattern: '^binding/bound /result/status/nominatedNodeName: Kubernetes "z", Trireme null'
  version: A binding clears the nominated node (ClearingNominatedNodeNameAfterBinding).

# Calls
- pattern: '^delete/(forced-at-once|unbound-graceful) /(calls|reviews/\w+#2):'
  manual: A pod that is deleted at once is reviewed once
- pattern: '^update/(patch-)?stale /(calls|reviews/mutate#1):'
  manual: An update with an outdated `resourceVersion` gets 409 before any webhook is called
- pattern: '^patches/(rename|namespace) /(code|error/)'
  manual: A patch that renames an existing object or changes the namespace gets 500

# Reviews
- pattern: '^pod-parts/eviction-dry-body /(policy/(operation|options)|reviews/\w+#1/request/(dryRun|options/dryRun)):'
  manual: An Eviction whose `deleteOptions` request a dry run is reviewed as a dry run
- pattern: '^(scale/\w+|versions/scale) /reviews/(mutate|older)#1/request/(oldO|o)bject/metadata/managedFields: .*, Trireme null$'
  manual: A Scale has no `managedFields`
- pattern: '^namespaces/delete(-denied)? /(policy/options|reviews/\w+#1/request/options/preconditions):'
  manual: The deletion of a Namespace has only the client's `preconditions`
- pattern: '^create/job /(policy/metadata|reviews/validate#1/request/object/metadata/labels):'
  manual: Validating webhooks and policies see the object as it will be read back
- pattern: '^create/claim /reviews/validate#1/request/object/status/phase:'
  manual: Validating webhooks and policies see the object as it will be read back
- pattern: '^versions/patched /reviews/validate[\w-]*#1/request/object/spec/unknown:'
  manual: Validating webhooks and policies see the object as it will be read back

# Errors
- pattern: '^patches/(wrong-type|missing-parent|missing-parent-lenient|no-list) /error/(details/causes/0/)?message:'
  manual: Errors about a webhook's patch or unreadable answer have other words
- pattern: '^failures/(other-version|no-json|nothing|wrong-type|code-500-json) /error/(details/causes/0/)?message:'
  manual: Errors about a webhook's patch or unreadable answer have other words
- pattern: '^denials/reason /error/reason: Kubernetes "because", Trireme null'
  manual: A denial's `reason` is passed on only if Kubernetes defines it
- pattern: '^collection/by-policy /error/(details/name|message): Kubernetes .*Unknown'
  manual: Errors name the object or field concerned
- pattern: '^(identity/access-invalid|node-restriction/claim-phase) /error/(details/kind|message):'
  manual: Errors name the object or field concerned
- pattern: '^(update/other-uid|binding/other-(uid|version)) /error/(details/kind:|message: Kubernetes .*StorageError)'
  manual: Errors name the object or field concerned
- pattern: '^(binding/no-target|pod-parts/binding-no-target) /(code|error/)'
  manual: Some malformed requests get 400, 409 or 422 where Kubernetes answers 500
- pattern: '^accounts/debug-variables? /(code|error/)'
  manual: An ephemeral container with a Secret that its service account does not list gets 403

# Plug-ins and subresources
- pattern: '^(binding|eviction)/no-name /'
  manual: A Binding or an Eviction needs no name
- pattern: '^quota/before-(new-)?status /'
  manual: A changed quota applies at once
- pattern: '^node-restriction/no-node-name /'
  manual: A member of `system:nodes` whose name is not that of a node can write nothing
