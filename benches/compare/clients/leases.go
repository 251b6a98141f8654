package main

import (
	"math/rand/v2"
	"sync"
	"time"
)

const (
	// The TTL of `etcdctl lock`. etcd's client renews a lease after a third of its TTL.
	ttlSeconds    = 10
	renewalPeriod = ttlSeconds * time.Second / 3
)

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
