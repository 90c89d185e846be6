# Changes of strategy, a deadline, a pause, and a rollback by annotation.
- {create: Node/$n1, together: true}
- {create: Node/$n2}
- {create: Deployment/web, spec: {replicas: 2, strategy: {type: Recreate}}}
- {patch: Deployment/web, image: v2}
- {patch: Deployment/web, spec: {replicas: 3}}
- {patch: Deployment/web, image: unready, spec: {strategy: {type: RollingUpdate}, progressDeadlineSeconds: 3}}
- {patch: Deployment/web, spec: {paused: true}}
- {patch: Deployment/web, image: v2, spec: {paused: false}}
- {patch: Deployment/web, metadata: {annotations: {deprecated.deployment.rollback.to: "1"}}}
