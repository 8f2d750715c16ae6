#!/bin/sh
# Deploys a stack with a persistent app, a StatefulSet, a function and a pool.
for ledger in app pod numbers jobs jobs.done spooled spooled.started spooled.done events events.done; do
    install -m 666 /dev/null "shared/$ledger"
done

allot install-condor condor
cat > spooled.sub << END
executable = job.sh
requirements = Machine == "outside"
request_cpus = 0.1
request_memory = 32
request_disk = 1
queue
END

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

cat > record.py << END
def handler(event, context):
    with open("$PWD/shared/events.done", "a") as done:
        done.write(f"{event}\n")
END
allot function deploy record.py --timeout 10s --retry-delay 1s

mkdir machines
allot pool add spare --resources 'cpus:0.1;mem:32' --min 1 --max 1 --option "work-dir=$PWD/machines" \
    --agent-flag=--no-cluster-network --agent-flag=--hostname=spare --agent-flag=--relay=always
