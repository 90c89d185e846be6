# Probes and lifecycle hooks.
.server: &server |
  mkdir -p /www/cgi-bin /www/folder
  printf '#!/bin/sh\n(env | grep -E "^(HTTP_|REQUEST_URI)" | sed "s,/1\\.[0-9]*$,,"| sort) >"/www/$PATH_INFO"\nmv "/www/$PATH_INFO" "/tmp/$PATH_INFO"\necho' >/www/cgi-bin/record
  printf '#!/bin/sh\nsleep 5\necho' >/www/cgi-bin/slow
  printf '#!/bin/sh\necho "Status: 302"; echo "Location: http://other.test/"; echo; echo moved' >/www/cgi-bin/away
  chmod +x /www/cgi-bin/*
  httpd -p 8080 -h /www

readiness:
  spec:
    containers:
      - script: touch /tmp/ok
        env:
          - {name: FILE, value: /tmp/ok}
          - {name: NESTED, value: $(FILE)}
          - {name: FROM, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        readinessProbe:
          exec: {command: [sh, -c, 'test -e "$0" || { echo $1; exit 1; }', $(FILE), '$(NESTED) [$(FROM)] $(NONE) $$']}
          initialDelaySeconds: 2
          periodSeconds: 1
          timeoutSeconds: 20
          successThreshold: 2
          failureThreshold: 2
  steps:
    - wait: Ready
    - exec: rm /tmp/ok
    - wait: Running !Ready
    - exec: touch /tmp/ok
    - wait: Ready

liveness:
  spec:
    restartPolicy: OnFailure
    terminationGracePeriodSeconds: 600
    containers:
      - livenessProbe: &fails-on-demand
          exec: {command: [test, '!', -e, /tmp/bad]}
          periodSeconds: 1
          timeoutSeconds: 20
          failureThreshold: 1
          terminationGracePeriodSeconds: 8
        lifecycle: {preStop: {exec: {command: [sh, -c, echo hook >/dev/termination-log]}}}
  steps:
    - wait: Ready
    - exec: touch /tmp/bad
    - wait: Ready main.restarts=1

liveness-never:
  spec: {restartPolicy: Never, containers: [{command: [sleep, '3600'], livenessProbe: *fails-on-demand}]}
  steps:
    - wait: Ready
    - exec: touch /tmp/bad
    - wait: Failed !PodReadyToStartContainers

liveness-of-one:
  spec:
    restartPolicy: Never
    initContainers: [{name: side, restartPolicy: Always, livenessProbe: *fails-on-demand}]
    containers: [{livenessProbe: *fails-on-demand}, {name: other}]
  steps:
    - wait: Ready
    - exec: {side: touch /tmp/bad}
    - wait: Ready side.restarts=1
    - exec: touch /tmp/bad
    - wait: main=terminated

startup-fails:
  spec:
    restartPolicy: Never
    containers: [startupProbe: {tcpSocket: {port: 1}, periodSeconds: 1, failureThreshold: 3}]
  steps: [wait: main=terminated !Running !PodReadyToStartContainers]

http-probe:
  spec:
    containers:
      - script: *server
        ports: [{name: web, containerPort: 8080}]
        startupProbe: {tcpSocket: {port: web}, initialDelaySeconds: 4, periodSeconds: 1, timeoutSeconds: 20}
        readinessProbe:
          httpGet:
            port: web
            path: cgi-bin/record/probe?a=b%20c&d
            httpHeaders: [{name: Host, value: example.test}, {name: X-Own, value: a}, {name: accept, value: ''}]
          periodSeconds: 2
          timeoutSeconds: 20
        livenessProbe:
          httpGet: {port: 8080, path: /cgi-bin/record/with space ü}
          periodSeconds: 2
          timeoutSeconds: 20
  steps:
    - wait: Ready
    - sleep: 3
    - inspect: [/tmp]

failing-http-probes:
  spec:
    containers:
      - name: not-found
        script: *server
        readinessProbe: {<<: &once {initialDelaySeconds: 5, periodSeconds: 8}, httpGet: {port: 8080, path: /missing}}
      - {name: slow, readinessProbe: {<<: *once, httpGet: {port: 8080, path: /cgi-bin/slow}}}
      - {name: away, readinessProbe: {<<: *once, timeoutSeconds: 20, httpGet: {port: 8080, path: /cgi-bin/away}}}
      - {name: refused, readinessProbe: {<<: *once, httpGet: {host: 127.0.0.1, port: 1, scheme: HTTPS}}}
  steps: [wait: away.ready, sleep: 10]

failing-probes:
  spec:
    containers:
      - {name: tcp, readinessProbe: {<<: *once, tcpSocket: {host: 127.0.0.1, port: 1}}}
      - {name: grpc, readinessProbe: {<<: *once, grpc: {port: 1, service: own}}}
      - {name: slow, readinessProbe: {<<: *once, exec: {command: [sleep, '10']}}}
      - {name: missing, readinessProbe: {<<: *once, timeoutSeconds: 20, exec: {command: [/missing]}}}
  steps: [wait: Running event=Unhealthy, sleep: 10]

unknown-ports:
  spec:
    containers:
      - livenessProbe: {periodSeconds: 1, failureThreshold: 1, httpGet: {port: nameless}}
        readinessProbe: {periodSeconds: 1, tcpSocket: {port: nameless}}
  steps: [wait: Running event=Unhealthy, sleep: 3]

post-start:
  spec:
    containers:
      - name: first
        script: *server
        lifecycle: {postStart: {exec: {command: [sh, -c, 'sleep 3; echo first $0 >>/dev/shm/order', $(A)]}}}
        env: [{name: A, value: a}]
      - name: second
        script: echo second >>/dev/shm/order
        lifecycle:
          postStart: {httpGet: {port: 8080, path: /cgi-bin/record/hook, httpHeaders: [{name: Host, value: a.test}]}}
          preStop: {sleep: {seconds: 1}}
      - {name: third, lifecycle: {postStart: {sleep: {seconds: 0}}}}
      - {name: plain, lifecycle: {postStart: {httpGet: {port: 8080, scheme: HTTPS, path: /cgi-bin/record/plain}}}}
  steps:
    - wait: Ready
    - inspect: [/tmp, /dev/shm]

post-start-fails:
  spec:
    restartPolicy: Never
    containers:
      - name: exec
        lifecycle:
          postStart: {exec: {command: [sh, -c, sleep 1; echo why; exit 1]}}
          preStop: {exec: {command: [sh, -c, echo hook >/dev/termination-log]}}
      - {name: tcp, command: [sleep, '3600'], lifecycle: {postStart: {tcpSocket: {port: 1}}}}
  steps: [wait: Failed !PodReadyToStartContainers]

post-start-fails-again:
  spec:
    containers:
      - lifecycle:
          postStart: {exec: {command: [sh, -c, 'sleep 1; echo >>/dev/shm/runs; test $(wc -l </dev/shm/runs) = 3']}}
  steps: [nudge: main=CrashLoopBackOff main.restarts=1, wait: Ready]

post-start-of-sidecar:
  spec:
    initContainers:
      - name: side
        restartPolicy: Always
        lifecycle: {postStart: {exec: {command: [sh, -c, sleep 1; test -e /dev/shm/once || ! touch /dev/shm/once]}}}
  steps: [wait: Ready side.restarts=1]

pre-stop-fails:
  spec:
    terminationGracePeriodSeconds: 4
    containers:
      - {name: fails, lifecycle: {preStop: {exec: {command: ['false']}}}}
      - {name: hangs, lifecycle: {preStop: {exec: {command: [sleep, '3600']}}}}
  steps:
    - wait: Ready
    - delete:
    - wait: gone

ready-while-terminating:
  spec:
    terminationGracePeriodSeconds: 600
    containers:
      - readinessProbe: {exec: {command: ['true']}, periodSeconds: 1, timeoutSeconds: 20}
        lifecycle: {preStop: {sleep: {seconds: 6}}}
  steps:
    - wait: Ready
    - delete:
    - wait: Terminating !Ready
    - wait: gone
