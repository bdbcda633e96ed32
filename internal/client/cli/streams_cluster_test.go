package cli

import (
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// liveClient is a client command whose standard input and output stay open.
type liveClient struct {
	*testing.T
	*harness.Process
	stdin io.WriteCloser
}

func (c *testCluster) startClient(args ...string) *liveClient {
	c.Helper()
	cmd := c.clientCommand(args...)
	stdin := must.Get(cmd.StdinPipe())
	return &liveClient{c.T, harness.Start(c, cmd), stdin}
}

// exchange writes input, and waits for the output that it causes.
func (p *liveClient) exchange(input, want string) *liveClient {
	p.Helper()
	must.Get(io.WriteString(p.stdin, input))
	got := make([]byte, len(want))
	if _, err := io.ReadFull(p.Stdout, got); err != nil || string(got) != want {
		p.Fatalf("got %q, %v; want %q\n%s", got, err, want, p.Log)
	}
	return p
}

// awaitExit returns the rest of the command's output.
func (p *liveClient) awaitExit() commandResult {
	rest := must.Get(io.ReadAll(p.Stdout))
	status := p.Wait()
	return commandResult{string(rest), p.Log.String(), status}
}

func (p *liveClient) interrupt(by syscall.Signal) commandResult {
	p.Signal(by)
	return p.awaitExit()
}

// followStdin returns the arguments of a command that sends its standard input through a program unchanged.
func followStdin(flags ...string) []string {
	return append([]string{"submit", "--follow", "--command", "cat", "-"}, flags...)
}

func (c *testCluster) wantNewestJob(state pb.JobState) {
	c.Helper()
	if job := c.listJobs()[0]; job.GetState() != state {
		c.Errorf("job %s is %v, want %v", job.GetId(), job.GetState(), state)
	}
}

func TestSubmitFollow_PrintsWhatRunPrints(t *testing.T) {
	skipWithoutSQL(t)
	c := startClusterWithBooks(t)
	const query = "FROM input WHERE n > 1"

	p := c.startClient("submit", "--follow", query, "-")
	p.exchange("{\"n\":1}\n{\"n\":2}\n", "n\n2\n").exchange("{\"n\":3}\n{\"n\":4}", "3\n")
	p.stdin.Close()
	c.want(p.awaitExit(), 0, "4\n", "4 records")

	// The second commit must continue the Arrow stream of the first.
	p = c.startClient("submit", "--follow", "--output-format", "arrow", query, "-").exchange("{\"n\":2}\n", "")
	must.Get(p.Stdout.Peek(1))
	p.exchange("{\"n\":3}\n", "").stdin.Close()
	var rows int64
	for batch, err := range format.ReadArrowRecords(p.Stdout) {
		must.OK(t, err)
		rows += batch.NumRows()
	}
	if status := p.Wait(); rows != 2 || status != 0 {
		t.Errorf("%d rows, status %d\n%s", rows, status, p.Log)
	}

	for _, flags := range [][]string{{query, "--types", "n INT"}, {"SELECT nope FROM input"}, {query, "--explain"}} {
		const input = "{\"n\":2}\n{\"n\":\"x\"}\n"
		args := append([]string{"--follow"}, append(flags, "-")...)
		local := c.run(input, append([]string{"run"}, args...)...)
		c.want(c.runClientWithStdin(input, append([]string{"submit"}, args...)...), local.exitStatus, local.stdout)
	}
	c.want(c.runClientWithStdin("{\"n\":2}\n", "submit", "--follow", query, "-", "-o", "out/"), 0, "", "wrote 1 file")
}

func TestSubmitFollow_CancelsJobWhoseInputIsCutShort(t *testing.T) {
	c := startClusterWithBooks(t)
	for _, by := range []syscall.Signal{syscall.SIGTERM, syscall.SIGHUP} {
		if signal.Ignored(by) { // as under nohup, and the client would inherit that
			continue
		}
		got := c.startClient(followStdin()...).exchange("a\n", "a\n").interrupt(by)
		c.want(got, 128+int(by), "", "interrupted")
		c.wantNewestJob(pb.JobState_JOB_STATE_CANCELLED)
	}

	c.want(c.runClientWithStdin("a,b\r1,2\r", followStdin()...), 1, "", "carriage returns")
	c.wantNewestJob(pb.JobState_JOB_STATE_CANCELLED)
	c.want(c.runClientWithStdin("a,b\r1,2\r", followStdin("-q", "-o", "out/")...), 1, "", "were not written")

	// The output's reader is gone, as after `| head -1`, but the input stays open.
	cmd := c.clientCommand(followStdin()...)
	stdin, stdout := must.Get(cmd.StdinPipe()), must.Get(cmd.StdoutPipe())
	must.OK(t, cmd.Start())
	stdout.Close()
	must.Get(io.WriteString(stdin, "a\n"))
	must.OK(t, cmd.Wait())
	c.wantNewestJob(pb.JobState_JOB_STATE_CANCELLED)
}

func TestSubmitFollow_CancelsJobWhoseResultsAnotherReaderTook(t *testing.T) {
	longtest.SkipCostly(t)
	c := startClusterWithBooks(t)
	p := c.startClient(followStdin()...).exchange("a\n", "a\n")
	id := c.listJobs()[0].GetId()

	// Nobody reads the command's output yet, so it falls behind by more than its connection can buffer.
	must.Get(io.WriteString(p.stdin, strings.Repeat(strings.Repeat("x", 9999)+"\n", 6000)+"last\n"))
	other := c.startClient("result", "--confirm", id)
	for must.Get(other.Stdout.ReadString('\n')) != "last\n" {
	}
	other.interrupt(syscall.SIGTERM)

	if got := p.awaitExit(); got.exitStatus != 1 || !strings.Contains(got.stderr, "was cancelled") || strings.Contains(got.stderr, "still running") {
		t.Errorf("status %d\n%s", got.exitStatus, got.stderr)
	}
	c.wantNewestJob(pb.JobState_JOB_STATE_CANCELLED)
}

func TestSubmitFollow_AdvisesRetryOnlyIfInputCanContinue(t *testing.T) {
	skipWithoutSQL(t)
	c := startClusterWithBooks(t)
	args := []string{"submit", "--follow", "--format", "json", "--max-bad", "0", "FROM input", "-"}
	fail := func(args []string) commandResult {
		return c.startClient(args...).exchange("{\"n\":1}\nxx\n", "").awaitExit()
	}

	if got := fail(args); !strings.Contains(got.stderr, "start a new stream") || strings.Contains(got.stderr, "millrace retry") {
		t.Errorf("%+v", got)
	}

	args = append(args, "--key", "k")
	c.want(fail(args), 1, "", "millrace retry", "repeat this command unchanged")
	c.mustStdout(c.runClient("retry", c.listJobs()[0].GetId(), "--max-bad", "1"))
	c.want(c.runClientWithStdin("{\"n\":2}\n", args...), 0, "n\n1\n2\n")
}

func TestSubmitFollow_ReattachedCommandMaySendHeader(t *testing.T) {
	skipWithoutSQL(t)
	c := startClusterWithBooks(t)
	args := []string{"submit", "--follow", "--format", "csv", "--key", "k", "FROM input", "-"}
	c.startClient(args...).exchange("name,n\nann,1\n", "name,n\nann,1\n").interrupt(syscall.SIGTERM)
	c.startClient(args...).exchange("bob,2\n", "name,n\nbob,2\n").interrupt(syscall.SIGTERM)
	c.want(c.runClientWithStdin("n,name\n3,cy\n", args...), 0, "name,n\ncy,3\n")
}

func TestSubmitFollow_LongLineIsDeadLetter(t *testing.T) {
	c := startClusterWithBooks(t)
	p := c.startClient(followStdin()...).exchange("a\n", "a\n").exchange("b\n"+strings.Repeat("x", 1_500_000)+"\nc\n", "b\nc\n")
	p.stdin.Close()
	c.want(p.awaitExit(), 1, "", "1 bad record", "the record is longer", "xxxxxxxx")
	c.wantNewestJob(pb.JobState_JOB_STATE_PARTIAL)
}

func TestSubmitFollow_KeyPrintsRestOfDoneJob(t *testing.T) {
	c := newWorkspace(t, nil).startCluster() // without a worker, the job outlasts its input
	args := followStdin("--key", "k")
	p := c.startClient(args...).exchange("a\n", "")
	p.stdin.Close()

	client := must.Get(api.Dial(c.coordinator.startupInfo["listen"]))
	defer client.Close()
	probe := &pb.AppendRequest{Producer: "probe", FromPosition: 1, ToPosition: 2, Data: []byte("refused\n")}
	hasInputEnded := func() bool {
		for _, job := range c.listJobs() {
			probe.Id = job.GetId()
		}
		_, err := pb.NewJobServiceClient(client.Conn()).Append(t.Context(), probe)
		return strings.Contains(fmt.Sprint(err), "has ended the input")
	}
	if !harness.Eventually(harness.HangTimeout, hasInputEnded) {
		t.Fatal(p.Log)
	}
	if got := p.interrupt(syscall.SIGTERM); !strings.Contains(got.stderr, "is still running") || strings.Contains(got.stderr, "more input") {
		t.Errorf("%+v", got)
	}

	c.startWorker("w1")
	c.mustStdout(c.runClient("get", "--watch", probe.Id))
	c.want(c.runClient(args...), 0, "a\n")
}

func TestSubmitFollow_KeyReattaches(t *testing.T) {
	c := startClusterWithBooks(t)
	args := followStdin("--key", "k")
	c.want(c.startClient(args...).exchange("a\n", "a\n").interrupt(syscall.SIGTERM), 143, "", "is still running")
	c.want(c.runClient("update", c.listJobs()[0].GetId(), "--follow", "--command", "cat", "-"), 2, "", "can't replace or be replaced")

	// The command that is displaced must not cancel the job of its successor. It sends the same line as the successor,
	// which must not pass for a repeated call.
	first := c.startClient(append(args, "--cancel-on-interrupt")...).exchange("b\n", "b\n")
	second := c.startClient(args...).exchange("c\n", "")
	first.exchange("", "c\n").exchange("c\n", "")
	c.want(first.awaitExit(), 1, "", "another command is sending")

	second.exchange("d\n", "").stdin.Close()
	if got := second.awaitExit(); got.exitStatus != 0 || !strings.HasSuffix(got.stdout, "d\n") || !strings.Contains(got.stderr, "4 records") {
		t.Errorf("%+v", got)
	}
	c.want(c.runClientWithStdin("e\n", args...), 1, "", "choose another --key")
	if jobs := c.listJobs(); len(jobs) != 1 {
		t.Errorf("%d jobs", len(jobs))
	}
}

func TestSubmitFollow_FailsIfAnotherCommandEndsItsInput(t *testing.T) {
	c := startClusterWithBooks(t)
	args := followStdin("--key", "k")
	p := c.startClient(args...).exchange("a\n", "a\n")
	c.runClient(args...)
	c.want(p.awaitExit(), 1, "", "was ended by another command")
}

func TestSubmitFollow_SurvivesKilledLeader(t *testing.T) {
	longtest.SkipCostly(t)
	c := newWorkspace(t, nil).startCluster("--store", "store")
	c.startWorker("w1")
	standby := c.startServer("coordinator", "--listen", "127.0.0.1:0", "--store", "store", "--join", c.coordinator.startupInfo["gossip"])
	must.OK(t, standby.AwaitLog(harness.HangTimeout, "another coordinator leads"))

	p := c.startClient(followStdin("--server", c.coordinator.startupInfo["listen"]+","+standby.startupInfo["listen"])...)
	p.exchange("a\n", "a\n").exchange("b\n", "")
	c.coordinator.Kill()
	c.coordinator.waitForExit()
	p.exchange("c\n", "b\nc\n").stdin.Close()
	c.want(p.awaitExit(), 0, "")
}

func TestResult_FollowsStreamAndConfirmsIfAskedAndAllowed(t *testing.T) {
	w := newWorkspace(t, map[string]string{"in.txt": "a\n"})
	w.mustStdout(w.run("", "admin", "certs", "pki"))
	w.mustStdout(w.run("", "admin", "certs", "pki", "--name", "viewer", "--role", "client"))
	as := func(name string, args ...string) []string {
		return append(args, "--tls-cert", "pki/"+name+".crt", "--tls-key", "pki/"+name+".key", "--tls-ca", "pki/ca.crt")
	}
	gossip := []string{"--gossip-key-file", "pki/gossip.key"}
	c := w.startCluster(slices.Concat(as("coordinator", "--share-store", "--access", "read"), gossip)...)
	c.startWorker("w1", slices.Concat(as("worker"), gossip)...)

	submitted := c.runClient(as("client", "submit", "--follow", "--command", "cat", "in.txt")...)
	id := strings.TrimSpace(submitted.stdout)
	c.want(submitted, 0, id+"\n", "millrace result "+id)
	c.want(c.runClient(as("client", "result", id, "-o", "out.txt")...), 2, "", "is a stream")

	stillRunning := fmt.Sprintf("millrace: stopped waiting, but job %s is still running", id)
	// Only the last of these commands deletes the result.
	for _, command := range [][]string{as("client", "result"), as("viewer", "result", "--confirm"), as("client", "result", "--confirm")} {
		got := c.startClient(append(command, "-q", id)...).exchange("", "a\n").interrupt(syscall.SIGTERM)
		if got.exitStatus != 143 || !strings.HasPrefix(got.stderr, stillRunning) {
			t.Errorf("%s: %+v", command, got)
		}
	}
	c.mustStdout(c.runClient(as("client", "cancel", id)...))
	c.want(c.runClient(as("client", "result", id)...), 1, "", "cancelled")

	p := c.startClient(as("client", "submit", "--wait", "--cancel-on-interrupt", "--follow", "--command", "cat", "in.txt")...)
	c.want(p.exchange("", "a\n").interrupt(syscall.SIGTERM), 143, "")
}

func TestSubmitFollow_DamagedInputFailsStream(t *testing.T) {
	longtest.SkipCostly(t)
	c := newWorkspace(t, nil).startCluster("--store", "store") // without a worker, so that the input stays in the store
	client := must.Get(api.Dial(c.coordinator.startupInfo["listen"]))
	defer client.Close()
	spec := &pb.JobSpec{
		Source: &pb.Source{Stdin: true}, Follow: &pb.Follow{}, Stages: []*pb.Stage{{Processor: &pb.Stage_Command{Command: "cat"}}},
	}
	id := must.Get(client.Submit(t.Context(), spec, "")).GetId()
	producer := must.Get(client.Producer(t.Context(), id, "p"))
	for i, lines := range []string{"a\n", strings.Repeat("lost\n", 20_000), "b\n"} {
		must.OK(t, producer.Append(t.Context(), []byte(lines), int64(i+1)))
	}
	must.OK(t, os.Remove(must.Get(filepath.Glob(c.dir + "/store/jobs/*/stage-1001/*"))[0]))
	c.startWorker("w1")

	const lost = `producer "p" from position 1 to 2`
	c.want(c.runClient("result", id), 1, "", lost, "--on-gap skip")
	if err := producer.EndInput(t.Context()); api.CodeOf(err) != api.Conflict || !strings.Contains(err.Error(), lost) {
		t.Errorf("the producer gets %v", err)
	}

	c.mustStdout(c.runClient("retry", id, "--on-gap", "skip"))
	must.OK(t, producer.Append(t.Context(), []byte("again\n"), 4), producer.EndInput(t.Context()))
	c.want(c.runClient("result", id), 0, "a\nb\nagain\n", firstWordsOf(note.SkippedDamage), lost)
}

func TestResult_KeepsResultsOfEndedStreamUntilConfirmed(t *testing.T) {
	c := newWorkspace(t, map[string]string{"in.txt": "a\nb\n"}).startCluster()
	c.startWorker("w1")
	id := strings.TrimSpace(c.mustStdout(c.runClient("submit", "--follow", "--command", "cat", "in.txt")))
	reader := c.startClient("result", id).exchange("", "a\nb\n")
	c.mustStdout(c.runClient("cancel", id))
	c.want(reader.awaitExit(), 1, "", "cancelled")

	c.want(c.runClient("result", id, "-o", os.DevNull), 1, "", "cancelled")
	c.want(c.runClient("result", id), 1, "a\nb\n", "cancelled")
	c.want(c.runClient("result", id, "--confirm"), 1, "a\nb\n", "cancelled")
	c.want(c.runClient("result", id), 1, "", "cancelled")
}

func TestSubmitFollow_CommitsProcessedRecordsBeforeCancelling(t *testing.T) {
	longtest.SkipCostly(t)
	c := newWorkspace(t, map[string]string{
		"job.yaml": "source: {stdin: true}\nfollow: {}\nstages: [{command: cat}]\nsink: {files: {folder: out, every: 10m}}\n",
	}).startCluster()
	c.startWorker("w1")
	p := c.startClient("submit", "job.yaml").exchange("a\n", "")
	hasProcessedRecord := func() bool {
		jobs := c.listJobs()
		return len(jobs) > 0 && jobs[0].GetStats().GetBatchRecords() > 0
	}
	if !harness.Eventually(harness.HangTimeout, hasProcessedRecord) {
		t.Fatalf("the stream has not processed its input\n%s", p.Log)
	}
	c.want(p.interrupt(syscall.SIGTERM), 143, "")
	c.wantNewestJob(pb.JobState_JOB_STATE_CANCELLED)

	written := ""
	for _, path := range must.Get(filepath.Glob(filepath.Join(c.dir, "out", "part*"))) {
		written += string(must.Get(os.ReadFile(path)))
	}
	if written != "a\n" {
		t.Errorf("the folder has %q", written)
	}
}

func TestSubmitFollow_FailsAtRecordWithEndlessOutput(t *testing.T) {
	longtest.SkipCostly(t)
	c := newWorkspace(t, nil).startCluster()
	c.startWorker("w1", "--max-memory", "256MiB")
	// The output ends at twice the worker's memory, in case nothing else ends it.
	const script = `while read -r line; do if [ $line = b ]; then yes | head -c 512M; else echo $line; fi; done`
	args := []string{"submit", "--follow", "--format", "lines", "--shell", "--command", script, "-"}

	c.want(c.runClientWithStdin("a\nb\nc\n", args...), 1, "a\n", "the output for the record at offset 2 of", "--max-bad")
	c.want(c.runClientWithStdin("a\nb\nc\n", append(args, "--max-bad", "1")...), 0, "a\nc\n")

	// This output waits on disk until its invocation has ended, and never reaches the next step.
	got := c.runClientWithStdin("a\n", "submit", "--follow", "--each-line", "--shell", "--command", "yes {} | head -c 512M; exit 1", "-")
	c.want(got, 1, "", "the output for the record at offset 0 of")
}
