// Sends loads to etcd's and Redis's APIs, and prints the results as JSON. `scripts/bench` runs it.
//
//	clients [FLAGS] LOAD ENDPOINT...        see `loads`; each endpoint gets one etcd client
//	clients [FLAGS] redis ADDRESS KIND...   see `redisRequest`
//	clients [FLAGS] calls ADDRESS           see `order`
//	clients drive [tuned]                   see `drive`
//	clients [FLAGS] links LISTEN=TARGET...  delays the traffic between members
//	clients [FLAGS] exec COMMAND...         runs a member whose syncs a fault can delay
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	watchers  = 1000
	rate      = 2000
	workers   = 64
	rangeKeys = 1000
	allKeys   = 100_000
	// The clients that open watches at the same time.
	watchOpeners   = 30
	openWatchesMax = 20_000
)

var (
	duration  = flag.Duration("duration", 10*time.Second, "how long a load runs")
	keys      = flag.Int("keys", updatedObjects, "the number of Kubernetes objects or sessions")
	roundTrip = flag.Duration("round-trip", 0, "the delay of a link")
	lightRate = flag.Float64("rate", 10, "the requests per second of the loads that have no fixed rate")
	faultFile = flag.String("fault", "", "the file that describes a fault, once it has begun")

	writtenBytes = flag.Int("value-bytes", 1000, "the size of sessions, and of the values that are written during a fault")
	countsWrites = flag.Bool("count-writes", false, "makes `exec` count the bytes that each sync has to store")
)

type results map[string]float64

var loads = map[string]func(store) results{
	"watch":        watch,
	"range":        ranges,
	"open-watches": openWatches,
	"sessions":     sessions,
	// Kubernetes' requests, and renewals. `create` comes first, and `grant` before `renew`.
	"create":    create,
	"get":       get,
	"page":      firstPage,
	"old-page":  oldPage,
	"count":     count,
	"list":      list,
	"update":    load{clients: 1}.update,
	"steady":    load{clients: steadyClients, rate: steadyRate}.watched,
	"saturated": load{clients: saturatingClients}.watched,
	"put":       put,
	"grant":     grant,
	"renew":     load{clients: steadyClients, rate: steadyRate}.renew,
	// One client at `-rate`.
	"light-update": func(s store) results { return load{clients: 1, rate: *lightRate}.update(s) },
	"light-renew":  func(s store) results { return load{clients: 1, rate: *lightRate}.renew(s) },
	// These call `awaitStart` after their warm-up.
	"regular-renew":   renewRegularly,
	"application":     application,
	"excess-writes":   excessWrites,
	"large-writes":    largeWrites,
	"write-until-eof": writeUntilEOF,
}

func main() {
	log.SetFlags(0)
	flag.Parse()
	// These never return.
	switch flag.Arg(0) {
	case "links":
		serveLinks(flag.Args()[1:])
	case "exec":
		execWithSlowSyncs(flag.Args()[1:])
	case "delay-syncs":
		delaySyncs()
	}
	if flag.Arg(0) == "drive" {
		drive(flag.Arg(1) == "tuned")
		return
	}
	if flag.Arg(0) == "calls" && flag.NArg() == 2 {
		serveOrders(flag.Arg(1))
		return
	}
	if flag.Arg(0) == "redis" && flag.NArg() > 2 {
		check(json.NewEncoder(os.Stdout).Encode(redisMix(flag.Arg(1), flag.Args()[2:])))
		return
	}
	measure, isKnown := loads[flag.Arg(0)]
	if !isKnown || flag.NArg() < 2 {
		log.Fatal("usage: clients [FLAGS] LOAD ENDPOINT...")
	}
	var s store
	for _, endpoint := range flag.Args()[1:] {
		s = append(s, connect(endpoint))
	}
	check(json.NewEncoder(os.Stdout).Encode(measure(s)))
}

// connect returns a client that does not log its retries. The loads report all errors themselves.
func connect(endpoints ...string) *clientv3.Client {
	return must(clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()}))
}

