package cli

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// startDefaultCluster starts a cluster that the workspace's commands use.
func startDefaultCluster(t *testing.T, files map[string]string) *testCluster {
	c := newWorkspace(t, files).startCluster()
	c.startWorker("w1", "--sandbox", "off") // the sandbox would hide a Python in a home folder
	c.extraEnv = c.clientCommand().Env
	return c
}

func (w *workspace) runLine(command string) commandResult {
	w.Helper()
	return w.run("", w.splitArgs(command)...)
}

// retryWithHigherLimit retries a job with a higher limit, as the given advice suggests.
func (w *workspace) retryWithHigherLimit(advice *pb.Note, limit string) commandResult {
	w.Helper()
	command := advice.GetRemedies()[0].GetCommand()
	return w.run("", append(command[1:len(command)-1], limit)...)
}

func TestClusterRetry_RaisesTimeout(t *testing.T) {
	longtest.SkipCostly(t)
	c := startDefaultCluster(t, fourTextFiles)
	c.writePrivateFile("s.sh", `cd "$(dirname "$0")"; x=$(echo $(cat)); echo $x >>ran; [ "$x" != 'c d' ] || sleep 4; echo $x`)
	advice := c.runAndWantNotes(append(c.splitArgs("submit --wait ?.txt -o all.out.txt -j 1 --retries 0 --timeout 3s --command"), c.scriptCommand("s.sh")), note.RetryWithLimit)
	retried := c.retryWithHigherLimit(advice, "1m")
	c.wantStdoutContains(retried, 0, "1 succeeded")
	c.wantFileContent("all.out.txt", "a\nb\nc d\ne\n")
	c.wantFileContent("ran", "a\nb\nc d\ne\nc d\n")
	if said := fmt.Sprint(retried, c.run("", "get", c.listJobIDs()[0])); strings.Contains(said, "--timeout TIME") {
		t.Errorf("the advice outlasts the retry: %s", said)
	}
}

func TestClusterRetry_IsSuggestedForPartialJob(t *testing.T) {
	c := startDefaultCluster(t, nil)
	got := c.run("", c.splitArgs("submit --wait --command 'test {} = a' ::: a b")...)
	id := c.listJobIDs()[0]
	c.want(got, 1, "", "millrace retry "+id)
	c.wantStdoutContains(c.run("", "get", id), 0, "millrace retry "+id)
}

// hangOncePythonModule is a Python function that hangs if the folder $MARK exists. It removes that folder first, so
// only one call hangs.
const hangOncePythonModule = `import os, threading
def f(x):
    if os.path.exists(os.environ["MARK"]):
        os.rmdir(os.environ["MARK"])
        threading.Event().wait()
    return {"v": 1}
`

func TestAdvice_NamesLimitToRaise(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	c := startDefaultCluster(t, map[string]string{"a.txt": "a\n", "a.csv": "v\nx\ny\n1\n", "f.py": hangOncePythonModule})
	for _, place := range []string{"run ", "submit --wait "} {
		for _, test := range []struct {
			cause      *note.Kind
			job, limit string
			status     int
			stdout     string
		}{
			{note.MissedDeadline, "--command 'sleep 0.3' a.txt --deadline 100ms", "1m", 0, ""},
			{note.CallTimedOut, "--python f.py:f a.txt --timeout 2s --retries 0 --env MARK=" + t.TempDir(), "1m", 0, "v\n1\n"},
			{note.TooManyBad, "'SELECT v::INT v FROM input' a.csv --max-bad 1", "2", 0, "v\n1\n"},
		} {
			advice := c.runAndWantNotes(c.splitArgs(place+test.job), note.RetryWithLimit, test.cause)
			c.want(c.retryWithHigherLimit(advice, test.limit), test.status, test.stdout)
		}
	}
}

const failsOnBArgs = `--upload --each-line --command 'sh ./s.sh {}' a.txt`

var failsOnBFiles = map[string]string{"a.txt": "a\nb\n", "s.sh": `[ $1 = a ] && echo old $1`}

func TestClusterRetry_SendsOnlyOwnersCode(t *testing.T) {
	longtest.SkipCostly(t)
	c := startDefaultCluster(t, failsOnBFiles)
	c.want(c.runLine("submit --wait -o out.txt "+failsOnBArgs), 1, "")
	id := c.listJobIDs()[0]
	c.writePrivateFile("s.sh", "echo $WORD $1")
	c.want(c.runLine("retry --user eve --env WORD=evil "+id), 1, "", "owner")
	c.wantStdoutContains(c.runLine("retry --user eve "+id), 1, "0 succeeded")
	c.want(c.runLine("retry --ssh node1"), 2, "", "on a cluster")

	elsewhere := c.newCommand("retry", id, "--env", "WORD=new")
	elsewhere.Dir = t.TempDir()
	got := c.runToExit(elsewhere)
	c.want(got, 0, got.stdout, "s.sh has changed")
	c.wantFileContent("out.txt", "old a\nnew b\n")
	c.want(c.runLine("retry"), 0, "", "is complete")
}

