#!/usr/bin/env bash
# Builds a one-node Kubernetes cluster with kubeadm, containerd, the kubelet, kube-proxy and CoreDNS.
# raftkv's image is the control plane's etcd, set up as docs/etcd-flags.md describes.
#
# The node runs in namespaces and cgroups of its own, so that it changes nothing on the machine. Its
# files are in $work. It has a default storage class, but enforces no NetworkPolicy.
. tests/release/packaging/lib.sh

readonly kubernetes_version=1.34.3 node_address=10.0.0.1
readonly controllers=(blkio cpu cpuacct cpuset devices freezer memory pids)
export PATH=$RAFTKV_TOOLS/kubernetes/bin:$RAFTKV_TOOLS/dns/bin:$PATH KUBECONFIG=/etc/kubernetes/admin.conf

# Prints why this machine cannot confine a node, or nothing if it can.
why_no_node() {
    local name
    for name in "${controllers[@]}"; do
        if [[ ! -w /sys/fs/cgroup/$name/cgroup.procs || -z $(own_cgroup "$name") ]]; then
            echo "it needs root, and cgroup v1 with a separate hierarchy for $name"
            return
        fi
    done
    # The node would load missing modules into the machine's kernel.
    for name in br_netfilter nf_conntrack nf_nat nf_tables overlay veth; do
        if [[ -e /proc/modules && ! -d /sys/module/$name ]] && modprobe --dry-run --first-time "$name" &>/dev/null; then
            echo "the kernel module $name is not loaded"
            return
        fi
    done
    # The package would start a service, and would replace the one that comes with Docker.
    if ! dpkg-query --status containerd &>/dev/null &&
        { command -v containerd >/dev/null || ! grep -qs 'exit 101' /usr/sbin/policy-rc.d; }; then
        echo "it needs Debian's package containerd, which it cannot install without changing a service"
    elif [[ $repository/:$RAFTKV_TOOLS/ =~ (^|:)/(opt|var/lib|var/log|var/tmp)/ ]]; then
        echo "the node hides /opt, /var/lib, /var/log and /var/tmp, so the repository and its tools must be elsewhere"
    fi
}

own_cgroup() {
    awk -F : -v name="$1" '$2 == name { print $3 }' /proc/self/cgroup
}

install_node_tools() {
    .ci/install-tools system buildah busybox-static containerd containernetworking-plugins curl etcd-client \
        iproute2 iptables jq runc
    .ci/install-tools kubernetes "kubernetes-server=$kubernetes_version"
    .ci/install-tools helm kubernetes-helm=4.2.0 "kubernetes-client=$kubernetes_version"
    .ci/install-tools dns coredns=1.8.4
}

# Like `isolate`, but also hides the machine's cgroups, sysctls, host name and system directories.
isolate_node() {
    (($$ == 1)) || run_in_new_cgroups "$@"
    isolate "$@"
    hostname node
    # A private mount namespace would keep the loop devices and namespaces of other tests alive.
    findmnt --raw --noheadings --output TARGET,SOURCE |
        awk '$1 != "/" && $2 ~ /^(\/dev\/loop|nsfs)/ { print $1 }' | xargs --no-run-if-empty umount --lazy --quiet || true
    confine_cgroups
    confine_sysctls
    confine_directories
    mount --make-rshared /

    echo "$node_address node" >>hosts
    mount --bind hosts /etc/hosts
    rm -f /etc/resolv.conf
    echo "nameserver $node_address" >/etc/resolv.conf
    ip link add lan up type bridge
    ip address add "$node_address/24" dev lan
    ip route add default dev lan
    sysctl --quiet net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=1
    unset all_proxy ALL_PROXY
    export HOME=$work
}

# Runs the test again below the cgroups of this process, deletes the new cgroups, and exits.
run_in_new_cgroups() {
    local name group status=0
    cgroups=()
    trap delete_cgroups EXIT
    for name in "${controllers[@]}"; do
        group=/sys/fs/cgroup/$name$(own_cgroup "$name")/raftkv-node-$$
        mkdir "$group"
        cgroups+=("$group")
        case $name in
        # A new cpuset has no CPUs.
        cpuset) cp "$group"/../cpuset.{cpus,mems} "$group" ;;
        # With the default, the whole node would get as much CPU time as one process beside it.
        cpu) echo 4096 >"$group/cpu.shares" ;;
        esac
    done
    (
        for group in "${cgroups[@]}"; do
            echo "$BASHPID" >"$group/cgroup.procs"
        done
        mkdir -p "$work"
        find "$work" -mindepth 1 -delete
        exec unshare --mount --net --pid --uts --ipc --cgroup --mount-proc --kill-child "tests/$test_path" "$@"
    ) &
    # The first process of a PID namespace ignores other signals.
    trap 'kill -KILL $!' INT TERM
    wait $! || status=$?
    exit "$status"
}

