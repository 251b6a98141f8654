package main

// The light load of the slow faults: a writer and a reader, and for each member a watcher and a
// lock holder.

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	// The default of etcdctl.
	requestTimeout = 5 * time.Second
	// Each lock holder renews its lease twice during the warm-up.
	warmUp = renewalPeriod + time.Second
	// The time for the last check of a lock.
	recoveryTimeout = time.Minute
	writtenPrefix   = "written/"
)

// application returns the failures and the p99 of writes, reads and watch events, and the lost
// locks.
func application(s store) results {
	values, _ := runApplication(s)
	return values
}

// runApplication also returns the writes, in the order in which they were due.
func runApplication(s store) (results, []request) {
	var endpoints []string
	var watchers []*watcher
	var holders []holder
	for index, client := range s {
		endpoints = append(endpoints, client.Endpoints()...)
		watchers = append(watchers, startWatcher(client))
		holders = append(holders, takeLock(client, fmt.Sprintf("locks/%d", index)))
	}
	// Each of these sends its requests to the members in turn.
	writer, reader := connect(endpoints...), connect(endpoints...)
	value := strings.Repeat("v", *writtenBytes)
	must(writer.Put(ctx, "read", value))
	run := func(phase string, length time.Duration) (writes, reads []request) {
		var done sync.WaitGroup
		done.Go(func() {
			writes = openLoop(1, length, func(ctx context.Context, number int) error {
				_, err := writer.Put(ctx, writtenKey(phase, number), value)
				return err
			})
		})
		reads = openLoop(2, length, func(ctx context.Context, _ int) error {
			_, err := reader.Get(ctx, "read")
			return err
		})
		done.Wait()
		return writes, reads
	}

	run("warm-up", warmUp)
	// A stream stays at its member until it fails. So each member now has one watcher and one holder,
	// which can move like any client that knows all members.
	for _, client := range s {
		client.SetEndpoints(endpoints...)
	}
	awaitStart()
	writes, reads := run("measured", *duration)

	var events []request
	for number, write := range writes {
		if write.hasSucceeded() {
			for _, w := range watchers {
				events = append(events, w.await(writtenKey("measured", number), write.sent))
			}
		}
	}
	values := results{"locks": 0}
	for kind, requests := range map[string][]request{"writes": writes, "reads": reads, "events": events} {
		values["failed-"+kind], values["p99-"+kind] = failuresAndP99(requests)
	}
	for _, h := range holders {
		if !h.holdsLock() {
			values["locks"]++
		}
	}
	return values, writes
}

func writtenKey(phase string, number int) string {
	return fmt.Sprintf("%s%s/%d", writtenPrefix, phase, number)
}

// A request that has failed counts as one that took `requestTimeout`, so that a quick error cannot
// improve the p99.
type request struct {
	sent time.Time
	took time.Duration
	// When and how the request has really ended. Watch events have neither.
	ended time.Time
	err   error
}

func (r request) hasSucceeded() bool {
	return r.took < requestTimeout
}

func timeRequest(send func(ctx context.Context) error) request {
	r := request{sent: time.Now(), took: requestTimeout}
	limited, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	r.err = send(limited)
	r.ended = time.Now()
	if r.err == nil {
		r.took = min(r.took, r.ended.Sub(r.sent))
	}
	return r
}

// openLoop sends `-rate` requests per second, however slow the responses are. Their times are
// random, but the same for each seed.
func openLoop(seed uint64, length time.Duration, send func(ctx context.Context, number int) error) []request {
	random := rand.New(rand.NewPCG(seed, 0))
	offsets := make([]time.Duration, int(length.Seconds()**lightRate))
	for number := range offsets {
		offsets[number] = time.Duration(random.Int64N(int64(length)))
	}
	slices.Sort(offsets)
	requests, begin := make([]request, len(offsets)), time.Now()
	var done sync.WaitGroup
	for number, offset := range offsets {
		time.Sleep(time.Until(begin.Add(offset)))
		done.Go(func() {
			requests[number] = timeRequest(func(ctx context.Context) error { return send(ctx, number) })
		})
	}
	done.Wait()
	return requests
}

// failuresAndP99 returns a count and milliseconds.
func failuresAndP99(requests []request) (failures, p99 float64) {
	if len(requests) == 0 {
		return 0, requestTimeout.Seconds() * 1000
	}
	var millis []float64
	for _, r := range requests {
		millis = append(millis, r.took.Seconds()*1000)
		if !r.hasSucceeded() {
			failures++
		}
	}
	return failures, summarize(millis, *duration)["p99"]
}

// A watcher maps each written key to the time at which its event has arrived.
type watcher struct{ arrivals sync.Map }

func startWatcher(client *clientv3.Client) *watcher {
	w := new(watcher)
	responses := client.Watch(ctx, writtenPrefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	created := <-responses
	check(created.Err())
	go func() {
		for response := range responses {
			check(response.Err())
			for _, event := range response.Events {
				w.arrivals.Store(string(event.Kv.Key), time.Now())
			}
		}
	}()
	return w
}

// await returns the time from a write to its event, which has the same timeout as the write.
func (w *watcher) await(key string, sent time.Time) request {
	for {
		if arrival, hasArrived := w.arrivals.Load(key); hasArrived {
			return request{sent: sent, took: min(requestTimeout, arrival.(time.Time).Sub(sent))}
		}
		if time.Since(sent) >= requestTimeout {
			return request{sent: sent, took: requestTimeout}
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// A holder keeps a lock as `etcdctl lock` does.
type holder struct {
	session *concurrency.Session
	key     string
}

func takeLock(client *clientv3.Client, name string) holder {
	session := must(concurrency.NewSession(client, concurrency.WithTTL(ttlSeconds)))
	mutex := concurrency.NewMutex(session, name)
	check(mutex.Lock(ctx))
	return holder{session, mutex.Key()}
}

// holdsLock returns false if the session has ended, or if the cluster has deleted the lock's key.
func (h holder) holdsLock() bool {
	for begin := time.Now(); time.Since(begin) < recoveryTimeout; time.Sleep(100 * time.Millisecond) {
		limited, cancel := context.WithTimeout(ctx, requestTimeout)
		response, err := h.session.Client().Get(limited, h.key)
		cancel()
		if err == nil {
			return len(response.Kvs) == 1 && h.session.Ctx().Err() == nil
		}
	}
	log.Fatalf("cannot read %s, %v after the load", h.key, recoveryTimeout)
	return false
}
