# shellcheck shell=bash
# Runs raftkv under the name `etcd`, with the settings that etcd's installers produce.

check_debian_unit() {
    install etcd-server etcd-server
    run_on_machines debian_unit
}

check_static_pods() {
    install_kubeadm
    run_on_machines static_pods
}

check_move_static_pods() {
    install_kubeadm
    build_etcd
    run_on_machines move_static_pods "$RAFTKV_TOOLS/go/etcd"
}

install_kubeadm() {
    install kubernetes kubernetes-server=1.34.3
    install helm kubernetes-helm=4.2.0 kubernetes-client=1.34.3
}

# Runs a test of tests/compatibility that creates namespaces, which requires root.
run_on_machines() {
    install system iproute2 jq
    build_go_clients
    link_server
    as_root "$repository/tests/compatibility/$1" "$server" "${@:2}"
}
