# shellcheck shell=bash
# Runs Patroni and PostgreSQL against a secured cluster.

check_patroni() {
    start_with_secret
    add_user patroni /service/
    start_patroni_cluster "$(patroni_to_raftkv)"
    prints pg1 raftkv get /service/test/leader
    # Patroni must log in again, at another member.
    cluster kill 1
    raftkv user passwd patroni
    # Patroni cannot release its lock, so the lease must expire.
    stop patroni-1
    kill -QUIT "$(head -n 1 pg1/postmaster.pid)"
    wait_until sql 2 "insert into t values ('after the failover')"
    prints pg2 raftkv get /service/test/leader
}

patroni_to_raftkv() {
    echo "{hosts: '${endpoints//https:\/\//}', protocol: https, cacert: $PWD/ca.crt, username: patroni,
        password: $RAFTKV_NEW_PASSWORD}"
}

# Starts a primary and a replica. The argument is the section `etcd3` of their configuration.
start_patroni_cluster() {
    install postgresql postgresql=18.6
    install patroni "patroni[etcd3]==4.1.5" psycopg2-binary==2.9.13
    patroni --version
    start_patroni 1 "$1"
    wait_until curl -fs -o /dev/null http://127.0.0.1:17201/primary
    start_patroni 2 "$1"
    sql 1 "create table t as select 'replicated' as v"
    wait_until prints replicated sql 2 "select v from t"
}

start_patroni() {
    local as_user=()
    # PostgreSQL refuses to run as root. In this namespace, root's files belong to an ordinary user.
    ((EUID)) || as_user=(unshare --user --map-user=1000 --map-group=1000)
    cat >"pg$1.yml" <<END
scope: test
name: pg$1
restapi: {listen: "127.0.0.1:1720$1", connect_address: "127.0.0.1:1720$1"}
etcd3: $2
bootstrap:
  dcs: {ttl: 20, loop_wait: 2, retry_timeout: 8}
  initdb: [no-sync, auth: trust]
postgresql:
  listen: 127.0.0.1:1730$1
  connect_address: 127.0.0.1:1730$1
  data_dir: $PWD/pg$1
  bin_dir: $RAFTKV_TOOLS/postgresql/bin
  pgpass: $PWD/pgpass$1
  authentication: {superuser: {username: postgres}, replication: {username: replicator}}
  parameters: {unix_socket_directories: "", fsync: "off"}
  basebackup: {checkpoint: fast}
END
    start "patroni-$1" "${as_user[@]}" patroni "pg$1.yml"
}

sql() {
    "$RAFTKV_TOOLS/postgresql/bin/psql" -h 127.0.0.1 -p "1730$1" -U postgres -Atc "$2"
}
