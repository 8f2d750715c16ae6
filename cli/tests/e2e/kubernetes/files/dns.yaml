apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  selector: {app: server}
  ports: [{name: http, port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: peers}
spec:
  clusterIP: None
  selector: {app: server}
  ports: [{name: http, port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: empty}
spec: {clusterIP: None, selector: {app: none}}
---
apiVersion: v1
kind: Service
metadata: {name: elsewhere}
spec: {type: ExternalName, externalName: outside.example}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: server}
data:
  nginx.conf: |
    user root;
    pid /tmp/nginx.pid;
    events {}
    http {
        access_log off;
        resolver kube-dns.kube-system.svc.cluster.local valid=1s;
        server {
            listen 80;
            location /resolved { set $target peers.dns.svc.cluster.local; proxy_pass http://$target/; }
            location / { return 200 found; }
        }
    }
---
apiVersion: v1
kind: Pod
metadata: {name: server, labels: {app: server}}
spec:
  hostname: first
  subdomain: peers
  volumes: [{name: settings, configMap: {name: server}}]
  containers:
    - name: main
      image: nginx:1.27
      volumeMounts: [{name: settings, mountPath: /etc/nginx/nginx.conf, subPath: nginx.conf}]
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: main, image: "nicolaka/netshoot:latest", command: [sleep, "1000"]}]
