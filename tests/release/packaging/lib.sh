#!/usr/bin/env bash
# Shared by the packaging tests. A test sources this file from the root of the repository, installs
# its tools, and calls `isolate "$@"`. `step NAME` prints a heading.
set -euo pipefail
. .ci/env.sh
. scripts/steps/lib.sh

export repository=$PWD artifacts=$PWD/target/release-artifacts
# The test's path under tests/. A test in another directory sets `suite` to that directory's name.
test_path=${suite:-release/packaging}/$(basename "$0")
# The test's files and logs. They stay until its next run.
work=$PWD/target/${test_path#release/}

fail() {
    echo "FAILED: $*" >&2
    exit 1
}

# Runs the test again from its start, in private mount, network and PID namespaces, so that no
# process or mount outlives it. There, this function returns in an empty $work.
isolate() {
    if (($$ != 1)); then
        ((EUID == 0)) || fail "this test creates namespaces; run it as root"
        mkdir -p "$work"
        find "$work" -mindepth 1 -delete
        unshare --mount --net --pid --fork --mount-proc --kill-child "tests/$test_path" "$@"
        exit
    fi
    cd "$work"
    unset http_proxy https_proxy HTTP_PROXY HTTPS_PROXY
    mount -t tmpfs none /run
    ip link set lo up
    echo "127.0.0.1 localhost" >hosts
    mount --bind hosts /etc/hosts
}

# `add_machine N NAME...` creates the network namespace /run/netns/NAME with the address 10.0.0.N.
# All names resolve to that address through $work/hosts. The test itself is at 10.0.0.254.
add_machine() {
    local number=$1 name=$2
    if ! ip link show lan &>/dev/null; then
        ip link add lan up type bridge
        ip address add 10.0.0.254/24 dev lan
    fi
    ip netns add "$name"
    ip link add "veth$number" up master lan type veth peer eth0 netns "$name"
    ip -netns "$name" link set lo up
    ip -netns "$name" link set eth0 up
    ip -netns "$name" address add "10.0.0.$number/24" dev eth0
    echo "10.0.0.$number ${*:2}" >>"$work/hosts"
}

# Hides a cgroup v1 hierarchy, because crun refuses a mix of both versions.
use_cgroup2() {
    umount --recursive /sys/fs/cgroup
    mount -t cgroup2 none /sys/fs/cgroup
}

# `block PAGE HEADING N` prints the Nth code block under a heading of docs/PAGE.md. A block is either
# indented, or fenced as `sh`.
block() {
    awk -v heading="$2" -v wanted="$3" '
        /^```/ { fence = fence ? "" : $0; next }
        !fence && sub(/^#+ /, "") { in_section = ($0 == heading) }
        { is_command = in_section && (fence ? fence == "```sh" : sub(/^    /, "")) }
        is_command && !was_command { count++ }
        is_command && count == wanted
        { was_command = is_command }' "$repository/docs/$1.md"
}

# Repeats a command until it succeeds. After $wait_seconds, fails with its last output.
wait_for() {
    local deadline=$((SECONDS + ${wait_seconds:-90})) output
    until output=$("$@" 2>&1); do
        ((SECONDS < deadline)) || fail "timed out waiting for: $*"$'\n'"$output"
        sleep 0.3
    done
}

# `prints PATTERN COMMAND...` succeeds if the command does, and a line of its output matches the
# extended regular expression.
prints() {
    local output
    output=$("${@:2}" 2>&1) && grep -Eq -- "$1" <<<"$output" && return
    echo "expected success and '$1' from: ${*:2}"$'\n'"$output" >&2
    return 1
}

# `fails_with PATTERN COMMAND...` is the same for a command that must fail.
fails_with() {
    local output
    ! output=$("${@:2}" 2>&1) && grep -Eq -- "$1" <<<"$output" && return
    echo "expected failure and '$1' from: ${*:2}"$'\n'"$output" >&2
    return 1
}
