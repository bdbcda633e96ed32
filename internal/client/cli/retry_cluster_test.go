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

// retryCluster starts a cluster that the world's commands use.
func retryCluster(t *testing.T, files map[string]string) *cluster {
	c := newWorld(t, files).cluster()
	c.worker("w1", "--sandbox", "off") // the sandbox would hide a Python in a home folder
	c.env = c.client().Env
	return c
}

func (w *world) line(command string) outcome {
	w.Helper()
	return w.run("", w.words(command)...)
}

// raise retries a job with a higher limit, as the given advice suggests.
func (w *world) raise(advice *pb.Note, limit string) outcome {
	w.Helper()
	command := advice.GetRemedies()[0].GetCommand()
	return w.run("", append(command[1:len(command)-1], limit)...)
}

func TestRetryRaisesTheTimeout(t *testing.T) {
	longtest.Skip(t)
	c := retryCluster(t, fourFiles)
	c.write("s.sh", `cd "$(dirname "$0")"; x=$(echo $(cat)); echo $x >>ran; [ "$x" != 'c d' ] || sleep 4; echo $x`)
	advice := c.provoke(append(c.words("submit --wait ?.txt -o all.out.txt -j 1 --retries 0 --timeout 3s --command"), c.script("s.sh")), note.RetryWithLimit)
	retried := c.raise(advice, "1m")
	c.shows(retried, 0, "1 succeeded")
	c.wantContent("all.out.txt", "a\nb\nc d\ne\n")
	c.wantContent("ran", "a\nb\nc d\ne\nc d\n")
	if said := fmt.Sprint(retried, c.run("", "get", c.listed()[0])); strings.Contains(said, "--timeout TIME") {
		t.Errorf("the advice outlasts the retry: %s", said)
	}
}

func TestPartialJobAdvisesARetry(t *testing.T) {
	c := retryCluster(t, nil)
	got := c.run("", c.words("submit --wait --command 'test {} = a' ::: a b")...)
	id := c.listed()[0]
	c.want(got, 1, "", "millrace retry "+id)
	c.shows(c.run("", "get", id), 0, "millrace retry "+id)
}

// slowOnce is a Python function that hangs if the folder $MARK exists. It removes that folder first, so only one
// call hangs.
const slowOnce = `import os, threading
def f(x):
    if os.path.exists(os.environ["MARK"]):
        os.rmdir(os.environ["MARK"])
        threading.Event().wait()
    return {"v": 1}
`

func TestAdviceNamesTheLimit(t *testing.T) {
	longtest.Skip(t)
	needSQL(t)
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	c := retryCluster(t, map[string]string{"a.txt": "a\n", "a.csv": "v\nx\ny\n1\n", "f.py": slowOnce})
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
			advice := c.provoke(c.words(place+test.job), note.RetryWithLimit, test.cause)
			c.want(c.raise(advice, test.limit), test.status, test.stdout)
		}
	}
}

const failsOnB = `--upload --each-line --command 'sh ./s.sh {}' a.txt`

var failsOnBFiles = map[string]string{"a.txt": "a\nb\n", "s.sh": `[ $1 = a ] && echo old $1`}

func TestRetrySendsOnlyTheOwnersCode(t *testing.T) {
	c := retryCluster(t, failsOnBFiles)
	c.want(c.line("submit --wait -o out.txt "+failsOnB), 1, "")
	id := c.listed()[0]
	c.write("s.sh", "echo $WORD $1")
	c.want(c.line("retry --user eve --env WORD=evil "+id), 1, "", "owner")
	c.shows(c.line("retry --user eve "+id), 1, "0 succeeded")
	c.want(c.line("retry --ssh node1"), 2, "", "on a cluster")

	elsewhere := c.command("retry", id, "--env", "WORD=new")
	elsewhere.Dir = t.TempDir()
	got := c.finish(elsewhere)
	c.want(got, 0, got.stdout, "s.sh has changed")
	c.wantContent("out.txt", "old a\nnew b\n")
	c.want(c.line("retry"), 0, "", "is complete")
}

