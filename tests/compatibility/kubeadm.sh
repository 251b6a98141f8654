#!/usr/bin/env bash
# Builds a control plane with the real kubeadm. These functions stand in for the kubelet: they run
# the command and the probes of each static pod as its manifest has them.
. tests/compatibility/machines.sh

export PATH=$RAFTKV_TOOLS/helm/bin:$PATH KUBECONFIG=$work/node1/etc/kubernetes/super-admin.conf
readonly pki=/etc/kubernetes/pki

init_first_machine() {
    cat >init.yml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $(kubeadm version -o short | cut -d - -f 1)
controlPlaneEndpoint: 10.0.0.1:6443
proxy: {disabled: true}
END
    run_kubeadm 1 init phase certs all --config init.yml
    run_kubeadm 1 init phase kubeconfig all --config init.yml
    run_kubeadm 1 init phase etcd local --config init.yml
    run_kubeadm 1 init phase control-plane apiserver --config init.yml
    start_pod 1 etcd
    await_probes 1 etcd
    start_pod 1 kube-apiserver
    await_probes 1 kube-apiserver
    register_machine 1
    run_kubeadm 1 init phase upload-config all --config init.yml
    run_kubeadm 1 init phase bootstrap-token --config init.yml
}

# kubeadm adds a learner, writes the manifest, promotes the learner, and checks all members.
join_machine() {
    local joining
    (cd node1 && cp --parents ".$pki"/{ca,sa,front-proxy-ca,etcd/ca}.* "../node$1")
    cat >join.yml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: JoinConfiguration
controlPlane: {}
discovery: {file: {kubeConfigPath: $KUBECONFIG}}
END
    run_kubeadm "$1" join phase control-plane-prepare all --config join.yml
    run_kubeadm "$1" join phase etcd-join --config join.yml &
    joining=$!
    wait_for prints initial-cluster-state=existing cat "node$1/etc/kubernetes/manifests/etcd.yaml"
    start_pod "$1" etcd
    wait "$joining"
    await_probes "$1" etcd
    register_machine "$1"
}

run_kubeadm() {
    on "$1" kubeadm "${@:2}" -v 5 >>"kubeadm-$1.log" 2>&1 || fail "kubeadm ${*:2}: see kubeadm-$1.log"
}

# Creates the node and the mirror pods, in which kubeadm looks up the machine's addresses.
register_machine() {
    local pod
    kubectl create --validate=false -f - <<END
apiVersion: v1
kind: Node
metadata: {name: node$1, annotations: {kubeadm.alpha.kubernetes.io/cri-socket: "unix:///run/cri.sock"}}
END
    for pod in etcd kube-apiserver; do
        manifest "$1" $pod | jq --arg node "node$1" '.metadata.name += "-" + $node | .spec.nodeName = $node
            | .metadata.annotations["kubernetes.io/config.mirror"] = "test"' |
            kubectl create --validate=false -f -
    done
}

# `manifest N POD` prints a manifest as JSON.
manifest() {
    kubectl patch --local --patch '{}' -o json -f "node$1/etc/kubernetes/manifests/$2.yaml"
}

start_pod() {
    local lines command
    lines=$(manifest "$@" | jq -r '.spec.containers[0].command[]')
    mapfile -t command <<<"$lines"
    start "$1" "$2" env --ignore-environment "PATH=$RAFTKV_TOOLS/kubernetes/bin:/usr/bin" "${command[@]}"
}

await_probes() {
    local kind
    for kind in startup liveness readiness; do
        wait_for probe "$1" "$2" "$kind"
    done
}

# `probe N POD KIND` runs a probe once.
probe() {
    local url timeout
    read -r url timeout < <(manifest "$1" "$2" | jq -r --arg probe "$3Probe" '.spec.containers[0]
        | .[$probe] as {httpGet: $get, timeoutSeconds: $timeout}
        | .ports[] | select(.name == $get.port)
        | "\($get.scheme)://\($get.host):\(.containerPort)\($get.path) \($timeout)"')
    on "$1" curl -fsS --insecure --max-time "$timeout" "$url"
}

ctl() {
    on "$1" etcdctl --endpoints https://127.0.0.1:2379 --cacert $pki/etcd/ca.crt \
        --cert $pki/etcd/healthcheck-client.crt --key $pki/etcd/healthcheck-client.key "${@:2}"
}

# `stores N NAME` succeeds if a member has the config map with this name.
stores() {
    prints "/$2$" ctl "$1" get --keys-only "/registry/configmaps/default/$2"
}
