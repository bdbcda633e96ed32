package delta

import (
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/tests/must"
)

// newFile returns a file whose partition is the first letter of its name.
func newFile(name string) *lake.File {
	return &lake.File{Path: folder + "/" + name, Size: 1, Rows: 1, Values: map[string]*string{"p": new(name[:1])}}
}

func newFiles(names string) (files []*lake.File) {
	for name := range strings.FieldsSeq(names) {
		files = append(files, newFile(name))
	}
	return files
}

var plainColumns = []lake.Field{{Name: "id", Type: "BIGINT"}, {Name: "p", Type: "VARCHAR"}}

// afterCommit returns the table's files after a change, or the change's refusal.
func afterCommit(t *testing.T, m *inMemory, table *Table, c *lake.Change) string {
	if err := table.Commit(t.Context(), c); err != nil {
		return outcome(nil, err)
	}
	return outcome(filesAt(t, m, lake.At{}))
}

// Each case adds the file a3 to a table with the files a1, a2 and b1. Another writer commits either before that
// change, or during it.
func TestConflicts(t *testing.T) {
	const conflict = "!changed by another writer in version 1"
	for name, c := range map[string]struct {
		replaces            lake.Replaces
		remove, other, want string
	}{
		"append beside a delete":         {other: removed("a1"), want: "a2 b1 a3"},
		"append beside a new setting":    {other: described(`"x":"y"`), want: "a1 a2 b1 a3"},
		"append beside a new column":     {other: described("", field("n", `"long"`, "")), want: "a1 a2 b1 a3"},
		"append beside a new type":       {other: metadataOf(`"p"`, "", field("id", `"double"`, ""), field("p", `"string"`, "")), want: "!other columns"},
		"append beside new partitioning": {other: strings.Replace(described(""), `["p"]`, `[]`, 1), want: "!other columns or partitions"},
		"append beside a new constraint": {other: described(`"delta.constraints.big":"id > 9"`), want: "!the constraint big"},
		"append beside a new feature":    {other: withFeatures("", `"rowTracking"`), want: "!the feature rowTracking"},
		"append beside itself":           {other: `{"txn":{"appId":"job","version":0}}`, want: "a1 a2 b1"},

		"replace beside another partition": {replaces: lake.ReplacesPartitions, other: removed("b1") + added("b2"), want: "b2 a3"},
		"replace beside an append":         {replaces: lake.ReplacesPartitions, other: added("a4"), want: conflict},
		"replace beside a delete":          {replaces: lake.ReplacesPartitions, other: removed("a1"), want: conflict},
		"replace beside a compaction":      {replaces: lake.ReplacesPartitions, other: compacted(removed("a1") + added("a4")), want: conflict},
		"overwrite beside a txn":           {replaces: lake.ReplacesAll, other: `{"txn":{"appId":"other","version":0}}`, want: "a3"},
		"overwrite beside a new partition": {replaces: lake.ReplacesAll, other: added("c1"), want: conflict},
		"overwrite what only grows":        {replaces: lake.ReplacesAll, other: described(`"delta.appendOnly":"true"`), want: "!append-only"},

		"remove beside another partition": {remove: "a1", other: added("b2"), want: "a2 b1 b2 a3"},
		"remove beside its neighbour":     {remove: "a1", other: removed("a2"), want: conflict},
		"remove beside an append":         {remove: "b1", other: added("b2"), want: conflict},
		"remove a file that is gone":      {remove: "a0", other: added("b2"), want: "!no longer has the file /lake/t/a0"},
	} {
		for _, isDuring := range []bool{false, true} {
			t.Run(fmt.Sprint(name, " ", isDuring), func(t *testing.T) {
				m := withCommits(created + added("a1") + added("a2") + added("b1"))
				base := must.Get(Open(m, folder).Snapshot(t.Context(), lake.At{}))
				interfere := func() { m.files[log+commitName(1)] = []byte(c.other) }
				if m.create = func(_ string, create func() error) error { interfere(); return create() }; !isDuring {
					interfere()
				}
				change := &lake.Change{Writer: "job", Base: base, Add: newFiles("a3"), Remove: newFiles(c.remove), Replaces: c.replaces}
				expect(t, afterCommit(t, m, Open(m, folder), change), c.want)
			})
		}
	}
}

