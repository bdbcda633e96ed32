//go:build unix

package e2e

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/internal/tests/testservers"
)

// customerChangeFeed simulates a database table whose changes go to two topics. One topic has Debezium's format, and the
// other has plain rows and tombstones.
type customerChangeFeed struct {
	*testing.T
	client *kgo.Client
	random *rand.Rand
	rows   map[int]string // the rows by ID, in the form in which the copied table prints them
	serial int
	unsent []*kgo.Record
}

// change makes n random changes. It uses only a few rows, so that one commit has several changes for each key. The
// first changes include no deletes, as in a snapshot. So the field "before" is null in the messages that the
// planner samples.
func (c *customerChangeFeed) change(n int) {
	for range n {
		c.serial++
		if id := c.random.IntN(40); c.rows[id] != "" && c.serial > snapshotRows && c.random.IntN(2) == 0 {
			c.delete(id)
		} else {
			c.upsert(id)
		}
	}
	c.flush()
}

const snapshotRows = 20

func (c *customerChangeFeed) upsert(id int) {
	op, row := "c", fmt.Appendf(nil, `{"id":%d,"name":"n%d","city":"c%[1]d"}`, id, c.serial)
	if c.rows[id] != "" {
		op = "u"
	}
	c.rows[id] = fmt.Sprintf("%d|n%d|c%[1]d", id, c.serial)
	c.send("shop.customers", id, fmt.Appendf(nil, `{"op":"%s","before":null,"after":%s}`, op, row))
	c.send("customers", id, row)
}

func (c *customerChangeFeed) delete(id int) {
	delete(c.rows, id)
	c.send("shop.customers", id, fmt.Appendf(nil, `{"op":"d","before":{"id":%d,"name":null,"city":null},"after":null}`, id))
	c.send("shop.customers", id, nil)
	c.send("customers", id, nil)
}

func (c *customerChangeFeed) send(topic string, id int, value []byte) {
	c.unsent = append(c.unsent, &kgo.Record{Topic: topic, Key: fmt.Appendf(nil, `{"id":%d}`, id), Value: value})
}

func (c *customerChangeFeed) flush() {
	if err := c.client.ProduceSync(c.Context(), c.unsent...).FirstErr(); err != nil {
		c.Fatal(err)
	}
	c.unsent = nil
}

func (c *customerChangeFeed) String() string {
	var rows []string
	for _, id := range slices.Sorted(maps.Keys(c.rows)) {
		rows = append(rows, c.rows[id])
	}
	return strings.Join(rows, " ")
}

// The guide's two commands run both as streams, which are killed, and as incremental jobs. In each case, the
// copied table must equal the source table.
func TestPostgres_ChangeCaptureFromKafkaMirrorsTable(t *testing.T) {
	needSQL(t)
	broker := parallelWithKafka(t)
	w := newLongEnv(t, nil)
	guide, err := os.ReadFile("../../../docs/guides/locations.md")
	commands := regexp.MustCompile(`millrace run "([^"]+)" kafka://kafka:9092/(\S+) \\\n  -o 'postgres://me@db/shop\?table=customers(\S+delete=\w+)'`).FindAllStringSubmatch(string(guide), -1)
	if len(commands) != 2 {
		t.Fatalf("the guide has %d commands: %v", len(commands), err)
	}
	db := &postgresSchema{testEnv: w, server: startServerForTest(t, testservers.StartPostgres).Address, name: "public"}
	if db.conn, err = pgconn.Connect(t.Context(), "postgres://postgres@"+db.server+"/postgres"); err != nil {
		t.Fatal(err)
	}
	defer db.conn.Close(t.Context())
	source := &customerChangeFeed{T: t, random: rand.New(rand.NewPCG(*faultSeed, 0)), rows: map[int]string{}}
	if source.client, err = kgo.NewClient(kgo.SeedBrokers(broker), kgo.AllowAutoTopicCreation(), kgo.UnknownTopicRetries(-1), kgo.MetadataMinAge(100*time.Millisecond)); err != nil {
		t.Fatal(err)
	}
	defer source.client.Close()
	args := func(i int, table string, flags ...string) []string {
		return append(flags, commands[i][1], "kafka://"+broker+"/"+commands[i][2], "-o", db.url(db.server, fmt.Sprint(table, i))+commands[i][3])
	}
	runJobs := func() {
		for i := range commands {
			w.wantSuccess(w.run(args(i, "job", "run", "--incremental", "--batch", "1/7")...), "")
			db.wantRows(fmt.Sprint("TABLE job", i, " ORDER BY id"), source.String())
		}
	}
	c := &cluster{testEnv: w}
	source.change(snapshotRows)
	for _, stop := range []syscall.Signal{syscall.SIGKILL, syscall.SIGKILL, syscall.SIGINT} {
		streams := []*process{c.spawn(millraceBinary, args(0, "stream", "run")...), c.spawn(millraceBinary, args(1, "stream", "run")...)}
		for i, p := range streams {
			c.eventually("the stream has caught up", func() bool {
				if p.HasExited() {
					t.Fatalf("the stream has ended: %s", p.log)
				}
				table := fmt.Sprint("stream", i)
				return db.query("SELECT to_regclass('"+table+"')") != "" && db.query("TABLE "+table+" ORDER BY id") == source.String()
			})
		}
		runJobs()
		before := db.query("TABLE stream0 ORDER BY id")
		// Keep changing rows until the stream commits, so that the kill arrives in the middle of its commits.
		for db.query("TABLE stream0 ORDER BY id") == before && stop == syscall.SIGKILL {
			source.change(200)
		}
		for _, p := range streams {
			w.signal(p.cmd, stop)
			c.eventually("the stream has stopped", p.HasExited)
		}
	}
	id := slices.Min(slices.Collect(maps.Keys(source.rows)))
	// Send only deletes, which don't show the table's columns. In the first round, no new message has the columns.
	// In the second round, no recent message has them either.
	for range 2 {
		for range 200 {
			source.delete(id)
		}
		source.flush()
		runJobs()
	}
}
