#!/usr/bin/env bash
# Installs the programs that `test.sh --full` needs and this machine lacks.
# `--without-api-check` leaves out cargo-semver-checks, which takes minutes to compile.
set -euo pipefail
export PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin

cache=${XDG_CACHE_HOME:-${HOME:-/var/tmp}/.cache}/allotment

# Debian has no Traefik, and only version 2 has the Marathon provider.
traefik=$cache/traefik
if [ ! -x "${ALLOT_TEST_TRAEFIK:-$traefik/bin/traefik}" ]; then
    if command -v micromamba >/dev/null; then
        micromamba create --quiet --yes --prefix "$traefik" --channel conda-forge traefik=2.11.2 >/dev/null
    else
        echo "the test with Traefik will fail; install micromamba, or set ALLOT_TEST_TRAEFIK to the path of Traefik 2" >&2
    fi
fi

# Debian has no Kubernetes server and no helm.
kubernetes=$cache/kubernetes
if [ ! -x "${ALLOT_TEST_KUBERNETES:-$kubernetes/bin}/kube-apiserver" ]; then
    if command -v micromamba >/dev/null; then
        micromamba create --quiet --yes --prefix "$kubernetes" --channel conda-forge \
            kubernetes-server=1.34.3 kubernetes-client=1.34.3 kubernetes-helm=4.2.0 etcd=3.4.16 >/dev/null
    else
        echo "the Kubernetes test will fail; install micromamba, or set ALLOT_TEST_KUBERNETES to a directory with etcd, the Kubernetes servers, kubectl and helm" >&2
    fi
fi

# Debian 12 has no OpenTofu.
opentofu=$cache/opentofu
if [ ! -x "$opentofu/bin/tofu" ]; then
    if command -v micromamba >/dev/null; then
        micromamba create --quiet --yes --prefix "$opentofu" --channel conda-forge \
            opentofu=1.11.5 terraform-provider-aws=6.46.0 >/dev/null
    else
        echo "the test with OpenTofu will fail; install micromamba" >&2
    fi
fi

# Debian has no S3 server with notifications.
seaweedfs=$cache/seaweedfs
if [ ! -x "$seaweedfs/bin/weed" ] && ! command -v weed >/dev/null; then
    if command -v micromamba >/dev/null; then
        micromamba create --quiet --yes --prefix "$seaweedfs" --channel conda-forge seaweedfs=4.18 >/dev/null
    else
        echo "the test of the functions guide will fail; install micromamba, or put SeaweedFS's weed in PATH" >&2
    fi
fi

# python3-venv: the htcondor wheel, which reads our event logs and expands submit files.
# python3-http-parser: pymesos, which therefore runs on the system's Python.
# libpython3.N-testsuite: CPython's tests of executors.
# util-linux: setpriv, to run the plain-process tests without root.
# iproute2: `ip`, for tests on a network of namespaces.
# nftables, containernetworking-plugins, iptables: to look at containers' networks from outside,
# and plugins that are not ours.
# docker-registry, skopeo, umoci, buildah, mmdebstrap: container images that are not ours, and who serves them.
# haproxy: a load balancer that follows the event stream of services.
# nginx, redis-server, postgresql, bind9-dnsutils: the programs in the images of the cluster network's tests.
# dnsmasq-base: their upstream name server. wrk: `allot-bench network` and `ingress`.
# pebble: an ACME server. rsyslog: receives forwarded logs.
# chromium, a font, tmux, prometheus: the page, `allot top`, the alert rules. npm: lints and types of the page.
# default-jre-headless: Apache Spark.
# libnss-extrausers: accounts that only getent finds.
# openssl: a server for health checks over HTTPS.
# qemu, busybox, cpio, binutils: a virtual machine with cgroup v2 (agent/tests/cgroup2/run.sh).
# slurmctld, slurmd, slurm-client, munge, openssh-server, python3-openstackclient: the sites of pools.
# openmpi-bin, mpich, their headers, python3-mpi4py: MPI jobs.
# prometheus-node-exporter, python3-kubernetes: a pod that reads its host, and a WebSocket client.
# strace: counts the system calls of a job.
# parallel: compared with `allot map`.
# python3-heat, python3-zunclient, ansible-core: Heat's engine, which our reader is compared with, and the role.
# musl-tools, g++, rpm, jq, e2fsprogs: the packages, and their virtual machine.
need=()
/usr/bin/python3 -c 'import venv, ensurepip' 2>/dev/null || need+=(python3 python3-venv)
/usr/bin/python3 -c 'import http_parser' 2>/dev/null || need+=(python3-http-parser)
compgen -G '/usr/lib/python3*/test/test_concurrent_futures*' >/dev/null ||
    need+=("lib$(basename "$(realpath /usr/bin/python3)")-testsuite")
