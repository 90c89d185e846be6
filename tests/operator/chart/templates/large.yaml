# A CRD that exceeds the size limit of client-side apply's annotation, as some public CRDs do.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: archives.tests.trireme.local}
spec:
  group: tests.trireme.local
  names: {kind: Archive, listKind: ArchiveList, plural: archives, singular: archive}
  scope: Namespaced
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
{{- range $number := until 500 }}
              field{{ $number }}: {type: string, description: "{{ repeat 40 "It says a lot. " }}"}
{{- end }}
