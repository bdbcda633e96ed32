//go:build linux && cgo

package tables

import (
	"bufio"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// This file tests commits that race or are killed. Each job reaches the table's server through its own proxy, which
// recognizes a commit request and can delay it, drop it, or kill the job when the response arrives. Whatever happens,
// the table must end up with each row exactly once.

const concurrentJobCount = 8

// proxiedWriter is one of several jobs that commit to a table at the same time. It has its own proxy, through which it
// reaches the Delta table's bucket or the Iceberg catalog.
type proxiedWriter struct {
	*writeFixture
	proxy *storetest.Proxy
	args  []string
}

// isCommitRequest recognizes a write to a Delta log, or an update of the table t in an Iceberg catalog.
func isCommitRequest(r storetest.Request) bool {
	isLog := strings.Contains(r.Key, "_delta_log/") && r.HTTP.Method == http.MethodPut
	return isLog || strings.HasSuffix(r.Key, "/tables/t") && r.HTTP.Method == http.MethodPost
}

// The proxies hold back the jobs' commits until every job has sent its first commit. Then two incremental and two
// ordinary jobs are killed. In each pair, one job dies before the server gets its commit, and the other after the
// server has accepted it. The killed jobs are then run again.
func testConcurrentCommits(w *writeFixture) {
	server, table := w.setUpRemoteTable()
	w.runMillrace("run", "-o", table, "--output-format", w.tableFormat(), "SELECT 0::BIGINT AS id")
	stopOther := w.startOtherWriter(table)

	var arrived, jobs sync.WaitGroup
	arrived.Add(concurrentJobCount)
	for n := range concurrentJobCount {
		r := w.newConcurrentJob(n, server, table)
		jobs.Go(func() { r.runConcurrentCommit(n, &arrived) })
	}
	jobs.Wait()

	w.addExpectedRows(table, fmt.Sprintf("SELECT range AS id FROM range(-%s, %d)", stopOther(), 2*concurrentJobCount+1))
	w.verifyExpectedRows()
}

// setUpRemoteTable returns the URL of a server, and the location of a table named t whose commits go to that server.
func (w *writeFixture) setUpRemoteTable() (server, table string) {
	if !w.isDelta() {
		return "http://" + w.catalogAddress, w.tableLocation("t")
	}
	b := storetest.NewBucket(w.T, "s3")
	w.extraEnv = append(append(w.extraEnv, b.Env()...), "AWS_ENDPOINT_URL="+b.Endpoint, "AWS_ALLOW_HTTP=true")
	return b.Server.Endpoint(), b.URL("t")
}

func (w *writeFixture) tableFormat() string {
	if w.isDelta() {
		return "delta"
	}
	return "iceberg"
}

// newProxiedWriter returns a writer that has no command yet. It also returns the location that the writer must use for
// the table in order to go through its proxy.
func (w *writeFixture) newProxiedWriter(server, table string) (proxiedWriter, string) {
	r := proxiedWriter{writeFixture: &writeFixture{testUser: w.forSubtest(w.T)}, proxy: storetest.NewProxy(w.T, server)}
	if w.isDelta() {
		r.extraEnv = append(r.extraEnv, "AWS_ENDPOINT_URL="+r.proxy.Endpoint, "AWS_ENDPOINT_URL_S3="+r.proxy.Endpoint)
		return r, table
	}
	return r, strings.Replace(table, w.catalogAddress, strings.TrimPrefix(r.proxy.Endpoint, "http://"), 1)
}

// startOtherWriter starts another program that writes to the table, and waits for its first commit. The returned
// function stops the writer, and returns the number of rows that it has written.
func (w *writeFixture) startOtherWriter(table string) (stop func() string) {
	other := w.otherToolCommand("beside", table)
	other.Stderr = os.Stderr
	input, err := other.StdinPipe()
	must.OK(w, err)
	output, err := other.StdoutPipe()
	must.OK(w, err)
	must.OK(w, other.Start())
	lines := bufio.NewScanner(output)
	if !lines.Scan() {
		w.Fatal("the other writer has ended: ", other.Wait())
	}
	return func() string {
		must.OK(w, input.Close())
		lines.Scan()
		must.OK(w, other.Wait())
		return lines.Text()
	}
}

// newConcurrentJob prepares job n, which has the IDs 2n+1 and 2n+2. Every second job is incremental.
func (w *writeFixture) newConcurrentJob(n int, server, table string) proxiedWriter {
	r, table := w.newProxiedWriter(server, table)
	name := fmt.Sprint("job", n)
	w.writeFile(name+"/a.csv", fmt.Sprintf("id\n%d\n%d\n", 2*n+1, 2*n+2))
	r.args = []string{"run", "--append", "--key", name, "--store", name + "-store", "FROM input", name + "/", "-o", table}
	if n%2 == 1 {
		r.args = append(r.args, "--incremental")
	}
	return r
}

// runConcurrentCommit runs job n, whose commit waits until all jobs have arrived, and then repeats the command. Jobs 0
// and 1 are killed before the server receives their commit, and jobs 2 and 3 after it has accepted theirs.
func (p proxiedWriter) runConcurrentCommit(n int, arrived *sync.WaitGroup) {
	arrive := sync.OnceFunc(arrived.Done)
	// If the job fails before it commits, it must not keep the other jobs waiting.
	defer arrive()

	first, started := p.millraceCommand(p.args...), make(chan *exec.Cmd, 1)
	kill := sync.OnceFunc(func() { _ = (<-started).Process.Kill() })
	p.proxy.SetFaultHook(func(request storetest.Request) (fault storetest.Fault) {
		if !isCommitRequest(request) {
			return fault
		}
		arrive()
		arrived.Wait()
		switch n / 2 {
		case 0:
			kill()
			fault.DropRequest = true
		case 1:
			fault.OnResponse = func(answer *http.Response) {
				if answer.StatusCode == http.StatusOK {
					kill()
				}
			}
		}
		return fault
	})

	var log strings.Builder
	first.Stderr = &log
	if err := first.Start(); err != nil {
		p.Error(err)
		return
	}
	started <- first
	if err, isKilled := first.Wait(), n/2 < 2; (err != nil) != isKilled || isKilled && first.ProcessState.Exited() {
		p.Errorf("job %d ended with %v:\n%s", n, err, &log)
	}

	p.proxy.SetFaultHook(nil)
	if out, err := p.millraceCommand(p.args...).CombinedOutput(); err != nil {
		p.Errorf("job %d, repeated: %v\n%s", n, err, out)
	}
}

// The stream is killed twice. The first time, the server has not yet received the stream's first rows. The second
// time, the server has just accepted some later rows.
func testKilledStreamResumes(w *writeFixture) {
	if !*withKafka {
		w.Skip("it needs -kafka")
	}

	broker, err := testservers.StartKafka()
	must.OK(w, err)
	defer broker.Close()
	client, err := kgo.NewClient(kgo.SeedBrokers(broker.Address), kgo.DefaultProduceTopic("clicks"))
	must.OK(w, err)
	defer client.Close()
	_, err = kadm.NewClient(client).CreateTopic(w.Context(), 1, 1, nil, "clicks")
	must.OK(w, err)

	server, table := w.setUpRemoteTable()
	r, proxied := w.newProxiedWriter(server, table)
	const rounds = 3
	for n := range rounds {
		must.OK(w, client.ProduceSync(w.Context(), kgo.StringRecord(fmt.Sprintf(`{"n": %d, "day": "2026-01-0%d"}`, n, n%2+1))).FirstErr())
		stream := r.millraceCommand("run", "FROM input", "kafka://"+broker.Address+"/clicks", "-o", proxied, "--output-format",
			w.tableFormat(), "--partition-by", "day")
		r.killAtCommit(stream, n)
	}
	w.addExpectedRows(table, fmt.Sprintf("SELECT range AS n, DATE '2026-01-01' + (range %% 2)::INTEGER AS day FROM range(%d)", rounds))
	w.verifyExpectedRows()
}

// killAtCommit runs a stream, and kills it at its first commit with new rows. It lets the very first commit pass,
// because that commit is for the bookmark. In round 1 it also lets the second commit pass, which completes the
// commit that round 0 has left unfinished.
func (p proxiedWriter) killAtCommit(stream *exec.Cmd, round int) {
	var commits atomic.Int32
	started := make(chan *exec.Cmd, 1)
	kill := sync.OnceFunc(func() { _ = (<-started).Process.Kill() })
	p.proxy.SetFaultHook(func(request storetest.Request) (fault storetest.Fault) {
		if !isCommitRequest(request) || commits.Add(1) < int32(2+round%2) {
			return fault
		}
		if fault.DropRequest = round == 0; fault.DropRequest {
			kill()
		}
		fault.OnResponse = func(*http.Response) { kill() }
		return fault
	})

	var log strings.Builder
	stream.Stderr = &log
	must.OK(p, stream.Start())
	started <- stream
	if err := stream.Wait(); stream.ProcessState.Exited() {
		p.Fatalf("round %d ended with %v:\n%s", round, err, &log)
	}
}
