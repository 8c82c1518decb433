package kv

import (
	"cmp"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"dynamo.rs/kv/internal/pb"
)

const (
	// How long a member gets no new stream after a failure, initially and at most.
	reopenPauseMin = 250 * time.Millisecond
	reopenPauseMax = 8 * time.Second
	// The pause after the third failed handshake in a row, which causes a warning.
	reopenPauseWarning = 4 * reopenPauseMin
	// The HTTP/2 flow control window. With a dynamic window, gRPC would ping the node after most responses.
	windowBytes = 8 << 20
)

// memberID identifies a node of a ring at one address.
type memberID struct{ cluster, id, address string }

// member keeps at most one stream to a node of the ring.
type member struct {
	memberID
	router *router

	mu        sync.Mutex
	stream    *stream // nil unless the member is ready
	location  location
	isOpening bool
	reopenAt  time.Time
	// The pause after the last failed handshake, or 0 if the last handshake succeeded.
	pause   time.Duration
	hasLeft bool
}

// readyStream returns the member's stream, or nil if the member is not ready. It then opens a stream in the background,
// unless the member has failed recently. isFailing is true after a failed handshake, until one succeeds.
func (m *member) readyStream(epoch uint64, now time.Time) (s *stream, isFailing bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.stream == nil && !m.isOpening && !m.hasLeft && m.address != "" && !now.Before(m.reopenAt) {
		m.isOpening = true
		go m.open(epoch, m.location.nextIP())
	}
	return m.stream, m.pause > 0
}

// onReportedIP ends the member's pause if its IP address has changed.
func (m *member) onReportedIP(ip string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.location.update(ip) && m.pause > 0 {
		m.pause, m.reopenAt = 0, time.Time{}
	}
}

func (m *member) isReady() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.stream != nil
}

func (m *member) open(epoch uint64, ip string) {
	var s *stream
	credentials, err := m.router.readCredentials()
	if err == nil {
		s = m.connect(credentials, epoch, ip)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.isOpening = false
	switch {
	case s == nil || s.hasEnded.Load():
		m.location.onFailure(ip)
		if ip != "" {
			return
		}
		if m.pause == 0 {
			m.router.isSuspect.Store(true)
		}
		m.pause = min(max(2*m.pause, reopenPauseMin), reopenPauseMax)
		m.reopenAt = time.Now().Add(m.pause)
		if m.pause == reopenPauseWarning {
			go m.router.warnUnreachable(m)
		}
	case m.hasLeft:
		s.drain()
	default:
		m.stream, m.pause = s, 0
	}
}

// connect returns a stream whose handshake has succeeded, or nil. It resolves the member's name if ip is "".
func (m *member) connect(credentials streamCredentials, epoch uint64, ip string) *stream {
	target, _, err := parseEndpoint(m.address)
	if err != nil {
		return nil
	}
	address := net.JoinHostPort(cmp.Or(ip, target.host), target.port)
	conn, err := dial(target, address, credentials.identity,
		grpc.WithStaticStreamWindowSize(windowBytes), grpc.WithStaticConnWindowSize(windowBytes))
	if err != nil {
		return nil
	}
	headers := metadata.Pairs(clusterHeader, m.cluster)
	if credentials.token != "" {
		headers.Set("authorization", "Bearer "+credentials.token)
	}
	if m.router.isBackground {
		headers.Set(priorityHeader, backgroundPriority)
	}
	timeout := m.router.attemptTimeout
	s := startStream(m.router.ctx, conn, headers, timeout, m.onStreamEnd, m.router.replaceSilent)
	s.credentials, s.endpoint, s.address = credentials, target, address
	events := make(chan event, eventsPerCall)
	s.send(&pb.Request{
		TimeoutMs: milliseconds32(timeout), Request: &pb.Request_GetRing{GetRing: &pb.GetRingRequest{KnownEpoch: epoch}},
	}, timeout, events)
	reply := (<-events).response.GetGetRing()
	if reply.GetMemberId() != m.id || formatUUID(reply.GetClusterId()) != m.cluster {
		s.abort()
		return nil
	}
	return s
}

func (m *member) onStreamEnd(s *stream) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.stream == s {
		m.stream, m.reopenAt = nil, time.Now().Add(reopenPauseMin)
		m.router.isSuspect.Store(true)
	}
}

// retire half-closes a stream. The next request opens another one.
func (m *member) retire(s *stream) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.stream == s {
		m.drainStream()
	}
}

// retireIfSilent retires a stream that has delivered nothing since the given time.
func (m *member) retireIfSilent(since time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.stream != nil && m.stream.isSilentSince(since) {
		m.drainStream()
	}
}

// onCredentials retires a stream that was opened with other credentials.
func (m *member) onCredentials(current streamCredentials) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.stream != nil && m.stream.credentials != current {
		m.drainStream()
	}
}

// leave retires the stream permanently.
func (m *member) leave() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.hasLeft = true
	m.drainStream()
}

// drainStream half-closes the stream, if there is one. The caller must hold mu.
func (m *member) drainStream() {
	if m.stream != nil {
		m.stream.drain()
		m.stream = nil
	}
}
