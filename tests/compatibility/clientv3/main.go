// Checks that etcd's Go client stays logged in through changes of a secured cluster.
// `scripts/compatibility` runs it in a directory with `ca.crt`.
//
//	clientv3 ENDPOINT STEP...
//
// Each step is a shell command. After each one, the same client must still write, receive the
// write on the watch that it opened at the start, and hold its lease.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/exec"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

func main() {
	files := transport.TLSInfo{TrustedCAFile: "ca.crt"}
	client := must(clientv3.New(clientv3.Config{
		Endpoints: os.Args[1:2],
		TLS:       must(files.ClientConfig()),
		Username:  "go",
		Password:  os.Getenv("RAFTKV_NEW_PASSWORD"),
		Logger:    zap.NewNop(),
	}))
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Minute)
	defer cancel()
	lease := must(client.Grant(ctx, 15)).ID
	renewals := must(client.KeepAlive(ctx, lease))
	events := client.Watch(ctx, "go/key", clientv3.WithCreatedNotify())
	<-events

	for _, step := range os.Args[2:] {
		shell := exec.Command("bash", "-euc", step)
		shell.Stdout, shell.Stderr = os.Stdout, os.Stderr
		must(0, shell.Run())
		// The client retries a read on a new connection, but not a write.
		must(client.Get(ctx, "go/key"))
		revision := must(client.Put(ctx, "go/key", step, clientv3.WithLease(lease))).Header.Revision
		response := <-events
		// A resumed watch reports its creation again.
		for response.Created {
			response = <-events
		}
		if len(response.Events) != 1 || response.Events[0].Kv.ModRevision != revision {
			log.Fatalf("%s: the watch has missed revision %d: %v", step, revision, response.Err())
		}
		for len(renewals) > 0 {
			<-renewals
		}
		if <-renewals == nil {
			log.Fatalf("%s: the lease is no longer renewed", step)
		}
		fmt.Println("clientv3 works after:", step)
	}
	if _, err := client.Put(ctx, "other", ""); err != rpctypes.ErrPermissionDenied {
		log.Fatalf("a write outside the prefix returned %v", err)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}
