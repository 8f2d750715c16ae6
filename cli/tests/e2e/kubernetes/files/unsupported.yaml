apiVersion: v1
kind: Pod
metadata: {name: remote}
spec:
  containers: [{name: main, image: "nginx:1.27"}]
  volumes: [{name: share, nfs: {server: outside, path: /share}}]
---
apiVersion: v1
kind: Pod
metadata: {name: privileged}
spec:
  containers: [{name: main, image: "nginx:1.27", securityContext: {privileged: true}}]
---
apiVersion: v1
kind: Pod
metadata: {name: locking}
spec:
  containers: [{name: main, image: "nginx:1.27", securityContext: {capabilities: {add: [IPC_LOCK]}}}]
