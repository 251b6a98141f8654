package main

// A client for any gRPC method of etcd and any HTTP request, which `scripts/bench operations` drives.
// It reads one `order` per line, and answers each with one line.

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

const (
	orderTimeout = 2 * time.Minute
	// As in etcd's own benchmark.
	sharedConnections = 4
	// Calls that stay open get further connections, because a server limits the streams of each.
	openCallsPerConnection = 100
	// Open calls stop reading when this many of their messages wait for an "await".
	arrivalsMax = 1 << 16
)

// An order has one of these actions:
//
//	send   completes the calls, `Clients` at a time, and checks their responses
//	ask    completes one call, and returns its response
//	open   starts the calls, and leaves them running. With `Separate`, each gRPC call has its own
//	       connection, as each HTTP request has.
//	await  reads the messages of the open calls until the expectation is met
type order struct {
	Action   string
	Calls    []call
	Clients  int
	Separate bool
	expectation
}

// An expectation is a text that responses must contain at least `Times` times. gRPC responses are
// in the JSON of the gateway.
type expectation struct {
	Expect string
	Times  int
}

// A call is an HTTP request if it has a path. Otherwise `Method` names a gRPC method, such as "Put".
type call struct {
	Method, Path string
	Messages     []string
	Headers      map[string]string
	expectation
}

// An exchange runs a call, and passes on each message or line of its response.
type exchange func(ctx context.Context, receive func([]byte)) error

type caller struct {
	address  string
	http     http.Client
	shared   []*grpc.ClientConn
	latest   *grpc.ClientConn
	opened   int
	arrivals chan []byte
	failures chan error
}

// serveOrders runs until its input ends.
func serveOrders(address string) {
	c := caller{address: address, arrivals: make(chan []byte, arrivalsMax), failures: make(chan error)}
	c.http.Transport = &http.Transport{MaxIdleConnsPerHost: 1000, DisableCompression: true}
	for range sharedConnections {
		c.shared = append(c.shared, c.dial())
	}
	orders, answers := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for orders.More() {
		var next order
		check(orders.Decode(&next))
		response, err := c.execute(next)
		if err != nil {
			check(answers.Encode(map[string]string{"error": err.Error()}))
		} else {
			check(answers.Encode(map[string]string{"response": string(response)}))
		}
	}
}

func (c *caller) dial() *grpc.ClientConn {
	plain := grpc.WithTransportCredentials(insecure.NewCredentials())
	large := grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1 << 30))
	connection := must(grpc.NewClient("passthrough:///"+c.address, plain, large, grpc.WithNoProxy()))
	connection.Connect()
	return connection
}

func (c *caller) execute(o order) (response []byte, err error) {
	limited, cancel := context.WithTimeout(ctx, orderTimeout)
	defer cancel()
	switch o.Action {
	case "send":
		err = c.send(limited, o.Calls, o.Clients)
	case "ask":
		err = c.prepare(o.Calls[0], c.shared[0], false)(limited, func(part []byte) { response = append(response, part...) })
	case "open":
		c.open(o.Calls, o.Separate)
	case "await":
		err = c.await(limited, o.expectation)
	default:
		err = fmt.Errorf("unknown action %q", o.Action)
	}
	return response, err
}

func (c *caller) send(ctx context.Context, calls []call, clients int) error {
	// Parsing comes first, so that concurrent calls really arrive together.
	exchanges := make([]exchange, len(calls))
	for i, call := range calls {
		exchanges[i] = c.prepare(call, c.shared[i%sharedConnections], false)
	}
	var taken atomic.Int64
	var done sync.WaitGroup
	failures := make([]error, clients)
	for client := range clients {
		done.Go(func() {
			for i := int(taken.Add(1)) - 1; i < len(calls) && failures[client] == nil; i = int(taken.Add(1)) - 1 {
				failures[client] = calls[i].complete(ctx, exchanges[i])
			}
		})
	}
	done.Wait()
	for _, err := range failures {
		if err != nil {
			return err
		}
	}
	return nil
}

func (c call) complete(ctx context.Context, run exchange) error {
	var last []byte
	found := 0
	err := run(ctx, func(part []byte) { last, found = part, found+c.count(part) })
	if err == nil && c.Expect != "" && found < c.Times {
		err = fmt.Errorf("got %s %d times instead of %d: %.200s", c.Expect, found, c.Times, last)
	}
	if err != nil {
		return fmt.Errorf("%s %s: %w", c.Method, c.Path, err)
	}
	return nil
}

