#!/bin/bash
# Runs a command on a Ray cluster of the job's nodes: sbatch --nodes 3 ray.sh python train.py
# The nodes need your directory, and the Python environment with Ray.
#SBATCH --nodes 2 --ntasks-per-node 1 --cpus-per-task 1 --mem 3G
set -eu

# Without a token, anyone who reaches a node could run code as you.
export RAY_AUTH_MODE=token RAY_USAGE_STATS_ENABLED=0
RAY_AUTH_TOKEN=$(python -c 'import secrets; print(secrets.token_hex())')
port=$(python -c 'import socket; print(socket.create_server(("", 0)).getsockname()[1])')
export RAY_AUTH_TOKEN RAY_ADDRESS=$SLURMD_NODENAME:$port

# Ray would otherwise take the whole machine, and the ports and sockets of another node on it.
srun --kill-on-bad-exit sh -c '
    role="--address=$RAY_ADDRESS"
    if [ "$SLURM_NODEID" = 0 ]; then
        role="--head --port=${RAY_ADDRESS##*:} --include-dashboard=false"
    fi
    exec ray start --block $role --node-ip-address="$(getent ahostsv4 "$SLURMD_NODENAME" | sed "s/ .*//;q")" \
        --num-cpus="$SLURM_CPUS_PER_TASK" --num-gpus="${SLURM_GPUS_ON_NODE:-0}" \
        --object-store-memory=$((SLURM_MEM_PER_NODE * 300000)) --temp-dir="$(mktemp -d /tmp/ray-XXXXXX)" \
        --min-worker-port=0 --max-worker-port=0 --dashboard-agent-listen-port=0 > /dev/null' &

timeout 300 python -c '
import os, time, ray
ray.init(logging_level="error")
while len(ray.nodes()) < int(os.environ["SLURM_JOB_NUM_NODES"]):
    time.sleep(0.5)'

# The job's containers, and Ray with them, end when the command does.
"$@"
