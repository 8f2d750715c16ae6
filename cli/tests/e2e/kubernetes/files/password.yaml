# Only the main container needs the Secret, and it exits unless the password is right.
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  terminationGracePeriodSeconds: 1
  initContainers:
    - {name: setup, image: "nginx:1.27", command: [echo, prepared]}
  containers:
    - name: main
      image: nginx:1.27
      command: [sh, -c, 'echo $PASSWORD $0; [ $PASSWORD = right ] && sleep 1000', $(PASSWORD)]
      env: [{name: PASSWORD, valueFrom: {secretKeyRef: {name: db, key: password}}}]
