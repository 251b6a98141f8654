# shellcheck shell=bash
# What the checks of scripts/compatibility share: clusters, background processes, assertions and
# tools. Each check runs in a subshell, in a directory of its own.

start_with_secret() {
    (umask 077 && raftkv secret new >cluster.secret)
    export RAFTKV_SECRET_FILE=cluster.secret
    raftkv cert ca >ca.crt
    cluster start
    wait_until raftkv status
}

cluster() {
    RAFTKV_BIN=raftkv "$repository/scripts/cluster" --dir . --cluster "$peers" --endpoints "$endpoints" "$@" \
        -- --wal-segment-bytes 16MiB
}

# Adds a user that may read and write one prefix.
add_user() {
    raftkv role add "$1"
    raftkv role grant "$1" readwrite "$2" --prefix
    raftkv user add "$1"
    raftkv user grant "$1" "$1"
}

# Runs a command in the background, with the files NAME.pid and NAME.log.
start() {
    "${@:2}" >>"$1.log" 2>&1 &
    echo $! >"$1.pid"
    disown
}

stop() {
    kill -"${2:-KILL}" "$(<"$1.pid")"
    poll_seconds=0.05 wait_until test ! -d "/proc/$(<"$1.pid")"
    rm "$1.pid"
}

clean_up() {
    local status=$? file
    cluster kill 1 2 3 >/dev/null || true
    shopt -s nullglob
    for file in *.pid; do
        kill -KILL "$(<"$file")" 2>/dev/null || true
    done
    for file in pg*/postmaster.pid; do
        kill -QUIT "$(head -n 1 "$file")" 2>/dev/null || true
    done
    ((status == 0)) || echo "FAILED: see the logs in $PWD" >&2
}

wait_until() {
    local deadline=$((SECONDS + wait_seconds)) output
    until output=$("$@" 2>&1); do
        if ((SECONDS > deadline)); then
            echo "$* still fails after $wait_seconds s: $output" >&2
            return 1
        fi
        sleep "${poll_seconds:-0.5}"
    done
}

prints() {
    local output
    output=$("${@:2}") && [[ $output == *"$1"* ]] && return
    echo "${*:2} should print '$1', but prints: $output" >&2
    return 1
}

fails_with() {
    local output
    ! output=$("${@:2}" 2>&1) && [[ $output == *"$1"* ]] && return
    echo "${*:2} should fail with '$1', but prints: $output" >&2
    return 1
}

# Runs a command as root, and takes its files over.
as_root() {
    local sudo=() status=0
    ((EUID == 0)) || sudo=(sudo --preserve-env env "PATH=$PATH")
    "${sudo[@]}" "$@" || status=$?
    "${sudo[@]}" chown -R "$EUID" .
    return "$status"
}

install() {
    "$repository/.ci/install-tools" "$@"
}

# The module pins the versions of clientv3, etcdctl and etcdutl.
build_go_clients() {
    go build -C "$repository/tests/compatibility/clientv3" -o "$RAFTKV_TOOLS/go/" \
        . go.etcd.io/etcd/etcdctl/v3 go.etcd.io/etcd/etcdutl/v3
}

build_etcd() {
    go build -C "$repository/benches/compare/etcd" -o "$RAFTKV_TOOLS/go/etcd" .
}

# Sets `server` to a path with the name `etcd`. It leads to raftkv, or with --etcd to the real etcd.
link_server() {
    if $against_etcd; then
        build_etcd
        server=$RAFTKV_TOOLS/go/etcd
    else
        server=$home/etcd
        ln -sf "$binary" "$server"
    fi
}