func TestTwoWritersCreateATable(t *testing.T) {
	m := withCommits(created + added("a1"))
	change := &lake.Change{Writer: "job", Columns: plainColumns, Add: newFiles("a2")}
	expect(t, afterCommit(t, m, Open(m, folder), change), "!other columns or partitions")
	change.PartitionBy, change.Replaces = []string{"p"}, lake.ReplacesAll
	expect(t, afterCommit(t, m, Open(m, folder), change), "!changed by another writer in version 0")
	change.Replaces = lake.ReplacesNothing
	expect(t, afterCommit(t, m, Open(m, folder), change), "a1 a2")
}

func TestAPartitionIsKnownInEverySpelling(t *testing.T) {
	old := strings.Replace(added("a1"), `"p":"a"`, `"P":"2026-01-02 03:04:05"`, 1)
	m := withCommits(plainProtocol + metadataOf(`"p"`, "", field("id", `"long"`, ""), field("p", `"timestamp"`, "")) + with(old, vectorA) +
		strings.Replace(added("b1"), `"p":"b"`, `"p":null`, 1))
	table, file := Open(m, folder), newFile("p=a:b é%20+/a2")
	file.Values["p"] = new("2026-01-02 04:04:05+01")
	change := &lake.Change{Writer: "job", Base: must.Get(table.Snapshot(t.Context(), lake.At{})), Add: []*lake.File{file}, Replaces: lake.ReplacesPartitions}
	expect(t, afterCommit(t, m, table, change), "b1 p=a:b é%20+/a2")
	change.Epoch, file.Values["p"] = 1, new("")
	expect(t, afterCommit(t, m, table, change), "!nullif(p, '')")
}

func TestUnwritableTables(t *testing.T) {
	rule := func(key string) string {
		return plainProtocol + described("", field("s", `{"type":"struct","fields":[`+field("n", `"long"`, `"`+key+`":"1"`)+`]}`, ""))
	}
	for first, want := range map[string]string{
		withFeatures(`"deletionVectors"`, `"deletionVectors","invariants","changeDataFeed"`) + described(""): "",
		withFeatures("", `"icebergCompatV2","later"`) + described(""):                                        "!the feature icebergCompatV2 and later",
		strings.Replace(created, `:2}`, `:8}`, 1):                                                            "!the writer version 8",
		rule("delta.invariants"):                           "!an invariant in the column s.n",
		rule("delta.generationExpression"):                 "!generated values",
		rule("delta.identity.start"):                       "!identity values",
		string(copyOf("renamed").files[log+commitName(0)]): "!column mapping",
	} {
		table := Open(withCommits(first), folder)
		expect(t, outcome(nil, table.CheckWritable(must.Get(table.Snapshot(t.Context(), lake.At{})))), want)
	}
}

func TestColumnsOfANewTable(t *testing.T) {
	nested := lake.Field{Name: "m", Type: "MAP", Children: []lake.Field{
		{Name: "key", Type: "DECIMAL(9,2)", Required: true},
		{Name: "value", Type: "LIST", Children: []lake.Field{{Name: "element", Type: "STRUCT", Children: []lake.Field{{Name: "at", Type: "TIMESTAMP"}}}}},
	}}
	for want, columns := range map[string][]lake.Field{
		"":                            {plainColumns[1], nested},
		"!which is UBIGINT":           {plainColumns[1], {Name: "n", Type: "UBIGINT"}},
		`!"P", which lacks a name`:    {plainColumns[1], {Name: "P", Type: "DATE"}},
		"!that it is not partitioned": {plainColumns[1]},
	} {
		m := withCommits()
		expect(t, afterCommit(t, m, Open(m, folder), &lake.Change{Writer: "job", Columns: columns, PartitionBy: []string{"p"}}), want)
		if s, err := Open(m, folder).current(t.Context()); err == nil && (!reflect.DeepEqual(s.schema.fields, columns) || s.protocol.ReaderFeatures[0] != "timestampNtz") {
			t.Errorf("%+v %+v", s.schema.fields, s.protocol)
		}
	}
}

