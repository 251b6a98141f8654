package main

import (
	"fmt"
	"log"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// A member adds its ID to each port. The other members reach its peer port through the proxy.
const (
	peerPort   = 17000
	proxyPort  = 17010
	clientPort = 17100
)

// The limit for anything that must succeed while there is no fault.
const timeout = time.Minute

type cluster []*member

func startCluster() cluster {
	c := cluster{{id: 1}, {id: 2}, {id: 3}}
	for _, m := range c {
		go c.proxy(m)
		m.start()
		m.client = must(clientv3.New(clientv3.Config{Endpoints: []string{m.endpoint()}, Logger: zap.NewNop()}))
	}
	c.awaitHealthy()
	return c
}

func (c cluster) endpoints() []string {
	return []string{c[0].endpoint(), c[1].endpoint(), c[2].endpoint()}
}

func (c cluster) kill() {
	for _, m := range c {
		m.signal(syscall.SIGKILL)
	}
	for _, m := range c {
		m.awaitExit()
	}
}

func (c cluster) awaitHealthy() {
	for _, m := range c {
		retry(fmt.Sprint("a read at member ", m.id), func() error {
			_, err := m.client.Get(within(time.Second), "health")
			return err
		})
	}
}

func retry(what string, attempt func() error) {
	deadline := time.Now().Add(timeout)
	for err := attempt(); err != nil; err = attempt() {
		if time.Now().After(deadline) {
			log.Fatalf("%s still fails after %v: %v", what, timeout, err)
		}
		randomDelay(20, 50)
	}
}

type member struct {
	id            int
	pid           atomic.Int64
	exits         chan error
	isPartitioned atomic.Bool
	client        *clientv3.Client
}

func (m *member) endpoint() string {
	return address(clientPort + m.id)
}

func (m *member) start() {
	name := fmt.Sprintf("%s-%d", *profile, m.id)
	placeholders := strings.NewReplacer(
		"{id}", fmt.Sprint(m.id),
		"{dir}", name,
		"{client}", m.endpoint(),
		"{listen}", address(peerPort+m.id),
		"{peer}", address(proxyPort+m.id),
		"{peer1}", address(proxyPort+1),
		"{peer2}", address(proxyPort+2),
		"{peer3}", address(proxyPort+3),
	)
	words := strings.Fields(placeholders.Replace(*memberCommand))
	output := must(os.OpenFile(name+".log", os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644))
	defer output.Close()
	command := exec.Command(words[0], words[1:]...)
	command.Stdout, command.Stderr = output, output
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	check(command.Start())
	m.pid.Store(int64(command.Process.Pid))
	m.exits = make(chan error, 1)
	go func() { m.exits <- command.Wait() }()
}

func (m *member) signal(signal syscall.Signal) {
	select {
	case err := <-m.exits:
		log.Fatalf("member %d has exited by itself: %v", m.id, err)
	default:
		check(syscall.Kill(int(m.pid.Load()), signal))
	}
}

func (m *member) awaitExit() {
	select {
	case <-m.exits:
	case <-time.After(timeout):
		log.Fatalf("member %d has not stopped after %v", m.id, timeout)
	}
}

func address(port int) string {
	return fmt.Sprint("127.0.0.1:", port)
}
