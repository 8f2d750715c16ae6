# Runs "$@" in the environment of ALLOT_PYTHON_ENVIRONMENT, which the first task on an agent builds.
# The variables have a prefix, because an assignment would change one that the task has exported.
{ read -r allot_key; read -r allot_version; IFS= read -r allot_file; } << END
$ALLOT_PYTHON_ENVIRONMENT
END
allot_entry=$ALLOT_USER_CACHE/python-$allot_key allot_tools=$ALLOT_USER_CACHE/uv
allot_path=$MESOS_SANDBOX/project/$allot_file
allot_source=${allot_path%/*}
export VIRTUAL_ENV="$allot_entry/venv"

is_built() { [ -e "$allot_entry/built" ] && [ -x "$VIRTUAL_ENV/bin/python" ]; }

# Debian has pip only inside a virtual environment, and many images only outside of one.
find_uv() (
    flock 6
    command -v uv && exit
    set -- -m pip install --quiet --no-cache-dir --target "$allot_tools/new" uv
    rm -rf "$allot_tools/new"
    python3 "$@" ||
        { python3 -m venv --clear "$allot_tools/pip" && "$allot_tools/pip/bin/python" "$@"; } || exit
    sync -f "$allot_tools"
    mv "$allot_tools/new/bin/uv" "$allot_tools/uv"
) 6> "$allot_tools/lock" > /dev/null 2>&1

build() (
    flock 6 || exit
    is_built && exit
    PATH=$PATH:$allot_tools
    find_uv || { echo 'uv is not installed, and pip cannot get it; install uv on the agents or in the image'; exit 1; }
    export UV_CACHE_DIR="${UV_CACHE_DIR:-$ALLOT_USER_CACHE/downloads}" UV_PROJECT_ENVIRONMENT="$VIRTUAL_ENV" \
        UV_PYTHON_INSTALL_DIR="${UV_PYTHON_INSTALL_DIR:-$allot_tools/python}" UV_NO_EDITABLE=1 \
        UV_SYSTEM_CERTS="${UV_SYSTEM_CERTS:-1}"
    mkdir -p "$UV_CACHE_DIR" && touch "$UV_CACHE_DIR" && exec 7< "$UV_CACHE_DIR" && flock -s 7 &&
        rm -rf "$allot_entry/built" "$VIRTUAL_ENV" && cd "$allot_source" || exit
    set -- --quiet ${allot_version:+--python "$allot_version"}
    # An executor sends its own package, which a frozen list names by a path of the caller's machine.
    if [ "${allot_path##*/}" = uv.lock ]; then
        uv sync "$@" --frozen --no-install-project --no-install-package allotment
    else
        echo allotment > "$allot_entry/excluded" && uv venv "$@" "$VIRTUAL_ENV" &&
            UV_EXCLUDE=$allot_entry/excluded uv pip install --quiet --requirement "$allot_path"
    fi || exit
    sync -f "$allot_entry"
    touch "$allot_entry/built"
) 6> "$allot_entry/lock" < /dev/null >&2

# The command inherits these locks, which keep the agent from deleting the entries.
mkdir -p "$allot_entry" "$allot_tools" && touch "$allot_entry" "$allot_tools" &&
    exec 8< "$allot_entry" 9< "$allot_tools" && flock -s 8 && flock -s 9 && { is_built || build; } || {
    printf 'allot: cannot build the Python environment of %s\n' "$allot_file" >&2
    exit 125
}
if [ "${allot_path##*/}" = uv.lock ]; then
    export PYTHONPATH="${PYTHONPATH:+$PYTHONPATH:}$allot_source/src:$allot_source"
fi
export PATH="$VIRTUAL_ENV/bin:$PATH"
unset ALLOT_PYTHON_ENVIRONMENT
exec "$@"
