package main

import (
	"bytes"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	// Connections take turns on a narrow link, with packets of this size.
	packetBytes = 1500
	// A narrow link saves up this much idle time. Otherwise each late wake-up would cost bandwidth.
	burst = 50 * time.Millisecond
)

// serveLinks forwards connections until the process is killed. It adds `-round-trip` to each, and
// applies the current fault. A link is LISTEN=TARGET.
func serveLinks(links []string) {
	for _, link := range links {
		address, target, _ := strings.Cut(link, "=")
		listener := must(net.Listen("tcp", address))
		go func() {
			for {
				client := must(listener.Accept())
				server, err := net.Dial("tcp", target)
				if err != nil {
					// The member has not started yet. Its peer retries.
					client.Close()
					continue
				}
				caller := callerOf(client)
				callee := func(f fault) int {
					return slices.IndexFunc(f.Members, func(m member) bool { return m.Address == target })
				}
				go copyLate(server, client, route{from: caller, to: callee})
				go copyLate(client, server, route{from: callee, to: caller})
			}
		}()
	}
	select {}
}

// An end of a connection returns its index among the members of a fault, or -1.
type end func(fault) int

// A route is one direction of a connection.
type route struct{ from, to end }

// callerOf returns the end that has opened a connection. All members have the same IP address, so
// it looks for the socket among their open files. A cluster has only one fault, so it looks only
// once.
func callerOf(client net.Conn) end {
	socket := sync.OnceValue(func() string { return remoteSocket(client) })
	if *faultFile != "" {
		// This takes milliseconds, which must not add to the fault.
		go socket()
	}
	var once sync.Once
	index := -1
	return func(f fault) int {
		once.Do(func() {
			index = slices.IndexFunc(f.Members, func(m member) bool { return hasOpen(m.Pid, socket()) })
			if index >= 0 {
				confirmFault(f.Members[index].Pid)
			}
		})
		return index
	}
}

// remoteSocket returns the name in /proc/PID/fd of the other end of a loopback connection.
func remoteSocket(connection net.Conn) string {
	port := func(address net.Addr) string { return fmt.Sprintf(":%04X", address.(*net.TCPAddr).Port) }
	from, to := port(connection.RemoteAddr()), port(connection.LocalAddr())
	for line := range strings.Lines(string(must(os.ReadFile("/proc/net/tcp")))) {
		if fields := strings.Fields(line); strings.HasSuffix(fields[1], from) && strings.HasSuffix(fields[2], to) {
			return fmt.Sprintf("socket:[%s]", fields[9])
		}
	}
	return "a closed socket"
}

func hasOpen(pid int, file string) bool {
	return slices.ContainsFunc(must(filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))), func(path string) bool {
		name, err := os.Readlink(path)
		return err == nil && name == file
	})
}

// A wire is one direction of a member's narrow link. All connections of the member share it.
type wire struct {
	lock      sync.Mutex
	busyUntil time.Time
}

// The wires of the fault's members, by their index.
var outgoing, incoming [3]wire

// reserve queues a packet, and returns the time until it has passed the wire.
func (w *wire) reserve(length time.Duration) time.Duration {
	w.lock.Lock()
	defer w.lock.Unlock()
	wait := max(-burst, time.Until(w.busyUntil)) + length
	w.busyUntil = time.Now().Add(wait)
	return wait
}

// delay returns the time that a packet travels.
func (r route) delay(f fault) time.Duration {
	if f.RoundTripMillis > 0 && max(r.from(f), r.to(f)) >= 0 {
		return (*roundTrip + time.Duration(f.RoundTripMillis)*time.Millisecond) / 2
	}
	return *roundTrip / 2
}

// transmit waits until the narrow links on the route have carried a packet.
func (r route) transmit(f fault, sizeBytes int) {
	length := time.Duration(8*sizeBytes) * time.Millisecond / time.Duration(f.KilobitsPerSecond)
	var wait time.Duration
	if index := r.from(f); index >= 0 {
		wait = outgoing[index].reserve(length)
	}
	if index := r.to(f); index >= 0 {
		wait = max(wait, incoming[index].reserve(length))
	}
	time.Sleep(wait)
}

// delayed is a writer whose bytes reach a connection after the delays of a route.
type delayed struct {
	route
	inFlight chan<- packet
}

type packet struct {
	arrival time.Time
	payload []byte
}

func (d delayed) Write(payload []byte) (int, error) {
	for rest := payload; len(rest) > 0; {
		f, size := currentFault(), len(rest)
		if f.KilobitsPerSecond > 0 {
			size = min(size, packetBytes)
			d.transmit(f, size)
		}
		d.inFlight <- packet{time.Now().Add(d.delay(f)), bytes.Clone(rest[:size])}
		rest = rest[size:]
	}
	return len(payload), nil
}

// copyLate copies one direction of a connection. An error on either side closes the other.
func copyLate(to, from net.Conn, r route) {
	inFlight := make(chan packet, 1000)
	go func() {
		defer close(inFlight)
		from.(*net.TCPConn).WriteTo(delayed{r, inFlight})
	}()
	defer to.Close()
	for packet := range inFlight {
		time.Sleep(time.Until(packet.arrival))
		if _, err := to.Write(packet.payload); err != nil {
			from.Close()
		}
	}
}
