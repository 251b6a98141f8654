package main

import (
	"fmt"
	"log"
	"os"
	"slices"
	"strings"

	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.uber.org/zap"
)

// Each falsification changes one detail of a valid history. The validation must then fail with the
// expected error, which shows that the reconstructed log hides no violation.
var falsifications = []struct {
	name, expected string
	apply          func(sample)
}{
	{"wrong value", "illegal", func(s sample) { s.read.Response.Range.KVs[0].Value.Value = "x" }},
	{"stale read", "illegal", func(s sample) {
		stale := *s.read
		later := s.findCall(func(c *call) bool { return c.Response.Revision > stale.Response.Revision })
		stale.Start, stale.End = later.End+1, later.End+2
		s.addCall(stale)
	}},
	{"lost write", "illegal", func(s sample) {
		lost := *s.findCall(isSuccessfulPut)
		operations := slices.Clone(lost.Request.Txn.OperationsOnSuccess)
		operations[0].Put.Value.Value = "lost"
		lost.Request.Txn = &model.TxnRequest{OperationsOnSuccess: operations}
		s.addCall(lost)
	}},
	{"write without a request", "no request explains", func(s sample) {
		revision := s.update().Events[0].Revision
		s.Calls = slices.DeleteFunc(s.Calls, func(c *call) bool { return c.failed() || c.Response.Revision == revision })
	}},
	{"wrong read of the past", "serializable", func(s sample) { s.pastRead.Response.Range.KVs[0].Version++ }},
	{"missing events", "Reliable", func(s sample) { s.update().Events = nil }},
	{"late start of a watch", "Resumable", func(s sample) { s.watch.Responses = s.watch.Responses[s.index:] }},
	{"swapped events", "Ordered", func(s sample) { slices.Reverse(s.watch.Responses[s.index-1 : s.index+1]) }},
	{"duplicate event", "Unique", func(s sample) {
		events := s.update().Events
		s.update().Events = slices.Insert(events, 0, events[0])
	}},
	{"split revision", "Atomic", func(s sample) {
		events := s.update().Events
		s.update().Events = events[1:]
		s.insertBeforeUpdate(model.WatchResponse{Events: events[:1]})
	}},
	{"early progress notification", "Bookmarkable", func(s sample) {
		s.insertBeforeUpdate(model.WatchResponse{IsProgressNotify: true, Revision: s.update().Events[0].Revision})
	}},
	{"wrong previous value", "prevValue", func(s sample) { s.update().Events[0].PrevValue.Version++ }},
	{"update as a creation", "IsCreate", func(s sample) { s.update().Events[0].IsCreate = true }},
	{"event for another key", "filter", func(s sample) { s.watch.Request.Key = "other" }},
}

func checkFalsifications() {
	// The validator prints the differences that it finds.
	stdout := os.Stdout
	os.Stdout = must(os.Create(*profile + "-falsified.log"))
	defer func() { os.Stdout = stdout }()
	for _, falsification := range falsifications {
		h := loadHistory()
		falsification.apply(newSample(h))
		err := validateHistory(h, zap.NewNop())
		if err == nil || !strings.Contains(err.Error(), falsification.expected) {
			log.Fatalf("%q should fail with %q, but the error is: %v", falsification.name, falsification.expected, err)
		}
		fmt.Fprintf(stdout, "  rejected: %-28s %.60v\n", falsification.name, err)
	}
}

// A sample points to the parts of a history that the falsifications change.
type sample struct {
	*history
	read, pastRead *call
	// The response at this index starts with a revision that updates a key and changes another.
	// The responses before and after it also have events.
	watch *model.WatchOperation
	index int
}

func newSample(h *history) sample {
	s := sample{history: h}
	s.read = s.findCall(func(c *call) bool { return returnsKeys(c) && c.Request.Range.Revision == 0 })
	s.pastRead = s.findCall(func(c *call) bool {
		return returnsKeys(c) && c.Request.Range.Revision != 0 && c.Request.Range.Revision < c.Response.Revision
	})
	for number := range h.Watches {
		s.watch = &h.Watches[number]
		responses := s.watch.Responses
		for s.index = 1; s.index+1 < len(responses); s.index++ {
			events := s.update().Events
			isUpdate := len(events) > 1 && events[0].PrevValue != nil && events[0].Revision == events[1].Revision
			hasNeighbors := len(responses[s.index-1].Events) > 0 && len(responses[s.index+1].Events) > 0
			if s.watch.Request.Revision > 0 && isUpdate && hasNeighbors {
				return s
			}
		}
	}
	panic("the history has no watch to falsify; raise -rounds")
}

func (s sample) update() *model.WatchResponse {
	return &s.watch.Responses[s.index]
}

func (s sample) insertBeforeUpdate(response model.WatchResponse) {
	s.watch.Responses = slices.Insert(s.watch.Responses, s.index, response)
}

func (s sample) findCall(matches func(*call) bool) *call {
	index := slices.IndexFunc(s.Calls, matches)
	if index < 0 {
		panic("the history has no call to falsify; raise -rounds")
	}
	return s.Calls[index]
}

// addCall adds a call from a new client, because the calls of one client must not overlap.
func (s sample) addCall(added call) {
	for _, c := range s.Calls {
		added.Client = max(added.Client, c.Client+1)
	}
	s.Calls = append(s.Calls, &added)
}

func returnsKeys(c *call) bool {
	return c.Response.Range != nil && len(c.Response.Range.KVs) > 0
}

func isSuccessfulPut(c *call) bool {
	txn := c.Request.Txn
	return !c.failed() && txn != nil && txn.Conditions == nil && txn.OperationsOnSuccess[0].Put.Key != ""
}
