package main

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
)

// A history with fewer watched revisions shows too little to pass.
const revisionsMin = 50

func validateHistory(h *history, logger *zap.Logger) error {
	if len(h.eventsByRevision()) < revisionsMin {
		return fmt.Errorf("too little traffic: %s", h.summary())
	}
	applied, err := reconstructLog(h)
	if err != nil {
		return err
	}
	var persisted []model.EtcdRequest
	for _, c := range applied {
		persisted = append(persisted, c.Request)
	}
	all := report.ClientReport{Watch: h.Watches}
	for _, c := range h.Calls {
		if c.failed() && c.Request.Type == model.Compact {
			persisted = append(persisted, c.Request) // The model tries both outcomes.
		} else if c.failed() && !slices.Contains(applied, c) {
			continue // A failed request may have no effect.
		}
		all.KeyValue = append(all.KeyValue, c.operation())
	}
	config := validate.Config{ExpectRevisionUnique: profiles[*profile].ExpectUniqueRevision()}
	result := validate.ValidateAndReturnVisualize(logger, config, []report.ClientReport{all}, persisted, 5*time.Minute)
	if err := result.Error(); err != nil {
		return err
	}
	if result.Watch.Status != validate.Success || result.Serializable.Status != validate.Success {
		return errors.New("the validator has skipped a check")
	}
	return nil
}

// reconstructLog returns the lease grants, and then the call that has created each revision.
//
// etcd's suite reads these requests from etcd's WAL. Here, a successful write names its revision,
// and a failed write counts if it produces exactly the watch events of a revision. The validator
// checks all responses and events against the result, so a wrong guess can only cause a false alarm.
func reconstructLog(h *history) ([]*call, error) {
	var applied, failed []*call
	var operations []porcupine.Operation
	var lastRevision int64
	transactions, revocations := map[int64][]*call{}, map[int64][]*call{}
	for _, c := range h.Calls {
		operations = append(operations, c.operation())
		revision := c.Response.Revision
		lastRevision = max(lastRevision, revision)
		switch {
		case c.Request.Type == model.LeaseGrant && !c.failed():
			applied = append(applied, c)
		case c.isWrite() && c.failed():
			failed = append(failed, c)
		case c.Request.Type == model.LeaseRevoke:
			revocations[revision] = append(revocations[revision], c)
		case c.isWrite():
			transactions[revision] = append(transactions[revision], c)
		}
	}
	state := model.DeterministicModel(model.ModelKeys(operations)).Init().(model.EtcdState)
	for _, grant := range applied {
		state, _ = state.Step(grant.Request)
	}
	events := h.eventsByRevision()
	for revision := state.Revision + 1; revision <= lastRevision; revision++ {
		// A revocation may report the revision of another write, so transactions come first.
		successful := slices.Concat(transactions[revision], revocations[revision])
		candidates := slices.Concat(successful, failed)
		index := slices.IndexFunc(candidates, func(c *call) bool { return createsNextRevision(c, state, events[revision]) })
		if index < 0 {
			return nil, fmt.Errorf("no request explains revision %d, with the events %v and the responses %v",
				revision, events[revision], successful)
		}
		chosen := candidates[index]
		chosen.createdRevision = revision
		applied = append(applied, chosen)
		failed = slices.DeleteFunc(failed, func(c *call) bool { return c == chosen })
		state, _ = state.Step(chosen.Request)
	}
	return applied, nil
}

func createsNextRevision(c *call, state model.EtcdState, watched []model.Event) bool {
	next, response := state.Step(c.Request)
	switch {
	case next.Revision == state.Revision:
		return false
	case c.failed():
		return differsBy(state, next, watched)
	case !model.Match(response, c.Response):
		return false
	default:
		return c.Request.Type == model.Txn || watched == nil || differsBy(state, next, watched)
	}
}

// differsBy reports whether exactly these events lead from one state to the next.
func differsBy(state, next model.EtcdState, events []model.Event) bool {
	changes := 0
	for index, value := range next.KeyValues {
		if value == state.KeyValues[index] {
			continue
		}
		changes++
		event := model.Event{Type: model.DeleteOperation, Key: next.Keys[index]}
		if value != nil {
			event.Type, event.Value = model.PutOperation, value.Value
		}
		if !slices.Contains(events, event) {
			return false
		}
	}
	return changes == len(events)
}
