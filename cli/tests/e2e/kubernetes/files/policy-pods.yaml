# A server with two ports on every node, and two clients.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: server}
spec:
  selector: {matchLabels: {app: server}}
  template:
    metadata: {labels: {app: server}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: nginx:1.27
          command: [sh, -c, "echo > /tmp/index.html; busybox httpd -p 81 -h /tmp; exec busybox httpd -f -p 80 -h /tmp"]
          ports: [{name: http, containerPort: 80}]
          readinessProbe: {tcpSocket: {port: 81}, periodSeconds: 1, timeoutSeconds: 10}
---
apiVersion: v1
kind: Service
metadata: {name: server}
spec:
  selector: {app: server}
  ports: [{name: http, port: 80}, {name: admin, port: 81}]
---
apiVersion: v1
kind: Pod
metadata: {name: friend, labels: {role: friend}}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: main, image: "nicolaka/netshoot:latest", command: [sleep, "1000"]}]
---
apiVersion: v1
kind: Pod
metadata: {name: stranger}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: main, image: "nicolaka/netshoot:latest", command: [sleep, "1000"]}]
