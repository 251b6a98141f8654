package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// drive connects one client to all endpoints, and writes a key for each further line of its input.
// The lines are those of the drivers in tests/e2e/clients. A tuned client has gRPC's shortest
// keepalive interval, and gives up on a write after 1 s instead of 5 s.
func drive(isTuned bool) {
	var request struct {
		Endpoints  []string
		Key, Value string
	}
	input := json.NewDecoder(os.Stdin)
	check(input.Decode(&request))
	config := clientv3.Config{Endpoints: request.Endpoints, Logger: zap.NewNop()}
	timeout := 5 * time.Second
	if isTuned {
		config.DialKeepAliveTime, config.DialKeepAliveTimeout = 10*time.Second, time.Second
		timeout = time.Second
	}
	client := must(clientv3.New(config))
	fmt.Println(`{"ok": null}`)

	for input.More() {
		check(input.Decode(&request))
		call, cancel := context.WithTimeout(context.Background(), timeout)
		_, err := client.Put(call, request.Key, request.Value)
		cancel()
		if err == nil {
			fmt.Println(`{"ok": null}`)
		} else {
			fmt.Println(`{"error": "unknown"}`)
		}
	}
}
