package main_test

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

// guideStep is a command of a guide, with the machine in its prompt and its output.
type guideStep struct{ machine, command, output string }

// readGuide returns the commands in a page's console blocks.
func readGuide(t *testing.T, path string) (steps []guideStep) {
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	prompt := regexp.MustCompile(`(?m)^(\w*)\$ ((?:.*(?:\\|&&)\n)*.*)\n`)
	for _, block := range regexp.MustCompile("(?s)```console\n(.*?)```").FindAllStringSubmatch(string(text), -1) {
		outputs := prompt.Split(block[1], -1)
		for i, found := range prompt.FindAllStringSubmatch(block[1], -1) {
			steps = append(steps, guideStep{found[1], found[2], outputs[i+1]})
		}
	}
	if len(steps) == 0 {
		t.Fatalf("%s has no commands", path)
	}
	return steps
}

// matches reports whether a command printed what the guide shows, and failed only if the
// guide shows an error. An ellipsis matches any text, and a duration any duration.
func (s guideStep) matches(got outcome) bool {
	const duration = ` in [0-9][0-9.\\msµ]*s\b`
	want := strings.ReplaceAll(regexp.QuoteMeta(s.output), "…", ".*")
	want = regexp.MustCompile(duration).ReplaceAllLiteralString(want, duration)
	// Trailing blanks are ignored, and so are the carets that some Python versions add to a trace.
	printed := regexp.MustCompile(`(?m)[ \r]+$|^  \| +[~^]+\n`).ReplaceAllString(got.stdout+got.stderr, "")
	return strings.HasPrefix(s.output, "millrace: ") == (got.status != 0) && regexp.MustCompile("(?s)^"+want+"$").MatchString(printed)
}

// The test runs the commands of the README and of the guide to queries in a copy of the tracked files, and compares their output.
func TestReadmeAsWritten(t *testing.T) {
	needSQL(t)
	needTool(t, "python3", "Python")
	w := parallel(t, nil)
	clone := exec.Command("bash", "-o", "pipefail", "-c", `cd ../.. && git ls-files -z | xargs -0 cp --parents -t "$0"`, w.dir)
	if out, err := clone.CombinedOutput(); err != nil {
		t.Fatalf("copy the repository: %v\n%s", err, out)
	}
	modules, err := exec.Command("go", "env", "GOMODCACHE").Output()
	if err != nil {
		t.Fatal(err)
	}
	w.env = []string{"GOPATH=" + t.TempDir(), "GOMODCACHE=" + strings.TrimSpace(string(modules)), "GOBIN=", "TZ=UTC", "XDG_STATE_HOME=" + t.TempDir()}
	w.write(".variables", "")
	defer w.atTerminal("scripts/cluster stop")
	for _, s := range append(readGuide(t, "../../README.md"), readGuide(t, "../../docs/queries.md")...) {
		if got := w.atTerminal(s.command); !s.matches(got) {
			t.Errorf("$ %s\n%s%s(exit status %d); the page shows:\n%s", s.command, got.stdout, got.stderr, got.status, s.output)
		}
	}
}

// atTerminal runs a shell command whose standard output is a terminal. Exported variables
// carry over to the next command.
func (w *world) atTerminal(command string) outcome {
	screen, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		w.Skipf("SKIPPED: no terminal: %v", err)
	}
	defer screen.Close()
	number, err := unix.IoctlGetInt(int(screen.Fd()), unix.TIOCGPTN)
	if err == nil {
		err = unix.IoctlSetPointerInt(int(screen.Fd()), unix.TIOCSPTLCK, 0)
	}
	if err != nil {
		w.Fatal(err)
	}
	terminal, err := os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		w.Fatal(err)
	}
	shown := make(chan string, 1)
	go func() {
		text, _ := io.ReadAll(screen) // ends with EIO when the terminal is closed
		shown <- string(text)
	}()
	cmd := exec.Command("bash", "-c", "source ./.variables; trap 'export -p >.variables' EXIT\n"+command) // no time limit: it may compile
	cmd.Dir, cmd.Env, cmd.Stdout = w.dir, append(os.Environ(), w.env...), terminal
	got := w.finish(cmd)
	terminal.Close()
	got.stdout = <-shown
	return got
}