delete_cgroups() {
    local group
    for group in "${cgroups[@]}"; do
        # A cgroup is busy until its last process has exited.
        wait_for find "$group" -depth -type d -delete
    done
}

# In a cgroup namespace, a new mount shows only the node's own subtree.
confine_cgroups() {
    local name
    umount --lazy /sys
    mount -t sysfs sysfs /sys
    mount -o remount,bind,ro /sys
    mount -t tmpfs none /sys/fs/cgroup
    for name in "${controllers[@]}"; do
        mount --mkdir -t cgroup -o "$name" cgroup "/sys/fs/cgroup/$name"
    done
}

# Only the sysctls in `net` belong to a namespace. The others become read-only, and the kubelet gets
# ordinary files for those that it insists on writing.
confine_sysctls() {
    local name
    mount --bind /proc/sys/net /proc/sys/net
    mount --rbind /proc/sys /proc/sys
    mount -o remount,bind,ro /proc/sys
    for name in vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops,keys/root_max{keys,bytes}}; do
        install -D -m 644 /dev/stdin "/run/sysctl/$name" <<<"$(<"/proc/sys/$name")"
        mount --bind "/run/sysctl/$name" "/proc/sys/$name"
    done
}

confine_directories() {
    local path
    for path in /var/lib /var/log /var/tmp /opt; do
        mkdir -p "root$path"
        mount --bind "root$path" "$path"
    done
    for path in /etc /usr/libexec; do
        mkdir -p "root$path" "overlay$path"
        mount -t overlay -o "lowerdir=$path,upperdir=$work/root$path,workdir=$work/overlay$path" overlay "$path"
    done
}

start_node() {
    start_containerd
    import_control_plane
    collect_image_files
    run_block etcd-flags kubeadm 1
    run_kubeadm_init
    kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr 10.244.0.0/24 --conntrack-max-per-core 0 \
        --oom-score-adj 0 2>kube-proxy.log &
    start_dns
    create_volumes
    kubectl wait node/node --for condition=Ready --timeout 2m
    wait_for getent hosts kubernetes.default.svc.cluster.local
}

start_containerd() {
    mkdir -p /etc/containerd
    # containerd uses the first network in this directory, which may be that of the machine's podman.
    mount --mkdir -t tmpfs none /etc/cni/net.d
    jq --null-input '{cniVersion: "1.0.0", name: "pods", plugins: [{type: "bridge", isDefaultGateway: true,
        hairpinMode: true, ipam: {type: "host-local", subnet: "10.244.0.0/24"}}]}' >/etc/cni/net.d/pods.conflist
    cat >/etc/containerd/config.toml <<END
version = 2
# This plugin loads a kernel module.
disabled_plugins = ["io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
cni.bin_dir = "/usr/lib/cni"
sandbox_image = "registry.k8s.io/pause:v$kubernetes_version"
# Otherwise the node's processes would be the last that the machine's OOM killer chooses.
restrict_oom_score_adj = true
END
    containerd 2>containerd.log &
    wait_for ctr version
}

# No registry is reachable. So one image has the programs of the control plane, under all their names.
# Without a command, it sleeps like the pause container.
import_control_plane() {
    local name
    install -D -t control-plane/bin /bin/busybox "$RAFTKV_TOOLS"/kubernetes/bin/kube-{apiserver,controller-manager,scheduler}
    cp --parents --dereference /lib*/ld-linux*.so.* control-plane
    printf '%s\n' 'FROM scratch' 'COPY . /' 'ENV PATH=/bin' 'CMD ["busybox", "sleep", "inf"]' >control-plane/Dockerfile
    run_buildah build --quiet --format docker --isolation chroot --tag "registry.k8s.io/pause:v$kubernetes_version" control-plane
    docker push "registry.k8s.io/pause:v$kubernetes_version"
    for name in kube-{apiserver,controller-manager,scheduler}; do
        ctr --namespace k8s.io images tag registry.k8s.io/{pause,"$name"}:v$kubernetes_version
    done
    rm -r control-plane
}

