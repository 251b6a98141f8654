package main

// The requests that Kubernetes API servers send to their store. There is one API server for each
// member, and each object has 500 bytes.

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	objects     = "/registry/leases/kube-node-lease/"
	pageObjects = 500
	// Updates go to the first objects, so a large store gets as many versions per key as a small one.
	updatedObjects = 10_000
	// The age of an old revision, in writes.
	oldWrites = 40_000
	leases    = 10_000
	// The rate of the steady loads, per second, and the clients that share it.
	steadyRate    = 1000
	steadyClients = 100
	// The requests in flight at saturation.
	saturatingClients = 256
)

var (
	ctx    = context.Background()
	object = strings.Repeat("0123456789", 50)
)

func objectKey(number int) string {
	return fmt.Sprintf("%snode-%08d", objects, number)
}

// A load is a number of clients that send one request after another.
type load struct {
	clients int
	// Requests per second of all clients together, at random times. With 0, no client pauses.
	rate float64
	// Whether to send another request. By default, the load ends after `-duration`.
	continues func() bool
}

// run returns the number, the rate and the latencies of the requests.
func (l load) run(request func(client int)) results {
	begin := time.Now()
	if l.continues == nil {
		l.continues = func() bool { return time.Since(begin) < *duration }
	}
	var done sync.WaitGroup
	millis := make([][]float64, l.clients)
	for client := range l.clients {
		done.Go(func() {
			due := begin
			for l.continues() {
				if l.rate > 0 {
					due = due.Add(time.Duration(rand.ExpFloat64() * float64(l.clients) / l.rate * float64(time.Second)))
					time.Sleep(time.Until(due))
				}
				sent := time.Now()
				request(client)
				millis[client] = append(millis[client], time.Since(sent).Seconds()*1000)
			}
		})
	}
	done.Wait()
	return summarize(slices.Concat(millis...), time.Since(begin))
}

// summarize returns the number, the rate and the latencies of the requests of a period.
func summarize(millis []float64, period time.Duration) results {
	all := slices.Sorted(slices.Values(millis))
	count := float64(len(all))
	return results{"requests": count, "rate": count / period.Seconds(), "p50": all[len(all)/2], "p99": all[len(all)*99/100]}
}

// times returns a condition that holds for `count` requests.
func times(count int) func() bool {
	var sent atomic.Int64
	return func() bool { return sent.Add(1) <= int64(count) }
}

// of returns the connection of a client. Clients are spread over the members.
func (s store) of(client int) *clientv3.Client {
	return s[client%len(s)]
}

func create(s store) results {
	const batch = 100
	var batches atomic.Int64
	return load{clients: 8, continues: times((*keys + batch - 1) / batch)}.run(func(client int) {
		var puts []clientv3.Op
		for number := int(batches.Add(1)-1) * batch; number < *keys && len(puts) < batch; number++ {
			puts = append(puts, clientv3.OpPut(objectKey(number), object))
		}
		must(s.of(client).Txn(ctx).Then(puts...).Commit())
	})
}

// update replaces objects if their mod revision is unchanged. No two clients share an object.
func (l load) update(s store) results {
	known := must(s[0].Get(ctx, objects, clientv3.WithRange(objectKey(updatedObjects)), clientv3.WithKeysOnly())).Kvs
	return l.run(func(client int) {
		old := known[rand.IntN(len(known)/l.clients)*l.clients+client]
		key := string(old.Key)
		isUnchanged := clientv3.Compare(clientv3.ModRevision(key), "=", old.ModRevision)
		response := must(s.of(client).Txn(ctx).If(isUnchanged).Then(clientv3.OpPut(key, object)).Else(clientv3.OpGet(key)).Commit())
		if !response.Succeeded {
			log.Fatalf("%s has changed", key)
		}
		old.ModRevision = response.Header.Revision
	})
}

// watched updates objects while each API server watches all of them.
func (l load) watched(s store) results {
	for _, client := range s {
		responses := client.Watch(ctx, objects, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
		<-responses
		go func() {
			for response := range responses {
				check(response.Err())
			}
		}()
	}
	return l.update(s)
}

// page reads the objects from a key on. The response also counts the rest of them.
func (s store) page(from string, revision int64) *clientv3.GetResponse {
	end := clientv3.WithRange(clientv3.GetPrefixRangeEnd(objects))
	return must(s[0].Get(ctx, from, end, clientv3.WithLimit(pageObjects), clientv3.WithRev(revision)))
}

func firstPage(s store) results {
	return load{clients: 1}.run(func(int) { s.page(objects, 0) })
}

func oldPage(s store) results {
	revision := s.page(objects, 0).Header.Revision
	load{clients: saturatingClients, continues: times(oldWrites)}.update(s)
	return load{clients: 1}.run(func(int) { s.page(objects, revision) })
}

func count(s store) results {
	return load{clients: 1}.run(func(int) { must(s[0].Get(ctx, objects, clientv3.WithPrefix(), clientv3.WithCountOnly())) })
}

func get(s store) results {
	return load{clients: 1}.run(func(int) { must(s[0].Get(ctx, objectKey(0))) })
}

// list reads all objects at one revision, page by page, while they are updated at the steady rate.
func list(s store) results {
	var isListed atomic.Bool
	updates := make(chan results)
	go func() {
		updates <- load{steadyClients, steadyRate, func() bool { return !isListed.Load() }}.update(s)
	}()
	time.Sleep(time.Second)
	begin := time.Now()
	page := s.page(objects, 0)
	revision, listed := page.Header.Revision, len(page.Kvs)
	for page.More {
		page = s.page(string(page.Kvs[len(page.Kvs)-1].Key)+"\x00", revision)
		listed += len(page.Kvs)
	}
	seconds := time.Since(begin).Seconds()
	isListed.Store(true)
	if listed != *keys {
		log.Fatalf("the list has %d objects instead of %d", listed, *keys)
	}
	return results{"seconds": seconds, "p99": (<-updates)["p99"]}
}

// put sends plain writes at the rate of `renew`, for comparison.
func put(s store) results {
	return load{clients: steadyClients, rate: steadyRate}.run(func(client int) {
		must(s.of(client).Put(ctx, fmt.Sprintf("plain/%d", client), "value"))
	})
}

func grant(s store) results {
	return load{clients: saturatingClients, continues: times(leases)}.run(func(client int) { must(s.of(client).Grant(ctx, 3600)) })
}

func (l load) renew(s store) results {
	granted := must(s[0].Leases(ctx)).Leases
	return l.run(func(client int) {
		must(s.of(client).KeepAliveOnce(ctx, granted[rand.IntN(len(granted))].ID))
	})
}
