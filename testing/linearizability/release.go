package linearizability

import (
	"os"
	"os/exec"
	"path/filepath"
)

// A release is a directory with dynamo-node, dynamoctl and any shared libraries that they need.
type release string

func (r release) environment() []string {
	return []string{"PATH=" + os.Getenv("PATH"), "LD_LIBRARY_PATH=" + string(r)}
}

// ctl runs the release's dynamoctl, and returns its standard output.
func (r release) ctl(args ...string) (string, error) {
	command := exec.Command(filepath.Join(string(r), "dynamoctl"), args...)
	command.Env = r.environment()
	return output(command)
}
