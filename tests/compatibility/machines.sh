#!/usr/bin/env bash
# Three machines for the tests of etcd's installers. Machine N has the name nodeN and the address
# 10.0.0.N. Its own /etc/kubernetes, /etc/default and /var/lib/etcd are in the directory nodeN.
suite=compatibility
. tests/release/packaging/lib.sh

readonly machine_directories=(/etc/kubernetes /etc/default /var/lib/etcd) wait_seconds=180
# The process IDs of the programs that `start` has started.
declare -A running

create_machines() {
    local directory node
    # The overlays keep all changes away from the host.
    for directory in /etc /usr/bin /var/lib; do
        mkdir -p "/run/overlay$directory"/{upper,work}
        mount -t overlay none "$directory" \
            -o "lowerdir=$directory,upperdir=/run/overlay$directory/upper,workdir=/run/overlay$directory/work"
    done
    mount --bind hosts /etc/hosts
    for node in 1 2 3; do
        add_machine "$node" "node$node"
        ip -netns "node$node" route add default via 10.0.0.254
        for directory in "${machine_directories[@]}"; do
            mkdir -p "$directory" "node$node$directory"
        done
    done
}

# Makes a program the /usr/bin/etcd of all machines.
install_etcd() {
    install "$1" /usr/bin/etcd
}

# `enter N COMMAND...` replaces the shell with a command on a machine.
enter() {
    local directory setup="hostname node$1"
    for directory in "${machine_directories[@]}"; do
        setup+=" && mount --bind node$1$directory $directory"
    done
    exec ip netns exec "node$1" unshare --uts sh -c "$setup"' && exec "$@"' sh "${@:2}"
}

on() {
    (enter "$@")
}

# `start N NAME COMMAND...` runs a command in the background, with the log NAME-N.log.
start() {
    enter "$1" "${@:3}" >>"$2-$1.log" 2>&1 &
    running[$2-$1]=$!
}

# `stop N NAME` requires a clean exit on SIGTERM. etcd raises that signal again when it has stopped.
stop() {
    local status=0
    kill "${running[$2-$1]}"
    wait_for test ! -d "/proc/${running[$2-$1]}"
    wait "${running[$2-$1]}" || status=$?
    ((status == 0 || status == 128 + 15)) || fail "$2 on node$1 has exited with status $status"
}

# `has_voters SCHEME N...` succeeds if exactly these machines are members, and all vote. It calls
# the test's function `ctl N ARGUMENT...`, which runs etcdctl on a machine.
has_voters() {
    local scheme=$1 node expected=() members
    shift
    for node; do
        expected+=("started, node$node, $scheme://10.0.0.$node:2380, $scheme://10.0.0.$node:2379, false")
    done
    members=$(ctl "$1" member list | cut -d ' ' -f 2- | sort) &&
        diff <(printf '%s\n' "${expected[@]}") - <<<"$members"
}
