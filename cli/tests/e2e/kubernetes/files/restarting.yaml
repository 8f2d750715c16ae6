# It prints the number of its run, and exits when it is told to.
apiVersion: v1
kind: Pod
metadata: {name: again}
spec:
  terminationGracePeriodSeconds: 1
  volumes: [{name: runs, emptyDir: {}}]
  containers:
    - name: main
      image: nginx:1.27
      command: [sh, -c, "echo >> /runs/all; wc -l < /runs/all; until [ -e /tmp/stop ]; do sleep 0.1; done"]
      volumeMounts: [{name: runs, mountPath: /runs}]
