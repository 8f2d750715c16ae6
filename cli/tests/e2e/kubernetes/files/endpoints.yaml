# The agents offer port 31000 to tasks.
apiVersion: v1
kind: Service
metadata: {name: vote}
spec:
  type: NodePort
  selector: {app: vote}
  ports:
    - {name: offered, port: 80, nodePort: 31000}
    - {name: highest, port: 81, targetPort: 80, nodePort: 32767}
---
apiVersion: v1
kind: Pod
metadata: {name: vote, labels: {app: vote}}
spec:
  containers: [{name: main, image: "nginx:1.27"}]
---
# Both lead to the registry, which is outside the cluster.
apiVersion: v1
kind: Service
metadata: {name: by-endpoints}
spec:
  ports: [{port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: by-slice}
spec: {clusterIP: None}
