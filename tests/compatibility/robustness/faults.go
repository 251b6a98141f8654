package main

import (
	"errors"
	"log"
	"math/rand/v2"
	"os"
	"syscall"
	"time"
)

// Each function injects a fault, and returns when it has removed the fault again.
var faults = []struct {
	name   string
	inject func(cluster, *member)
}{
	{"kill", func(_ cluster, m *member) { restart(m, syscall.SIGKILL) }},
	{"graceful restart", func(_ cluster, m *member) { restart(m, syscall.SIGTERM) }},
	{"pause", func(_ cluster, m *member) {
		m.signal(syscall.SIGSTOP)
		holdFault()
		m.signal(syscall.SIGCONT)
	}},
	{"partition", func(_ cluster, m *member) {
		m.isPartitioned.Store(true)
		holdFault()
		m.isPartitioned.Store(false)
	}},
	{"leadership transfer", func(c cluster, _ *member) { retry("a leadership transfer", c.transferLeadership) }},
	{"kill of all members", func(c cluster, _ *member) {
		c.kill()
		for _, m := range c {
			m.start()
		}
	}},
}

// injectFaults injects one fault at a time, in random order. Two of three hit the leader.
func (c cluster) injectFaults(began time.Time) {
	file := must(os.Create(*profile + "-faults.log"))
	defer file.Close()
	journal := log.New(file, "", log.Lmicroseconds|log.LUTC)
	for range *rounds {
		for _, index := range rand.Perm(len(faults)) {
			randomDelay(300, 1500)
			leader := c.awaitLeader()
			target := leader
			if rand.N(3) == 0 {
				target = c.otherThan(leader)
			}
			journal.Printf("after %v: %s, member %d, leader %d", time.Since(began), faults[index].name, target.id, leader.id)
			faults[index].inject(c, target)
			journal.Printf("after %v: removed", time.Since(began))
		}
	}
	c.awaitHealthy()
}

// holdFault waits for a time that may be shorter or longer than the election timeout.
func holdFault() {
	randomDelay(100, 2800)
}

func restart(m *member, signal syscall.Signal) {
	m.signal(signal)
	m.awaitExit()
	holdFault()
	m.start()
}

func (c cluster) transferLeadership() error {
	leader := c.awaitLeader()
	follower := c.otherThan(leader)
	status, err := follower.client.Status(within(time.Second), follower.endpoint())
	if err != nil {
		return err
	}
	_, err = leader.client.MoveLeader(within(3*time.Second), status.Header.MemberId)
	return err
}

func (c cluster) awaitLeader() (leader *member) {
	retry("the search for the leader", func() error {
		failures := errors.New("no member leads")
		for _, m := range c {
			status, err := m.client.Status(within(time.Second), m.endpoint())
			if err == nil && status.Leader == status.Header.MemberId {
				leader = m
				return nil
			}
			failures = errors.Join(failures, err)
		}
		return failures
	})
	return leader
}

func (c cluster) otherThan(m *member) *member {
	return c[(m.id+rand.N(2))%3]
}
