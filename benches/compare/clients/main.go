// Measures watches, lists and ranges over the etcd API. `scripts/bench` runs it.
//
//	clients watch ENDPOINT   1000 watchers of a prefix each, and 2000 writes per second
//	clients list ENDPOINT    lists all keys in pages of 10,000
//	clients range ENDPOINT   64 readers of 1000 keys each, which `raftkv bench` has written
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	watchers    = 1000
	rate        = 2000
	workers     = 64
	duration    = 10 * time.Second
	page        = 10_000
	rangeKeys   = 1000
	allKeys     = 100_000
	connections = 4 // as in etcd's benchmark
)

func main() {
	log.SetFlags(0)
	if len(os.Args) != 3 {
		log.Fatal("usage: clients watch|list|range ENDPOINT")
	}
	s := make(store, connections)
	for i := range s {
		client, err := clientv3.New(clientv3.Config{Endpoints: []string{os.Args[2]}})
		check(err)
		s[i] = client
	}
	measure := map[string]func(store) map[string]float64{"watch": watch, "list": list, "range": ranges}[os.Args[1]]
	check(json.NewEncoder(os.Stdout).Encode(measure(s)))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// watch measures the time from sending a write to receiving its event.
func watch(s store) map[string]float64 {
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
	return map[string]float64{
		"p50":  millis[len(millis)/2],
		"p99":  millis[len(millis)*99/100],
		"lost": float64(writes - len(millis)),
	}
}

// list measures how fast all keys are read, as they were at one revision.
func list(s store) map[string]float64 {
	begin := time.Now()
	keys, last, revision := 0, "", int64(0)
	for {
		n, next, at, err := s.list(last, revision)
		check(err)
		keys, last, revision = keys+n, next, at
		if last == "" {
			break
		}
	}
	return map[string]float64{"keys": float64(keys), "keys_per_second": float64(keys) / time.Since(begin).Seconds()}
}

// ranges measures how many ranges of 1000 keys are read per second.
func ranges(s store) map[string]float64 {
	var done sync.WaitGroup
	var counts [workers]int
	begin := time.Now()
	for i := range workers {
		done.Add(1)
		go func() {
			defer done.Done()
			for time.Since(begin) < duration {
				first := rand.IntN(allKeys/rangeKeys) * rangeKeys
				key := func(number int) string { return fmt.Sprintf("key-%011d", number) }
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
	return map[string]float64{"rate": float64(sum) / time.Since(begin).Seconds()}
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

// list returns the size and the last key of the page that follows the given key.
func (s store) list(after string, revision int64) (int, string, int64, error) {
	options := []clientv3.OpOption{clientv3.WithFromKey(), clientv3.WithLimit(page), clientv3.WithRev(revision)}
	response, err := s[0].Get(context.Background(), after+"\x00", options...)
	if err != nil {
		return 0, "", 0, err
	}
	if revision == 0 {
		revision = response.Header.Revision
	}
	last := ""
	if response.More {
		last = string(response.Kvs[len(response.Kvs)-1].Key)
	}
	return len(response.Kvs), last, revision, nil
}
