apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
spec:
  clusterIP: None
  selector: {app: db}
  ports: [{port: 5432}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
spec:
  serviceName: {{ .Release.Name }}
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      securityContext: {runAsUser: 999, runAsNonRoot: true, fsGroup: 999}
      containers:
        - name: postgres
          image: postgres:16
          args: [postgres, -c, "work_mem={{ .Values.workMem }}"]
          env:
            - {name: POSTGRES_DB, value: shop}
            - {name: POSTGRES_PASSWORD, value: swordfish}
            - {name: PGPASSWORD, value: $(POSTGRES_PASSWORD)}
          resources: {requests: {cpu: 100m, memory: 256Mi}}
          startupProbe: {tcpSocket: {port: 5432}, periodSeconds: 1, failureThreshold: 60}
          readinessProbe: {exec: {command: [pg_isready, -h, 127.0.0.1]}, periodSeconds: 1, timeoutSeconds: 5}
          volumeMounts: [{name: data, mountPath: /var/lib/postgresql/data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 256Mi}}
