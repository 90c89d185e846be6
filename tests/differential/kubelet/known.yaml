# Accepted differences of the part kubelet. See Known in ../difference.py.
- pattern: '^resources/pod-level .*/own/resources/limits/memory: .*, Trireme null$'
  manual: do not show the limits that it inherits from its pod
- pattern: '/request/annotations/io\.trireme\.container\.(sidecarIndex|volumeImages): Kubernetes null'
  manual: Runtimes get annotations of Trireme's own
- pattern: '/request/linux/resources/hugepage_limits: Kubernetes \[(\{"page_size": "\w+"\}(, )?)+\], Trireme null$'
  manual: Only the pod's cgroup limits [huge pages]
- pattern: '^probes/unknown-ports .*strconv.Atoi.*Trireme .*has no port named'
  manual: says in plain words that a port name is unknown
- pattern: '^probes/failing-probes .*\{grpc\} .*context deadline exceeded", Trireme .*Connection refused'
  manual: why a gRPC connection failed
- pattern: '/(image-change|liveness|resize-with-restart|lost-sandbox-on-failure) /timeline/main/run \d: waiting ContainerCreating after Completed: Kubernetes null'
  manual: Shows it as waiting in between
- pattern: '^lives/lost-sandbox .*/init/lastState/terminated: Kubernetes null'
  manual: Forgets it for init containers and terminated ones
- pattern: '^network/names .*/sandbox/port_mappings: .*, Trireme .*"container_port": 82'
  manual: A sidecar has a `hostPort`
- pattern: '^resources/resize-before-start .*/pod cpu\.(shares|weight):'
  manual: Keeps the pod's CPU shares
- pattern: '^resources/resize\S* /end events/pod \w+ Resize(Started|Infeasible|Error|Completed)'
  version: Kubernetes 1.35 has an event for each stage of a resize, with the pod's generation.
- pattern: '^volumes/sub-path-(outside|dangling|of-a-file) .*Kubernetes "(.*subPath.*)", Trireme "\2: '
  manual: of a `subPath` have other words or more detail
- pattern: '^claims/(nfs-claim|missing-driver) /end events/pod Warning FailedMount/0: Kubernetes "(.*? : ).*, Trireme "\2'
  manual: Failures of `mount`, of a CSI driver
- pattern: '^claims/local-block /end events/pod Normal SuccessfulMountVolume: .*, Trireme null$'
  manual: Raw block volumes have no events of their own
- pattern: '^claims/local-inner-mount /2 inspect/main/(files|mounts)//v/disk\b'
  manual: includes the file systems that are mounted inside it
- pattern: '^images/image-change-to-missing .* Warning BackOff: .*, Trireme null$'
  manual: Also counts it as a crash
- pattern: "^process/variables-from-file .*/A: Kubernetes \"'1'\", Trireme \"1\"$"
  version: In Kubernetes 1.35, the values in a file of variables are in single quotes, which are removed.
- pattern: '^admission/over-\S+ /(1 wait/containerStatuses/\w+/(state/terminated/|containerID|imageID|restartCount|\w*[rR]esources)|timeline/\w+/run )'
  manual: Mostly `ContainerStatusUnknown`, with one more restart
- pattern: '^streams/log-options /14 logs/'
  manual: A request for a log has the parameter `stream`
