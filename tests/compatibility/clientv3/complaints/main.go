// Reproduces common complaints of etcd's users, which raftkv must not share.
//
//	complaints URL affected|unaffected
//
// It prints what happens in each case, and fails unless all cases have the expected result. The
// server must be new, compact automatically, and give its tokens a TTL of 35 s.
package main

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
)

const tokenTTL = 35 * time.Second

var (
	url      string
	ctx      context.Context
	client   *clientv3.Client
	megabyte = strings.Repeat("v", 1e6)
)

// A complaint's function returns what an affected user sees, or nil. The error must contain the
// symptom, so that another failure does not count as a reproduction.
var complaints = []struct {
	name, symptom string
	reproduce     func() error
}{
	{"a watch of an idle prefix is compacted", "compacted", resumeIdleWatch},
	{"pings end a connection and its watches", "too_many_pings", pingDuringWatch},
	{"a watcher that catches up exceeds 4 MiB", "larger than max", catchUp},
	{"a campaign wins with an expired lease", "elected without a lease", campaignWithExpiredLease},
	{"a lock retry fails when the old connection closes", "session is expired", retryLock},
	// This one enables authentication, so it comes last.
	{"a token expires under an idle watch", "invalid auth token", watchAfterTokenTTL},
}

func main() {
	url = os.Args[1]
	mustBeAffected := os.Args[2] == "affected"
	var cancel context.CancelFunc
	ctx, cancel = context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	client = must(clientv3.New(clientv3.Config{Endpoints: []string{url}, Logger: zap.NewNop()}))

	unexpected := 0
	for _, complaint := range complaints {
		err := complaint.reproduce()
		if err == nil {
			fmt.Printf("unaffected: %s\n", complaint.name)
		} else {
			fmt.Printf("affected: %s: %v\n", complaint.name, err)
		}
		hasSymptom := err != nil && strings.Contains(err.Error(), complaint.symptom)
		if mustBeAffected && !hasSymptom || !mustBeAffected && err != nil {
			unexpected++
		}
	}
	if unexpected > 0 {
		log.Fatalf("the server should be %s, but %d results differ", os.Args[2], unexpected)
	}
}

// Resumes a watch from its last event, after other keys have pushed that out of the history.
func resumeIdleWatch() error {
	next := must(client.Put(ctx, "idle/a", "1")).Header.Revision + 1
	for range 90 {
		must(client.Put(ctx, "busy", megabyte))
	}
	waitUntil(func() bool {
		_, err := client.Get(ctx, "idle/a", clientv3.WithRev(next))
		return errors.Is(err, rpctypes.ErrCompacted)
	})
	must(client.Put(ctx, "idle/a", "2"))
	response := <-client.Watch(ctx, "idle/", clientv3.WithPrefix(), clientv3.WithRev(next))
	if response.Err() == nil && len(response.Events) != 1 {
		return fmt.Errorf("the watch has %d events instead of 1", len(response.Events))
	}
	return response.Err()
}

// Pings once per second. Go's gRPC client allows at most one ping in 10 s, so this uses plain HTTP/2.
func pingDuringWatch() error {
	transport := &http.Transport{Protocols: new(http.Protocols), HTTP2: &http.HTTP2Config{SendPingTimeout: time.Second}}
	transport.Protocols.SetUnencryptedHTTP2(true)
	message := must(proto.Marshal(watchRequest("pinged", 0)))
	frame := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message...)
	watching, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	request := must(http.NewRequestWithContext(watching, "POST", url+"/etcdserverpb.Watch/Watch", bytes.NewReader(frame)))
	request.Header.Set("Content-Type", "application/grpc")
	response := must(transport.RoundTrip(request))
	_, err := io.Copy(io.Discard, response.Body)
	if errors.Is(err, context.DeadlineExceeded) {
		return nil
	}
	return fmt.Errorf("the watch has ended: %v", err)
}

