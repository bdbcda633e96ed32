package cli

import (
	"bufio"
	"io"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
)

func TestFailedInvocation_ShowsStdout(t *testing.T) {
	w := newWorkspace(t, map[string]string{"a": "one\n", "b": "two\n"})
	w.want(w.runLine("run -q --command 'diff a {}' --dead-letters dead ::: b"), 1, "", "| < one", "| > two")
	if letter := w.readFile("dead"); !strings.Contains(letter, `one\n---`) {
		t.Errorf("the dead letter is %s", letter)
	}
	w.want(w.runLine("run -q --retries 0 --command 'diff a -' b"), 1, "", "| > two")
}

func TestOutPlaceholder_KilledChildFailsInvocation(t *testing.T) {
	longtest.Skip(t)
	w := newWorkspace(t, nil)
	const script = `echo some >{out}; exec >/dev/null 2>&1
		case {} in child) sleep 1000 & ;; writer) setsid sleep 1000 >>{out} & ;; daemon) setsid sleep 1000 & ;; esac
		until grep -qx sleep /proc/$!/comm; do :; done`
	w.want(w.runWithOutputName(script, "out", "{}", "-j", "3", ":::", "daemon", "child", "writer"), 1, "", "2 invocations failed", "may be incomplete")
	w.wantFileTree("out", "daemon=some")
}

func TestShell_RunsExportedBashFunctions(t *testing.T) {
	w := newWorkspace(t, nil)
	for _, args := range []string{"--command greet", "--shell --command 'true && greet {} | cat'"} {
		cmd := w.newCommand(w.splitArgs("run -q " + args + " ::: you")...)
		cmd.Env = append(cmd.Env, "BASH_FUNC_greet%%=() { echo hello $1; }")
		w.want(w.runToExit(cmd), 0, "hello you\n")
	}
}

// Each program signals itself and its worker, but only in its first invocation.
func TestSignal_ToWorkerAndProgramCountsAsLostWorker(t *testing.T) {
	longtest.SkipCostly(t)
	const once = "if ! mkdir \"${0%/*}/ran\" 2>&-; then echo ok; exit; fi; "
	const afterExit = "setsid sh -c \"while kill -0 $$; do :; done; kill $PPID\" >&- 2>&- & until kill -0 -$! 2>&-; do :; done; "
	const killGuard = `kill $(grep -ls "MILLRACE_INVOCATION=${MILLRACE_INVOCATION%.*}[.]" /proc/[0-9]*/cmdline | cut -d/ -f3); `
	const function = `import os, time
def f(ran):
    if os.path.exists(ran):
        return "ok"
    os.mkdir(ran)
    os.system(f"kill {os.getppid()} {os.getpid()}")
    time.sleep(1000)
`
	const value, input = `--command "sh '@/job'" ::: a`, `--command "sh '@/job'" job`
	for name, test := range map[string]struct{ script, args string }{
		"the worker first":  {"kill $PPID $$", value},
		"the program first": {afterExit + "kill $$", value},
		"status 143":        {afterExit + "exit 143", value},
		"status 255":        {"kill $PPID; exit 255", value},
		"status 0":          {killGuard + "kill $PPID; echo half", value},
		"standard input":    {afterExit + "kill $$", input},
		"Python":            {"", "--python f.py:f --output-format lines ::: '@/ran'"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorkspace(t, map[string]string{"job": once + test.script, "f.py": function})
			c := w.startCluster()
			for _, worker := range []string{"a", "b"} {
				c.startWorker(worker, "--sandbox", "off")
			}
			w.want(c.runClient(w.splitArgs("submit --wait "+strings.ReplaceAll(test.args, "@", w.dir))...), 0, "ok\n", "ran more than once")
			if retries := c.getJob(c.listJobs()[0].GetId()).GetStats().GetRetries(); retries != 0 {
				t.Errorf("the signal has cost %d retries", retries)
			}
		})
	}
}

// interactiveShell is an interactive bash on a terminal. In that shell, $MR is the path of the millrace binary.
type interactiveShell struct {
	*workspace
	ptyMaster *os.File
	ptyOutput *bufio.Reader
}

func (w *workspace) startInteractiveShell() *interactiveShell {
	screen, terminal := openPseudoTerminal(w.T)
	defer terminal.Close()
	unix.IoctlSetWinsize(int(terminal.Fd()), unix.TIOCSWINSZ, &unix.Winsize{Row: 24, Col: 200})
	program := w.newCommand()
	bash := exec.Command("env", "--default-signal", "MR="+program.Path, "GOTRACEBACK=", "HISTFILE=", "bash", "--norc", "--noediting")
	bash.Dir, bash.Env, bash.Stdin, bash.Stdout, bash.Stderr = w.dir, program.Env, terminal, terminal, terminal
	bash.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: true}
	if err := bash.Start(); err != nil {
		w.Fatal(err)
	}
	hangUp := func() { bash.Process.Signal(syscall.SIGHUP) }
	limit := time.AfterFunc(2*time.Minute, hangUp)
	w.Cleanup(func() { limit.Stop(); hangUp(); bash.Wait() })
	k := &interactiveShell{w, screen, bufio.NewReader(screen)}
	k.typeAndAwait("stty -echo; PS1='[$?]'\n", "[0]")
	return k
}

// typeAndAwait types keys, and waits until the terminal has shown the texts.
func (s *interactiveShell) typeAndAwait(keys string, texts ...string) {
	s.Helper()
	io.WriteString(s.ptyMaster, keys)
	for _, text := range texts {
		for seen := new(strings.Builder); !strings.HasSuffix(seen.String(), text); {
			if _, err := io.CopyN(seen, s.ptyOutput, 1); err != nil {
				s.Fatalf("after %q, the terminal lacks %q: %.2000q", keys, text, seen)
			}
		}
	}
}

func TestTerminal_SupportsJobControl(t *testing.T) {
	longtest.SkipCostly(t)
	k := newWorkspace(t, map[string]string{"job": `echo $$ >pid; printf '1%%\r2%%'; read x <go; echo; echo end`}).startInteractiveShell()
	k.makeFIFO("go")
	const run = "$MR run --retries 0 --command 'sh job' ::: a"
	k.typeAndAwait(run+"\n", "a: 2%")
	k.typeAndAwait("\x1a", "Stopped")
	k.typeAndAwait("until grep stopped /proc/$(cat pid)/status; do :; done\n", "T (stopped)")
	k.typeAndAwait("echo >go & fg %1\n", "end", "[0]")

	k.typeAndAwait("for i in 1 2; do "+run+"; done\n", "a: 2%")
	k.typeAndAwait("\x03", "[130]")
	k.typeAndAwait(run+"\n", "a: 2%")
	k.typeAndAwait("\x1c", "[131]")

	k.typeAndAwait("$MR run --shell --command 'head -1 /dev/tty; echo {}' ::: a\n", "a: waits for the terminal", "[1]")
	k.typeAndAwait("$MR run -q --shell --command 'sleep 1000 & echo {}' ::: a\n", formatNoteText(note.ChildAwaited, "input", "a", "child", "sleep"))
	k.typeAndAwait("\x03", "[130]")
}