func TestRetrySendsAnEditedFunction(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	needSQL(t)
	c := retryCluster(t, map[string]string{"a.txt": "a\nb\n", "f.py": "def f(x): return {'v': {'a': 'old'}[x]}\n"})
	c.want(c.line("submit --wait --python f.py:f a.txt --retries 0 --max-bad 1"), 0, "v\nold\n")
	c.write("f.py", "def f(x): return {'v': 'new'}\n")
	c.want(c.line("retry"), 0, "v\nold\nnew\n", "f.py has changed", "from its start")
}

func TestRetryKeepsANewerFile(t *testing.T) {
	c := retryCluster(t, failsOnBFiles)
	c.want(c.line("submit --wait -o out.txt "+failsOnB), 1, "")
	c.write("s.sh", "echo new $1")
	c.write("out.txt", "newer\n")
	c.want(c.line("retry"), 1, "", "move it away")
	c.wantContent("out.txt", "newer\n")
	if err := os.Remove(filepath.Join(c.dir, "out.txt")); err != nil {
		t.Fatal(err)
	}
	c.output(c.line("retry"))
	c.wantContent("out.txt", "old a\nnew b\n")
}

func TestRetryFetchesAResultThatWasNotAwaited(t *testing.T) {
	c := newWorld(t, failsOnBFiles).cluster()
	c.interrupted(c.command("submit", "--server", c.coordinator.facts["listen"], "--wait", "--command", "cat", "a.txt", "-o", "out.txt"), "waits", syscall.SIGINT)
	c.worker("w1")
	c.output(c.ask("get", "--watch", c.jobs()[0].GetId()))
	c.want(c.line("retry"), 0, "")
	c.wantContent("out.txt", "a\nb\n")
}

func TestSubmitWithAKeyIsSafeToRepeat(t *testing.T) {
	c := retryCluster(t, failsOnBFiles)
	const toStdout = "submit --wait --key k " + failsOnB
	const toFile = toStdout + " -o out.txt"
	c.want(c.line(toFile), 1, "")
	c.write("s.sh", "echo new $1")
	c.env = append(c.env, "TZ=Asia/Tokyo")
	c.want(c.line(toFile+" -j 1"), 0, "", "continues", "s.sh has changed")
	c.write("s.sh", "echo never $1")
	c.provoke(c.words(toFile), note.AlreadyComplete)
	c.want(c.line(toStdout), 0, "old a\nnew b\n", "is complete")
	c.want(c.line(toStdout+" --shell"), 2, "", "shell")

	c.output(c.ask("rm", c.listed()[0]))
	c.want(c.line(toFile), 0, "", "is complete")
	c.want(c.line(toStdout), 1, "", "not kept")
	c.wantContent("out.txt", "old a\nnew b\n")
}

func TestRetryAfterOtherSpellings(t *testing.T) {
	longtest.Skip(t)
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	c := retryCluster(t, map[string]string{"a.txt": "0\n1\n"})
	link := filepath.Join(c.dir, "link")
	if err := os.Symlink(".", link); err != nil {
		t.Fatal(err)
	}
	in := func(dir string, args ...string) outcome {
		cmd := c.command(args...)
		cmd.Dir, cmd.Env = dir, append(cmd.Env, "PWD="+dir)
		return c.finish(cmd)
	}
	for place, output := range map[string]string{"run": "out/", "submit --wait": "out.json"} {
		job := func(prefix string) []string {
			return append(c.words(place+" --key k --max-bad 1 --retries 0 -f lines --python"), prefix+"f.py:f", prefix+"a.txt", "-o", prefix+output)
		}
		c.write("f.py", "def f(x): return {'v': 1 // int(x)}")
		c.want(in(c.dir, job("")...), 0, "", "sent to the dead letters")
		c.want(in(t.TempDir(), job(link+"/")...), 0, "", "continu")
		c.write("f.py", "def f(x): return {'v': 1}")
		c.shows(in(link, "retry"), 0, "")
	}
}
