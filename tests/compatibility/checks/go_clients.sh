# shellcheck shell=bash
# Runs etcdctl and etcd's Go client against a secured cluster.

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