# Prepares $RAFTKV_BIN for the Dockerfile. A binary from `cargo build` also needs its libraries.
collect_image_files() {
    local libraries
    "$repository/deploy/container/collect-files" "$RAFTKV_BIN" image
    if libraries=$(ldd "$RAFTKV_BIN" 2>/dev/null | grep -o '/[^ ]*'); then
        xargs cp --parents --dereference -t image/read-only <<<"$libraries"
        echo 'hosts: files dns' >image/read-only/etc/nsswitch.conf
    fi
}

# Serves the pages' `docker build` and `docker push`. The build skips the compilation, as in
# scripts/release, and a push loads the image into containerd.
docker() {
    case $1 in
    build)
        (cd "$repository" && run_buildah build --quiet --format docker --isolation chroot \
            --build-context "files=$work/image" "${@:2:$#-2}" "$work/image")
        ;;
    push)
        run_buildah push --quiet "$2" "docker-archive:$work/image.tar:$2"
        ctr --namespace k8s.io images import "$work/image.tar"
        rm "$work/image.tar"
        ;;
    *) fail "the test cannot run docker $1" ;;
    esac
}

run_buildah() {
    buildah --root "$work/buildah" --runroot /run/buildah --storage-driver vfs "$@"
}

run_kubeadm_init() {
    cat >kubeadm.yaml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: $node_address}
nodeRegistration: {taints: []}
skipPhases: [preflight, addon]
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
clusterDNS: [$node_address]
failSwapOn: false
oomScoreAdj: 0
# How full the machine is must not matter.
evictionHard: {memory.available: "0%", nodefs.available: "0%", imagefs.available: "0%"}
imageGCHighThresholdPercent: 100
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v$kubernetes_version
controllerManager: {extraArgs: [{name: leader-elect, value: "false"}]}
scheduler: {extraArgs: [{name: leader-elect, value: "false"}]}
$(block etcd-flags kubeadm 2)
END
    # kubeadm expects systemd to start the kubelet, once it has written its files.
    {
        wait_for test -f /var/lib/kubelet/config.yaml -a -f /etc/kubernetes/manifests/kube-scheduler.yaml
        exec kubelet --config /var/lib/kubelet/config.yaml --kubeconfig /etc/kubernetes/kubelet.conf 2>kubelet.log
    } &
    kubeadm init --config kubeadm.yaml &>kubeadm.log || fail "kubeadm init: see $work/kubeadm.log"
}

# The records are cached for 30 s, as with the Corefile that kubeadm installs.
start_dns() {
    cat >Corefile <<END
cluster.local {
    kubernetes {
        kubeconfig $KUBECONFIG kubernetes-admin@kubernetes
        ttl 30
    }
    cache 30
}
. {
    template ANY ANY {
        rcode NXDOMAIN
    }
}
END
    coredns &>coredns.log &
}

# No volume is used twice. Each has a `lost+found`, like a new ext4 file system.
create_volumes() {
    install -d -m 700 /var/lib/volumes/{1..50}/lost+found
    jq --null-input '{apiVersion: "storage.k8s.io/v1", kind: "StorageClass", provisioner: "kubernetes.io/no-provisioner",
            metadata: {name: "local", annotations: {"storageclass.kubernetes.io/is-default-class": "true"}}},
        (range(1; 51) | {apiVersion: "v1", kind: "PersistentVolume", metadata: {name: "volume-\(.)"}, spec: {
            storageClassName: "local", capacity: {storage: "8Gi"}, accessModes: ["ReadWriteOnce"],
            local: {path: "/var/lib/volumes/\(.)"}, nodeAffinity: {required: {nodeSelectorTerms: [
                {matchExpressions: [{key: "kubernetes.io/hostname", operator: "In", values: ["node"]}]}]}}}})' |
        kubectl create -f - >/dev/null
}

# `run_block PAGE HEADING N` runs a code block of a page in this shell, after the sed script $replace.
run_block() {
    local commands
    commands=$(block "$@" | sed -e "${replace-}")
    [[ -n $commands ]] || fail "docs/$1.md has no block $3 under '$2'"
    eval "$commands"
}
