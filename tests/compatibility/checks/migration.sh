# shellcheck shell=bash
# Moves data and running applications from etcd to raftkv, and back.

check_round_trip() {
    local tools module=$repository/tests/compatibility/etcd35
    build_go_clients
    build_etcd
    go build -C "$module" -o "$RAFTKV_TOOLS/etcd35/etcd" go.etcd.io/etcd/server/v3
    go build -C "$module" -o "$RAFTKV_TOOLS/etcd35/etcdutl" go.etcd.io/etcd/etcdutl/v3
    for tools in "$RAFTKV_TOOLS/etcd35" "$RAFTKV_TOOLS/go"; do
        "$tools/etcdutl" version
        "$repository/tests/compatibility/round_trip.py" raftkv "$tools/etcd" "$tools/etcdutl" 17379 17380 {0..7}
        rm -r seed-*
    done
}

# Follows etcd's runbook for a disaster recovery, and then the commands that raftkv prints.
check_runbook() {
    local n list=m1=http://127.0.0.1:17001,m2=http://127.0.0.1:17002,m3=http://127.0.0.1:17003
    export ETCDCTL_ENDPOINTS=127.0.0.1:17101
    build_go_clients
    start_runbook_members 1 2 3
    etcdctl user add root:secret
    etcdctl user grant-role root root
    etcdctl auth enable
    export ETCDCTL_USER=root:secret
    etcdctl put key good
    etcdctl snapshot save nightly.db 2>etcdctl.log
    etcdutl snapshot status nightly.db
    etcdctl put key bad
    for n in 1 2 3; do
        stop "m$n" TERM
        mv "m$n" "m$n.old"
        etcdutl snapshot restore nightly.db --data-dir "m$n" --name "m$n" --initial-cluster "$list" \
            --initial-advertise-peer-urls "http://127.0.0.1:1700$n" 2>>etcdutl.log
        fails_with "raftkv restore m$n/member/snap/db --data-dir m$n" raftkv etcd --data-dir "m$n"
    done
    raftkv restore m2/member/snap/db --data-dir m2
    mv m1/member m1/member.etcd
    mv m3/member m3/member.etcd
    start_runbook_members 1 3 2
    for n in 1 2 3; do
        ETCDCTL_ENDPOINTS=127.0.0.1:1710$n prints good etcdctl get key
    done
    etcdctl member list
}

start_runbook_members() {
    local n
    for n; do
        rm -f "m$n.log"
        start "m$n" raftkv etcd --name "m$n" --data-dir "m$n" --initial-cluster "$list" \
            --listen-peer-urls "http://127.0.0.1:1700$n" --listen-client-urls "http://127.0.0.1:1710$n"
    done
    for n; do
        wait_until grep -q "ready to serve client requests" "m$n.log"
    done
}

check_move_patroni() {
    local store started
    start_store_to_move "$etcd_url"
    start_patroni_cluster "{hosts: '${etcd_url#http://}'}"
    started=$(sql 1 "select pg_postmaster_start_time()")
    for store in raftkv etcd; do
        patronictl -c pg1.yml pause --wait
        "move_to_$store"
        wait_until prints Leader patronictl -c pg1.yml list
        prints "is resumed" patronictl -c pg1.yml resume --wait
        sql 1 "insert into t values ('with $store')"
        wait_until prints "with $store" sql 2 "select v from t"
        prints pg1 etcdctl --endpoints "$etcd_url" get /service/test/leader
        prints t sql 2 "select pg_is_in_recovery()"
        prints "$started" sql 1 "select pg_postmaster_start_time()"
    done
}

# Follows the recipes in docs/etcd-migration.md and docs/undo.md.
check_move_kubernetes() {
    local url=https://127.0.0.1:17379 client=pki/apiserver-etcd-client revision
    install system jq
    create_kubeadm_certificates
    export RAFTKV_CACERT=pki/etcd/ca.crt RAFTKV_CERT=$client.crt RAFTKV_KEY=$client.key RAFTKV_BACKUP_TO=$PWD/backups
    start_store_to_move $url --cert-file pki/etcd/server.crt --key-file pki/etcd/server.key \
        --client-cert-auth --trusted-ca-file pki/etcd/ca.crt
    start_api_server $url --etcd-cafile pki/etcd/ca.crt --etcd-certfile $client.crt --etcd-keyfile $client.key
    wait_until api namespaces -d '{"metadata": {"name": "shop"}}'
    api namespaces/shop/configmaps -o /dev/null -d '{"metadata": {"name": "prices"}, "data": {"tea": "cheap"}}'
    api namespaces/shop/secrets -o /dev/null -d '{"metadata": {"name": "password"}, "stringData": {"db": "x"}}'
    api namespaces -o /dev/null -d '{"metadata": {"name": "many"}}'
    api 'namespaces/many/configmaps?fieldManager=[1-10000]' --parallel --no-progress-meter >/dev/null \
        -d '{"metadata": {"generateName": "map-"}, "data": {"text": "'"$(printf %01000d 0)"'"}}'
    api namespaces/many/configmaps >objects.json
    prints 10000 jq '.items | length' objects.json
    revision=$(jq -r .metadata.resourceVersion objects.json)
    # If the API server had to list its objects again, it would end this watch.
    start events api "namespaces/default/configmaps?watch=true&resourceVersion=$revision"

    move_while_writing raftkv
    undo_namespace
    stop kube-controller-manager
    move_while_writing etcd
    prints cheap api namespaces/shop/configmaps/prices
}

