package postgres

import (
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

// rowChange is an upsert or a delete of one row, whose key is the columns a and b.
type rowChange struct {
	Gone *bool `json:"gone"`
	A    int   `json:"a"`
	B    *int  `json:"b"`
	V    int   `json:"v"`
}

func changesToBatch(t *testing.T, changes []rowChange) arrow.RecordBatch {
	number := arrow.PrimitiveTypes.Int64
	schema := arrow.NewSchema([]arrow.Field{
		{Name: "gone", Type: arrow.FixedWidthTypes.Boolean, Nullable: true}, {Name: "a", Type: number}, {Name: "b", Type: number, Nullable: true}, {Name: "v", Type: number},
	}, nil)
	text, err := json.Marshal(changes)
	must.OK(t, err)
	batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(string(text)))
	must.OK(t, err)
	return batch
}

// commitJob runs one job that has a batch for each list of changes, and commits it. The batches are written in
// reverse order.
func commitJob(t *testing.T, table *TableSink, batches ...[]rowChange) error {
	list := &workpb.CommitList{}
	for _, changes := range slices.Backward(batches) {
		w, err := table.Begin(t.Context(), "w", "", nil)
		must.OK(t, err)
		must.OK(t, w.WriteRecords(changesToBatch(t, changes)))
		_, err = w.Finish()
		must.OK(t, err)
		list.Files = slices.Insert(list.Files, 0, &workpb.OutputFile{Aside: fmt.Sprintf(attemptAndRowCountFormat, w.(*stagingWriter).attemptID, len(changes))})
	}
	return table.ApplyCommit(t.Context(), list)
}

// Streams and finite jobs take turns to apply random changes to a few keys. The table must match a map to which
// the same changes are applied one by one.
func testDeletesMatchModel(t *testing.T, db *TableSink) {
	db.spec.Key, db.spec.Delete = []string{"a", "b"}, "Gone"
	collectRejects(db)
	r, model := rand.New(rand.NewPCG(1, 2)), map[string]string{}
	for round := range 20 {
		isJob, changes := round%4 == 3, make([]rowChange, 2+r.IntN(30))
		for i := range changes {
			c := rowChange{Gone: []*bool{nil, new(false), new(true)}[r.IntN(3)], A: r.IntN(4), B: []*int{nil, new(1)}[r.IntN(2)], V: 100*round + i}
			key := fmt.Sprint(c.A, "/", c.B != nil)
			switch {
			case c.Gone != nil && *c.Gone:
				delete(model, key)
				c.V = 1 << 20 // too large for the column, which must not matter in a delete
			case round > 10 && !isJob && i == len(changes)-1: // add a row that the table refuses, to force a bisection
				c.V = -1
			default:
				model[key] = fmt.Sprint(key, "=", c.V)
			}
			changes[i] = c
		}
		if isJob {
			must.OK(t, commitJob(t, newPlannedSink(t, db.spec, fmt.Sprint("changes-", round)), changes[:len(changes)/2], changes[len(changes)/2:]))
		} else {
			must.OK(t, db.Commit(t.Context(), &sink.EpochResults{Records: []arrow.RecordBatch{changesToBatch(t, changes)}}, nil))
		}
		got := queryStrings(t, db, "SELECT concat(a, '/', (b IS NOT NULL)::text, '=', v) FROM t ORDER BY 1")
		if want := slices.Sorted(maps.Values(model)); !slices.Equal(got, want) {
			t.Fatalf("round %d: got %v, want %v", round, got, want)
		}
		if round == 0 {
			// Adding the column "gone" also checks that the sink hasn't created it.
			queryStrings(t, db, "ALTER TABLE t ADD CHECK (v >= 0), ALTER v TYPE smallint, ADD gone int")
			db.existingColumns = nil
		}
	}
}

// The last row for a key must win, even if PostgreSQL stores it before earlier rows. That happens when a small row
// fits into a gap that large rows have left in an earlier page.
func testLastRowPerKeyWins(t *testing.T, db *TableSink) {
	db.spec.Key = []string{"k"}
	schema := arrow.NewSchema([]arrow.Field{{Name: "k", Type: arrow.PrimitiveTypes.Int64}, {Name: "v", Type: arrow.BinaryTypes.String}}, nil)
	r := rand.New(rand.NewPCG(1, 2))
	for range 3 { // the first commit creates the temporary table
		b, want := array.NewRecordBuilder(memory.DefaultAllocator, schema), make([]string, 300)
		for i := range 3 * len(want) {
			want[i/3] = fmt.Sprint(i, strings.Repeat("x", []int{0, 300, 1500}[r.IntN(3)]))
			b.Field(0).(*array.Int64Builder).Append(int64(i / 3))
			b.Field(1).(*array.StringBuilder).Append(want[i/3])
		}
		must.OK(t, db.Commit(t.Context(), &sink.EpochResults{Records: []arrow.RecordBatch{b.NewRecordBatch()}}, nil))
		if got := queryStrings(t, db, "SELECT v FROM t ORDER BY k"); !slices.Equal(got, want) {
			t.Fatal("a key has an older value than its last")
		}
	}
}

func testRejectsInvalidDeletes(t *testing.T, db *TableSink) {
	db.spec.Key = []string{"a"}
	results := &sink.EpochResults{Records: []arrow.RecordBatch{changesToBatch(t, []rowChange{{}})}}
	for column, want := range map[string]string{"deleted": "no column", "v": "make it a condition"} {
		db.spec.Delete = column
		wantError(t, db.Commit(t.Context(), results, nil), want)
	}
	db.spec.Delete = "gone"
	must.OK(t, db.Commit(t.Context(), results, nil))
	retry := newJobContext(db.spec, "retry")
	retry.RepairMode = workpb.RepairMode_REPAIR_MODE_ADD
	wantError(t, NewTableSink(nil, retry).Check(t.Context()), "could undo later changes")
}

func testWarnsOnceOfNullKey(t *testing.T, db *TableSink) {
	var told []*pb.Note
	db.OnSchemas(nil, func(n *pb.Note) { told = append(told, n) })
	db.spec.Key = []string{"gone", "b"}
	for i, c := range []rowChange{{B: new(1)}, {}, {}} { // only a part of the first key is NULL
		must.OK(t, db.Commit(t.Context(), &sink.EpochResults{Records: []arrow.RecordBatch{changesToBatch(t, []rowChange{c})}}, nil))
		if len(told) != min(i, 1) || i > 0 && !note.NullKey.Is(told[0]) {
			t.Fatalf("after row %d: %v", i, told)
		}
	}
}
