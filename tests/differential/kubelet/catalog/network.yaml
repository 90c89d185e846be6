# Host names, resolvers and ports.
names:
  spec:
    hostname: own
    subdomain: sub
    hostAliases: [{ip: 192.0.2.1, hostnames: [a.test, b.test]}, {ip: '2001:db8::1', hostnames: [c]}, {ip: 192.0.2.2}]
    dnsConfig:
      nameservers: [192.0.2.53, 192.0.2.53, 192.0.2.54]
      searches: [extra.test., cluster.local, .]
      options: [{name: ndots, value: '2'}]
    initContainers: [{name: side, restartPolicy: Always, ports: [{containerPort: 82, hostPort: <port>, protocol: SCTP}]}]
    containers:
      - ports:
          - {name: web, containerPort: 8080, hostPort: <port>}
          - {containerPort: 53, hostPort: <port>, hostIP: 127.0.0.1, protocol: UDP}
          - {containerPort: 81}

full-name:
  spec:
    hostname: a
    subdomain: b
    setHostnameAsFQDN: true
    dnsPolicy: None
    dnsConfig: {nameservers: [192.0.2.53], options: [{name: rotate, value: ''}]}

too-long-a-full-name-for-the-kernel:
  spec: {subdomain: sub, setHostnameAsFQDN: true}
  steps: [wait: event=FailedCreatePodSandBox main=ContainerCreating]

a-name-that-is-longer-than-the-sixty-three-letters-of-a-host.a-name:
  spec: {dnsPolicy: Default}

overridden-name:
  spec: {hostname: own, subdomain: sub, hostnameOverride: a-name-of-exactly-sixty-four-letters.which-is-the-most.that.fits}

too-many-resolvers:
  spec:
    dnsConfig:
      nameservers: [192.0.2.1, 192.0.2.2, 192.0.2.3]
      searches: [a, b, c, d, e, f, g, h, i, j, k, l, m, o, p, q, r, s, t, u, v, w, x, z, a2, b2, c2, d2, e2, f2]

host-network:
  spec:
    hostNetwork: true
    hostname: ignored
    hostAliases: [{ip: 192.0.2.1, hostnames: [a.test]}]
    containers:
      - ports: [containerPort: <port>]
        env: [{name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}]

host-network-with-cluster-dns:
  spec: {hostNetwork: true, dnsPolicy: ClusterFirstWithHostNet}

host-network-waiting:
  spec:
    hostNetwork: true
    volumes: [{name: missing, configMap: {name: missing}}]
    containers: [volumeMounts: [{name: missing, mountPath: /missing}]]
  steps: [wait: event=FailedMount main=ContainerCreating]
