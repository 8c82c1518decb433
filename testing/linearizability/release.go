package linearizability

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// A release is a directory with dynamo-node, dynamoctl and any shared libraries that they need.
type release string

// An upgradeState is the state in which a cluster is formed, named by its flag of `dynamoctl bootstrap`.
type upgradeState string

const (
	upgradeFinished   upgradeState = "--upgrade-finished"
	upgradeUnfinished upgradeState = "--upgrade-unfinished" // Conditional writes are best effort.
)

func (r release) environment() []string {
	return []string{"PATH=" + os.Getenv("PATH"), "LD_LIBRARY_PATH=" + string(r)}
}

// ctl runs the release's dynamoctl, and returns its standard output.
func (r release) ctl(args ...string) (string, error) {
	command := exec.Command(filepath.Join(string(r), "dynamoctl"), args...)
	command.Env = r.environment()
	return output(command)
}

// bootstrapFlags returns the flags that form a cluster in state. A release without --upgrade-unfinished leaves
// the upgrade unfinished by default.
func (r release) bootstrapFlags(state upgradeState) ([]string, error) {
	help, err := r.ctl("bootstrap", "--help")
	if state == upgradeUnfinished && !strings.Contains(help, string(state)) {
		return nil, err
	}
	return []string{string(state)}, err
}
