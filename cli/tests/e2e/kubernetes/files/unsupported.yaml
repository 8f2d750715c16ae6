apiVersion: v1
kind: Pod
metadata: {name: remote}
spec:
  containers: [{name: main, image: "nginx:1.27"}]
  volumes: [{name: share, nfs: {server: outside, path: /share}}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed}
spec:
  podSelector: {}
---
apiVersion: v1
kind: Pod
metadata: {name: privileged}
spec:
  containers: [{name: main, image: "nginx:1.27", securityContext: {privileged: true}}]
