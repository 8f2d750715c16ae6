#!/bin/sh
# Deploys a stack with a persistent app, and a StatefulSet.
cat > stack.yaml << END
tosca_definitions_version: tosca_simple_yaml_1_0
topology_template:
  node_templates:
    db:
      type: allot.nodes.App
      properties:
        id: /db
        cmd: exec sh $PWD/shared/writer.sh data $PWD/shared/app 2
        cpus: 0.1
        mem: 32
        constraints: [[hostname, UNLIKE, one]]
        container: {type: MESOS, volumes: [{containerPath: data, mode: RW, persistent: {size: 16}}]}
END
allot stack apply stack.yaml --name site --yes

kubectl apply -f - << END
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 60
      containers:
        - name: writer
          image: nicolaka/netshoot
          command: [sh, /shared/writer.sh, /data, /shared/pod, "16"]
          volumeMounts: [{name: data, mountPath: /data}, {name: shared, mountPath: /shared}]
      volumes: [{name: shared, hostPath: {path: $PWD/shared}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
END
