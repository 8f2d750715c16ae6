apiVersion: v1
kind: ConfigMap
metadata: {name: redirecting}
data:
  nginx.conf: |
    user root;
    pid /tmp/nginx.pid;
    events {}
    http {
        access_log off;
        server {
            listen 80;
            root /tmp;
            location = / { return 302 /ready; }
        }
    }
---
# It is ready once the target of the redirect exists.
apiVersion: v1
kind: Pod
metadata: {name: redirecting}
spec:
  volumes: [{name: settings, configMap: {name: redirecting}}]
  containers:
    - name: main
      image: nginx:1.27
      volumeMounts: [{name: settings, mountPath: /etc/nginx/nginx.conf, subPath: nginx.conf}]
      readinessProbe: {httpGet: {port: 80}, periodSeconds: 1, timeoutSeconds: 10}
---
# It requests an eighth of its node's memory.
apiVersion: v1
kind: Pod
metadata: {name: burstable}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - {name: main, image: "nginx:1.27", command: [sleep, "1000"], resources: {requests: {memory: 1Gi}}}
