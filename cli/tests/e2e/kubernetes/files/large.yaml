# Fits on every node, but not in the team's quota.
apiVersion: v1
kind: Pod
metadata: {name: large}
spec:
  restartPolicy: Never
  containers:
    - name: main
      image: nginx:1.27
      command: [echo]
      resources: {requests: {memory: 4Gi}}
