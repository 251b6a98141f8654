package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math"
	"os"
	"slices"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
)

// A history is what the clients have sent and received. The calls are ordered by their start.
type history struct {
	Calls   []*call
	Watches []model.WatchOperation
}

func newHistory(reports []report.ClientReport) *history {
	h := &history{}
	for _, r := range reports {
		h.Watches = append(h.Watches, r.Watch...)
		for _, o := range r.KeyValue {
			request, response := o.Input.(model.EtcdRequest), o.Output.(model.MaybeEtcdResponse)
			h.Calls = append(h.Calls, &call{Client: o.ClientId, Start: o.Call, End: o.Return, Request: request, Response: response})
		}
	}
	slices.SortFunc(h.Calls, func(a, b *call) int { return cmp.Compare(a.Start, b.Start) })
	return h
}

func historyPath() string {
	return *profile + "-history.json"
}

func loadHistory() *history {
	h := &history{}
	check(json.Unmarshal(must(os.ReadFile(historyPath())), h))
	return h
}

func (h *history) save() {
	check(os.WriteFile(historyPath(), must(json.Marshal(h)), 0o644))
}

// eventsByRevision returns the distinct events of all watches.
func (h *history) eventsByRevision() map[int64][]model.Event {
	events := map[int64][]model.Event{}
	for _, watch := range h.Watches {
		for _, response := range watch.Responses {
			for _, event := range response.Events {
				if !slices.Contains(events[event.Revision], event.Event) {
					events[event.Revision] = append(events[event.Revision], event.Event)
				}
			}
		}
	}
	return events
}

func (h *history) summary() string {
	successes := len(slices.DeleteFunc(slices.Clone(h.Calls), (*call).failed))
	return fmt.Sprintf("%d successful and %d failed calls, %d watches and %d watched revisions",
		successes, len(h.Calls)-successes, len(h.Watches), len(h.eventsByRevision()))
}

type call struct {
	Client int
	// Nanoseconds since the start of the traffic.
	Start, End int64
	Request    model.EtcdRequest
	Response   model.MaybeEtcdResponse
	// The revision that reconstructLog attributes to this call, or 0.
	createdRevision int64
}

func (c *call) failed() bool {
	return c.Response.Error != ""
}

func (c *call) isWrite() bool {
	return c.Request.Type == model.LeaseRevoke || c.Request.Type == model.Txn && !c.Request.IsRead()
}

func (c *call) operation() porcupine.Operation {
	operation := porcupine.Operation{ClientId: c.Client, Call: c.Start, Return: c.End, Input: c.Request, Output: c.Response}
	// The validator finds the revision of a failed put by its unique value. For failed deletions, it
	// would try every order and outcome, which takes exponential time and memory.
	if c.failed() && c.createdRevision != 0 {
		operation.Output = model.MaybeEtcdResponse{Persisted: true, PersistedRevision: c.createdRevision}
		operation.Return = math.MaxInt64
	}
	return operation
}

func (c *call) String() string {
	return string(must(json.Marshal(c)))
}