// awaitStart reports the end of the warm-up, and waits for a line that starts the measurement.
func awaitStart() {
	fmt.Println("ready")
	must(os.Stdin.Read(make([]byte, 1)))
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// watch measures the time from sending a write to receiving its event. Each watcher has a prefix.
func watch(s store) results {
	start := time.Now()
	var lock sync.Mutex
	var millis []float64
	for i := range watchers {
		check(s.watch(fmt.Sprintf("watched/%d/", i), func(value string) {
			sent, err := strconv.ParseInt(value, 10, 64)
			check(err)
			took := time.Since(start) - time.Duration(sent)
			lock.Lock()
			defer lock.Unlock()
			millis = append(millis, took.Seconds()*1000)
		}))
	}
	due := make(chan int, rate)
	var done sync.WaitGroup
	for range workers {
		done.Add(1)
		go func() {
			defer done.Done()
			for i := range due {
				check(s.put(fmt.Sprintf("watched/%d/key", i%watchers), strconv.FormatInt(int64(time.Since(start)), 10)))
			}
		}()
	}
	writes := int(duration.Seconds() * rate)
	begin := time.Now()
	for i := range writes {
		time.Sleep(time.Until(begin.Add(time.Duration(i) * time.Second / rate)))
		due <- i
	}
	close(due)
	done.Wait()
	for range 100 {
		lock.Lock()
		received := len(millis)
		lock.Unlock()
		if received >= writes {
			break
		}
		time.Sleep(50 * time.Millisecond)
	}
	lock.Lock()
	defer lock.Unlock()
	slices.Sort(millis)
	return results{
		"p50":  millis[len(millis)/2],
		"p99":  millis[len(millis)*99/100],
		"lost": float64(writes - len(millis)),
	}
}

// openWatches measures how many watches are created per second. They stay open, and those of one
// connection share a stream.
func openWatches(s store) results {
	begin, isBelowMax := time.Now(), times(openWatchesMax)
	continues := func() bool { return time.Since(begin) < *duration && isBelowMax() }
	return load{clients: watchOpeners, continues: continues}.run(func(client int) {
		prefix := objectKey(rand.IntN(*keys))
		response := <-s.of(client).Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		check(response.Err())
		if !response.Created {
			log.Fatalf("the watch of %s ended before it was created", prefix)
		}
	})
}

// ranges measures how many ranges of 1000 keys are read per second. `raftkv bench` has written them.
func ranges(s store) results {
	var done sync.WaitGroup
	var counts [workers]int
	begin := time.Now()
	for i := range workers {
		done.Add(1)
		go func() {
			defer done.Done()
			for time.Since(begin) < *duration {
				first := rand.IntN(allKeys/rangeKeys) * rangeKeys
				key := func(number int) string { return fmt.Sprintf("_bench/%011d", number) }
				found, err := s.any().Get(context.Background(), key(first), clientv3.WithRange(key(first+rangeKeys)))
				check(err)
				if len(found.Kvs) != rangeKeys {
					log.Fatalf("%d keys starting at %s", len(found.Kvs), key(first))
				}
				counts[i]++
			}
		}()
	}
	done.Wait()
	sum := 0
	for _, count := range counts {
		sum += count
	}
	return results{"rate": float64(sum) / time.Since(begin).Seconds()}
}

type store []*clientv3.Client

// any returns one of the connections. They get the same share of the load.
func (s store) any() *clientv3.Client {
	return s[rand.IntN(len(s))]
}

func (s store) put(key, value string) error {
	_, err := s.any().Put(context.Background(), key, value)
	return err
}

// watch calls seen for each value below prefix. It returns once the watch is established.
func (s store) watch(prefix string, seen func(string)) error {
	client := s.any()
	events := client.Watch(context.Background(), prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	<-events
	go func() {
		for response := range events {
			for _, event := range response.Events {
				seen(string(event.Kv.Value))
			}
		}
	}()
	return nil
}