# Sets `etcd_flags`, with which both etcd and raftkv run, and starts etcd. The arguments are the
# client URL, and further flags.
start_store_to_move() {
    local peer=http://127.0.0.1:17380
    member_flags=(--name one --initial-advertise-peer-urls "$peer" --initial-cluster "one=$peer" --data-dir data)
    etcd_flags=("${member_flags[@]}" --listen-peer-urls "$peer" --listen-client-urls "$1" --advertise-client-urls "$@")
    export RAFTKV_ENDPOINTS=$1
    build_go_clients
    build_etcd
    start etcd etcd "${etcd_flags[@]}"
    wait_until grep -q "ready to serve client requests" etcd.log
}

# These two follow docs/etcd-migration.md, without stopping the clients.
move_to_raftkv() {
    stop etcd TERM
    raftkv restore data/member/snap/db --data-dir data --keep-revision
    start raftkv raftkv etcd "${etcd_flags[@]}"
}

move_to_etcd() {
    stop raftkv TERM
    raftkv export --format etcd --file back.db --from data --keep-revision
    mv data raftkv-data
    etcdutl snapshot restore back.db "${member_flags[@]}" 2>etcdutl.log
    start etcd etcd "${etcd_flags[@]}"
}

# Moves to this store, and reports the longest time between two writes of the API server.
move_while_writing() {
    local writes=writes-$1 name
    start "$writes" write_objects "$1"
    wait_until test -s "$writes.log"
    "move_to_$1"
    wait_until awk -v count="$(wc -l <"$writes.log")" 'END { exit NR < count + 10 }' "$writes.log"
    stop "$writes"
    awk -v store="$1" 'NR > 1 && $1 - last > pause { pause = $1 - last } { last = $1 }
        END { printf "the move to %s paused writes for %.1f s\n", store, pause }' "$writes.log"
    while read -r _ name; do
        api "namespaces/default/configmaps/$name" -o /dev/null
        wait_until grep -q "\"$name\"" events.log
    done <"$writes.log"
    # The API server's cache would hide a loss, so read from the store.
    ETCDCTL_CACERT=$RAFTKV_CACERT ETCDCTL_CERT=$RAFTKV_CERT ETCDCTL_KEY=$RAFTKV_KEY \
        etcdctl --endpoints "$RAFTKV_ENDPOINTS" get /registry/configmaps/many/ --prefix -w json >stored.json
    cmp <(jq -r '.kvs[].mod_revision' stored.json) <(jq -r '.items[].metadata.resourceVersion' objects.json)
}

# Creates objects without end, and prints the time and the name of each acknowledged one.
write_objects() {
    local n
    for ((n = 0; ; n++)); do
        if api namespaces/default/configmaps -d '{"metadata": {"name": "'"$1-$n"'"}}' &>/dev/null; then
            echo "$(date +%s.%N) $1-$n"
        fi
    done
}

# Deletes the namespace `shop`, and brings it back from the backups while the API server runs.
undo_namespace() {
    local moment prefixes
    echo '{"clusters": [{"name": "c", "cluster": {"server": "https://127.0.0.1:17401", "certificate-authority": "pki/ca.crt"}}],
        "users": [{"name": "u", "user": {"token": "admin"}}], "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}]}' >kubeconfig
    start kube-controller-manager kube-controller-manager --kubeconfig kubeconfig --controllers namespace \
        --leader-elect=false --secure-port 0
    start watch api "configmaps?watch=true&fieldSelector=metadata.name=prices"
    moment=$(date -u +%FT%T.%3NZ)
    api namespaces/shop -o /dev/null -X DELETE
    wait_until fails_with 404 api namespaces/shop
    fails_with 404 api namespaces/shop/configmaps/prices
    raftkv history /registry/namespaces/shop | cut -f 1-5
    wait_until raftkv export /registry/namespaces/shop --at "$moment" --from backups
    raftkv revert /registry/namespaces/shop --to "$moment" --from backups --yes
    mapfile -t prefixes < <(raftkv export /registry/ --prefix --at "$moment" --from backups | jq -r --arg namespace shop '
        .key | split("/") | select(.[2] != "leases" and .[2] != "events")
        | (if .[2] == "services" or (.[2] | contains(".")) then 4 else 3 end) as $at
        | select(length == $at + 2 and .[$at] == $namespace)
        | .[:$at + 1] | join("/") + "/"' | sort -u)
    raftkv revert "${prefixes[@]}" --prefix --to "$moment" --from backups --yes
    prints Active api namespaces/shop
    prints password api namespaces/shop/secrets
    wait_until prints 2 grep -c '"type":"ADDED"' watch.log
}
