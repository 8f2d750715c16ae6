apiVersion: v1
kind: Pod
metadata: {name: exits}
spec:
  restartPolicy: Never
  containers:
    - name: a-default
      image: nginx:1.27
      command: [sh, -c, "printf done > /dev/termination-log"]
      securityContext: {runAsUser: 1234, readOnlyRootFilesystem: true}
    - name: b-moved
      image: nginx:1.27
      command: [sh, -c, "printf broken > /var/result/why; exit 2"]
      terminationMessagePath: /var/result/why
    - name: c-log
      image: nginx:1.27
      command: [sh, -c, "printf 'last words'; exit 3"]
      terminationMessagePolicy: FallbackToLogsOnError
    - {name: d-typo, image: "nginx:1.27", command: [no-such-program]}
