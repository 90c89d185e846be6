# Pulls that fail, and changes of an image. The sandbox reaches no registry.
missing-image:
  objects:
    - kind: Secret
      metadata: {name: registry}
      type: kubernetes.io/dockerconfigjson
      stringData: {.dockerconfigjson: '{"auths": {"other.test": {"username": "a", "password": "b"}}}'}
  spec:
    imagePullSecrets: [{name: registry}, {name: missing}]
    containers: [{image: 'localhost:1/missing'}]
  steps:
    - nudge: main=ErrImagePull
    - nudge: main=ImagePullBackOff
    - patch: {spec: {containers: [{name: main, image: 'localhost:1/other:1'}]}}
    - nudge: generation=2 main=ErrImagePull
    - nudge: main=ImagePullBackOff

corrected-image:
  spec: {containers: [{image: 'localhost:1/missing:1'}]}
  steps:
    - nudge: main=ImagePullBackOff
    - patch: {spec: {containers: [{name: main, image: 'demo.local/web:1'}]}}
    - wait: Ready

not-in-registry:
  spec:
    hostNetwork: true
    initContainers:
      - name: registry
        restartPolicy: Always
        script: httpd -p 127.0.0.1:<port> -h /www
        startupProbe: {tcpSocket: {host: 127.0.0.1, port: <port>}, initialDelaySeconds: 5, periodSeconds: 1}
    containers: [image: 'localhost:<port>/missing:1']
  steps: [nudge: main=ImagePullBackOff]

unusable-images:
  spec:
    containers:
      - {name: never, image: demo.local/missing, imagePullPolicy: Never}
      - {name: upper-case, image: demo.local/Web:1}
      - {name: tag, image: 'demo.local/web:1:2'}
      - {name: digest, image: 'demo.local/web@sha256:abc'}
      - {name: scheme, image: 'https://demo.local/web'}
  steps:
    - nudge: never=ErrImageNeverPull scheme=InvalidImageName
    - delete:
    - wait: gone

image-change:
  spec: {restartPolicy: Never, initContainers: [{name: init, script: exit 0}]}
  steps:
    - wait: Ready
    - patch: {spec: {initContainers: [{name: init, image: 'demo.local/web:2'}]}}
    - patch: {spec: {containers: [{name: main, image: 'demo.local/web:2'}]}}
    - wait: Ready main.restarts=1
    - inspect: []
    - patch: {spec: {containers: [{name: main, image: 'demo.local/web:1'}]}}
    - wait: Ready main.restarts=2

image-change-to-missing:
  spec: {containers: [imagePullPolicy: Never]}
  steps:
    - wait: Ready
    - patch: {spec: {containers: [{name: main, image: 'demo.local/missing:1'}]}}
    - nudge: main=ErrImageNeverPull

image-change-in-crash-loop:
  spec: {containers: [script: 'test $VERSION = 2 || exit 1']}
  steps:
    - nudge: main=CrashLoopBackOff main.restarts=1
    - patch: {spec: {containers: [{name: main, image: 'demo.local/web:2'}]}}
    - wait: Ready generation=2

sidecar-image-change:
  spec: {initContainers: [{name: side, restartPolicy: Always}]}
  steps:
    - wait: Ready
    - patch: {spec: {initContainers: [{name: side, image: 'demo.local/web:2'}]}}
    - wait: Ready side.restarts=1

running-init-image-change:
  spec: {initContainers: [{name: init}]}
  steps:
    - wait: init=running
    - patch: {spec: {initContainers: [{name: init, image: 'demo.local/web:2'}]}}
    - nudge: generation=2
    - sleep: 4
    - wait: init=running
