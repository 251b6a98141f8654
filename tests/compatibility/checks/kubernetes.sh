# shellcheck shell=bash
# Runs the Kubernetes API server against secured clusters.

check_kubernetes() {
    create_kubeadm_certificates
    start_for_kubernetes
    run_api_server "${kubernetes_tls[@]}"
}

start_for_kubernetes() {
    start_with_secret
    raftkv user add kubernetes --no-password
    raftkv user grant kubernetes root
    raftkv cert user kubernetes
}

check_kubeadm() {
    local client=pki/apiserver-etcd-client
    create_kubeadm_certificates
    export RAFTKV_TLS_CERT=pki/etcd/server.crt RAFTKV_TLS_KEY=pki/etcd/server.key RAFTKV_TLS_CLIENT_CA=pki/etcd/ca.crt
    export RAFTKV_PEER_TLS_CERT=pki/etcd/peer.crt RAFTKV_PEER_TLS_KEY=pki/etcd/peer.key RAFTKV_PEER_TLS_CA=pki/etcd/ca.crt
    cp pki/etcd/ca.crt .
    cluster start
    fails_with 401 curl -fsS --cacert ca.crt https://127.0.0.1:17101/v1/kv/k
    # The same CA has signed this certificate, but it is not a member's.
    fails_with alert curl -sSk --cert $client.crt --key $client.key https://127.0.0.1:17001/
    export RAFTKV_CACERT=ca.crt RAFTKV_CERT=pki/etcd/healthcheck-client.crt RAFTKV_KEY=pki/etcd/healthcheck-client.key
    wait_until raftkv status
    # Other checks fail on a machine without a container runtime. The second run shows that this one runs.
    [[ $(kubeadm_preflight https://127.0.0.1:17101) != *ExternalEtcd* ]]
    prints ExternalEtcdVersion kubeadm_preflight https://127.0.0.1:17001
    run_api_server --etcd-cafile ca.crt --etcd-certfile $client.crt --etcd-keyfile $client.key
}

kubeadm_preflight() {
    local client=$PWD/pki/apiserver-etcd-client
    cat >kubeadm.yml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: 192.0.2.1}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: 1.34.3
etcd:
  external: {endpoints: ["$1"], caFile: $PWD/ca.crt, certFile: $client.crt, keyFile: $client.key}
END
    kubeadm init phase preflight --config kubeadm.yml --ignore-preflight-errors IsPrivilegedUser 2>&1 || true
}

create_kubeadm_certificates() {
    install kubernetes kubernetes-server=1.34.3
    kubeadm init phase certs all --cert-dir "$PWD/pki" --kubernetes-version 1.34.3 \
        --apiserver-advertise-address 192.0.2.1 --apiserver-cert-extra-sans 127.0.0.1 >kubeadm.log 2>&1
}

# Checks that an API server with these flags stores and watches objects, also without one member.
run_api_server() {
    local maps=namespaces/default/configmaps
    start_api_server "$endpoints" "$@"
    start watch api "$maps?watch=true"
    wait_until api "$maps" -d '{"metadata": {"name": "before"}}'
    cluster kill 1
    wait_until api "$maps" -d '{"metadata": {"name": "after"}}'
    wait_until grep -q '"name":"after"' watch.log
    prints configmaps/default/before raftkv list /registry/configmaps/default/ -o json
}

# The arguments are the URLs of the store, and further flags.
start_api_server() {
    kube-apiserver --version
    echo admin,admin,admin,system:masters >tokens.csv
    start kube-apiserver kube-apiserver --etcd-servers "$@" --token-auth-file tokens.csv \
        --bind-address 127.0.0.1 --secure-port 17401 --advertise-address 192.0.2.1 \
        --tls-cert-file pki/apiserver.crt --tls-private-key-file pki/apiserver.key \
        --service-cluster-ip-range 10.96.0.0/24 --service-account-issuer test \
        --service-account-key-file pki/sa.pub --service-account-signing-key-file pki/sa.key
    wait_until api ../../readyz
}

# Sends a request to the API server. The arguments are a path under /api/v1, and flags for curl.
api() {
    curl -fsS --no-buffer --cacert pki/ca.crt --oauth2-bearer admin -H 'Content-Type: application/json' \
        "https://127.0.0.1:17401/api/v1/$1" "${@:2}"
}
