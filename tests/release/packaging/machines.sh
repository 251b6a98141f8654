#!/usr/bin/env bash
# Machines for the tests of the Debian package. Each is a container that boots systemd, and its files
# are in the directory with its name. A test sources this file instead of lib.sh.
. tests/release/packaging/lib.sh
.ci/install-tools system debian-archive-keyring debootstrap systemd-container
.ci/install-tools debian bookworm age,ca-certificates,curl,dbus,openssh-server,procps,systemd,systemd-sysv

readonly cgroup=/sys/fs/cgroup/raftkv-test-$RANDOM
# The machines that form the cluster.
machines=(kv1 kv2 kv3)
# The variables in root's shell.
environment=(RAFTKV_SECRET_FILE=/etc/raftkv/secret)
# The process ID of systemd-nspawn for each running machine.
declare -A running

create_machines() {
    local machine
    use_cgroup2
    mkdir "$cgroup"
    trap clean_up EXIT
    for machine; do
        add_machine "${machine#kv}" "$machine"
    done
    for machine; do
        mkdir -p "$machine" "overlay/$machine"/{upper,work}
        mount -t overlay none "$machine" \
            -o "lowerdir=$RAFTKV_TOOLS/debian,upperdir=overlay/$machine/upper,workdir=overlay/$machine/work"
        echo "$machine" >"$machine/etc/hostname"
        # Debian's installer maps the machine's own name to loopback.
        sed "s/.* $machine$/127.0.1.1 $machine/" hosts >"$machine/etc/hosts"
        cp "$artifacts"/raftkv_*.deb "$machine/root/raftkv.deb"
    done
}

boot() {
    local machine
    for machine; do
        mkdir "$cgroup/$machine"
        (
            echo "$BASHPID" >"$cgroup/$machine/cgroup.procs"
            exec systemd-nspawn --quiet --boot --directory "$machine" --register=no --keep-unit \
                --console=passive --resolv-conf=off --link-journal=no --network-namespace-path "/run/netns/$machine"
        ) >>"$machine-console.log" 2>&1 &
        running[$machine]=$!
    done
    for machine; do
        wait_for prints '^active$' on "$machine" systemctl is-active multi-user.target
    done
}

power_off() {
    local machine
    for machine; do
        kill "${running[$machine]}"
        wait "${running[$machine]}"
        unset "running[$machine]"
        find "$cgroup/$machine" -depth -type d -delete
    done
}

reboot_machines() {
    power_off "$@"
    boot "$@"
}

clean_up() {
    local machine
    for machine in "${!running[@]}"; do
        journal "$machine" >"$machine.log" || echo "cannot save the journal of $machine" >&2
    done
    power_off "${!running[@]}"
    rmdir "$cgroup"
}

# Runs a command as root on a machine.
on() {
    local init
    init=$(pgrep --parent "${running[$1]}" --exact systemd) || return
    nsenter --all --target "$init" env --ignore-environment PATH=/usr/sbin:/usr/bin "${environment[@]}" "${@:2}"
}

on_all() {
    local machine
    for machine in "${machines[@]}"; do
        on "$machine" "$@" || return
    done
}

property() {
    on "$1" systemctl show --value --property "$2" raftkv
}

journal() {
    on "$1" journalctl --unit raftkv --no-pager
}
