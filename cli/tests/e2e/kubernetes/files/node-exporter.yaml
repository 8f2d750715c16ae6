# The access to the host that the Prometheus operator's stack gives it.
apiVersion: v1
kind: Pod
metadata: {name: node-exporter}
spec:
  nodeSelector: {kubernetes.io/hostname: three}
  hostNetwork: true
  hostPID: true
  securityContext: {runAsUser: 65534, runAsGroup: 65534, runAsNonRoot: true}
  volumes:
    - {name: proc, hostPath: {path: /proc}}
    - {name: sys, hostPath: {path: /sys}}
    - {name: root, hostPath: {path: /}}
  containers:
    - name: main
      image: prom/node-exporter:latest
      args:
        - --web.listen-address=127.0.0.1:9100
        - --path.procfs=/host/proc
        - --path.sysfs=/host/sys
        - --path.rootfs=/host/root
      ports: [{containerPort: 9100, hostPort: 9100, hostIP: 127.0.0.1}]
      securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false}
      volumeMounts:
        - {name: proc, mountPath: /host/proc, readOnly: true}
        - {name: sys, mountPath: /host/sys, readOnly: true, mountPropagation: HostToContainer}
        - {name: root, mountPath: /host/root, readOnly: true, mountPropagation: HostToContainer}
