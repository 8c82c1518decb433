package linearizability

import (
	"fmt"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
)

// A host is a network namespace that is connected to the test's bridge. The namespace is anonymous and ends
// with the process that holds it, so it cannot leak.
type host struct {
	ip     string
	holder *exec.Cmd
}

// Without a fixed MAC address, the bridge would change its address when hosts are added or removed.
const createBridge = `ip link add hub address 02:00:00:00:00:01 type bridge
ip addr add 10.77.0.1/16 dev hub; ip link set hub up`

// Addresses are never reused, so that no connection or ARP entry of an earlier cluster matches.
var hostCount int

func newHost() (*host, error) {
	hostCount++
	h := &host{fmt.Sprintf("10.77.%d.%d", hostCount/250, 2+hostCount%250), exec.Command("sleep", "infinity")}
	h.holder.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET, Pdeathsig: syscall.SIGKILL}
	if err := h.holder.Start(); err != nil {
		return nil, err
	}
	link := fmt.Sprintf("ip link add host%d type veth peer name eth0 netns %d; ip link set host%[1]d master hub up",
		hostCount, h.holder.Process.Pid)
	if _, err := output(exec.Command("sh", "-ec", link)); err != nil {
		return nil, err
	}
	_, err := h.sh("ip link set lo up; ip addr add " + h.ip + "/16 dev eth0; ip link set eth0 up")
	return h, err
}

func (h *host) close() {
	_ = h.holder.Process.Kill()
	_ = h.holder.Wait()
}

// command returns a command that runs in the namespace and is killed when the test process ends.
func (h *host) command(args ...string) *exec.Cmd {
	enter := []string{fmt.Sprintf("--net=/proc/%d/ns/net", h.holder.Process.Pid), "--"}
	command := exec.Command("nsenter", append(enter, args...)...)
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return command
}

func (h *host) sh(script string) (string, error) { return output(h.command("sh", "-ec", script)) }

// blockCallsFrom drops the packets that caller sends to this host's peer port. Connections in the other
// direction, and those of clients, still work.
func (h *host) blockCallsFrom(caller *host) error {
	_, err := h.sh("iptables -w 10 -A INPUT -p tcp --dport 7701 -j DROP -s " + caller.ip)
	return err
}

var ruleWithDrops = regexp.MustCompile(`(?m)^\s*[1-9]\d*\s+\d+\s+DROP`)

func (h *host) hasDroppedPackets() bool {
	rules, _ := h.sh("iptables -w 10 -nvxL INPUT")
	return ruleWithDrops.MatchString(rules)
}

func (h *host) unblock() error {
	_, err := h.sh("iptables -w 10 -F INPUT")
	return err
}

// output runs a command and returns its standard output. The error includes its standard error.
func output(command *exec.Cmd) (string, error) {
	var stderr strings.Builder
	command.Stderr = &stderr
	stdout, err := command.Output()
	if err != nil {
		err = fmt.Errorf("%v: %w: %s%s", command, err, stdout, &stderr)
	}
	return string(stdout), err
}
