package main

import (
	"bytes"
	"net"
	"strings"
	"time"
)

// serveLinks forwards connections until the process is killed, and adds `-round-trip` to each. A link
// is LISTEN=TARGET.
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
				go copyLate(server, client)
				go copyLate(client, server)
			}
		}()
	}
	select {}
}

// delayed is a writer whose bytes reach a connection half a round trip later.
type delayed chan<- packet

type packet struct {
	arrival time.Time
	payload []byte
}

func (d delayed) Write(payload []byte) (int, error) {
	d <- packet{time.Now().Add(*roundTrip / 2), bytes.Clone(payload)}
	return len(payload), nil
}

// copyLate copies one direction of a connection. An error on either side closes the other.
func copyLate(to, from net.Conn) {
	inFlight := make(chan packet, 1000)
	go func() {
		defer close(inFlight)
		from.(*net.TCPConn).WriteTo(delayed(inFlight))
	}()
	defer to.Close()
	for packet := range inFlight {
		time.Sleep(time.Until(packet.arrival))
		if _, err := to.Write(packet.payload); err != nil {
			from.Close()
		}
	}
}
