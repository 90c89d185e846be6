# The answers of logs, exec, attach and port-forward in each state of a container, and the options of logs.
log-options:
  spec: {containers: [script: "echo one; echo two; echo three"]}
  steps:
    - wait: Ready
    - sleep: 2
    - logs: ""
    - logs: previous=true
    - logs: tailLines=0
    - logs: tailLines=2
    - logs: tailLines=-1
    - logs: limitBytes=5
    - logs: limitBytes=2&timestamps=true
    - logs: limitBytes=3&follow=true
    - logs: sinceSeconds=1
    - logs: sinceSeconds=99999999999
    - logs: sinceTime=2099-01-01T00:00:00Z
    - logs: stream=Stderr
    - logs: container=other
    - exec: exit 3
    - kubectl: [exec, log-options, --container=other, --, "true"]

waits-for-image:
  spec: {containers: [{image: demo.local/none, imagePullPolicy: Never}]}
  steps:
    - nudge: main=ErrImageNeverPull
    - logs: ""
    - logs: previous=true
    - exec: "true"
    - kubectl: [attach, waits-for-image, --quiet]

waits-for-init:
  spec: {initContainers: [{name: done, script: echo done; exit}, {name: busy}, {name: later}]}
  steps:
    - wait: busy=running
    - logs: container=done
    - logs: container=later
    - logs: container=main
    - exec: {done: "true"}
    - exec: {busy: "true"}
    - exec: "true"

has-ended:
  spec: {restartPolicy: Never, containers: [{script: printf bye; exit}, {name: other}]}
  steps:
    - wait: main=Completed other.ready
    - logs: container=main&follow=true
    - logs: container=main&previous=true
    - exec: "true"
    - kubectl: [attach, has-ended, --container=main, --quiet]
    - exit: {other: 0}
    - wait: Succeeded !PodReadyToStartContainers
    - logs: container=main

in-crash-loop:
  spec: {containers: [script: echo run; exit 1]}
  steps:
    - nudge: main=CrashLoopBackOff main.restarts=1
    - logs: ""
    - logs: previous=true
    - exec: "true"
