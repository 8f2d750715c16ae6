#!/bin/bash
# Builds stand-ins for public images from this machine's programs, and pushes them to a registry.
# Arguments: the registry's address, then names such as nginx:1.27.
set -euo pipefail
registry=$1
shift
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root

# Copies programs with their libraries.
programs() {
    local name path
    for name; do
        path=$(command -v "$name") || { echo "$name is missing; run .ci/install.sh" >&2; exit 1; }
        { echo "$path"; ldd "$path" 2> /dev/null | grep -o '/[^ ]*' || true; } |
            xargs cp --dereference --parents --no-clobber --target-directory "$root"
    done
}

base() {
    rm -rf "$root"
    mkdir -p "$root"/{bin,etc}
    mkdir -m 1777 "$root/tmp"
    cp "$(command -v busybox)" "$root/bin/busybox"
    for name in sh cat echo grep hostname nc sleep sort timeout wc wget; do ln -s busybox "$root/bin/$name"; done
    printf 'root:x:0:0::/:/bin/sh\npostgres:x:999:999::/tmp:/bin/sh\n' > "$root/etc/passwd"
    printf 'root:x:0:\npostgres:x:999:\n' > "$root/etc/group"
}

# Each of these fills $root and sets the image's configuration.
image_nginx() {
    programs nginx
    mkdir -p "$root"/{etc/nginx,var/lib/nginx,var/log/nginx}
    cat > "$root/etc/nginx/nginx.conf" <<END
user root;
pid /tmp/nginx.pid;
error_log stderr;
events {}
http {
    access_log off;
    server {
        listen 80;
        location / { return 200 "<title>Welcome to nginx!</title>\n$1 \$hostname\n"; }
    }
}
END
    config='"Cmd": ["nginx", "-g", "daemon off;"], "StopSignal": "SIGQUIT", "ExposedPorts": {"80/tcp": {}}'
    [[ $1 != *:alternate ]] || config=${config/80/8080}
}

image_redis() {
    programs redis-server redis-cli
    config='"Cmd": ["redis-server", "--protected-mode", "no", "--dir", "/tmp"], "ExposedPorts": {"6379/tcp": {}}'
}

image_postgres() {
    local versions=(/usr/lib/postgresql/*/bin/initdb) home
    home=${versions[-1]%/bin/initdb}
    programs "$home"/bin/{initdb,postgres,psql,pg_isready}
    cp --parents "$home"/lib/{dict_snowball,plpgsql}.so "$root"
    cp --recursive --parents "/usr/share/postgresql/${home##*/}"/{*.*,timezonesets,tsearch_data,extension} "$root"
    mkdir -p "$root/usr/share/zoneinfo" "$root"/var/{lib/postgresql/data,run/postgresql}
    chown 999:999 "$root"/var/{lib/postgresql/data,run/postgresql}
    for name in initdb postgres psql pg_isready; do ln -s "$home/bin/$name" "$root/bin/$name"; done
    cat > "$root/bin/entrypoint" <<'END'
#!/bin/sh
set -e
export PGDATA=/var/lib/postgresql/data/pgdata
if [ "$1" = postgres ] && [ ! -e $PGDATA/PG_VERSION ]; then
    echo "$POSTGRES_PASSWORD" > /tmp/password
    initdb --no-sync --auth=scram-sha-256 --pwfile=/tmp/password
    echo "listen_addresses = '*'" >> $PGDATA/postgresql.conf
    echo 'host all all all scram-sha-256' >> $PGDATA/pg_hba.conf
    echo "CREATE DATABASE $POSTGRES_DB" | postgres --single -F postgres
fi
exec "$@"
END
    chmod +x "$root/bin/entrypoint"
    config='"Entrypoint": ["entrypoint"], "Cmd": ["postgres"], "User": "postgres", "StopSignal": "SIGINT"'
}

image_netshoot() {
    programs curl dig getent
    config='"Cmd": ["sh"]'
}

