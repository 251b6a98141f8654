package main

import (
	"context"
	"io"
	"os"
	"strings"
	"sync"
	"time"
)

const smallValueBytes = 128

// writeUntilEOF sends `-rate` writes per second, however slow the responses are, until its input is
// closed. It returns their failures and their p99.
func writeUntilEOF(s store) results {
	value := strings.Repeat("v", smallValueBytes)
	for _, client := range s {
		must(client.Put(ctx, writtenPrefix, value))
	}
	awaitStart()
	input, closed := context.WithCancel(ctx)
	go func() {
		must(io.Copy(io.Discard, os.Stdin))
		closed()
	}()

	var requests []request
	var lock sync.Mutex
	var done sync.WaitGroup
	period := time.Duration(float64(time.Second) / *lightRate)
	for due := time.Now(); input.Err() == nil; due = due.Add(period) {
		time.Sleep(time.Until(due))
		done.Go(func() {
			r := timeRequest(func(ctx context.Context) error {
				_, err := s.any().Put(ctx, writtenPrefix, value)
				return err
			})
			lock.Lock()
			defer lock.Unlock()
			requests = append(requests, r)
		})
	}
	done.Wait()
	failed, p99 := failuresAndP99(requests)
	return results{"failed": failed, "p99": p99}
}
