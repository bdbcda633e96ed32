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

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/tests/must"
)

// newFile returns a file whose partition is the first letter of its name.
func newFile(name string) *lake.DataFile {
	return &lake.DataFile{Path: folder + "/" + name, SizeBytes: 1, RowCount: 1, PartitionValues: map[string]*string{"p": new(name[:1])}}
}

func newFiles(names string) (files []*lake.DataFile) {
	for name := range strings.FieldsSeq(names) {
		files = append(files, newFile(name))
	}
	return files
}

var plainColumns = []lake.Field{{Name: "id", Type: "BIGINT"}, {Name: "p", Type: "VARCHAR"}}

// commitAndListFiles returns the table's files after a change, or the change's refusal.
func commitAndListFiles(t *testing.T, m *memoryStorage, table *Table, c *lake.Change) string {
	if err := table.Commit(t.Context(), c); err != nil {
		return formatOutcome(nil, err)
	}
	return formatOutcome(filesAt(t, m, lake.SnapshotSelector{}))
}

// Each case adds the file a3 to a table with the files a1, a2 and b1. Another writer commits either before that
// change, or during it.
func TestCommit_DetectsConflictsWithOtherWriters(t *testing.T) {
	const conflict = "!changed by another writer in version 1"
	for name, c := range map[string]struct {
		replaces            lake.ReplaceScope
		remove, other, want string
	}{
		"append beside a delete":         {other: removeJSON("a1"), want: "a2 b1 a3"},
		"append beside a new setting":    {other: metadataJSON(`"x":"y"`), want: "a1 a2 b1 a3"},
		"append beside a new column":     {other: metadataJSON("", fieldJSON("n", `"long"`, "")), want: "a1 a2 b1 a3"},
		"append beside a new type":       {other: customMetadataJSON(`"p"`, "", fieldJSON("id", `"double"`, ""), fieldJSON("p", `"string"`, "")), want: "!columns or partitioning changed"},
		"append beside new partitioning": {other: strings.Replace(metadataJSON(""), `["p"]`, `[]`, 1), want: "!columns or partitioning changed"},
		"append beside a new constraint": {other: metadataJSON(`"delta.constraints.big":"id > 9"`), want: "!the constraint big"},
		"append beside a new feature":    {other: withFeatures("", `"rowTracking"`), want: "!the feature rowTracking"},
		"append beside itself":           {other: `{"txn":{"appId":"job","version":0}}`, want: "a1 a2 b1"},

		"replace beside another partition": {replaces: lake.ReplacesPartitions, other: removeJSON("b1") + addJSON("b2"), want: "b2 a3"},
		"replace beside an append":         {replaces: lake.ReplacesPartitions, other: addJSON("a4"), want: conflict},
		"replace beside a delete":          {replaces: lake.ReplacesPartitions, other: removeJSON("a1"), want: conflict},
		"replace beside a compaction":      {replaces: lake.ReplacesPartitions, other: asCompaction(removeJSON("a1") + addJSON("a4")), want: conflict},
		"overwrite beside a txn":           {replaces: lake.ReplacesAll, other: `{"txn":{"appId":"other","version":0}}`, want: "a3"},
		"overwrite beside a new partition": {replaces: lake.ReplacesAll, other: addJSON("c1"), want: conflict},
		"overwrite what only grows":        {replaces: lake.ReplacesAll, other: metadataJSON(`"delta.appendOnly":"true"`), want: "!append-only"},

		"remove beside another partition": {remove: "a1", other: addJSON("b2"), want: "a2 b1 b2 a3"},
		"remove beside its neighbour":     {remove: "a1", other: removeJSON("a2"), want: conflict},
		"remove beside an append":         {remove: "b1", other: addJSON("b2"), want: conflict},
		"remove a file that is gone":      {remove: "a0", other: addJSON("b2"), want: "!no longer has the file /lake/t/a0"},
	} {
		for _, isDuring := range []bool{false, true} {
			t.Run(fmt.Sprint(name, " ", isDuring), func(t *testing.T) {
				m := storageWithCommits(createTableJSON + addJSON("a1") + addJSON("a2") + addJSON("b1"))
				base := must.Get(Open(m, folder).Snapshot(t.Context(), lake.SnapshotSelector{}))
				interfere := func() { m.files[log+commitFileName(1)] = []byte(c.other) }
				if m.interceptCreate = func(_ string, create func() error) error { interfere(); return create() }; !isDuring {
					interfere()
				}
				change := &lake.Change{WriterName: "job", BaseSnapshot: base, AddedFiles: newFiles("a3"), RemovedFiles: newFiles(c.remove), ReplaceScope: c.replaces}
				expectOutcome(t, commitAndListFiles(t, m, Open(m, folder), change), c.want)
			})
		}
	}
}

