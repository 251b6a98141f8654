// Robustness runs the traffic of etcd's robustness suite against three members under faults, and
// gives the history to etcd's validator. Start it with `scripts/compatibility robustness`.
//
// It writes data, logs and the history to the working directory, under the name of the profile.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"time"

	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.uber.org/zap"
)

var profiles = map[string]traffic.Traffic{
	"etcd":              traffic.EtcdPutDeleteLease,
	"etcd-delete":       traffic.EtcdDelete,
	"kubernetes":        traffic.Kubernetes,
	"kubernetes-delete": traffic.KubernetesCreateDelete,
}

var (
	memberCommand = flag.String("member", "", "command of a member, with {id} {dir} {client} {listen} {peer} {peer1} {peer2} {peer3}")
	profile       = flag.String("profile", "etcd", "etcd, etcd-delete, kubernetes or kubernetes-delete")
	rounds        = flag.Int("rounds", 2, "how often each fault is injected")
	falsify       = flag.Bool("falsify", false, "require that falsified copies of the history fail (profile etcd only)")
	recheck       = flag.Bool("recheck", false, "only validate the saved history again")
)

func main() {
	flag.Parse()
	log.SetFlags(0)
	log.SetPrefix(*profile + ": ")
	if profiles[*profile] == nil || *memberCommand == "" && !*recheck {
		flag.Usage()
		log.Fatal("pass a known -profile, and -member or -recheck")
	}
	if !*recheck {
		c := startCluster()
		record(c).save()
		c.kill()
	}
	h := loadHistory()
	logger := must(zap.NewProduction(zap.IncreaseLevel(zap.ErrorLevel), zap.AddStacktrace(zap.FatalLevel)))
	if err := validateHistory(h, logger); err != nil {
		log.Fatalf("%s is invalid: %v", historyPath(), err)
	}
	fmt.Printf("%s: valid, with %s\n", *profile, h.summary())
	if *falsify {
		checkFalsifications()
	}
}

// within returns a context that ends after the timeout.
func within(timeout time.Duration) context.Context {
	ctx, cancel := context.WithCancel(context.Background())
	time.AfterFunc(timeout, cancel)
	return ctx
}

func randomDelay(minMs, maxMs int) {
	time.Sleep(time.Duration(minMs+rand.N(maxMs-minMs)) * time.Millisecond)
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