func TestOneChangeFollowsAnEpoch(t *testing.T) {
	m := withCommits(created)
	table := Open(m, folder)
	base := must.Get(table.Snapshot(t.Context(), lake.At{}))
	expect(t, afterCommit(t, m, table, &lake.Change{Writer: "job", After: new(int64(-1)), Epoch: 5, Base: base}), "")
	expect(t, afterCommit(t, m, table, &lake.Change{Writer: "job", After: new(int64(-1)), Epoch: 6, Base: base, Add: newFiles("a")}), "")
	expect(t, afterCommit(t, m, table, &lake.Change{Writer: "job", After: new(int64(5)), Epoch: 6, Base: base, Add: newFiles("b")}), "b")
}

// Each epoch is committed once, even if the writer crashes just before or after it creates a file, and restarts
// without its cached state.
func TestEachEpochIsCommittedOnce(t *testing.T) {
	const writers, epochs = 8, 30
	m, crash := withCommits(), errors.New("crash")
	m.create = func(_ string, create func() error) error {
		switch rand.IntN(6) {
		case 0:
			return crash
		case 1:
			_ = create()
			return crash
		}
		return create()
	}
	var want []string
	var running sync.WaitGroup
	for writer := range writers {
		var changes []*lake.Change
		for epoch := range int64(epochs) {
			want = append(want, fmt.Sprint("a", writer, "-", epoch))
			changes = append(changes, &lake.Change{
				Writer: fmt.Sprint(writer), Epoch: epoch, Columns: plainColumns, PartitionBy: []string{"p"}, Add: newFiles(want[len(want)-1]),
			})
		}
		running.Go(func() {
			table := Open(m, folder)
			for _, c := range changes {
				err := table.Commit(t.Context(), c)
				for ; errors.Is(err, crash); err = table.Commit(t.Context(), c) {
					table = Open(m, folder)
				}
				if err != nil {
					t.Error(err)
				}
			}
		})
	}
	running.Wait()
	got := strings.Fields(outcome(filesAt(t, m, lake.At{})))
	last := must.Get(Open(m, folder).Snapshot(t.Context(), lake.At{})).Version
	if slices.Sort(got); !slices.Equal(got, slices.Sorted(slices.Values(want))) || last != writers*epochs-1 {
		t.Errorf("version %d has %v", last, got)
	}
}

// stream commits epochs through one Table, as a stream does.
func stream(t *testing.T, table *Table, from, to int64) {
	t.Helper()
	base := must.Get(table.Snapshot(t.Context(), lake.At{}))
	for epoch := from; epoch < to; epoch++ {
		if err := table.Commit(t.Context(), &lake.Change{Writer: "stream", Epoch: epoch, Base: base, Add: newFiles(fmt.Sprint("s", epoch))}); err != nil {
			t.Fatal(err)
		}
	}
}

func TestAStreamReadsOnlyNewCommits(t *testing.T) {
	m := withCommits(created)
	table := Open(m, folder)
	stream(t, table, 0, 210)
	m.opens, m.lists = 0, 0
	stream(t, table, 210, 220)
	if m.opens > 22 || m.lists > 0 || len(table.latest.commits) != 20 || m.named("200.checkpoint.parquet") == "" {
		t.Errorf("10 commits opened %d files and listed %d times, and %d commits are kept", m.opens, m.lists, len(table.latest.commits))
	}
}

// While a writer is idle, other writers commit and clean up the log. The file name for the idle writer's next
// version is then free again. The writer must not commit under that name, because the commit would be lost.
func TestAWriterThatWasIdle(t *testing.T) {
	m := withCommits(plainProtocol + described(`"delta.checkpointInterval":"3"`))
	idle := Open(m, folder)
	change := &lake.Change{Writer: "idle", Base: must.Get(idle.Snapshot(t.Context(), lake.At{})), Add: newFiles("z")}
	stream(t, Open(m, folder), 0, 3)
	m.clean(3)
	expect(t, afterCommit(t, m, idle, change), "s0 s1 s2 z")

	m.files = withCommits(strings.Replace(created, `"one"`, `"two"`, 1), added("a"), added("b"), added("c"), added("d")).files
	change.Epoch++
	expect(t, afterCommit(t, m, idle, change), "!replaced by another table")
	clear(m.files)
	expect(t, afterCommit(t, m, idle, change), "!is gone")
}

func TestAFailedCheckpointFailsNoCommit(t *testing.T) {
	m, attempts := withCommits(plainProtocol+described(`"delta.checkpointInterval":"3"`)), 0
	m.create = func(path string, create func() error) error {
		if strings.Contains(path, "3.checkpoint") || strings.Contains(path, "4.checkpoint") {
			attempts++
			return fs.ErrPermission
		}
		return create()
	}
	if stream(t, Open(m, folder), 0, 6); attempts != 1 || m.named("6.checkpoint") == "" {
		t.Errorf("%d attempts, and the checkpoint %q", attempts, m.named(".checkpoint"))
	}
}

