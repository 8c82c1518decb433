package kv_test

import (
	"bufio"
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"dynamo.rs/kv/dynamotest"
)

// The module that the examples are built in. Only the tracing example needs OpenTelemetry.
const examplesModule = `module examples

go 1.27.0

require (
	dynamo.rs/kv v0.0.0
	go.opentelemetry.io/otel v1.48.0
	go.opentelemetry.io/otel/trace v1.48.0
)

replace dynamo.rs/kv => %q
`

// The sections whose examples also run under load, driven by testdata/readme/NAME_test.go.
var recipes = []string{"session-store", "shopping-cart", "rate-limiter", "lock", "feature-flags"}

func runCommand(t *testing.T, command *exec.Cmd) string {
	t.Helper()
	output, err := command.CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %v\n%s", command.Args, err, output)
	}
	return string(output)
}

// extractExamples writes each Go block of the README to its own package below dir, and returns the packages' names,
// which are derived from the headings. A program gets a test that runs it and expects the output given in its
// `// prints:` comments.
func extractExamples(t *testing.T, dir string) (names []string) {
	read := func(path string) string { return string(must[[]byte](t)(os.ReadFile(path))) }
	write := func(path, content string) { check(t, os.WriteFile(filepath.Join(dir, path), []byte(content), 0o600)) }
	write("go.mod", fmt.Sprintf(examplesModule, must[string](t)(os.Getwd())))
	write("go.sum", read("go.sum"))
	for section := range strings.SplitSeq(read("README.md"), "\n## ") {
		heading, _, _ := strings.Cut(section, "\n")
		name := strings.ReplaceAll(strings.ToLower(strings.Trim(heading, "# ")), " ", "-")
		for _, block := range regexp.MustCompile("(?s)```go\n(.*?)```").FindAllStringSubmatch(section, -1) {
			// This fails if a section has two examples.
			check(t, os.Mkdir(filepath.Join(dir, name), 0o700))
			names = append(names, name)
			if !strings.HasPrefix(block[1], "package main\n") {
				write(name+"/example_test.go", block[1])
				continue
			}
			// The only change to a program: the default timeout is too short for a heavily loaded machine.
			write(name+"/main.go", strings.ReplaceAll(block[1], "kv.Open(", "kv.Open(kv.Timeout(60e9, 20e9), "))
			example := "package main\n\nfunc Example() {\n\tmain()\n\t// Output:\n"
			for _, line := range regexp.MustCompile(`// prints: (.*)`).FindAllStringSubmatch(block[1], -1) {
				example += "\t// " + line[1] + "\n"
			}
			write(name+"/main_test.go", example+"}\n")
		}
	}
	for _, name := range recipes {
		write(name+"/parallel_test.go", read("testdata/readme/"+name+"_test.go"))
		write(name+"/helpers_test.go", read("testdata/readme/helpers_test.go"))
	}
	return names
}

func TestREADMEExamples(t *testing.T) {
	t.Parallel()
	// In a directory that persists between runs, Go compiles and links only the examples that have changed.
	root := cmp.Or(os.Getenv("KV_TEST_BUILD_DIR"), t.TempDir())
	dir, bin := filepath.Join(root, "src"), filepath.Join(root, "bin")
	check(t, os.RemoveAll(dir))
	check(t, os.Mkdir(dir, 0o700))
	names := extractExamples(t, dir)
	build := exec.Command("go", "test", "-c", "-ldflags=-s -w", "-o", bin+"/", "./...")
	build.Dir, build.Env = dir, append(os.Environ(), "GOFLAGS=-mod=mod", "GOWORK=off")
	runCommand(t, build)

	ring := dynamotest.StartRing(t, "--nodes", "3")
	program := func(name, pattern string) *exec.Cmd {
		command := exec.Command(filepath.Join(bin, name+".test"), "-test.v", "-test.run", pattern)
		command.Env = append(os.Environ(), "DYNAMO_ENDPOINT="+ring.Endpoint)
		return command
	}
	for _, name := range names {
		t.Run(name, func(t *testing.T) {
			if output := runCommand(t, program(name, ".")); !strings.Contains(output, "--- PASS") {
				t.Fatalf("no test ran:\n%s", output)
			}
		})
	}
	t.Run("faults", func(t *testing.T) {
		var running []*runningRecipe
		for _, name := range recipes {
			running = append(running, startRecipe(t, program(name, "TestParallel")))
		}
		for _, fault := range []string{
			"", "stop node-1,start node-1", "stop node-2,start node-2", "stop node-3,start node-3",
			"kill node-1", "start node-1", "pause node-2", "resume node-2",
		} {
			for _, command := range strings.FieldsFunc(fault, func(r rune) bool { return r == ',' }) {
				ring.Do(t, command)
			}
			for _, recipe := range running {
				recipe.awaitFullRound(t, fault)
			}
		}
	})
}

// runningRecipe is a process that repeats a recipe's checks until the test ends.
type runningRecipe struct {
	rounds   atomic.Int64
	hasEnded atomic.Bool
}

func startRecipe(t *testing.T, command *exec.Cmd) *runningRecipe {
	input, err := command.StdinPipe()
	check(t, err)
	output, err := command.StdoutPipe()
	check(t, err)
	command.Stderr = command.Stdout
	check(t, command.Start())
	recipe, report := new(runningRecipe), make(chan string, 1)
	go func() {
		var text strings.Builder
		for lines := bufio.NewScanner(output); lines.Scan(); {
			if lines.Text() == "round" {
				recipe.rounds.Add(1)
			} else {
				fmt.Fprintln(&text, lines.Text())
			}
		}
		recipe.hasEnded.Store(true)
		report <- text.String()
	}()
	t.Cleanup(func() {
		_ = input.Close()
		if text, err := <-report, command.Wait(); err != nil {
			t.Errorf("%s: %v\n%s", command.Path, err, text)
		}
	})
	return recipe
}

// awaitFullRound waits until a round has both started and ended.
func (r *runningRecipe) awaitFullRound(t *testing.T, fault string) {
	for target := r.rounds.Load() + 2; r.rounds.Load() < target; time.Sleep(10 * time.Millisecond) {
		if r.hasEnded.Load() {
			t.Fatalf("a recipe failed during or after %q", fault)
		}
	}
}
