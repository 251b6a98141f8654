# shellcheck shell=bash
# Runs the test suites of Kubernetes and etcd.

check_storage() {
    local module=$repository/tests/compatibility/kubernetes suite tests name
    run_kubernetes_tests Storage
    # A new version of the suite may add tests.
    suite=$(go list -C "$module" -f '{{.Dir}}' k8s.io/apiserver/pkg/storage/testing)
    tests=$(grep -ohP '^func \KRun(?!Benchmark)\w+' "$suite"/*.go)
    for name in $tests; do
        prints "$name" grep -w "suite.$name" "$module/storage_test.go"
    done
    echo "all $(wc -l <<<"$tests") tests of the suite pass"
}

check_envtest() {
    install kubernetes kubernetes-server=1.34.3
    export KUBEBUILDER_ASSETS=$RAFTKV_TOOLS/kubernetes/bin
    run_kubernetes_tests Envtest
}

run_kubernetes_tests() {
    link_server
    # Kubernetes' packages compile much faster without optimization.
    go test -C "$repository/tests/compatibility/kubernetes" -c -o "$RAFTKV_TOOLS/go/" -vet=off \
        -gcflags 'k8s.io/...=-N -l -dwarf=false' -ldflags -w
    TEST_ASSET_ETCD=$server kubernetes.test -test.run "$1" -test.v -test.timeout 20m 2>&1 | tee tests.log |
        grep --text -E '^--- |--- FAIL|--- SKIP|^panic'
}

check_robustness() {
    # Frequent snapshots make a member that was down catch up from one.
    local member="raftkv --id {id} --data-dir {dir} --listen {client} --listen-peer {listen}
        --cluster http://{peer1},http://{peer2},http://{peer3}
        --snapshot-count 50 --snapshot-log-bytes 8KiB --wal-segment-bytes 16MiB"
    if $against_etcd; then
        build_etcd
        member="etcd --name m{id} --data-dir {dir} --listen-client-urls http://{client}
            --advertise-client-urls http://{client} --listen-peer-urls http://{listen}
            --initial-advertise-peer-urls http://{peer}
            --initial-cluster m1=http://{peer1},m2=http://{peer2},m3=http://{peer3}
            --snapshot-count 50 --snapshot-catchup-entries 20"
    fi
    go build -C "$repository/tests/compatibility/robustness" -o "$RAFTKV_TOOLS/go/" .
    robustness -member "$member" -profile etcd -falsify
    robustness -member "$member" -profile etcd-delete
    robustness -member "$member" -profile kubernetes
    robustness -member "$member" -profile kubernetes-delete
}
