# shellcheck shell=bash
# The check of scripts/test portability that runs ARM64 members under qemu, beside x86-64 members.

readonly arm64_target=aarch64-unknown-linux-gnu qemu='qemu-aarch64 -L /usr/aarch64-linux-gnu'
readonly peers=https://127.0.0.1:17811,https://127.0.0.1:17812,https://127.0.0.1:17813
readonly endpoints=https://127.0.0.1:17821,https://127.0.0.1:17822,https://127.0.0.1:17823
declare -rA binaries=([x86-64]=$target_dir/debug/raftkv [arm64]=$target_dir/$arm64_target/debug/raftkv)
declare -rA wrappers=([x86-64]=env [arm64]=$qemu)

check_arm64() {
    step "ARM64: build"
    .ci/install-tools system curl gcc-aarch64-linux-gnu jq libc6-dev-arm64-cross qemu-user
    rustup target add "$arm64_target"
    cargo build --locked --bin raftkv
    CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
        cargo build --locked --bin raftkv --target "$arm64_target"

    step "ARM64: member 1 forms a cluster with two x86-64 members, over TLS"
    cluster clean
    rm -f "$home"/{secret,*.backup}
    (umask 077 && raftkv arm64 secret new >"$home/secret")
    export RAFTKV_SECRET_FILE=$home/secret
    trap 'cluster kill 1 2 3 >/dev/null' EXIT
    start arm64 1
    start x86-64 2 3
    cluster wait

    step "ARM64: each architecture leads, and each member takes writes"
    write_through_each_member 1
    write_through_each_member 2

    step "ARM64: each architecture installs a snapshot of the other"
    transfer_snapshot 1 x86-64 3
    transfer_snapshot 2 arm64 1
    verify

    step "ARM64: each architecture starts from the other's data directory"
    local before
    before=$(export_checksum 2)
    cluster stop
    start x86-64 1
    start arm64 2 3
    cluster wait
    expect_equal "the data of member 1 on x86-64" "$before" "$(export_checksum 1)"
    expect_equal "the data of member 2 on arm64" "$before" "$(export_checksum 2)"
    verify

    step "ARM64: each architecture restores the other's backup"
    raftkv x86-64 backup "$home/x86-64.backup" --endpoints "$(endpoint 1)"
    raftkv arm64 backup "$home/arm64.backup" --endpoints "$(endpoint 2)"
    restore arm64 "$home/x86-64.backup" "$before"
    restore x86-64 "$home/arm64.backup" "$before"
    cluster stop
    trap - EXIT
}

cluster() {
    scripts/cluster --dir "$home/cluster" --cluster "$peers" --endpoints "$endpoints" "$@"
}

# `start ARCHITECTURE N...` starts members. They take snapshots early, and tolerate qemu's pauses.
start() {
    RAFTKV_BIN=${binaries[$1]} cluster --wrapper "${wrappers[$1]}" start "${@:2}" -- \
        --snapshot-count 20 --snapshot-log-bytes 16KiB --snapshot-keep 1 --wal-segment-bytes 16MiB --election-ticks 30
}

# `raftkv ARCHITECTURE ARGUMENT...` runs a client command.
raftkv() {
    local wrapper
    read -r -a wrapper <<<"${wrappers[$1]}"
    "${wrapper[@]}" "${binaries[$1]}" "${@:2}"
}

endpoint() {
    cut -d , -f "$1" <<<"$endpoints"
}

# `status N FIELD` prints a field of the member's status.
status() {
    local json
    # The command exits with 1 while another member is stopped, but still prints the status.
    json=$(raftkv x86-64 status --endpoints "$(endpoint "$1")" --output json 2>&1) || (($? == 1))
    head -n 1 <<<"$json" | jq --exit-status --raw-output ".status.$2" || fail "member $1 reports no $2: $json"
}

lead() {
    raftkv x86-64 leader transfer "$1" --endpoints "$(endpoint "$1")" --timeout 30s >/dev/null
    expect_equal "the role of member $1" leader "$(status "$1" role)"
}

write_through_each_member() {
    local leader=$1 member key
    lead "$leader"
    for member in 1 2 3; do
        key=leader-$leader/member-$member
        raftkv arm64 put "$key" "value $member" --endpoints "$(endpoint "$member")" >/dev/null
        expect_equal "$key at the next member" "value $member" \
            "$(raftkv x86-64 get "$key" --endpoints "$(endpoint $((member % 3 + 1)))")"
    done
}

# `transfer_snapshot LEADER ARCHITECTURE N` stops member N until the leader has compacted the
# entries that it needs.
transfer_snapshot() {
    local leader=$1 architecture=$2 member=$3 log=$home/cluster/$3.log deadline=$((SECONDS + 300))
    local needed checksum logged_lines log_from=0 count=0
    lead "$leader"
    cluster stop "$member"
    needed=$(($(status "$leader" applied) + 1))
    while ((log_from <= needed)); do
        ((SECONDS < deadline)) || fail "member $leader has not compacted entry $needed"
        count=$((count + 1))
        raftkv x86-64 put "missed-by-$member/$count" "$(seq 500)" --endpoints "$(endpoint "$leader")" >/dev/null
        log_from=$(status "$leader" snapshot.log_from)
    done
    checksum=$(export_checksum "$leader")
    logged_lines=$(wc -l <"$log")
    start "$architecture" "$member"
    expect_equal "the data of member $member" "$checksum" "$(export_checksum "$member")"
    tail -n "+$((logged_lines + 1))" "$log" | grep -o "snapshot installed.*" || fail "$log shows no new snapshot"
}

# Prints a short checksum of all keys, values and revisions of member "$1".
export_checksum() {
    raftkv x86-64 export --endpoints "$(endpoint "$1")" | sha256sum | cut -c 1-16
}

verify() {
    raftkv x86-64 verify --endpoints "$endpoints"
}

# `restore ARCHITECTURE BACKUP CHECKSUM` replaces the cluster with member 1, restored from a backup.
restore() {
    cluster stop
    rm -rf "$home"/cluster/raftkv-[123]
    raftkv "$1" restore "$2" --data-dir "$home/cluster/raftkv-1"
    start "$1" 1
    cluster wait 1
    expect_equal "the data that $1 has restored" "$3" "$(export_checksum 1)"
}

# `expect_equal WHAT EXPECTED FOUND`
expect_equal() {
    [[ $3 == "$2" ]] || fail "$1 is '$3' instead of '$2'"
    echo "ok: $1 is $2"
}
