package main

// The requests of an application whose tasks share one Redis connection, as with node-redis, Lettuce
// and StackExchange.Redis.

import (
	"bufio"
	"crypto/sha1"
	"fmt"
	"log"
	"math/rand/v2"
	"net"
	"strconv"
	"strings"
	"time"
)

const (
	redisInFlight = 256
	redisKeys     = 10_000
	counterScript = "return redis.call('INCR', KEYS[1])"
)

var (
	redisValue  = strings.Repeat("v", 128)
	counterSha1 = fmt.Sprintf("%x", sha1.Sum([]byte(counterScript)))
)

// redisMix sends the kinds of requests in turn, on one connection. It returns their rate.
func redisMix(address string, kinds []string) results {
	connection := must(net.Dial("tcp", address))
	reader, writer := bufio.NewReaderSize(connection, 1<<16), bufio.NewWriterSize(connection, 1<<16)
	writeCommand(writer, []string{"SCRIPT", "LOAD", counterScript})
	check(writer.Flush())
	readReply(reader)

	// The number of replies that each request in flight waits for.
	var inFlight []int
	sent, begin := 0, time.Now()
	for {
		for len(inFlight) < redisInFlight && time.Since(begin) < *duration {
			commands := redisRequest(kinds[sent%len(kinds)])
			for _, command := range commands {
				writeCommand(writer, command)
			}
			inFlight = append(inFlight, len(commands))
			sent++
		}
		if len(inFlight) == 0 {
			return results{"rate": float64(sent) / time.Since(begin).Seconds()}
		}
		for range inFlight[0] {
			// Like an event loop, handle all replies that have arrived before sending.
			if reader.Buffered() == 0 {
				check(writer.Flush())
			}
			readReply(reader)
		}
		inFlight = inFlight[1:]
	}
}

// redisRequest returns the commands of one request to a random key.
func redisRequest(kind string) [][]string {
	number := strconv.Itoa(rand.IntN(redisKeys))
	key, counter := "value:"+number, "counter:"+number
	switch kind {
	case "SET":
		return [][]string{{"SET", key, redisValue}}
	case "GET":
		return [][]string{{"GET", key}}
	case "MULTI":
		return [][]string{{"MULTI"}, {"SET", key, redisValue}, {"INCR", counter}, {"EXEC"}}
	case "EVALSHA":
		return [][]string{{"EVALSHA", counterSha1, "1", counter}}
	}
	log.Fatalf("unknown request %q: use SET, GET, MULTI or EVALSHA", kind)
	return nil
}

func writeCommand(writer *bufio.Writer, words []string) {
	must(fmt.Fprintf(writer, "*%d\r\n", len(words)))
	for _, word := range words {
		must(fmt.Fprintf(writer, "$%d\r\n%s\r\n", len(word), word))
	}
}

// readReply skips one reply. An error reply ends the program.
func readReply(reader *bufio.Reader) {
	line := strings.TrimSpace(must(reader.ReadString('\n')))
	switch line[0] {
	case '-':
		log.Fatal(line[1:])
	case '$':
		if length := must(strconv.Atoi(line[1:])); length >= 0 {
			must(reader.Discard(length + len("\r\n")))
		}
	case '*':
		for range must(strconv.Atoi(line[1:])) {
			readReply(reader)
		}
	}
}
