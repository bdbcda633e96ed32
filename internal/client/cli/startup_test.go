package cli

import (
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"testing"

	"github.com/spf13/cobra"
)

// `millrace run` declares no other command, and has the same help without them.
func TestStartup_RunDeclaresNoOtherCommand(t *testing.T) {
	help := func(root *cobra.Command) string {
		run, _, err := root.Find([]string{runCommandName})
		if err != nil {
			t.Fatal(err)
		}
		return run.UsageString() + formatShortHelp(run)
	}
	alone := newTestApp(t).rootCommandForArgs([]string{runCommandName, "FROM input"})
	if n := len(alone.Commands()); n != 1 {
		t.Errorf("run declares %d commands, want 1", n)
	}
	if got, want := help(alone), help(newTestApp(t).rootCommand()); got != want {
		t.Errorf("the help of run is\n%s\nwant\n%s", got, want)
	}
}

// This test counts the allocations with which each of our packages starts, in every process.
func TestStartup_PackageInitAllocatesLittle(t *testing.T) {
	const most = 1000
	exempt := []string{
		"internal/client/cli",             // here, it also has the variables of its tests
		"internal/contract/connectorspec", // it is the first to read the descriptors of job.proto, which every job needs
	}
	start := exec.Command(os.Args[0], "-test.run=^$")
	start.Env = append(os.Environ(), "GODEBUG=inittrace=1")
	trace, err := start.CombinedOutput()
	lines := regexp.MustCompile(`init github.com/millrace/millrace/(\S+) .* (\d+) allocs`).FindAllStringSubmatch(string(trace), -1)
	if err != nil || len(lines) == 0 {
		t.Fatalf("%v: %s", err, trace)
	}
	for _, line := range lines {
		if allocations, _ := strconv.Atoi(line[2]); allocations > most && !slices.Contains(exempt, line[1]) {
			t.Errorf("%s starts with %d allocations, more than %d: make its costly variables with sync.OnceValue", line[1], allocations, most)
		}
	}
}
