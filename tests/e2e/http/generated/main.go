// Calls a member through the client that openapi-generator generates. The argument is its client URL.
package main

import (
	"context"
	"errors"
	"io"
	"log"
	"net/http"
	"os"
	"strings"

	raftkv "example.com/app/raftkv"
)

var ctx = context.Background()

func main() {
	log.SetFlags(log.Lshortfile)
	client := connect(http.DefaultTransport)
	keys(client)
	leases(client)
	members(client)
	unknownFields(connect(laterVersion{}))
}

func connect(transport http.RoundTripper) *raftkv.APIClient {
	config := raftkv.NewConfiguration()
	config.Servers = raftkv.ServerConfigurations{{URL: os.Args[1]}}
	config.HTTPClient = &http.Client{Transport: transport}
	return raftkv.NewAPIClient(config)
}

func keys(client *raftkv.APIClient) {
	_, err := client.KeysAPI.Put(ctx, "app/color").Body(body("blue")).Execute()
	check(err)
	file, _, err := client.KeysAPI.Get(ctx, "app/color").Execute()
	check(err)
	value, err := io.ReadAll(file)
	check(err)
	expect(string(value), "blue")

	_, err = client.KeysAPI.Put(ctx, "app/color").IfNoneMatch("*").Body(body("red")).Execute()
	expect(problem(err).Code, "condition_failed")

	add := raftkv.Op{Add: &raftkv.OpAdd{Key: raftkv.PtrString("bytes"), By: 1 << 40}}
	txn, _, err := client.KeysAPI.Txn(ctx).Txn(raftkv.Txn{Then: []raftkv.Op{add}}).Execute()
	check(err)
	expect(txn.Results[0].Add.Value, 1<<40)

	poll, _, err := client.ChangesAPI.Watch(ctx).Prefix("app/").Revision(1).Wait("10s").Execute()
	check(err)
	expect(poll.Events[0].GetValue(), "blue")
}

func leases(client *raftkv.APIClient) {
	granted, _, err := client.LeasesAPI.Grant(ctx).Ttl("1h").Id(1 << 40).Execute()
	check(err)
	renewed, _, err := client.LeasesAPI.Renew(ctx, granted.Lease).Execute()
	check(err)
	expect(renewed.Lease, 1<<40)
}

func members(client *raftkv.APIClient) {
	added, _, err := client.ClusterAPI.JoinMember(ctx).Learner(true).Body(body("http://127.0.0.1:1")).Execute()
	check(err)
	member, _, err := client.ClusterAPI.Member(ctx, added.Id).Execute()
	check(err)
	expect(member.Urls[0], "http://127.0.0.1:1")
}

func unknownFields(client *raftkv.APIClient) {
	page, _, err := client.KeysAPI.List(ctx).Prefix("app/").Execute()
	check(err)
	expect(page.Kvs[0].GetValue(), "blue")

	_, _, err = client.KeysAPI.Get(ctx, "missing").Execute()
	expect(problem(err).Code, "later_code")
}

// laterVersion adds a field to each JSON object in a response, and replaces an error code.
type laterVersion struct{}

func (laterVersion) RoundTrip(request *http.Request) (*http.Response, error) {
	response, err := http.DefaultTransport.RoundTrip(request)
	check(err)
	content, err := io.ReadAll(response.Body)
	check(err)
	changes := strings.NewReplacer(`{"`, `{"later_field":1,"`, "not_found", "later_code")
	response.Body = io.NopCloser(strings.NewReader(changes.Replace(string(content))))
	return response, nil
}

// body returns a file, because the generated client takes binary bodies only in that form.
func body(content string) *os.File {
	file, err := os.CreateTemp("", "body")
	check(err)
	_, err = file.WriteAt([]byte(content), 0)
	check(err)
	return file
}

func problem(err error) raftkv.Problem {
	var failure *raftkv.GenericOpenAPIError
	if !errors.As(err, &failure) || failure.Model() == nil {
		log.Panicf("expected an error response, got %v", err)
	}
	return failure.Model().(raftkv.Problem)
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func expect[T comparable](found, expected T) {
	if found != expected {
		log.Panicf("expected %v, got %v", expected, found)
	}
}
