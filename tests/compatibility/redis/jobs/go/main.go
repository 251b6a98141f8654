// Jobs of Go libraries. tests/compatibility/redis/libraries runs them.
package main

import (
	"context"
	"fmt"
	"os"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"

	"github.com/bsm/redislock"
	"github.com/go-redis/redis_rate/v10"
	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
)

var (
	ctx      = context.Background()
	client   = redis.NewClient(&redis.Options{Addr: "127.0.0.1:" + os.Getenv("REDIS_PORT")})
	failures atomic.Int32
)

func main() {
	job("github.com/go-redsync/redsync/v4", "lock", func() {
		locks := redsync.New(goredis.NewPool(client))
		mutex := func(ttl time.Duration) *redsync.Mutex {
			// By default, a request may take only 5% of the TTL.
			return locks.NewMutex("redsync", redsync.WithExpiry(ttl), redsync.WithTimeoutFactor(1),
				redsync.WithTries(1000), redsync.WithRetryDelay(20*time.Millisecond))
		}
		excludes(func() func() {
			lock := mutex(time.Minute)
			succeeds(lock.Lock())
			return func() { check(must(lock.Unlock()), "cannot unlock") }
		})
		old, current, started := mutex(time.Second), mutex(time.Minute), time.Now()
		succeeds(old.Lock())
		succeeds(current.Lock())
		check(time.Since(started) > 990*time.Millisecond, "the lock expired early")
		released, _ := old.Unlock()
		check(!released, "released the lock of another client")
		check(must(current.Extend()), "cannot extend")
	})
	job("github.com/bsm/redislock", "lock", func() {
		options := &redislock.Options{RetryStrategy: redislock.LinearBackoff(20 * time.Millisecond)}
		excludes(func() func() {
			lock := must(redislock.Obtain(ctx, client, "redislock", time.Minute, options))
			succeeds(lock.Refresh(ctx, time.Hour, nil))
			check(must(lock.TTL(ctx)) > time.Minute, "the TTL did not grow")
			return func() { succeeds(lock.Release(ctx)) }
		})
	})
	job("github.com/go-redis/redis_rate/v10", "rate limit", func() {
		limiter := redis_rate.NewLimiter(client)
		var allowed atomic.Int32
		concurrently(func() { allowed.Add(int32(must(limiter.Allow(ctx, "ann", redis_rate.PerHour(25))).Allowed)) })
		check(allowed.Load() == 25, fmt.Sprint("allowed ", allowed.Load(), " requests instead of 25"))
		wait := must(limiter.Allow(ctx, "ann", redis_rate.PerHour(25))).RetryAfter
		check(wait > 0 && wait <= time.Hour/25, fmt.Sprint("retry after ", wait))
	})
	os.Exit(int(min(failures.Load(), 1)))
}

func job(module, subject string, run func()) {
	before, result := failures.Load(), "ok"
	reportPanic(run)
	if failures.Load() > before {
		result = "FAILED"
	}
	build, _ := debug.ReadBuildInfo()
	for _, dependency := range build.Deps {
		if dependency.Path == module {
			fmt.Printf("%s %s, %s: %s\n", module, dependency.Version, subject, result)
		}
	}
}

// excludes checks that 60 callers hold a lock one at a time.
func excludes(acquire func() (release func())) {
	var holders atomic.Int32
	must(client.Set(ctx, "guarded", 0, 0).Result())
	concurrently(func() {
		defer acquire()()
		defer holders.Add(-1)
		check(holders.Add(1) == 1, "two holders")
		must(client.Set(ctx, "guarded", must(client.Get(ctx, "guarded").Int())+1, 0).Result())
	})
	check(must(client.Get(ctx, "guarded").Int()) == 60, "lost an increment")
}

// concurrently calls run ten times in each of six goroutines.
func concurrently(run func()) {
	var group sync.WaitGroup
	for range 6 {
		group.Go(func() {
			reportPanic(func() {
				for range 10 {
					run()
				}
			})
		})
	}
	group.Wait()
}

func reportPanic(run func()) {
	defer func() {
		if failure := recover(); failure != nil {
			fmt.Fprintln(os.Stderr, failure)
			failures.Add(1)
		}
	}()
	run()
}

func check(holds bool, failure any) {
	if !holds {
		panic(failure)
	}
}

func succeeds(err error) { check(err == nil, err) }

func must[T any](value T, err error) T {
	succeeds(err)
	return value
}
