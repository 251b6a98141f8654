package main

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
)

// proxy forwards peer connections to a member. It holds their traffic back while either end is
// partitioned. Like a network, it reports a failure only by closing the connection.
func (c cluster) proxy(target *member) {
	listener := must(net.Listen("tcp", address(proxyPort+target.id)))
	for {
		incoming := must(listener.Accept())
		go func() {
			defer incoming.Close()
			source := c.ownerOfPort(incoming.RemoteAddr().(*net.TCPAddr).Port)
			if source == nil {
				return
			}
			outgoing, err := net.Dial("tcp", address(peerPort+target.id))
			if err != nil {
				return
			}
			isBlocked := func() bool { return source.isPartitioned.Load() || target.isPartitioned.Load() }
			go forward(incoming, outgoing, isBlocked)
			forward(outgoing, incoming, isBlocked)
		}()
	}
}

func forward(from, to net.Conn, isBlocked func() bool) {
	defer to.Close()
	buffer := make([]byte, 32<<10)
	for {
		length, readErr := from.Read(buffer)
		for isBlocked() {
			randomDelay(10, 30)
		}
		if _, writeErr := to.Write(buffer[:length]); readErr != nil || writeErr != nil {
			return
		}
	}
}

// ownerOfPort returns the member that has a socket with this local port, or nil if it is closed.
func (c cluster) ownerOfPort(port int) *member {
	sockets := map[string]bool{}
	for line := range strings.Lines(string(must(os.ReadFile("/proc/net/tcp")))) {
		fields := strings.Fields(line)
		localAddress, inode := fields[1], fields[9]
		if strings.HasSuffix(localAddress, fmt.Sprintf(":%04X", port)) {
			sockets["socket:["+inode+"]"] = true
		}
	}
	for _, m := range c {
		for _, path := range must(filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", m.pid.Load()))) {
			if target, err := os.Readlink(path); err == nil && sockets[target] {
				return m
			}
		}
	}
	return nil
}