func TestCommit_HandlesConcurrentTableCreation(t *testing.T) {
	m := storageWithCommits(createTableJSON + addJSON("a1"))
	change := &lake.Change{WriterName: "job", Columns: plainColumns, AddedFiles: newFiles("a2")}
	expectOutcome(t, commitAndListFiles(t, m, Open(m, folder), change), "!columns or partitioning changed")
	change.PartitionBy, change.ReplaceScope = []string{"p"}, lake.ReplacesAll
	expectOutcome(t, commitAndListFiles(t, m, Open(m, folder), change), "!changed by another writer in version 0")
	change.ReplaceScope = lake.ReplacesNothing
	expectOutcome(t, commitAndListFiles(t, m, Open(m, folder), change), "a1 a2")
}

func TestCommit_MatchesPartitionsInAnySpelling(t *testing.T) {
	old := strings.Replace(addJSON("a1"), `"p":"a"`, `"P":"2026-01-02 03:04:05"`, 1)
	m := storageWithCommits(plainProtocol + customMetadataJSON(`"p"`, "", fieldJSON("id", `"long"`, ""), fieldJSON("p", `"timestamp"`, "")) + withJSONMembers(old, vectorA) +
		strings.Replace(addJSON("b1"), `"p":"b"`, `"p":null`, 1))
	table, file := Open(m, folder), newFile("p=a:b é%20+/a2")
	file.PartitionValues["p"] = new("2026-01-02 04:04:05+01")
	change := &lake.Change{WriterName: "job", BaseSnapshot: must.Get(table.Snapshot(t.Context(), lake.SnapshotSelector{})), AddedFiles: []*lake.DataFile{file}, ReplaceScope: lake.ReplacesPartitions}
	expectOutcome(t, commitAndListFiles(t, m, table, change), "b1 p=a:b é%20+/a2")
	change.Epoch, file.PartitionValues["p"] = 1, new("")
	expectOutcome(t, commitAndListFiles(t, m, table, change), "!nullif(p, '')")
}

func TestCommit_RefusesUnsupportedFeatures(t *testing.T) {
	rule := func(key string) string {
		return plainProtocol + metadataJSON("", fieldJSON("s", `{"type":"struct","fields":[`+fieldJSON("n", `"long"`, `"`+key+`":"1"`)+`]}`, ""))
	}
	for first, want := range map[string]string{
		withFeatures(`"deletionVectors"`, `"deletionVectors","invariants","changeDataFeed"`) + metadataJSON(""): "",
		withFeatures("", `"icebergCompatV2","later"`) + metadataJSON(""):                                        "!the feature icebergCompatV2 and later",
		strings.Replace(createTableJSON, `:2}`, `:8}`, 1):                                                       "!the writer version 8",
		rule("delta.invariants"):                                       "!an invariant in the column s.n",
		rule("delta.generationExpression"):                             "!generated values",
		rule("delta.identity.start"):                                   "!identity values",
		string(loadSparkTable("renamed").files[log+commitFileName(0)]): "!column mapping",
	} {
		table := Open(storageWithCommits(first), folder)
		expectOutcome(t, formatOutcome(nil, table.CheckWritable(must.Get(table.Snapshot(t.Context(), lake.SnapshotSelector{})))), want)
	}
}

func TestCommit_CreatesTableWithItsColumns(t *testing.T) {
	nested := lake.Field{Name: "m", Type: "MAP", Children: []lake.Field{
		{Name: "key", Type: "DECIMAL(9,2)", IsRequired: true},
		{Name: "value", Type: "LIST", Children: []lake.Field{{Name: "element", Type: "STRUCT", Children: []lake.Field{{Name: "at", Type: "TIMESTAMP"}}}}},
	}}
	for want, columns := range map[string][]lake.Field{
		"":                            {plainColumns[1], nested},
		"!which is UBIGINT":           {plainColumns[1], {Name: "n", Type: "UBIGINT"}},
		`!"P", which lacks a name`:    {plainColumns[1], {Name: "P", Type: "DATE"}},
		"!that it is not partitioned": {plainColumns[1]},
	} {
		m := storageWithCommits()
		expectOutcome(t, commitAndListFiles(t, m, Open(m, folder), &lake.Change{WriterName: "job", Columns: columns, PartitionBy: []string{"p"}}), want)
		if s, err := Open(m, folder).loadLatest(t.Context()); err == nil && (!reflect.DeepEqual(s.schema.fields, columns) || s.protocol.ReaderFeatures[0] != "timestampNtz") {
			t.Errorf("%+v %+v", s.schema.fields, s.protocol)
		}
	}
}