// Reads 10 MB of earlier changes with gRPC's default limit, which clientv3 alone raises.
func catchUp() error {
	first := must(client.Put(ctx, "large", megabyte)).Header.Revision
	for range 9 {
		must(client.Put(ctx, "large", megabyte))
	}
	stream := openWatchStream(ctx)
	must(0, stream.Send(watchRequest("large", first)))
	for events := 0; events < 10; {
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		if response.Canceled {
			return fmt.Errorf("the watch is canceled: %v", response)
		}
		events += len(response.Events)
	}
	return nil
}

// Lets the lease of a waiting candidate expire, before the leader leaves.
func campaignWithExpiredLease() error {
	leader, candidate := grant(600), grant(3)
	must(0, <-post(ctx, "election/campaign", "election", leader))
	campaign := post(ctx, "election/campaign", "election", candidate)
	waitUntil(func() bool { return count("election/") == 2 })
	waitUntil(func() bool { return count("election/") == 1 })
	must(client.Revoke(ctx, leader))
	if <-campaign == nil {
		return errors.New("the candidate was elected without a lease")
	}
	return nil
}

// Repeats a waiting lock request on a new connection, and only then closes the old one.
func retryLock() error {
	holder, waiter := grant(600), grant(600)
	must(0, <-post(ctx, "lock/lock", "lock", holder))
	old, closeOld := context.WithCancel(ctx)
	post(old, "lock/lock", "lock", waiter)
	waitUntil(func() bool { return count("lock/") == 2 })
	// No request shows whether the server has seen the retry, or the end of the old connection.
	retry := post(ctx, "lock/lock", "lock", waiter)
	time.Sleep(time.Second)
	closeOld()
	time.Sleep(time.Second)
	must(client.Revoke(ctx, holder))
	return <-retry
}

// Adds a second watcher to a stream, as clients do that do not log in again.
func watchAfterTokenTTL() error {
	must(client.UserAdd(ctx, "root", "password"))
	must(client.UserGrantRole(ctx, "root", "root"))
	must(client.AuthEnable(ctx))
	token := must(client.Authenticate(ctx, "root", "password")).Token
	stream := openWatchStream(metadata.AppendToOutgoingContext(ctx, "token", token))
	watch := func(key string) error {
		must(0, stream.Send(watchRequest(key, 0)))
		response, err := stream.Recv()
		if err == nil && response.Canceled {
			return errors.New(response.CancelReason)
		}
		return err
	}
	must(0, watch("first"))
	time.Sleep(tokenTTL + 5*time.Second)
	return watch("second")
}

// Opens a stream on a connection with gRPC's defaults.
func openWatchStream(ctx context.Context) pb.Watch_WatchClient {
	plain := grpc.WithTransportCredentials(insecure.NewCredentials())
	connection := must(grpc.NewClient(strings.TrimPrefix(url, "http://"), plain))
	return must(pb.NewWatchClient(connection).Watch(ctx))
}

func watchRequest(key string, revision int64) *pb.WatchRequest {
	create := &pb.WatchCreateRequest{Key: []byte(key), StartRevision: revision}
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
}

// Calls the server's lock or election service in the background, through the JSON gateway.
func post(ctx context.Context, method, name string, lease clientv3.LeaseID) <-chan error {
	body := must(json.Marshal(map[string]any{"name": []byte(name), "lease": fmt.Sprint(int64(lease))}))
	request := must(http.NewRequestWithContext(ctx, "POST", url+"/v3/"+method, bytes.NewReader(body)))
	result := make(chan error, 1)
	go func() {
		response, err := http.DefaultClient.Do(request)
		if err == nil {
			defer response.Body.Close()
			if response.StatusCode != http.StatusOK {
				err = errors.New(strings.TrimSpace(string(must(io.ReadAll(response.Body)))))
			}
		}
		result <- err
	}()
	return result
}

func grant(seconds int64) clientv3.LeaseID {
	return must(client.Grant(ctx, seconds)).ID
}

func count(prefix string) int64 {
	return must(client.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())).Count
}

func waitUntil(condition func() bool) {
	for !condition() {
		must(0, ctx.Err())
		time.Sleep(50 * time.Millisecond)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}
