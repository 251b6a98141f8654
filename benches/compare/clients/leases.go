package main

import "time"

const (
	// The TTL of `etcdctl lock`. etcd's client renews a lease after a third of its TTL.
	ttlSeconds    = 10
	renewalPeriod = ttlSeconds * time.Second / 3
)