command -v setpriv >/dev/null || need+=(util-linux)
command -v ip >/dev/null || need+=(iproute2)
command -v nft >/dev/null || need+=(nftables)
[ -x /usr/lib/cni/bridge ] || need+=(containernetworking-plugins)
command -v iptables >/dev/null || need+=(iptables)
command -v docker-registry >/dev/null || need+=(docker-registry)
command -v skopeo >/dev/null || need+=(skopeo)
command -v pebble >/dev/null || need+=(pebble)
command -v rsyslogd >/dev/null || need+=(rsyslog)
command -v umoci >/dev/null || need+=(umoci)
command -v buildah >/dev/null || need+=(buildah)
command -v mmdebstrap >/dev/null || need+=(mmdebstrap)
[ -d /var/lib/extrausers ] || need+=(libnss-extrausers)
command -v curl >/dev/null || need+=(curl)
command -v haproxy >/dev/null || need+=(haproxy)
command -v nginx >/dev/null || need+=(nginx)
command -v redis-server >/dev/null || need+=(redis-server)
compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null || need+=(postgresql)
command -v dig >/dev/null || need+=(bind9-dnsutils)
command -v dnsmasq >/dev/null || need+=(dnsmasq-base)
command -v wrk >/dev/null || need+=(wrk)
command -v "${CHROMIUM:-chromium}" >/dev/null || need+=(chromium fonts-dejavu-core)
command -v tmux >/dev/null || need+=(tmux)
command -v promtool >/dev/null || need+=(prometheus)
command -v npm >/dev/null || need+=(npm)
command -v java >/dev/null || need+=(default-jre-headless)
command -v openssl >/dev/null || need+=(openssl)
command -v qemu-system-x86_64 >/dev/null || need+=(qemu-system-x86)
command -v busybox >/dev/null || need+=(busybox-static)
command -v unsquashfs >/dev/null || need+=(squashfs-tools)
command -v cpio >/dev/null || need+=(cpio)
command -v pgrep >/dev/null || need+=(procps)
command -v strip >/dev/null || need+=(binutils)
command -v slurmctld >/dev/null || need+=(slurmctld)
command -v slurmd >/dev/null || need+=(slurmd)
command -v sbatch >/dev/null || need+=(slurm-client)
command -v munged >/dev/null || need+=(munge)
[ -x /usr/sbin/sshd ] || need+=(openssh-server)
[ -x /usr/bin/openstack ] || need+=(python3-openstackclient)
command -v mpirun.openmpi >/dev/null || need+=(openmpi-bin)
compgen -G '/usr/lib/*/openmpi/include/mpi.h' >/dev/null || need+=(libopenmpi-dev)
command -v mpirun.mpich >/dev/null || need+=(mpich)
compgen -G '/usr/include/*/mpich/mpi.h' >/dev/null || need+=(libmpich-dev)
[ -d /usr/lib/python3/dist-packages/mpi4py ] || need+=(python3-mpi4py)
command -v prometheus-node-exporter >/dev/null || need+=(prometheus-node-exporter)
[ -d /usr/lib/python3/dist-packages/kubernetes ] || need+=(python3-kubernetes)
command -v strace >/dev/null || need+=(strace)
command -v parallel >/dev/null || need+=(parallel)
[ -d /usr/lib/python3/dist-packages/heat ] || need+=(python3-heat)
[ -d /usr/lib/python3/dist-packages/zunclient ] || need+=(python3-zunclient)
command -v ansible-playbook >/dev/null || need+=(ansible-core)
command -v musl-gcc >/dev/null || need+=(musl-tools)
command -v g++ >/dev/null || need+=(g++)
command -v rpmbuild >/dev/null || need+=(rpm)
command -v jq >/dev/null || need+=(jq)
command -v mke2fs >/dev/null || need+=(e2fsprogs)
if [ ${#need[@]} -gt 0 ]; then
    if ! command -v apt-get >/dev/null; then
        echo "cannot install ${need[*]} without apt-get; install your system's equivalents and run again" >&2
        exit 1
    fi
    echo "installing ${need[*]}"
    # The tests start their own sshd. This file keeps the package's service from starting.
    if [[ " ${need[*]} " = *' openssh-server '* ]]; then
        mkdir -p /etc/ssh
        touch /etc/ssh/sshd_not_to_be_run
    fi
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${need[@]}" >/dev/null
fi

# `cached NAME VERSION` calls `fill_NAME DIRECTORY`, unless the cache has that version.
cached() {
    local directory=$cache/$1
    [ "$(cat "$directory/installed" 2>/dev/null)" != "$2" ] || return 0
    echo "installing $1 in $directory"
    rm -rf --one-file-system "$directory"
    mkdir -p "$directory"
    "fill_$1" "$directory" "$2"
    echo "$2" > "$directory/installed"
}

# Debian 12 has no HTCondor daemons. This unpacks Debian 13's, and runs none of their scripts.
fill_htcondor() {
    mmdebstrap --quiet --variant=extract --include=condor,dash,coreutils,base-files,util-linux "$2" "$1/root"
}

# The AWS CLI, and moto as its server. Only the modules that the test imports are compiled.
# Without the CLI's version of boto3, pip tries hundreds.
fill_aws() {
    /usr/bin/python3 -m venv "$1"
    # shellcheck disable=SC2086 # The version is a list of requirements.
    "$1/bin/pip" install --quiet --no-compile $2
    env -i AWS_EC2_METADATA_DISABLED=true "$1/bin/python" -c '
import awscli.clidriver, moto.ec2.models, moto.ec2.urls, moto.server
awscli.clidriver.create_clidriver()'
}

# The packages that functions bring along. Their tests have no network.
fill_wheels() {
    # shellcheck disable=SC2086
    "$cache/aws/bin/pip" download --quiet --only-binary :all: --dest "$1" $2
}

# The programs that the readers of stack templates are compared with.
fill_templates() {
    /usr/bin/python3 -m venv "$1"
    # shellcheck disable=SC2086
    "$1/bin/pip" install --quiet --no-compile $2
}

# The workflow tools that use Slurm's commands. Their tests cannot write compiled modules.
fill_workflows() {
    /usr/bin/python3 -m venv "$1"
    # shellcheck disable=SC2086
    "$1/bin/pip" install --quiet $2
}

# A gRPC client that is generated from our .proto files.
fill_grpc() { fill_templates "$@"; }

# What the Python executor's users have. The agents of its tests install from `wheels` themselves.
fill_python() {
    /usr/bin/python3 -m venv "$1"
    # shellcheck disable=SC2086
    "$1/bin/pip" download --quiet --only-binary :all: --dest "$1/wheels" $2
    "$1/bin/pip" install --quiet --no-index "$1"/wheels/*
}

# Debian has no OpenTelemetry collector. This wheel is the program's own release.
fill_rotel() {
    "$cache/aws/bin/pip" install --quiet --no-compile --no-deps --target "$1" "rotel==$2"
}

# Debian 12 has no Apptainer.
fill_apptainer() {
    rmdir "$1"
    micromamba create --quiet --yes --prefix "$1" --channel conda-forge "apptainer=$2" >/dev/null
}

# Debian 12 has no actionlint. It passes a workflow's scripts to shellcheck.
fill_actionlint() {
    rmdir "$1"
    # shellcheck disable=SC2086
    micromamba create --quiet --yes --prefix "$1" --channel conda-forge $2 >/dev/null
}

# Debian 12 has neither cargo-deny nor nextest.
cargo_subcommand() {
    if command -v micromamba >/dev/null; then
        rmdir "$2"
        micromamba create --quiet --yes --prefix "$2" --channel conda-forge "$1=$3" >/dev/null
    else
        env -u CARGO_TARGET_DIR cargo install --quiet --locked --debug --root "$2" "$1@$3"
    fi
}
fill_cargo-deny() { cargo_subcommand cargo-deny "$@"; }
fill_cargo-nextest() { cargo_subcommand cargo-nextest "$@"; }

# Debian 12 has no cargo-semver-checks. Its own profile would optimise every dependency.
fill_cargo-semver-checks() {
    env -u CARGO_TARGET_DIR cargo install --quiet --locked --debug --root "$1" "cargo-semver-checks@$2" \
        --config 'profile.dev.package."*".opt-level=0' --config profile.dev.debug=false \
        --config profile.dev.incremental=false
}

cached cargo-deny 0.19.0
cargo nextest --version &>/dev/null || cached cargo-nextest 0.9.132
[ "${1:-}" = --without-api-check ] || cached cargo-semver-checks 0.51.0
cached htcondor trixie
cached templates 'tosca-parser==2.15.0 aws-sam-translator==1.115.0'
cached aws 'awscli==1.45.11 boto3==1.43.11 moto==5.2.1 flask==3.1.2 flask-cors==6.0.1'
cached wheels 'awslambdaric==4.2.3 boto3==1.43.11 pillow==13.0.0 mangum==0.22.0 fastapi==0.170.1 flask==3.1.2 apig-wsgi==2.20.0'
cached workflows 'snakemake==9.27.2 snakemake-executor-plugin-slurm==2.8.0 submitit==1.5.4 dask-jobqueue==0.9.0'
cached python 'cloudpickle==3.1.3 cryptography==51.0.1 dask[dataframe,distributed]==2026.11.0 duckdb==2.0.1 ipython==9.19.1
    joblib==1.6.0 optuna==5.1.0 ray==2.61.0 scikit-learn==1.9.1 tqdm==4.70.2 uv==0.14.0'
cached grpc 'grpcio==1.86.1 grpcio-tools==1.86.1 protobuf==7.37.1'
cached rotel 0.0.1a15
if command -v micromamba >/dev/null; then
    cached apptainer 1.4.5
    cached actionlint 'actionlint=1.7.12 shellcheck=0.11.0'
else
    echo "the test with Apptainer and the lint of the workflow will fail; install micromamba" >&2
fi
