#!/bin/sh
# Creates the ledgers, and deploys a function and a pool.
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

cat > record.py << END
def handler(event, context):
    with open("$PWD/shared/events.done", "a") as done:
        done.write(f"{event}\n")
END
allot function deploy record.py --timeout 10s --retry-delay 1s

mkdir machines
allot pool add spare --resources 'cpus:0.1;mem:32' --min 1 --max 1 --option "work-dir=$PWD/machines" \
    --agent-flag=--no-cluster-network --agent-flag=--hostname=spare --agent-flag=--relay=always
