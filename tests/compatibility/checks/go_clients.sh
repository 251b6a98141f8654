# shellcheck shell=bash
# Runs etcdctl and programs that use etcd's Go client.

check_etcdctl() {
    build_go_clients
    etcdctl version
    start_with_secret
    raftkv cert user root
    export ETCDCTL_ENDPOINTS=$endpoints ETCDCTL_CACERT=ca.crt
    local root=(etcdctl --cert root.crt --key root.key) ann=(etcdctl --user ann:new)
    "${root[@]}" user add ann:old
    "${root[@]}" user passwd ann --interactive=false <<<new
    fails_with "authentication failed" etcdctl --user ann:old get app/k
    fails_with "user name is empty" etcdctl get app/k
    "${ann[@]}" endpoint health
    "${root[@]}" role add app
    "${root[@]}" role grant-permission app readwrite app/ --prefix
    "${root[@]}" user grant-role ann app
    prints "prefix app/" "${root[@]}" role get app
    prints "Roles: app" "${ann[@]}" user get ann
    prints ann "${root[@]}" user list
    prints app "${root[@]}" role list
    prints locked "${ann[@]}" lock app/lock echo locked
    start elect "${ann[@]}" elect app/election candidate
    wait_until grep -q candidate elect.log
    fails_with "permission denied" "${ann[@]}" put other v
    ETCDCTL_ENDPOINTS=${endpoints%%,*} "${root[@]}" snapshot save backup
    raftkv inspect backup
    "${root[@]}" role revoke-permission app app/ --prefix
    fails_with "permission denied" "${ann[@]}" put app/k v
    "${root[@]}" user revoke-role ann app
    "${root[@]}" role delete app
    "${root[@]}" user delete ann
    "${root[@]}" auth disable
    prints "Status: false" "${root[@]}" auth status
    "${root[@]}" auth enable
    prints "Status: true" "${root[@]}" auth status
}

check_clientv3() {
    build_go_clients
    # As while a running cluster is secured. With this flag, authentication starts disabled.
    export RAFTKV_ALLOW_PLAIN=true
    start_with_secret
    add_user go go/
    raftkv user add root --no-password
    raftkv user grant root root
    export -f cluster
    export repository peers endpoints
    clientv3 "${endpoints%%,*}" "raftkv auth enable" "cluster kill 1; cluster start 1" "raftkv user passwd go"
}

# Runs the lock of docs/etcd.md with a competitor, for longer than its TTL of 10 s.
check_go_example() {
    sed -n '/^package main$/,/^}$/p' "$repository/docs/etcd.md" | sed -E 's/:([123])2380/:1710\1/g' >example.go
    # The example holds its lock until it has read a line.
    sed -i 's/fmt.Println("lock acquired")/&; fmt.Scanln()/' example.go
    go build -C "$repository/tests/compatibility/clientv3" -o "$PWD/example" "$PWD/example.go"
    export RAFTKV_ENDPOINTS=${endpoints//https/http}
    "$repository/scripts/cluster" --dir . --cluster "${peers//https/http}" --endpoints "$RAFTKV_ENDPOINTS" start

    mkfifo input
    exec 3<>input
    start holder sh -c 'exec ./example <input'
    wait_until grep -q "lock acquired" holder.log
    start competitor ./example
    wait_until prints 2 raftkv list jobs/ --count
    raftkv put timer running --ttl 12s
    wait_until fails_with "does not exist" raftkv get timer
    fails_with 0 grep --count "lock acquired" competitor.log
    echo >&3
    wait_until grep -q "lock acquired" competitor.log
}

# Freezes a member under the client of docs/etcd.md, which must then stop sending requests to it.
check_go_keepalive() {
    sed -n '/^package main$/,/^}$/p' "$repository/docs/etcd.md" | sed -E 's/:([123])2380/:1710\1/g' >example.go
    # After the lock, the example reads in a loop, and prints how many reads in a row have succeeded.
    local loop='for n := 1; ; n++ { call, cancel := context.WithTimeout(ctx, time.Second)'
    loop+='; if _, err := client.Get(call, "greeting"); err != nil { n = 0; fmt.Println("failed") }'
    loop+='; cancel(); fmt.Println(n); time.Sleep(20 * time.Millisecond) }'
    sed -i "s/fmt.Println(\"lock acquired\")/$loop/" example.go
    go build -C "$repository/tests/compatibility/clientv3" -o "$PWD/example" "$PWD/example.go"
    local plain=("$repository/scripts/cluster" --dir . --cluster "${peers//https/http}" --endpoints "${endpoints//https/http}")
    "${plain[@]}" start

    start reader ./example
    wait_until grep -qx 30 reader.log
    local frozen
    frozen=$("${plain[@]}" status | awk '$1 == 1 { print $2 }')
    kill -STOP "$frozen"
    # shellcheck disable=SC2016 # The program is awk's.
    wait_until awk '/failed/ { failed = 1 } failed && $1 == 30 { found = 1 } END { exit !found }' reader.log
    kill -CONT "$frozen"
}

# Shows that etcd has the faults in clientv3/complaints, and that raftkv does not.
check_complaints() {
    go build -C "$repository/tests/compatibility/clientv3" -o "$RAFTKV_TOOLS/go/" ./complaints
    build_etcd
    reproduce_complaints etcd affected "$RAFTKV_TOOLS/go/etcd" --auto-compaction-retention 10s
    # raftkv needs no flag, because it limits the history by size.
    reproduce_complaints raftkv unaffected raftkv etcd
}

# `reproduce_complaints NAME RESULT COMMAND...` starts a server, and expects this result from it.
reproduce_complaints() {
    echo "$1:"
    start "$1" "${@:3}" --data-dir "$1.data" --listen-client-urls "$etcd_url" --advertise-client-urls "$etcd_url" \
        --listen-peer-urls http://127.0.0.1:17380 --auth-token-ttl 35
    wait_until grep -q "ready to serve client requests" "$1.log"
    complaints "$etcd_url" "$2"
    stop "$1"
}
