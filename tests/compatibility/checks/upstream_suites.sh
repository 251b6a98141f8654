# shellcheck shell=bash
# Runs the test suites of Kubernetes, etcd and Cilium, and compares the gateway with etcd's.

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
    local seed=${SEED:-$RANDOM}
    echo "SEED=$seed"
    run_robustness "$seed" etcd -member "$member" -falsify
    run_robustness $((seed + 1)) etcd-delete -member "$member"
    run_robustness $((seed + 2)) kubernetes -member "$member"
    run_robustness $((seed + 3)) kubernetes-delete -member "$member"
}

# `run_robustness SEED PROFILE FLAG...` runs one profile. The seed chooses only the number of worker
# threads, because etcd's traffic takes no seed.
run_robustness() {
    local choices=(1 4 8)
    local threads=${choices[$1 % 3]}
    $against_etcd || echo "$2: the members run with --worker-threads $threads"
    RAFTKV_WORKER_THREADS=$threads robustness -profile "${@:2}"
}

check_etcd_suites() {
    local module sibling
    install system curl iproute2
    # The suites belong to the release that `raftkv etcd` stands in for.
    module=$(download_module "go.etcd.io/etcd/tests/v3@v$(raftkv etcd --version | sed -n 's/etcd Version: //p')")
    # The module refers to the rest of etcd by paths. Without those, Go uses the releases.
    cat "$module/go.mod" >suites.mod
    cat "$module/go.sum" >suites.sum
    while read -r sibling _; do
        go mod edit -dropreplace "$sibling" suites.mod
    done < <(grep '=> \.\./' "$module/go.mod")
    local in_module=(-C "$module" -modfile "$PWD/suites.mod" -mod=mod -ldflags '-s -w')
    go test "${in_module[@]}" -c -vet=off -o "$PWD" -tags e2e ./common
    go test "${in_module[@]}" -c -vet=off -o "$PWD" ./e2e
    go build "${in_module[@]}" -o "$PWD/bin/" go.etcd.io/etcd/{etcdctl,etcdutl}/v3
    go build "${in_module[@]}" -o "$PWD/bin/real-etcd" go.etcd.io/etcd/server/v3
    ln -s "$module/fixtures" .
    ln -s "$binary" bin/raftkv
    ln -s "$repository/tests/compatibility/etcd_suites/wrapper" bin/etcd
    as_root "$repository/tests/compatibility/etcd_suites/run.py"
}

check_cilium() {
    local module address=github.com/cilium/cilium/pkg/kvstore.etcdDummyAddress
    module=$(download_module github.com/cilium/cilium@v1.20.6)
    link_server
    start etcd "$server" --listen-client-urls "$etcd_url" --advertise-client-urls "$etcd_url" \
        --listen-peer-urls http://127.0.0.1:17380
    wait_until grep -q "ready to serve client requests" etcd.log
    # Without the variable, the tests that need etcd are skipped.
    INTEGRATION_TESTS=true go test -C "$module" -mod=readonly -vet=off -count=1 -p 1 -v \
        -ldflags "-X $address=$etcd_url" ./pkg/kvstore/... 2>&1 | tee tests.log | grep --text -E '^--- |^ok|FAIL|^panic'
    fails_with 0 grep --count '^--- SKIP' tests.log
}

# Prints the directory of a Go module.
download_module() {
    go mod download -json "$1" | sed -n 's/.*"Dir": "\(.*\)",/\1/p'
}

check_wire() {
    build_etcd
    "$repository/tests/compatibility/wire.py" raftkv "$RAFTKV_TOOLS/go/etcd" 17379 17380
}
