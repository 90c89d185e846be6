# Endpoints that a user writes.
- {create: Endpoints/a, subsets: [{addresses: [{ip: 192.0.2.1, hostname: h}], notReadyAddresses: [{ip: 'fd00::1'}], ports: [{port: 1}]}], metadata: {annotations: {a: b}}}
- {create: Service/a}
- {patch: Endpoints/a, subsets: [{addresses: [{ip: 192.0.2.1}], notReadyAddresses: [{ip: 192.0.2.1}]}]}
- {patch: Endpoints/a, metadata: {annotations: {a: null, c: d}, labels: {e: f}}}
- {create: Service/ext, spec: {type: ExternalName, externalName: example.com}}
- {create: Endpoints/ext, subsets: [{addresses: [{ip: 192.0.2.1}], ports: [{port: 1}]}]}
- {create: Endpoints/alone, metadata: {labels: {endpoints.kubernetes.io/managed-by: me}}}
- {patch: Endpoints/a, subsets: null}
- {delete: Service/a}
