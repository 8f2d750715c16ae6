# Two tiers on different nodes: `web` forwards to `api`. `tools` is a client on every node.
apiVersion: v1
kind: Service
metadata: {name: api}
spec:
  selector: {app: api}
  ports: [{port: 80, targetPort: http}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: NodePort
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Secret
metadata: {name: web}
stringData: {password: swordfish}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: web}
data:
  greeting: hello
  nginx.conf: |
    user root;
    pid /tmp/nginx.pid;
    error_log stderr;
    events {}
    http {
        access_log off;
        server {
            listen 8080;
            location / { proxy_pass http://api; }
            location /settings/ { root /; }
        }
    }
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: api}
spec:
  selector: {matchLabels: {app: api}}
  template:
    metadata: {labels: {app: api}}
    spec:
      containers:
        - name: nginx
          image: nginx:1.27
          ports: [{name: http, containerPort: 80}]
          readinessProbe: {httpGet: {path: /, port: http}, periodSeconds: 1, timeoutSeconds: 5}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {labelSelector: {matchLabels: {app: api}}, topologyKey: kubernetes.io/hostname}
      initContainers:
        - name: wait
          image: nginx:1.27
          command: [sh, -c, "until timeout 2 wget -q -O /work/first-answer http://api; do sleep 0.1; done"]
          volumeMounts: [{name: work, mountPath: /work}]
      containers:
        - name: nginx
          image: nginx:1.27
          env: [{name: PASSWORD, valueFrom: {secretKeyRef: {name: web, key: password}}}]
          volumeMounts:
            - {name: work, mountPath: /work}
            - {name: secret, mountPath: /secret}
            - {name: settings, mountPath: /settings}
            - {name: settings, mountPath: /etc/nginx/nginx.conf, subPath: nginx.conf}
      volumes:
        - {name: work, emptyDir: {}}
        - {name: secret, secret: {secretName: web}}
        - {name: settings, configMap: {name: web}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: tools}
spec:
  selector: {matchLabels: {app: tools}}
  template:
    metadata: {labels: {app: tools}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - {name: tools, image: "nicolaka/netshoot:latest", command: [sleep, "1000"]}