func TestCommit_AcceptsOneChangePerExpectedEpoch(t *testing.T) {
	m := storageWithCommits(createTableJSON)
	table := Open(m, folder)
	base := must.Get(table.Snapshot(t.Context(), lake.SnapshotSelector{}))
	expectOutcome(t, commitAndListFiles(t, m, table, &lake.Change{WriterName: "job", ExpectedLastEpoch: new(int64(-1)), Epoch: 5, BaseSnapshot: base}), "")
	expectOutcome(t, commitAndListFiles(t, m, table, &lake.Change{WriterName: "job", ExpectedLastEpoch: new(int64(-1)), Epoch: 6, BaseSnapshot: base, AddedFiles: newFiles("a")}), "")
	expectOutcome(t, commitAndListFiles(t, m, table, &lake.Change{WriterName: "job", ExpectedLastEpoch: new(int64(5)), Epoch: 6, BaseSnapshot: base, AddedFiles: newFiles("b")}), "b")
}

// Each epoch is committed once, even if the writer crashes just before or after it creates a file, and restarts
// without its cached state.
func TestCommit_AppliesEachEpochOnceDespiteCrashes(t *testing.T) {
	const writers, epochs = 8, 30
	m, crash := storageWithCommits(), errors.New("crash")
	m.interceptCreate = func(_ string, create func() error) error {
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
				WriterName: fmt.Sprint(writer), Epoch: epoch, Columns: plainColumns, PartitionBy: []string{"p"}, AddedFiles: newFiles(want[len(want)-1]),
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
	got := strings.Fields(formatOutcome(filesAt(t, m, lake.SnapshotSelector{})))
	last := must.Get(Open(m, folder).Snapshot(t.Context(), lake.SnapshotSelector{})).Version
	if slices.Sort(got); !slices.Equal(got, slices.Sorted(slices.Values(want))) || last != writers*epochs-1 {
		t.Errorf("version %d has %v", last, got)
	}
}

// commitEpochs commits epochs through one Table, as a stream does.
func commitEpochs(t *testing.T, table *Table, from, to int64) {
	t.Helper()
	base := must.Get(table.Snapshot(t.Context(), lake.SnapshotSelector{}))
	for epoch := from; epoch < to; epoch++ {
		if err := table.Commit(t.Context(), &lake.Change{WriterName: "stream", Epoch: epoch, BaseSnapshot: base, AddedFiles: newFiles(fmt.Sprint("s", epoch))}); err != nil {
			t.Fatal(err)
		}
	}
}

func TestCommit_StreamReadsOnlyNewCommits(t *testing.T) {
	m := storageWithCommits(createTableJSON)
	table := Open(m, folder)
	commitEpochs(t, table, 0, 210)
	m.openCount, m.listCount = 0, 0
	commitEpochs(t, table, 210, 220)
	if m.openCount > 22 || m.listCount > 0 || len(table.latestState.commitsSinceCheckpoint) != 20 || m.findPathContaining("200.checkpoint.parquet") == "" {
		t.Errorf("10 commits opened %d files and listed %d times, and %d commits are kept", m.openCount, m.listCount, len(table.latestState.commitsSinceCheckpoint))
	}
}

// While a writer is idle, other writers commit and clean up the log. The file name for the idle writer's next
// version is then free again. The writer must not commit under that name, because the commit would be lost.
func TestCommit_IdleWriterSurvivesLogCleanup(t *testing.T) {
	m := storageWithCommits(plainProtocol + metadataJSON(`"delta.checkpointInterval":"3"`))
	idle := Open(m, folder)
	change := &lake.Change{WriterName: "idle", BaseSnapshot: must.Get(idle.Snapshot(t.Context(), lake.SnapshotSelector{})), AddedFiles: newFiles("z")}
	commitEpochs(t, Open(m, folder), 0, 3)
	m.removeLogBefore(3)
	expectOutcome(t, commitAndListFiles(t, m, idle, change), "s0 s1 s2 z")

	m.files = storageWithCommits(strings.Replace(createTableJSON, `"one"`, `"two"`, 1), addJSON("a"), addJSON("b"), addJSON("c"), addJSON("d")).files
	change.Epoch++
	expectOutcome(t, commitAndListFiles(t, m, idle, change), "!replaced by another table")
	clear(m.files)
	expectOutcome(t, commitAndListFiles(t, m, idle, change), "!is gone")
}

func TestCheckpoint_FailureDoesNotFailCommit(t *testing.T) {
	m, attempts := storageWithCommits(plainProtocol+metadataJSON(`"delta.checkpointInterval":"3"`)), 0
	m.interceptCreate = func(path string, create func() error) error {
		if strings.Contains(path, "3.checkpoint") || strings.Contains(path, "4.checkpoint") {
			attempts++
			return fs.ErrPermission
		}
		return create()
	}
	if commitEpochs(t, Open(m, folder), 0, 6); attempts != 1 || m.findPathContaining("6.checkpoint") == "" {
		t.Errorf("%d attempts, and the checkpoint %q", attempts, m.findPathContaining(".checkpoint"))
	}
}

func TestCheckpoint_PreservesAllActionFields(t *testing.T) {
	const rich = vectorA + `,"stats":"{}","tags":{"k":"v","n":null},"baseRowId":0,"defaultRowCommitVersion":0,"clusteringProvider":"liquid"`
	kept := []string{
		withFeatures("", `"domainMetadata","inCommitTimestamp"`),
		strings.Replace(metadataJSON(`"delta.checkpointInterval":"2","delta.enableInCommitTimestamps":"true","delta.setTransactionRetentionDuration":"interval 1 day"`),
			`"parquet"}`, `"parquet","options":{}},"name":"n","description":"d","createdTime":0`, 1),
		`{"txn":{"appId":"old","version":7,"lastUpdated":0}}`,
		`{"domainMetadata":{"domain":"kept","configuration":"{}","removed":false}}`,
		asCompaction(withJSONMembers(addJSON("a"), rich)),
		asCompaction(withJSONMembers(removeJSON("b"), vectorB+`,"extendedFileMetadata":true,"partitionValues":{"p":null},"size":1`)),
	}
	future := time.Now().Add(time.Hour).Truncate(time.Second)
	m := storageWithCommits(strings.Join(kept, "\n")+addJSON("c")+`{"domainMetadata":{"domain":"gone"}}`, fmt.Sprintf(`{"commitInfo":{"inCommitTimestamp":%d}}`, future.UnixMilli())+
		`{"domainMetadata":{"domain":"gone","removed":true}}{"remove":{"path":"c","deletionTimestamp":1}}`)
	commitEpochs(t, Open(m, folder), 0, 3) // the second checkpoint is made from the first
	m.removeLogBefore(4)

	table := Open(m, folder)
	s := must.Get(table.loadLatest(t.Context()))
	var got []action
	must.Do(table.readCheckpoint(t.Context(), s.checkpoint, []string{"protocol", "metaData", "txn", "domainMetadata", "add", "remove"}, func(a action) { got = append(got, a) }))
	for _, line := range kept {
		want := must.Get(parseActions([]byte(line)))[0]
		if !slices.ContainsFunc(got, func(a action) bool { return reflect.DeepEqual(a, want) }) {
			t.Errorf("the checkpoint lacks %s", line)
		}
	}
	if len(got) != len(kept)+4 || must.Get(table.LastCommittedEpoch(t.Context(), "stream")) != 2 || s.committedAt.Sub(future) != 3*time.Millisecond {
		t.Errorf("the checkpoint has %d actions, and the time %v", len(got), s.committedAt)
	}
}

// In each case, the writer commits version 1 and other commits follow. WasRolledBack must also work if a checkpoint has
// been written since.
func TestWasRolledBack(t *testing.T) {
	restore := func(parameters string) string {
		return `{"commitInfo":{"operation":"RESTORE","operationParameters":{` + parameters + `}}}`
	}
	for name, c := range map[string]struct {
		later []string
		want  bool
	}{
		"a delete":       {[]string{removeJSON("a1")}, false},
		"to before":      {[]string{restore(`"version":"0"`)}, true},
		"to a time":      {[]string{restore(`"version":null,"timestamp":"2026-01-01"`)}, true},
		"to the commit":  {[]string{addJSON("a2"), restore(`"version":1`)}, false},
		"back and forth": {[]string{restore(`"version":0`), restore(`"version":1`)}, false},
		"to a restore":   {[]string{restore(`"version":0`), restore(`"version":1`), restore(`"version":2`)}, true},
	} {
		for _, others := range []int64{0, 2 * maxParallelCommitReads} {
			first := []string{createTableJSON + metadataJSON(`"delta.checkpointInterval":"20"`), `{"txn":{"appId":"job","version":0}}` + addJSON("a1")}
			table := Open(storageWithCommits(append(first, c.later...)...), folder)
			base, err := table.Snapshot(t.Context(), lake.SnapshotSelector{})
			for epoch := range others {
				err = errors.Join(err, table.Commit(t.Context(), &lake.Change{WriterName: "other", Epoch: epoch, BaseSnapshot: base}))
			}
			if got, failed := table.WasRolledBack(t.Context(), "job"); got != c.want || errors.Join(err, failed) != nil {
				t.Errorf("%s, and %d commits: %t, %v", name, others, got, errors.Join(err, failed))
			}
		}
	}
}
