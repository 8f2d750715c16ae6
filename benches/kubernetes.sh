#!/usr/bin/env bash
# Measures pods on the cluster that kubectl uses. Run it on the control plane's host.
# Usage: kubernetes.sh IMAGE [PODS_FOR_MEMORY]. The image needs `sleep`.
set -euo pipefail
image=${1:?usage: kubernetes.sh IMAGE [PODS_FOR_MEMORY]}
allot --version
many=${2:-1000}
namespace=bench-$$
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; kubectl delete namespace "$namespace" --wait=false >/dev/null; rm -rf "$work"' EXIT

k() { kubectl --namespace "$namespace" "$@"; }
now_ms() { echo $((${EPOCHREALTIME/[.,]/} / 1000)); }
# Requests go through one proxy, so that kubectl's start is not measured.
api() { curl --silent --show-error --fail --no-buffer --unix-socket "$work/api" "$@"; }

kubectl create namespace "$namespace" >/dev/null
k wait --for=create serviceaccount/default configmap/kube-root-ca.crt >/dev/null
kubectl proxy --unix-socket "$work/api" >/dev/null &
until [ -S "$work/api" ]; do sleep 0.1; done
pods=http://localhost/api/v1/namespaces/$namespace/pods
spec='{"containers": [{"name": "main", "image": "'$image'", "imagePullPolicy": "IfNotPresent", "command": ["sleep", "86400"]}]}'

# From the request that creates a pod until a watch shows it running. The first ten pull the image.
exec {running}< <(api "$pods?watch=true&resourceVersion=0&fieldSelector=status.phase=Running" 2>/dev/null | grep --line-buffered -o '^{"type":"ADDED"')
for n in $(seq 51); do
    start=$(now_ms)
    api --json '{"metadata": {"name": "one-'"$n"'"}, "spec": '"$spec"'}' "$pods" >/dev/null
    read -r -t 300 -u "$running"
    [ "$n" -le 10 ] || echo $(($(now_ms) - start))
    sleep 0.1
done | sort -n > "$work/latencies"
exec {running}<&-
echo "pod created to running: p50 $(sed -n 21p "$work/latencies") ms, max $(tail -1 "$work/latencies") ms"
k delete pods --all >/dev/null

start=$(now_ms)
k create -f - >/dev/null <<EOF
{"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "many"}, "spec": {"replicas": 200,
 "selector": {"matchLabels": {"app": "many"}}, "template": {"metadata": {"labels": {"app": "many"}}, "spec": $spec}}}
EOF
k wait --timeout=10m --for=jsonpath='{.status.availableReplicas}'=200 deployment/many >/dev/null
echo "200 pods available: $(($(now_ms) - start)) ms"

k scale --replicas "$many" deployment/many >/dev/null
k wait --timeout=30m --for=jsonpath='{.status.availableReplicas}'="$many" deployment/many >/dev/null
pid=$(pgrep --newest --full 'allot kubernetes serve')
awk -v pods="$many" '/^(VmHWM|RssAnon)/ { print "the framework with " pods " running pods: " $1, int($2 / 1024), "MiB" }' "/proc/$pid/status"