# The program is $TRAEFIK.
image_traefik() {
    programs getent # for the dynamic loader
    cp "$TRAEFIK" "$root/bin/traefik"
    config='"Entrypoint": ["traefik"]'
}

image_node-exporter() {
    programs prometheus-node-exporter
    config='"Entrypoint": ["prometheus-node-exporter"]'
}

# The tag is part of each result. It has no C library.
image_lambda() {
    cat > "$root/bin/runtime" <<'END'
#!/bin/sh
api=http://$AWS_LAMBDA_RUNTIME_API/2018-06-01/runtime/invocation
while id=$(wget -S -O /tmp/event "$api/next" 2>&1 | grep -i request-id); do
    wget -q -O /dev/null --post-data "[\"$RELEASE\", \"$1\", $(cat /tmp/event)]" "$api/${id##* }/response"
done
END
    chmod +x "$root/bin/runtime"
    config='"Entrypoint": ["runtime"], "Cmd": ["default"], "Env": ["PATH=/bin", "RELEASE='${1##*:}'"]'
}

# The system's Python, and the program $UV if that is set. Its entrypoint must not be used.
image_cpython() {
    local version
    version=$(basename "$(realpath /usr/bin/python3)")
    programs /usr/bin/python3 env flock mkdir mv rm sync touch
    tar --create --exclude=__pycache__ --exclude='config-*' --exclude=test --directory / "usr/lib/$version" |
        tar --extract --directory "$root"
    if [ -n "${UV:-}" ]; then
        programs "$UV"
        mv "$root$UV" "$root/bin/uv"
    fi
    config='"Entrypoint": ["/missing"]'
}

# The same, with the packages and the handler in the directory $LAMBDA_CODE.
image_python() {
    image_cpython
    mkdir -p "$root/var"
    cp --recursive "$LAMBDA_CODE" "$root/var/task"
    ldd "$LAMBDA_CODE"/*.so | grep -o ' /[^ ]*' | xargs cp --dereference --parents --no-clobber --target-directory "$root"
    config='"Entrypoint": ["/usr/bin/python3", "-m", "awslambdaric"], "Cmd": ["app.handler"], "WorkingDir": "/var/task"'
}

# Moves a file into the OCI layout, and prints the fields of its descriptor.
blob() {
    local digest
    digest=$(sha256sum < "$1" | cut -d ' ' -f 1)
    printf '"mediaType": "application/vnd.oci.image.%s", "digest": "sha256:%s", "size": %s' "$2" "$digest" "$(stat -c %s "$1")"
    mv "$1" "$work/oci/blobs/sha256/$digest"
}

# The layer stays uncompressed, because a debug build of allot decompresses slowly.
push() {
    local layer digest architecture
    mkdir -p "$work/oci/blobs/sha256"
    echo '{"imageLayoutVersion": "1.0.0"}' > "$work/oci/oci-layout"
    tar --create --file "$work/file" --directory "$root" .
    layer=$(blob "$work/file" layer.v1.tar)
    digest=$(grep -o 'sha256:[0-9a-f]*' <<< "$layer")
    architecture=$(dpkg --print-architecture)
    echo "{\"architecture\": \"$architecture\", \"os\": \"linux\", \"config\": {$config},
        \"rootfs\": {\"type\": \"layers\", \"diff_ids\": [\"$digest\"]}}" > "$work/file"
    echo "{\"schemaVersion\": 2, \"mediaType\": \"application/vnd.oci.image.manifest.v1+json\",
        \"config\": {$(blob "$work/file" config.v1+json)}, \"layers\": [{$layer}]}" > "$work/manifest"
    echo "{\"schemaVersion\": 2, \"manifests\": [{$(blob "$work/manifest" manifest.v1+json)}]}" > "$work/oci/index.json"
    skopeo copy --quiet --preserve-digests --dest-oci-accept-uncompressed-layers --dest-tls-verify=false \
        "oci:$work/oci" "docker://$registry/$1"
}

for image; do
    kind=${image##*/}
    base
    "image_${kind%:*}" "$image"
    if [[ $image = */* ]]; then push "$image"; else push "library/$image"; fi
done
