apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: confined}
spec:
  podSelector: {matchLabels: {app: confined}}
  policyTypes: [Egress]
  egress:
    - to:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
          podSelector: {matchLabels: {k8s-app: kube-dns}}
      ports: [{port: 53, protocol: UDP}]
    - to: [{ipBlock: {cidr: 10.78.0.0/24, except: [10.78.0.0/25]}}]
---
# The servers would accept it.
apiVersion: v1
kind: Pod
metadata: {name: confined, labels: {app: confined, role: friend}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: nicolaka/netshoot:latest
      command:
        - sh
        - -c
        - |
          curl -s -m 3 $SERVER_SERVICE_HOST || busybox nc -w 2 10.78.0.1 5050 < /dev/null 2> /dev/null || echo blocked
          getent hosts server > /dev/null && echo resolved
          curl -s -m 20 10.78.0.254:5000/v2/
          sleep 1000
