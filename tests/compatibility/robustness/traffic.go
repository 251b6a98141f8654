package main

import (
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"strings"
	"sync"
	"time"
	_ "unsafe" // For go:linkname.

	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.uber.org/zap"
	"golang.org/x/time/rate"
	"google.golang.org/grpc/backoff"
)

const requestsPerSecond = 200

// etcd's recording client has no dial options. With gRPC's default backoff, it would miss the first
// second after each restart.
//
//go:linkname reconnect google.golang.org/grpc/internal/backoff.DefaultExponential
var reconnect struct{ Config backoff.Config }

func init() {
	reconnect.Config.BaseDelay = 40 * time.Millisecond
	reconnect.Config.MaxDelay = 80 * time.Millisecond
}

// record runs the traffic and the faults, and returns the history.
func record(c cluster) *history {
	began, ids := time.Now(), identity.NewIDProvider()
	clients := client.NewSet(ids, began)
	check(traffic.CheckEmptyDatabaseAtStart(within(timeout), zap.NewNop(), c.endpoints(), clients))
	lastRevision, watchResult := make(chan int64, 1), make(chan error, 1)
	go func() {
		watchResult <- client.CollectClusterWatchEvents(context.Background(), client.CollectClusterWatchEventsParam{
			Lg: zap.NewNop(), Endpoints: c.endpoints(), MaxRevisionChan: lastRevision, ClientSet: clients,
		})
	}()

	running, finish := context.WithCancel(context.Background())
	w := &workload{running: running, clients: clients, endpoints: c.endpoints()}
	w.startRequests(ids)
	w.startCompactions()
	w.startLongWatches()
	c.injectFaults(began)
	finish()
	w.workers.Wait()

	var revision int64
	retry("the last write", func() error {
		response, err := w.newClient().Put(within(timeout), "last", fmt.Sprint(ids.NewRequestID()))
		if err == nil {
			revision = response.Header.Revision
		}
		return err
	})
	lastRevision <- revision
	select {
	case err := <-watchResult:
		check(err)
	case <-time.After(timeout):
		log.Fatalf("a watch has not reached revision %d after %v", revision, timeout)
	}
	for _, m := range c {
		reader := must(clients.NewClient([]string{m.endpoint()}))
		must(reader.Range(within(timeout), "!", "~", 0, 0, false))
	}
	compareHashes(c, revision)
	return newHistory(clients.Reports())
}

func compareHashes(c cluster, revision int64) {
	hashes := map[uint32]int{}
	for _, m := range c {
		hashes[must(m.client.HashKV(within(timeout), m.endpoint(), revision)).Hash]++
	}
	if len(hashes) != 1 {
		log.Fatalf("HashKV differs between the members at revision %d: %v", revision, hashes)
	}
}

type workload struct {
	running   context.Context
	workers   sync.WaitGroup
	clients   *client.ClientSet
	endpoints []string
}

func (w *workload) startRequests(ids identity.Provider) {
	requests := traffic.RunTrafficLoopParam{
		IDs:                                ids,
		Finish:                             w.running.Done(),
		QPSLimiter:                         rate.NewLimiter(requestsPerSecond, requestsPerSecond),
		KeyStore:                           traffic.NewKeyStore(10, "key"),
		Storage:                            traffic.NewKubernetesStorage(),
		LeaseIDStorage:                     identity.NewLeaseIDStorage(),
		NonUniqueRequestConcurrencyLimiter: traffic.NewConcurrencyLimiter(3),
	}
	watches := traffic.RunWatchLoopParam{
		Config:     traffic.WatchDefault,
		Finish:     requests.Finish,
		Logger:     zap.NewNop(),
		QPSLimiter: requests.QPSLimiter,
		KeyStore:   requests.KeyStore,
		Storage:    requests.Storage,
	}
	ctx, mix := context.Background(), profiles[*profile]
	check(traffic.SimulateKeyValueTraffic(ctx, &w.workers, &traffic.KeyValueMedium, w.endpoints, w.clients, mix, requests))
	check(traffic.SimulateWatchTraffic(ctx, &w.workers, &watches.Config, w.endpoints, w.clients, mix, watches))
}

func (w *workload) startCompactions() {
	compactor := w.newClient()
	settings := traffic.RunCompactLoopParam{Period: 200 * time.Millisecond, Finish: w.running.Done()}
	w.repeat(func() {
		// etcd's loop picks a random revision between the last compaction and the first member's
		// revision. It panics if that member is so far behind that the range is empty.
		defer func() {
			if cause := recover(); cause != nil && !strings.HasPrefix(fmt.Sprint(cause), "invalid argument to Int") {
				panic(cause)
			}
		}()
		profiles[*profile].RunCompactLoop(context.Background(), compactor, settings)
	})
}

// startLongWatches adds what etcd's traffic lacks: watches that share a stream with progress
// requests, and that last long enough to resume at another member.
func (w *workload) startLongWatches() {
	shared := w.newClient()
	for _, prefix := range []string{"", "", "key1", "/registry/pods/default/a", "compact"} {
		w.repeat(func() {
			current, err := shared.Get(within(time.Second), "key")
			if err != nil {
				return // The history has the error.
			}
			ctx, cancel := context.WithTimeout(w.running, rand.N(8*time.Second))
			defer cancel()
			start := max(1, current.Header.Revision+5-rand.Int64N(20))
			for range shared.Watch(ctx, prefix, start, true, true, true) {
				// The client records each response.
			}
		})
	}
	// A request may fail during a fault. The validator checks the notifications that arrive.
	w.repeat(func() { _ = shared.RequestProgress(w.running) })
}

func (w *workload) newClient() *client.RecordingClient {
	return must(w.clients.NewClient(w.endpoints))
}

func (w *workload) repeat(step func()) {
	w.workers.Go(func() {
		for w.running.Err() == nil {
			step()
			randomDelay(20, 100)
		}
	})
}
