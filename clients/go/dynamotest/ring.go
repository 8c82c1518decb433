package dynamotest

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"dynamo.rs/kv"
)

// Starting a cluster or a node takes about a second, and longer on a busy machine.
const commandTimeout = time.Minute

// script ties the cluster's lifetime to the test process. However that process exits, the kernel closes its end of
// the pipe, and dynamo-local receives `quit`.
const script = `{ cat; echo quit; } | "$@" 2>&1`

// Ring is a cluster that belongs to one test, which can stop and pause its nodes.
type Ring struct {
	// Endpoint is the comma-separated list of the nodes' addresses.
	Endpoint string
	// Credentials is the directory for [kv.Credentials], if the ring was started with --tls.
	Credentials string

	input io.WriteCloser
	lines chan string
	exit  chan error
}

// StartRing starts a cluster for this test only. The arguments are passed to dynamo-local, such as "--nodes", "3".
func StartRing(t testing.TB, arguments ...string) *Ring {
	t.Helper()
	ring, err := start(arguments...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := ring.stop(); err != nil {
			t.Error(err)
		}
	})
	return ring
}

// Client returns a client with a bucket that no other test uses.
func (r *Ring) Client(t testing.TB, options ...kv.Option) *kv.Client {
	t.Helper()
	defaults := []kv.Option{kv.Endpoint(r.Endpoint)}
	if r.Credentials != "" {
		defaults = append(defaults, kv.Credentials(r.Credentials))
	}
	return open(t, append(defaults, options...))
}

// Do sends a command to dynamo-local and waits for it to complete: "kill node-1", "pause zone-a", "resume node-1",
// "start all". A killed node keeps its data.
func (r *Ring) Do(t testing.TB, command string) {
	t.Helper()
	if _, err := fmt.Fprintln(r.input, command); err != nil {
		t.Fatalf("dynamo-local: %v", err)
	}
	_, target, _ := strings.Cut(command, " ")
	err := r.wait(func(line string) bool {
		return strings.HasSuffix(line, "ed "+target) || line == target+" runs and serves"
	})
	if err != nil {
		t.Fatalf("%s: %v", command, err)
	}
}

func start(arguments ...string) (*Ring, error) {
	binary := os.Getenv("DYNAMO_LOCAL")
	if binary == "" {
		binary = "dynamo-local"
	}
	binary, err := exec.LookPath(binary)
	if err != nil {
		return nil, fmt.Errorf("dynamo-local not found; add it to PATH or set DYNAMO_LOCAL: %w", err)
	}
	command := exec.Command("sh", append([]string{"-c", script, "sh", binary, "--temporary", "--log-level", "error"},
		arguments...)...)
	input, err := command.StdinPipe()
	if err != nil {
		return nil, err
	}
	output, err := command.StdoutPipe()
	if err != nil {
		return nil, err
	}
	if err := command.Start(); err != nil {
		return nil, err
	}
	ring := &Ring{input: input, lines: make(chan string, 64), exit: make(chan error, 1)}
	go func() {
		for lines := bufio.NewScanner(output); lines.Scan(); {
			ring.lines <- lines.Text()
		}
		close(ring.lines)
		ring.exit <- command.Wait()
	}()
	err = ring.wait(func(line string) bool {
		name, value, _ := strings.Cut(strings.TrimSpace(line), "=")
		switch name {
		case "export DYNAMO_ENDPOINT":
			ring.Endpoint = value
		case "export DYNAMO_CREDENTIALS":
			ring.Credentials = value
		}
		return strings.HasPrefix(line, "Commands on standard input")
	})
	if err != nil {
		return nil, errors.Join(err, ring.stop())
	}
	return ring, nil
}

// wait consumes the output up to a matching line. It is not safe for concurrent use, so a Ring belongs to one
// goroutine.
func (r *Ring) wait(matches func(line string) bool) error {
	timeout := time.After(commandTimeout)
	for {
		select {
		case line, ok := <-r.lines:
			switch {
			case !ok:
				return errors.New("dynamo-local exited unexpectedly")
			case strings.HasPrefix(line, "error:") || strings.HasPrefix(line, "dynamo-local: error:"):
				return errors.New(line)
			case matches(line):
				return nil
			}
		case <-timeout:
			return fmt.Errorf("dynamo-local did not respond within %s", commandTimeout)
		}
	}
}

func (r *Ring) stop() error {
	_ = r.input.Close()
	for range r.lines {
	}
	return <-r.exit
}
