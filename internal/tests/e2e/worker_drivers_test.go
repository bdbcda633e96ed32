//go:build unix

package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/twmb/avro"
	"github.com/twmb/avro/ocf"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
	"github.com/millrace/millrace/internal/tests/testservers"
)

const (
	driverSales        = "item,cents\nsack,3\nwheel,100\n"
	driverSalesDoubled = "item,cents\nsack,6\nwheel,200\n"
)

// buildDriverWorkers builds two Go workers with the same functions: one without drivers, and one with all.
func buildDriverWorkers(t *testing.T) (small, full string) {
	t.Helper()
	folder := t.TempDir()
	cmd := exec.Command("go", "build", "-o", folder, "./testdata/driverworkers/small", "./testdata/driverworkers/full")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v: %v\n%s", cmd.Args, err, out)
	}
	return filepath.Join(folder, "small"), filepath.Join(folder, "full")
}

func driverSalesAsAvro(t *testing.T) string {
	const schema = `{"type":"record","name":"sale","fields":[{"name":"item","type":"string"},{"name":"cents","type":"long"}]}`
	var file strings.Builder
	writer := must.Get(ocf.NewWriter(&file, must.Get(avro.Parse(schema))))
	must.OK(t, writer.Encode(map[string]any{"item": "sack", "cents": int64(3)}))
	must.OK(t, writer.Encode(map[string]any{"item": "wheel", "cents": int64(100)}))
	must.OK(t, writer.Close())
	return file.String()
}

// driverJob is a job of the function double that needs a driver.
type driverJob struct {
	driver drivers.Name
	args   []string
	// output is where the job's rows end up, as an input of `run`. It is empty if the job doesn't write to such a place.
	output string
}

