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

const racingJobs = 8

// racer is one of several jobs that commit to a table at the same time. It has its own proxy, through which it
// reaches the Delta table's bucket or the Iceberg catalog.
type racer struct {
	*writer
	proxy *storetest.Proxy
	args  []string
}

func isCommit(r storetest.Request) bool {
	isLog := strings.Contains(r.Key, "_delta_log/") && r.HTTP.Method == http.MethodPut
	return isLog || strings.HasSuffix(r.Key, "/tables/t") && r.HTTP.Method == http.MethodPost
}

// The proxies hold back the jobs' commits until every job has sent its first commit. Then two incremental and two
// ordinary jobs are killed. In each pair, one job dies before the server gets its commit, and the other after the
// server has accepted it. The killed jobs are then run again.
func eightJobsCommitAtOnce(w *writer) {
	server, table := w.onServer()
	w.millrace("run", "-o", table, "--output-format", w.format(), "SELECT 0::BIGINT AS id")
	stopOther := w.startOtherWriter(table)

	var arrived, jobs sync.WaitGroup
	arrived.Add(racingJobs)
	for n := range racingJobs {
		r := w.newRacer(n, server, table)
		jobs.Go(func() { r.race(n, &arrived) })
	}
	jobs.Wait()

	w.expect(table, fmt.Sprintf("SELECT range AS id FROM range(-%s, %d)", stopOther(), 2*racingJobs+1))
	w.verify()
}

// onServer returns the URL of a server, and the location of a table named t whose commits go to that server.
func (w *writer) onServer() (server, table string) {
	if !w.isDelta() {
		return "http://" + w.catalog, w.table("t")
	}
	b := storetest.NewBucket(w.T, "s3")
	w.env = append(append(w.env, b.Env()...), "AWS_ENDPOINT_URL="+b.Endpoint, "AWS_ALLOW_HTTP=true")
	return b.Server.Endpoint(), b.URL("t")
}

func (w *writer) format() string {
	if w.isDelta() {
		return "delta"
	}
	return "iceberg"
}

// behindProxy returns a new racer that has no command yet. It also returns the table's location as the racer must
// write it to go through its proxy.
func (w *writer) behindProxy(server, table string) (racer, string) {
	r := racer{writer: &writer{user: w.in(w.T)}, proxy: storetest.NewProxy(w.T, server)}
	if w.isDelta() {
		r.env = append(r.env, "AWS_ENDPOINT_URL="+r.proxy.Endpoint, "AWS_ENDPOINT_URL_S3="+r.proxy.Endpoint)
		return r, table
	}
	return r, strings.Replace(table, w.catalog, strings.TrimPrefix(r.proxy.Endpoint, "http://"), 1)
}

// startOtherWriter starts another program that writes to the table, and waits for its first commit. The returned
// function stops the writer, and returns the number of rows that it has written.
func (w *writer) startOtherWriter(table string) (stop func() string) {
	other := w.others("beside", table)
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

// newRacer prepares job n, which has the IDs 2n+1 and 2n+2. Every second job is incremental.
func (w *writer) newRacer(n int, server, table string) racer {
	r, table := w.behindProxy(server, table)
	name := fmt.Sprint("job", n)
	w.write(name+"/a.csv", fmt.Sprintf("id\n%d\n%d\n", 2*n+1, 2*n+2))
	r.args = []string{"run", "--append", "--key", name, "--store", name + "-store", "FROM input", name + "/", "-o", table}
	if n%2 == 1 {
		r.args = append(r.args, "--incremental")
	}
	return r
}

func (r racer) race(n int, arrived *sync.WaitGroup) {
	arrive := sync.OnceFunc(arrived.Done)
	// If the job fails before it commits, it must not keep the other jobs waiting.
	defer arrive()
	first, started := r.command(r.args...), make(chan *exec.Cmd, 1)
	kill := sync.OnceFunc(func() { _ = (<-started).Process.Kill() })
	r.proxy.Hook(func(request storetest.Request) (fault storetest.Fault) {
		if !isCommit(request) {
			return fault
		}
		arrive()
		arrived.Wait()
		switch n / 2 {
		case 0:
			kill()
			fault.Drop = true
		case 1:
			fault.Answered = func(answer *http.Response) {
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
		r.Error(err)
		return
	}
	started <- first
	if err, isKilled := first.Wait(), n/2 < 2; (err != nil) != isKilled || isKilled && first.ProcessState.Exited() {
		r.Errorf("job %d ended with %v:\n%s", n, err, &log)
	}
	r.proxy.Hook(nil)
	if out, err := r.command(r.args...).CombinedOutput(); err != nil {
		r.Errorf("job %d, repeated: %v\n%s", n, err, out)
	}
}

// The stream is killed twice. The first time, the server has not yet received the stream's first rows. The second
// time, the server has just accepted some later rows.
func killedStreamContinues(w *writer) {
	if !*withKafka {
		w.Skip("it needs -kafka")
	}
	broker, err := testservers.Kafka()
	must.OK(w, err)
	defer broker.Close()
	client, err := kgo.NewClient(kgo.SeedBrokers(broker.Address), kgo.DefaultProduceTopic("clicks"))
	must.OK(w, err)
	defer client.Close()
	_, err = kadm.NewClient(client).CreateTopic(w.Context(), 1, 1, nil, "clicks")
	must.OK(w, err)

	server, table := w.onServer()
	r, proxied := w.behindProxy(server, table)
	const rounds = 3
	for n := range rounds {
		must.OK(w, client.ProduceSync(w.Context(), kgo.StringRecord(fmt.Sprintf(`{"n": %d, "day": "2026-01-0%d"}`, n, n%2+1))).FirstErr())
		stream := r.command("run", "FROM input", "kafka://"+broker.Address+"/clicks", "-o", proxied, "--output-format", w.format(), "--partition-by", "day")
		r.killAtCommit(stream, n)
	}
	w.expect(table, fmt.Sprintf("SELECT range AS n, DATE '2026-01-01' + (range %% 2)::INTEGER AS day FROM range(%d)", rounds))
	w.verify()
}

// killAtCommit runs a stream, and kills it at its first commit with new rows. It lets the very first commit pass,
// because that commit is for the bookmark. In round 1 it also lets the second commit pass, which completes the
// commit that round 0 has left unfinished.
func (r racer) killAtCommit(stream *exec.Cmd, round int) {
	var commits atomic.Int32
	started := make(chan *exec.Cmd, 1)
	kill := sync.OnceFunc(func() { _ = (<-started).Process.Kill() })
	r.proxy.Hook(func(request storetest.Request) (fault storetest.Fault) {
		if !isCommit(request) || commits.Add(1) < int32(2+round%2) {
			return fault
		}
		if fault.Drop = round == 0; fault.Drop {
			kill()
		}
		fault.Answered = func(*http.Response) { kill() }
		return fault
	})
	var log strings.Builder
	stream.Stderr = &log
	must.OK(r, stream.Start())
	started <- stream
	if err := stream.Wait(); stream.ProcessState.Exited() {
		r.Fatalf("round %d ended with %v:\n%s", round, err, &log)
	}
}
