package main

// The loads that fill a link or a disk. Their fault lasts for `-duration`.

import (
	"context"
	"errors"
	"log"
	"slices"
	"strings"
	"sync"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// excessWrites runs `application` while only half of its writes fit. It adds the percentage of those
// that succeed, and of all outcomes that are unknown.
func excessWrites(s store) results {
	values, writes := runApplication(s)
	var outcomes, unknown, succeeded float64
	for _, write := range writes {
		elapsed := write.ended.Sub(writes[0].sent)
		if elapsed > *duration {
			continue
		}
		outcomes++
		if write.err != nil && !isRejection(write.err) {
			unknown++
		}
		// Even a system without any limit succeeds until its queue is as long as the timeout.
		if write.err == nil && elapsed > *duration/2 {
			succeeded++
		}
	}
	fitting := *lightRate / 2 * duration.Seconds() / 2
	values["succeeded"], values["unknown"] = 100*succeeded/fitting, 100*unknown/outcomes
	return values
}

// isRejection returns whether an error says that a write was not applied.
func isRejection(err error) bool {
	rejections := []error{rpctypes.ErrTooManyRequests, rpctypes.ErrNoLeader, rpctypes.ErrTimeoutWaitAppliedIndex}
	return slices.ContainsFunc(rejections, func(rejection error) bool { return errors.Is(err, rejection) })
}

// largeWrites sends one write after the other to the leader. It returns their number, and the
// failures and the p99 of the reads and renewals beside them.
func largeWrites(s store) results {
	var endpoints []string
	for _, client := range s {
		endpoints = append(endpoints, client.Endpoints()...)
	}
	reader := s.leader()
	writer, renewer := connect(reader.Endpoints()...), connect(endpoints...)
	value := strings.Repeat("v", *writtenBytes)
	must(writer.Put(ctx, "read", "v"))
	// The lease outlasts the load, even if all renewals fail.
	lease := must(renewer.Grant(ctx, int64(2*duration.Seconds()))).ID
	must(renewer.KeepAliveOnce(ctx, lease))
	awaitStart()

	var written float64
	var renewals []request
	var done sync.WaitGroup
	done.Go(func() {
		limited, cancel := context.WithTimeout(ctx, *duration)
		defer cancel()
		for limited.Err() == nil {
			if _, err := writer.Put(limited, "large", value); err == nil {
				written++
			}
		}
	})
	done.Go(func() {
		renewals = openLoop(1, *duration, func(ctx context.Context, _ int) error {
			_, err := renewer.KeepAliveOnce(ctx, lease)
			return err
		})
	})
	reads := openLoop(2, *duration, func(ctx context.Context, _ int) error {
		_, err := reader.Get(ctx, "read")
		return err
	})
	done.Wait()
	values := results{"written": written}
	values["failed-reads"], values["p99-reads"] = failuresAndP99(reads)
	values["failed-renewals"], values["p99-renewals"] = failuresAndP99(renewals)
	return values
}

// leader returns the connection to the leader.
func (s store) leader() *clientv3.Client {
	index := slices.IndexFunc(s, func(client *clientv3.Client) bool {
		status := must(client.Status(ctx, client.Endpoints()[0]))
		return status.Leader == status.Header.MemberId
	})
	if index < 0 {
		log.Fatal("no member is the leader")
	}
	return s[index]
}
