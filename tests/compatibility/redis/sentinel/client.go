// The go-redis client of tests/compatibility/redis/failover.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/redis/go-redis/v9"
)

func main() {
	options := &redis.FailoverOptions{MasterName: "orders", SentinelAddrs: []string{"kv1:6379", "kv2:6379", "kv3:6379"}}
	if password := os.Getenv("PASSWORD"); password != "" {
		ca, err := os.ReadFile("ca.crt")
		if err != nil {
			log.Fatal(err)
		}
		options.Password, options.SentinelPassword = password, password
		options.TLSConfig = &tls.Config{RootCAs: x509.NewCertPool()}
		options.TLSConfig.RootCAs.AppendCertsFromPEM(ca)
	}
	client := redis.NewFailoverClient(options)
	for {
		started := time.Now().UnixMilli()
		if value, err := client.Incr(context.Background(), "app/go-redis").Result(); err != nil {
			log.Print(err)
		} else {
			fmt.Println(started, time.Now().UnixMilli(), value)
		}
		time.Sleep(50 * time.Millisecond)
	}
}