func (e expectation) count(part []byte) int {
	return bytes.Count(part, []byte(e.Expect))
}

func (c *caller) open(calls []call, isSeparate bool) {
	for _, call := range calls {
		run := c.prepare(call, c.connectionOf(call, isSeparate), true)
		go func() {
			if err := run(ctx, func(part []byte) { c.arrivals <- part }); err != nil {
				c.failures <- fmt.Errorf("%s %s: %w", call.Method, call.Path, err)
			}
		}()
	}
}

// connectionOf returns the connection for a call that stays open, or nil for an HTTP request.
func (c *caller) connectionOf(call call, isSeparate bool) *grpc.ClientConn {
	if call.Path != "" {
		return nil
	}
	if isSeparate {
		return c.dial()
	}
	if c.opened%openCallsPerConnection == 0 {
		c.latest = c.dial()
	}
	c.opened++
	return c.latest
}

func (c *caller) await(ctx context.Context, e expectation) error {
	for found := 0; found < e.Times; {
		select {
		case part := <-c.arrivals:
			found += e.count(part)
		case err := <-c.failures:
			return err
		case <-ctx.Done():
			return fmt.Errorf("got %s %d times instead of %d", e.Expect, found, e.Times)
		}
	}
	return nil
}

func (c *caller) prepare(call call, connection *grpc.ClientConn, staysOpen bool) exchange {
	if call.Path != "" {
		return c.prepareHTTP(call)
	}
	method := findMethod(call.Method)
	path := fmt.Sprintf("/%s/%s", method.Parent().FullName(), method.Name())
	shape := grpc.StreamDesc{ClientStreams: method.IsStreamingClient(), ServerStreams: method.IsStreamingServer()}
	var requests []proto.Message
	for _, text := range call.Messages {
		request := newMessage(method.Input())
		check(protojson.Unmarshal([]byte(text), request))
		requests = append(requests, request)
	}
	return func(ctx context.Context, receive func([]byte)) error {
		stream, err := connection.NewStream(metadata.NewOutgoingContext(ctx, metadata.New(call.Headers)), &shape, path)
		for i := 0; err == nil && i < len(requests); i++ {
			err = stream.SendMsg(requests[i])
		}
		if err == nil && !staysOpen {
			err = stream.CloseSend()
		}
		// After a send, EOF means that the server has ended the call. Its status is still to be read.
		if err != nil && !errors.Is(err, io.EOF) {
			return err
		}
		for {
			response := newMessage(method.Output())
			if err := stream.RecvMsg(response); errors.Is(err, io.EOF) {
				return nil
			} else if err != nil {
				return err
			}
			receive(must(protojson.MarshalOptions{UseProtoNames: true}.Marshal(response)))
		}
	}
}

func (c *caller) prepareHTTP(call call) exchange {
	body := strings.Join(call.Messages, "\n")
	return func(ctx context.Context, receive func([]byte)) error {
		request := must(http.NewRequestWithContext(ctx, call.Method, "http://"+c.address+call.Path, strings.NewReader(body)))
		for name, value := range call.Headers {
			request.Header.Set(name, value)
		}
		response, err := c.http.Do(request)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		lines := bufio.NewScanner(response.Body)
		lines.Buffer(nil, 1<<30)
		if response.StatusCode >= 300 {
			lines.Scan()
			return fmt.Errorf("%s: %s", response.Status, lines.Text())
		}
		for lines.Scan() {
			receive(bytes.Clone(lines.Bytes()))
		}
		return lines.Err()
	}
}

func findMethod(name string) protoreflect.MethodDescriptor {
	files := []protoreflect.FileDescriptor{
		new(etcdserverpb.PutRequest).ProtoReflect().Descriptor().ParentFile(),
		new(v3lockpb.LockRequest).ProtoReflect().Descriptor().ParentFile(),
		new(v3electionpb.LeaderKey).ProtoReflect().Descriptor().ParentFile(),
	}
	for _, file := range files {
		for i := range file.Services().Len() {
			if method := file.Services().Get(i).Methods().ByName(protoreflect.Name(name)); method != nil {
				return method
			}
		}
	}
	panic("etcd has no method " + name)
}

func newMessage(descriptor protoreflect.MessageDescriptor) proto.Message {
	return must(protoregistry.GlobalTypes.FindMessageByName(descriptor.FullName())).New().Interface()
}