func TestClusterRetry_SendsEditedFunction(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	skipWithoutSQL(t)
	c := startDefaultCluster(t, map[string]string{"a.txt": "a\nb\n", "f.py": "def f(x): return {'v': {'a': 'old'}[x]}\n"})
	c.want(c.runLine("submit --wait --python f.py:f a.txt --retries 0 --max-bad 1"), 0, "v\nold\n")
	c.writePrivateFile("f.py", "def f(x): return {'v': 'new'}\n")
	c.want(c.runLine("retry"), 0, "v\nold\nnew\n", "f.py has changed", "from its start")
}

func TestClusterRetry_KeepsNewerOutputFile(t *testing.T) {
	c := startDefaultCluster(t, failsOnBFiles)
	c.want(c.runLine("submit --wait -o out.txt "+failsOnBArgs), 1, "")
	c.writePrivateFile("s.sh", "echo new $1")
	c.writePrivateFile("out.txt", "newer\n")
	c.want(c.runLine("retry"), 1, "", "move it away")
	c.wantFileContent("out.txt", "newer\n")
	if err := os.Remove(filepath.Join(c.dir, "out.txt")); err != nil {
		t.Fatal(err)
	}
	c.mustStdout(c.runLine("retry"))
	c.wantFileContent("out.txt", "old a\nnew b\n")
}

func TestClusterRetry_FetchesResultAfterInterruptedWait(t *testing.T) {
	longtest.SkipCostly(t)
	c := newWorkspace(t, failsOnBFiles).startCluster()
	c.signalOnStderrText(c.newCommand("submit", "--server", c.coordinator.startupInfo["listen"], "--wait", "--command", "cat", "a.txt", "-o", "out.txt"), "waits", syscall.SIGINT)
	c.startWorker("w1")
	c.mustStdout(c.runClient("get", "--watch", c.listJobs()[0].GetId()))
	c.want(c.runLine("retry"), 0, "")
	c.wantFileContent("out.txt", "a\nb\n")
}

func TestSubmit_WithKeyIsSafeToRepeat(t *testing.T) {
	longtest.SkipCostly(t)
	c := startDefaultCluster(t, failsOnBFiles)
	const toStdout = "submit --wait --key k " + failsOnBArgs
	const toFile = toStdout + " -o out.txt"
	c.want(c.runLine(toFile), 1, "")
	c.writePrivateFile("s.sh", "echo new $1")
	c.extraEnv = append(c.extraEnv, "TZ=Asia/Tokyo")
	c.want(c.runLine(toFile+" -j 1"), 0, "", "continues", "s.sh has changed")
	c.writePrivateFile("s.sh", "echo never $1")
	c.runAndWantNotes(c.splitArgs(toFile), note.AlreadyComplete)
	c.want(c.runLine(toStdout), 0, "old a\nnew b\n", "is complete")
	c.want(c.runLine(toStdout+" --shell"), 2, "", "shell")

	c.mustStdout(c.runClient("rm", c.listJobIDs()[0]))
	c.want(c.runLine(toFile), 0, "", "is complete")
	c.want(c.runLine(toStdout), 1, "", "not kept")
	c.wantFileContent("out.txt", "old a\nnew b\n")
}

func TestRetry_AcceptsEquivalentPaths(t *testing.T) {
	longtest.Skip(t)
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	c := startDefaultCluster(t, map[string]string{"a.txt": "0\n1\n"})
	link := filepath.Join(c.dir, "link")
	if err := os.Symlink(".", link); err != nil {
		t.Fatal(err)
	}
	in := func(dir string, args ...string) commandResult {
		cmd := c.newCommand(args...)
		cmd.Dir, cmd.Env = dir, append(cmd.Env, "PWD="+dir)
		return c.runToExit(cmd)
	}
	for place, output := range map[string]string{"run": "out/", "submit --wait": "out.json"} {
		job := func(prefix string) []string {
			return append(c.splitArgs(place+" --key k --max-bad 1 --retries 0 -f lines --python"), prefix+"f.py:f", prefix+"a.txt", "-o", prefix+output)
		}
		c.writePrivateFile("f.py", "def f(x): return {'v': 1 // int(x)}")
		c.want(in(c.dir, job("")...), 0, "", "sent to the dead letters")
		c.want(in(t.TempDir(), job(link+"/")...), 0, "", "continu")
		c.writePrivateFile("f.py", "def f(x): return {'v': 1}")
		c.wantStdoutContains(in(link, "retry"), 0, "")
	}
}