func TestACheckpointKeepsEverything(t *testing.T) {
	const rich = vectorA + `,"stats":"{}","tags":{"k":"v","n":null},"baseRowId":0,"defaultRowCommitVersion":0,"clusteringProvider":"liquid"`
	kept := []string{
		withFeatures("", `"domainMetadata","inCommitTimestamp"`),
		strings.Replace(described(`"delta.checkpointInterval":"2","delta.enableInCommitTimestamps":"true","delta.setTransactionRetentionDuration":"interval 1 day"`),
			`"parquet"}`, `"parquet","options":{}},"name":"n","description":"d","createdTime":0`, 1),
		`{"txn":{"appId":"old","version":7,"lastUpdated":0}}`,
		`{"domainMetadata":{"domain":"kept","configuration":"{}","removed":false}}`,
		compacted(with(added("a"), rich)),
		compacted(with(removed("b"), vectorB+`,"extendedFileMetadata":true,"partitionValues":{"p":null},"size":1`)),
	}
	future := time.Now().Add(time.Hour).Truncate(time.Second)
	m := withCommits(strings.Join(kept, "\n")+added("c")+`{"domainMetadata":{"domain":"gone"}}`, fmt.Sprintf(`{"commitInfo":{"inCommitTimestamp":%d}}`, future.UnixMilli())+
		`{"domainMetadata":{"domain":"gone","removed":true}}{"remove":{"path":"c","deletionTimestamp":1}}`)
	stream(t, Open(m, folder), 0, 3) // the second checkpoint is made from the first
	m.clean(4)

	table := Open(m, folder)
	s := must.Get(table.current(t.Context()))
	var got []action
	must.Do(table.readCheckpoint(t.Context(), s.checkpoint, []string{"protocol", "metaData", "txn", "domainMetadata", "add", "remove"}, func(a action) { got = append(got, a) }))
	for _, line := range kept {
		want := must.Get(parseActions([]byte(line)))[0]
		if !slices.ContainsFunc(got, func(a action) bool { return reflect.DeepEqual(a, want) }) {
			t.Errorf("the checkpoint lacks %s", line)
		}
	}
	if len(got) != len(kept)+4 || must.Get(table.Committed(t.Context(), "stream")) != 2 || s.time.Sub(future) != 3*time.Millisecond {
		t.Errorf("the checkpoint has %d actions, and the time %v", len(got), s.time)
	}
}

// In each case, the writer commits version 1 and other commits follow. Undone must also work if a checkpoint has
// been written since.
func TestUndone(t *testing.T) {
	restore := func(parameters string) string {
		return `{"commitInfo":{"operation":"RESTORE","operationParameters":{` + parameters + `}}}`
	}
	for name, c := range map[string]struct {
		later []string
		want  bool
	}{
		"a delete":       {[]string{removed("a1")}, false},
		"to before":      {[]string{restore(`"version":"0"`)}, true},
		"to a time":      {[]string{restore(`"version":null,"timestamp":"2026-01-01"`)}, true},
		"to the commit":  {[]string{added("a2"), restore(`"version":1`)}, false},
		"back and forth": {[]string{restore(`"version":0`), restore(`"version":1`)}, false},
		"to a restore":   {[]string{restore(`"version":0`), restore(`"version":1`), restore(`"version":2`)}, true},
	} {
		for _, others := range []int64{0, 2 * parallelReads} {
			first := []string{created + described(`"delta.checkpointInterval":"20"`), `{"txn":{"appId":"job","version":0}}` + added("a1")}
			table := Open(withCommits(append(first, c.later...)...), folder)
			base, err := table.Snapshot(t.Context(), lake.At{})
			for epoch := range others {
				err = errors.Join(err, table.Commit(t.Context(), &lake.Change{Writer: "other", Epoch: epoch, Base: base}))
			}
			if got, failed := table.Undone(t.Context(), "job"); got != c.want || errors.Join(err, failed) != nil {
				t.Errorf("%s, and %d commits: %t, %v", name, others, got, errors.Join(err, failed))
			}
		}
	}
}
