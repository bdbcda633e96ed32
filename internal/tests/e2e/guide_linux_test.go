package e2e

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/internal/tests/must"
)

const guidesDir = "../../../docs/guides/"

// serverGuides are the guides that need systemd, SSH hosts or a cluster manager. They have their own tests.
var serverGuides = []string{"install.md", "ssh.md"}

// guideStep is one command in a guide. It includes the machine named in the command's prompt, and the output that
// the guide shows.
type guideStep struct{ machine, command, output string }

// readGuide returns the commands in a page's console blocks.
func readGuide(t *testing.T, path string) []guideStep {
	return parseGuideSteps(t, path, string(must.Get(os.ReadFile(path))))
}

// readGuideSection returns the commands below one of a guide's second-level headings.
func readGuideSection(t *testing.T, name, heading string) []guideStep {
	_, rest, _ := strings.Cut(string(must.Get(os.ReadFile(guidesDir+name))), "\n## "+heading+"\n")
	section, _, _ := strings.Cut(rest, "\n## ")
	return parseGuideSteps(t, name+": "+heading, section)
}

func parseGuideSteps(t *testing.T, source, text string) (steps []guideStep) {
	prompt := regexp.MustCompile(`(?m)^(\w*)\$ ((?:.*(?:\\|&&)\n)*.*)\n`)
	for _, block := range regexp.MustCompile("(?s)```console\n(.*?)```").FindAllStringSubmatch(text, -1) {
		outputs := prompt.Split(block[1], -1)
		for i, found := range prompt.FindAllStringSubmatch(block[1], -1) {
			steps = append(steps, guideStep{found[1], found[2], outputs[i+1]})
		}
	}
	if len(steps) == 0 {
		t.Fatalf("%s has no commands", source)
	}
	return steps
}

// outputNormalizers lists the parts of an output that differ between runs, each with its replacement.
var outputNormalizers = []struct {
	pattern *regexp.Regexp
	with    string
}{
	{regexp.MustCompile(`(?m)[ \r]+$`), ""},
	{regexp.MustCompile(`(?m)^  \| +[~^]+\n`), ""}, // the carets that some Python versions add to a trace
	{regexp.MustCompile(`(?m)^[0-9:]{8} workers:`), "TIME workers:"},
	{regexp.MustCompile(`(Retried batches|added worker finished): [1-9][0-9]*`), "$1: SOME"},
	{regexp.MustCompile(`up at 127.0.0.1:[0-9]+`), "up at ADDRESS"},
	{regexp.MustCompile(`\b[0-9][0-9.m]*[mµ]?s\b`), "DURATION"},
	{regexp.MustCompile(`(?m)(^| |part-)[a-z0-9]{5,8}-([0-9]+)\b`), "${1}JOB-$2"},
	{regexp.MustCompile(` 0\.[0-9]+\.[0-9]+\S*`), " VERSION"},
	{regexp.MustCompile(`(\S)  +`), "$1  "}, // ignore differences in column widths
}

func normalizeOutput(output string) string {
	for _, n := range outputNormalizers {
		output = n.pattern.ReplaceAllString(output, n.with)
	}
	return output
}

// showsError reports whether the guide expects the command to fail. That is assumed if the output has an error
// message, but no job summary and no note about a retry or a key.
func (s guideStep) showsError() bool {
	succeeds := regexp.MustCompile(`\ndone in |continuing job |so nothing runs`)
	return regexp.MustCompile(`^(millrace|\S+:\d+:\d+): `).MatchString(s.output) && !succeeds.MatchString(s.output)
}

// matches reports whether a command printed what the guide shows, and failed only if the
// guide shows an error. An ellipsis matches any text.
func (s guideStep) matches(got runResult) bool {
	want := strings.ReplaceAll(regexp.QuoteMeta(normalizeOutput(s.output)), "…", ".*")
	printed := normalizeOutput(got.stdout + got.stderr)
	return s.showsError() == (got.status != 0) && regexp.MustCompile("(?s)^"+want+"$").MatchString(printed)
}

// check runs the step, and returns an error if its outcome differs from the guide. If the command lists processes,
// check retries it, because the processes may still be starting.
func (s guideStep) check(run func() runResult) error {
	lists := regexp.MustCompile(`^millrace (workers|admin coordinators)($| [^a-z])`).MatchString(s.command)
	deadline := time.Now().Add(defaultWaitTimeout)
	for tick := time.Tick(50 * time.Millisecond); ; <-tick {
		got := run()
		if s.matches(got) {
			return nil
		}
		if !lists || time.Now().After(deadline) {
			return fmt.Errorf("%s$ %s\n%s%s(exit status %d); the page shows:\n%s", s.machine, s.command, got.stdout, got.stderr, got.status, s.output)
		}
	}
}

