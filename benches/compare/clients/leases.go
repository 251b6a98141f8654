package main

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// The TTL of `etcdctl lock`. etcd's client renews a lease after a third of its TTL.
	ttlSeconds    = 10
	renewalPeriod = ttlSeconds * time.Second / 3
	// As in crates/tools/bench/src/library.rs.
	sessionSeconds = 60
)

// sessions writes random sessions, and extends their TTLs. Each session has a lease whose ID follows
// from its number, so the load can continue that of an earlier process.
func sessions(s store) results {
	value := strings.Repeat("v", *writtenBytes)
	return load{clients: workers}.run(func(number int) {
		client, lease := s.of(number), clientv3.LeaseID(1+rand.IntN(*keys))
		_, err := client.KeepAliveOnce(ctx, lease)
		if errors.Is(err, rpctypes.ErrLeaseNotFound) {
			// The client's own `Grant` cannot choose the ID.
			grant := etcdserverpb.LeaseGrantRequest{ID: int64(lease), TTL: sessionSeconds}
			_, err = clientv3.RetryLeaseClient(client).LeaseGrant(ctx, &grant)
		}
		// Another client may have been first.
		if !errors.Is(rpctypes.Error(err), rpctypes.ErrLeaseExist) {
			check(err)
		}
		must(client.Put(ctx, fmt.Sprintf("_bench/%011d", lease), value, clientv3.WithLease(lease)))
	})
}

// renewRegularly keeps as many leases alive as it takes to send `-rate` renewals per second. The
// warm-up lasts until each lease has had its first renewal.
func renewRegularly(s store) results {
	var warm sync.WaitGroup
	var lock sync.Mutex
	var millis []float64
	for holder := range int(*lightRate * renewalPeriod.Seconds()) {
		warm.Add(1)
		go func() {
			time.Sleep(rand.N(renewalPeriod))
			due := time.Tick(renewalPeriod)
			client := s.of(holder)
			lease := must(client.Grant(ctx, ttlSeconds)).ID
			must(client.KeepAliveOnce(ctx, lease))
			warm.Done()
			for range due {
				sent := time.Now()
				must(client.KeepAliveOnce(ctx, lease))
				took := time.Since(sent)
				lock.Lock()
				millis = append(millis, took.Seconds()*1000)
				lock.Unlock()
			}
		}()
	}
	warm.Wait()
	// The slowest member, and etcd's database, store the last of those a little later.
	time.Sleep(time.Second)
	awaitStart()
	lock.Lock()
	millis = nil
	lock.Unlock()
	time.Sleep(*duration)
	lock.Lock()
	defer lock.Unlock()
	return summarize(millis, *duration)
}
