// Loads a Kubernetes API server and checks its responses. `scripts/bench` runs it.
//
//	kubernetes URL TOKEN
//
// Workers create ConfigMaps, update each of them, increment a shared counter, list them in pages,
// and delete them. Watchers must see each change once and in order.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/kubernetes"
	typed "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/rest"
)

const (
	objects    = 2000
	versions   = 4 // of each object
	workers    = 24
	increments = 10 // of the shared counter, by each worker
	watchers   = 3
	page       = 300
	namespace  = "default"
	selector   = "load=yes"
)

var (
	ctx      = context.Background()
	requests atomic.Int64
)

// request returns the response to a request that must succeed.
func request[T any](response T, err error) T {
	requests.Add(1)
	check(err)
	return response
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	log.SetFlags(0)
	if len(os.Args) != 3 {
		log.Fatal("usage: kubernetes URL TOKEN")
	}
	config := &rest.Config{Host: os.Args[1], BearerToken: os.Args[2], QPS: -1}
	config.Insecure = true
	config.ContentType = "application/vnd.kubernetes.protobuf"
	client, err := kubernetes.NewForConfig(config)
	check(err)
	maps := client.CoreV1().ConfigMaps(namespace)

	var watching sync.WaitGroup
	for range watchers {
		changes := request(maps.Watch(ctx, metav1.ListOptions{LabelSelector: selector}))
		watching.Go(func() { follow(changes) })
	}
	begin := time.Now()
	parallel(objects, func(i int) { write(maps, i) })
	parallel(workers*increments, func(int) { increment(maps) })
	if counter := request(maps.Get(ctx, "counter", metav1.GetOptions{})); counter.Data["n"] != strconv.Itoa(workers*increments) {
		log.Fatalf("%d increments, and the counter is %s", workers*increments, counter.Data["n"])
	}
	parallel(workers, func(int) { list(maps) })
	check(maps.DeleteCollection(ctx, metav1.DeleteOptions{}, metav1.ListOptions{LabelSelector: selector}))
	check(maps.Delete(ctx, "counter", metav1.DeleteOptions{}))
	watching.Wait()
	rate := float64(requests.Load()) / time.Since(begin).Seconds()
	check(json.NewEncoder(os.Stdout).Encode(map[string]any{"rate": rate, "requests": requests.Load()}))
}

// parallel calls do for each number below n.
func parallel(n int, do func(i int)) {
	var next atomic.Int64
	var done sync.WaitGroup
	for range workers {
		done.Go(func() {
			for i := next.Add(1); i <= int64(n); i = next.Add(1) {
				do(int(i))
			}
		})
	}
	done.Wait()
}

// write creates an object and updates it.
func write(maps typed.ConfigMapInterface, i int) {
	object := &corev1.ConfigMap{Data: map[string]string{"version": "1"}}
	object.Name, object.Labels = fmt.Sprintf("load-%05d", i), map[string]string{"load": "yes"}
	object = request(maps.Create(ctx, object, metav1.CreateOptions{}))
	for version := 2; version <= versions; version++ {
		object.Data["version"] = strconv.Itoa(version)
		object = request(maps.Update(ctx, object, metav1.UpdateOptions{}))
	}
}

// increment adds 1 to the shared counter. It retries on a conflict.
func increment(maps typed.ConfigMapInterface) {
	for {
		requests.Add(2)
		counter, err := maps.Get(ctx, "counter", metav1.GetOptions{})
		if errors.IsNotFound(err) {
			counter = &corev1.ConfigMap{Data: map[string]string{"n": "1"}}
			counter.Name = "counter"
			_, err = maps.Create(ctx, counter, metav1.CreateOptions{})
		} else if err == nil {
			n, _ := strconv.Atoi(counter.Data["n"])
			counter.Data["n"] = strconv.Itoa(n + 1)
			_, err = maps.Update(ctx, counter, metav1.UpdateOptions{})
		}
		if err == nil {
			return
		}
		if !errors.IsConflict(err) && !errors.IsAlreadyExists(err) {
			log.Fatal(err)
		}
	}
}

// list reads all objects in pages, and checks that each is there once.
func list(maps typed.ConfigMapInterface) {
	names, next := map[string]bool{}, ""
	for {
		found := request(maps.List(ctx, metav1.ListOptions{LabelSelector: selector, Limit: page, Continue: next}))
		for _, object := range found.Items {
			names[object.Name] = true
		}
		if next = found.Continue; next == "" {
			break
		}
	}
	if len(names) != objects {
		log.Fatalf("the pages have %d of %d objects", len(names), objects)
	}
}

// follow returns once all objects are deleted. It checks that their versions arrive in order.
func follow(changes watch.Interface) {
	seen, deleted := map[string]int{}, 0
	for change := range changes.ResultChan() {
		object, isObject := change.Object.(*corev1.ConfigMap)
		if !isObject {
			log.Fatalf("a watch ended: %v", errors.FromObject(change.Object))
		}
		version, _ := strconv.Atoi(object.Data["version"])
		if change.Type == watch.Deleted {
			deleted++
			version++
		}
		if version != seen[object.Name]+1 {
			log.Fatalf("%s: %s with version %d after %d", object.Name, change.Type, version, seen[object.Name])
		}
		if seen[object.Name] = version; deleted == objects {
			changes.Stop()
			return
		}
	}
	log.Fatal("a watch ended early")
}
