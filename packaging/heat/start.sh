#!/bin/sh
# `start.sh MASTERS AGENTS` runs on a new server. It runs the Ansible role, and tells Heat the result
# and the join tokens for that many other servers.
#
# Every program on a server can read its user data, so the tokens have no spare uses.
set -eu
cd "$(dirname "$0")"
export HOME=/root LC_ALL=C.UTF-8
components=7

signal() { sh signal.sh --silent --show-error --fail --retry 10 --data-binary @-; }
failed() { echo '{"status": "FAILURE", "reason": "see /var/log/cloud-init-output.log on the server"}' | signal; }
trap failed EXIT

# `token KIND USES`
token() { [ "$2" = 0 ] || allot token add "$1" --for 1h --uses "$2"; }

ansible-playbook --inventory localhost, site.json
master=$(token master $((components * $1)))
agent=$(token agent "$2")
trap - EXIT
printf '{"status": "SUCCESS", "data": "|%s|%s|"}' "$master" "$agent" | signal