func TestDrivers_JobsWaitForWorkerThatHasThem(t *testing.T) {
	needSQL(t)
	broker := parallelWithKafka(t)
	database := startServerForTest(t, testservers.StartPostgres)
	w := newLongEnv(t, map[string]string{
		"s.csv": driverSales, "words.txt": "mill\nrace\n",
		"s.jsonl": `{"item":"sack","cents":3}` + "\n" + `{"item":"wheel","cents":100}` + "\n",
	})
	small, full := buildDriverWorkers(t)

	bucket := storetest.NewBucket(t, "s3")
	bucket.Put("data/s.csv", driverSales)
	w.extraEnv = append(w.extraEnv, bucket.Env()...)
	kafka := must.Get(kgo.NewClient(kgo.SeedBrokers(broker)))
	defer kafka.Close()
	must.Get(kadm.NewClient(kafka).CreateTopics(t.Context(), 1, 1, nil, "drivers-in", "drivers-out"))
	topic := func(name string) string { return "kafka://" + broker + "/drivers-" + name }
	table := func(name string) string {
		return "postgres://postgres@" + database.Address + "/postgres?sslmode=disable&table=drivers_" + name
	}

	var lock sync.Mutex
	var posted []string
	hook := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		var body struct{ Row map[string]any }
		_ = json.NewDecoder(r.Body).Decode(&body)
		lock.Lock()
		defer lock.Unlock()
		posted = append(posted, fmt.Sprint(body.Row["item"], ",", body.Row["cents"]))
	}))
	defer hook.Close()
	w.write("hook.yaml", "source: {files: [s.csv]}\nstages: [{function: double}]\nsink: {webhook: {url: '"+hook.URL+"'}}\n")

	for _, args := range [][]string{
		{"FROM input", "-o", "s.parquet"}, {"FROM input", "-o", "s.delta"},
		{"FROM input", "-o", "hive/", "--partition-by", "item", "--output-format", "parquet"},
		{"FROM input", "-o", topic("in")}, {"FROM input", "-o", table("in")},
		{"FROM input LIMIT 0", "-o", "existing/", "--output-format", "delta"},
	} {
		w.wantSuccess(w.run(append([]string{"run", "-q", args[0], "s.csv"}, args[1:]...)...), "")
	}
	w.write("s.avro", driverSalesAsAvro(t))
	w.write("unnamed", driverSalesAsAvro(t)) // only its first bytes show the format

	// The store is in a bucket, which must not keep the small worker from running jobs.
	c := w.newCluster(0, "--store", bucket.DataRootURL("store/"))
	testDriverSettingsRefused(c, small)
	workers := []*process{c.spawn(small, c.gossipAddress(), c.dir)}
	testJobsWithoutDrivers(c)

	double := func(args ...string) []string { return append([]string{"--function", "double"}, args...) }
	jobs := []driverJob{
		{drivers.Avro, double("s.avro", "-o", "avro/"), "avro/"},
		{drivers.Avro, double("unnamed", "-o", "magic/"), "magic/"},
		{drivers.Buckets, double(bucket.URL("data/s.csv"), "-o", "bucket/"), "bucket/"},
		{drivers.Buckets, double("s.csv", "-o", bucket.URL("data/out/")), bucket.URL("data/out/")},
		{drivers.DuckDB, double("s.csv", "--sql", "FROM input", "-o", "sql/"), "sql/"},
		{drivers.DuckDB, double("hive/", "-o", "from-hive/"), "from-hive/"},
		{drivers.Kafka, double(topic("in"), "--until", "now", "-o", "kafka/"), "kafka/"},
		{drivers.Kafka, double("s.csv", "-o", topic("out")), topic("out")},
		{drivers.Lakehouse, double("s.delta", "-o", "delta/"), "delta/"},
		{drivers.Lakehouse, double("s.delta?version=0", "-o", "version/"), "version/"},
		{drivers.Lakehouse, double("s.csv", "-o", "existing/", "--append"), "existing/"},
		{drivers.Postgres, double(table("in"), "-o", "postgres/"), "postgres/"},
		{drivers.Postgres, double("s.csv", "-o", table("out")), table("out")},
		{drivers.Webhook, []string{"hook.yaml"}, ""},
	}
	var ids []string
	for _, job := range jobs {
		id := c.submitAsync(job.args...)
		ids = append(ids, id)
		c.eventually(fmt.Sprintf("%q waits for %s", job.args, job.driver), func() bool {
			if got := c.job(id); got.GetEnded() != nil {
				t.Errorf("%q has ended on the small worker: %v", job.args, got)
				return true
			}
			return strings.Contains(c.waitReasons(id), job.driver.ImportPath())
		})
	}

	c.workerEnv = []string{"FULL_CONNECT=" + database.Address + "?read=true *"}
	workers = append(workers, c.spawn(full, c.gossipAddress(), c.dir, bucket.DataRootURL("data/")))
	for i, job := range jobs {
		c.awaitJobEnd(ids[i], "done")
		if job.output == "" {
			continue
		}
		args := []string{job.output}
		if job.output == topic("out") {
			args = append(args, "--until", "now")
		}
		c.wantSuccess(c.runQuery("SELECT item, cents FROM input ORDER BY item", args...), driverSalesDoubled)
	}
	lock.Lock()
	defer lock.Unlock()
	if slices.Sort(posted); !slices.Equal(posted, []string{"sack,6", "wheel,200"}) {
		t.Errorf("the webhook received %q", posted)
	}

	for _, p := range workers {
		p.Signal(syscall.SIGTERM)
		c.awaitExit(p, 0)
	}
}

func testDriverSettingsRefused(c *cluster, small string) {
	c.workerEnv = []string{"SMALL_SQL=1", "SMALL_CONNECT=db:5432"}
	c.awaitExit(c.spawn(small, c.gossipAddress(), "s3://bucket/data/"), 1,
		drivers.DuckDB.ImportPath(), drivers.Buckets.ImportPath(), drivers.Postgres.ImportPath())
	c.workerEnv = nil
}

func testJobsWithoutDrivers(c *cluster) {
	c.wantSuccess(c.submitAndWait("-q", "--function", "shout", ":::", "mill", "race"), "MILL\nRACE\n")
	c.wantSuccess(c.submitAndWait("-q", "--function", "shout", "words.txt"), "MILL\nRACE\n")
	for _, input := range []string{"s.csv", "s.jsonl", "s.parquet"} {
		c.wantSuccess(c.submitAndWait("-q", "--function", "double", "--output-format", "csv", input), driverSalesDoubled)
	}

	stream := c.submitAsync("--follow", "--function", "double", "s.jsonl", "-o", "stream/", "--output-format", "csv")
	c.eventually("the stream writes its results", func() bool {
		return c.runQuery("FROM input ORDER BY item", "stream/").stdout == driverSalesDoubled
	})
	c.run("cancel", stream)
}