// Each guide for one machine runs in a folder of its own, with the binary that TestMain has built.
func TestGuide_SingleMachinePagesRunAsWritten(t *testing.T) {
	t.Parallel()
	needSQL(t)
	needTool(t, "python3", "Python")
	root, err := filepath.Abs("../../..")
	if err != nil {
		t.Fatal(err)
	}
	paths, err := filepath.Glob(guidesDir + "*.md")
	if err != nil || len(paths) == 0 {
		t.Fatalf("no guides: %v", err)
	}
	for _, path := range append(paths, "testdata/recipes.md") {
		name := filepath.Base(path)
		if slices.Contains(serverGuides, name) {
			continue
		}
		t.Run(name, func(t *testing.T) {
			w, steps := newParallelEnv(t, nil), readGuide(t, path)
			steps = slices.DeleteFunc(steps, func(s guideStep) bool { return s.machine != "" }) // see networkSections
			needToolsOf(t, steps)
			w.copyTracked("examples", "deploy")
			w.extraEnv = []string{"PATH=" + filepath.Dir(millraceBinary) + ":" + os.Getenv("PATH")}
			if name == "calls.md" {
				needPython(t, "fastapi, uvicorn, grpc, grpc_status, numpy")
				w.write("examples/docsvc/model.py", standInModel)
				w.extraEnv = append(w.extraEnv, "PYTHONPATH="+root+"/python/src") // in place of pip install
			}
			// Run the go command in the repository, because the test's folder is not a Go module.
			for i, s := range steps {
				// GOFLAGS may ask for verbose tests.
				s.command = regexp.MustCompile(`^go (-C \S+ )?test\b`).ReplaceAllString(s.command, "$0 -test.v=false")
				steps[i].command = regexp.MustCompile(`^go (?:-C (\S+) )?`).ReplaceAllString(s.command, fmt.Sprintf("go -C %q/$1 ", root))
				if strings.HasPrefix(s.command, "python3 examples/") && name == "api.md" { // in place of pip install
					steps[i].command = fmt.Sprintf("PYTHONPATH=%q %s", root+"/python/src", s.command)
				}
			}
			w.followGuide(steps)
		})
	}
}

// needToolsOf skips the test if the steps use a tool that is not installed.
func needToolsOf(t *testing.T, steps []guideStep) {
	for _, s := range steps {
		for _, tool := range regexp.MustCompile(`\b(curl|jq)\b`).FindAllString(s.command, -1) {
			needTool(t, tool, "Debian's "+tool)
		}
		if strings.Contains(s.command, "grpcurl") {
			needTool(t, "grpcurl", "conda-forge's grpcurl")
		}
		if strings.Contains(s.command, "memoized.py") {
			needPython(t, "joblib")
		}
		if strings.Contains(s.command, "embed.py") {
			needPython(t, "huggingface_hub, onnxruntime, pyarrow; from tokenizers import Padding")
		}
		if strings.Contains(s.command, pythonClient) {
			needPython(t, pythonClientModules)
		}
	}
}

// copyTracked copies the given paths from the repository into the world. It copies only files that git tracks.
func (w *testEnv) copyTracked(paths ...string) {
	const script = `cd ../../.. && git ls-files -z "$@" | xargs -0 cp --parents -t "$0"`
	cmd := exec.Command("bash", append([]string{"-o", "pipefail", "-c", script, w.dir}, paths...)...)
	if out, err := cmd.CombinedOutput(); err != nil {
		w.Fatalf("copy the repository: %v\n%s", err, out)
	}
}

// followGuide runs the steps in order, as the user anna on a machine with two cores.
func (w *testEnv) followGuide(steps []guideStep) {
	w.extraEnv = append(w.extraEnv, "MILLRACE_USER=anna", "MILLRACE_SLOTS=2", "TZ=UTC", "LC_ALL=C.UTF-8", "XDG_STATE_HOME="+w.TempDir())
	w.write(".variables", "")
	var up *process
	for _, s := range steps {
		switch {
		case strings.HasPrefix(s.command, "millrace up local"):
			s.command += " --owner anna"
			up = w.startBackgroundStep(s)
			continue
		case strings.HasSuffix(s.command, " &"):
			w.startBackgroundStep(s)
			continue
		case strings.HasPrefix(s.command, "# Press Ctrl-C"):
			w.signal(up.cmd, syscall.SIGINT)
			<-up.done
		}
		if err := s.check(func() runResult { return w.runInTerminal(s.command) }); err != nil {
			w.Error(err)
		}
	}
}

// startBackgroundStep starts a command that keeps running, and waits until it has printed what the guide shows. The
// command gets a SIGTERM when the test ends.
func (w *testEnv) startBackgroundStep(s guideStep) *process {
	c := &cluster{testEnv: w}
	p := c.spawn("bash", "-c", "source ./.variables; exec "+strings.TrimSuffix(s.command, " &")+" >&2")
	c.members = map[string]*process{s.command: p}
	c.Cleanup(func() {
		_ = p.cmd.Process.Signal(syscall.SIGTERM)   // fails if the guide has stopped it
		if strings.Contains(s.command, "uvicorn") { // it raises the signal again after its shutdown
			c.awaitExit(p, -1, "Application shutdown complete")
			return
		}
		c.awaitExit(p, 0)
	})
	s.output += "…"
	c.eventually(s.command+" prints:\n"+s.output, func() bool { return s.matches(runResult{stdout: p.log.String()}) })
	return p
}

// runInTerminal runs a shell command whose standard output is a terminal. Variables and functions
// carry over to the next command.
func (w *testEnv) runInTerminal(command string) runResult {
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
	// The command gets no time limit, because it may have to compile the binary.
	cmd := exec.Command("bash", "-c", "set -a; source ./.variables; trap '{ export -p; declare -f; } >.variables' EXIT\n"+command)
	cmd.Dir, cmd.Env, cmd.Stdout = w.dir, append(os.Environ(), w.extraEnv...), terminal
	got := w.runCommand(cmd)
	terminal.Close()
	got.stdout = <-shown
	return got
}
