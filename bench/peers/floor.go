package main

import (
	"bufio"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"io"
	"log"
	"net"
	"runtime"
	"sync"
)

// ../floor/src/wire.rs defines the frames.
const (
	floorGet         = 0
	floorPut         = 1
	floorHeaderBytes = 10
	floorKeyBytes    = 24
)

// floorStream multiplexes requests to one server. As in Dynamo's client, concurrent requests share messages.
type floorStream struct {
	connection net.Conn
	hasQueued  chan struct{}

	mu     sync.Mutex
	queue  []byte
	lastID uint32
	// Each channel receives the length of its reply's body.
	replies map[uint32]chan int
}

func connectFloor(endpoints []string) (caller, error) {
	var streams []*floorStream
	for _, endpoint := range endpoints {
		connection, err := net.Dial("tcp", endpoint)
		if err != nil {
			return nil, err
		}
		stream := &floorStream{connection: connection, hasQueued: make(chan struct{}, 1), replies: map[uint32]chan int{}}
		go func() { log.Fatalf("cannot send to %s: %v", endpoint, stream.send()) }()
		go func() { log.Fatalf("cannot receive from %s: %v", endpoint, stream.receive()) }()
		streams = append(streams, stream)
	}
	return func(operation, key string, value []byte) error {
		hash := sha256.Sum256([]byte(key))
		stream := streams[int(hash[0])%len(streams)]
		switch operation {
		case "get":
			if stream.call(floorGet, hash[:floorKeyBytes], nil) != len(value) {
				return errMissingValue
			}
		case "put":
			stream.call(floorPut, hash[:floorKeyBytes], value)
		default:
			return fmt.Errorf("unsupported operation %q", operation)
		}
		return nil
	}, nil
}

// call sends a request, and returns the length of the reply's body.
func (s *floorStream) call(kind byte, key, value []byte) int {
	reply := make(chan int, 1)
	s.mu.Lock()
	s.lastID++
	s.replies[s.lastID] = reply
	header := [floorHeaderBytes]byte{kind}
	binary.LittleEndian.PutUint32(header[1:], s.lastID)
	binary.LittleEndian.PutUint32(header[5:], uint32(len(key)+len(value)))
	s.queue = append(append(append(s.queue, header[:]...), key...), value...)
	s.mu.Unlock()
	select {
	case s.hasQueued <- struct{}{}:
	default:
	}
	return <-reply
}

func (s *floorStream) send() (err error) {
	var message []byte
	for err == nil {
		<-s.hasQueued
		// Lets runnable callers add their requests.
		runtime.Gosched()
		s.mu.Lock()
		message, s.queue = s.queue, message[:0]
		s.mu.Unlock()
		if len(message) > 0 {
			_, err = s.connection.Write(message)
		}
	}
	return err
}

func (s *floorStream) receive() error {
	reader := bufio.NewReaderSize(s.connection, 256<<10)
	var header [floorHeaderBytes]byte
	for {
		if _, err := io.ReadFull(reader, header[:]); err != nil {
			return err
		}
		id, length := binary.LittleEndian.Uint32(header[1:]), int(binary.LittleEndian.Uint32(header[5:]))
		if _, err := reader.Discard(length + int(header[9])); err != nil {
			return err
		}
		s.mu.Lock()
		s.replies[id] <- length
		delete(s.replies, id)
		s.mu.Unlock()
	}
}
