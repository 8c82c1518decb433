package kv_test

import (
	"fmt"
	"os"
	"strings"
	"testing"
)

// The README's examples are functions of example_test.go, so that they are compiled and run; its table counts their lines.
func TestTheREADMEShowsTheExamples(t *testing.T) {
	read := func(name string) string {
		content, err := os.ReadFile(name)
		check(t, err)
		return string(content)
	}
	ours, redis := read("example_test.go"), read("testdata/goredis.go")
	functions := func(source string, names ...string) (text string, lines int) {
		var all []string
		for _, name := range names {
			_, rest, found := strings.Cut(source, "\nfunc "+name+"(")
			body, _, ended := strings.Cut(rest, "\n}\n")
			if !found || !ended {
				t.Fatalf("there is no function %s", name)
			}
			all = append(all, "func "+name+"("+body+"\n}\n")
		}
		text = strings.Join(all, "\n")
		return text, strings.Count(text, "\n") - (len(all) - 1)
	}
	readme := read("README.md")
	var rows []string
	for _, of := range []struct {
		title string
		names []string
	}{
		{"", []string{"openBuckets"}},
		{"a cart", []string{"addToCart"}},
		{"a session store", []string{"logIn", "whoIs", "logOut"}},
		{"a rate limiter", []string{"allowed"}},
		{"feature flags", []string{"turn", "follow"}},
	} {
		text, lines := functions(ours, of.names...)
		if !strings.Contains(readme, "```go\n"+text+"```\n") {
			t.Errorf("README.md does not show %v as it is in example_test.go:\n%s", of.names, text)
		}
		if of.title != "" {
			_, others := functions(redis, of.names...)
			rows = append(rows, fmt.Sprintf("| %s | %d | %d |\n", of.title, lines, others))
		}
	}
	if table := strings.Join(rows, ""); !strings.Contains(readme, table) {
		t.Errorf("README.md does not have these lines:\n%s", table)
	}
}
