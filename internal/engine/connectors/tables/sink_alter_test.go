package tables

import (
	"bufio"
	"errors"
	"io"
	"io/fs"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"google.golang.org/protobuf/encoding/protodelim"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/output"
	"github.com/millrace/millrace/internal/tests/must"
)

// rowWith returns one row of NULLs, with the column v and the given one, as in "n BIGINT".
func rowWith(column string) arrow.RecordBatch {
	name, typ, _ := strings.Cut(column, " ")
	b := array.NewRecordBuilder(memory.DefaultAllocator, format.SchemaOf([]*workpb.Column{{Name: "v", Type: "VARCHAR"}, {Name: name, Type: typ}}))
	for _, field := range b.Fields() {
		field.AppendNull()
	}
	return b.NewRecordBatch()
}

// writeWith runs one attempt for each column, which writes a row with that column. It returns the commit list.
func (l lab) writeWith(job *workpb.JobContext, columns ...string) *workpb.CommitList {
	l.Helper()
	var files []*workpb.OutputFile
	for i, column := range columns {
		w, err := tableOf(job).Begin(l.Context(), "w", "attempt"+string(rune('a'+i)), nil)
		must.OK(l, err)
		must.OK(l, w.WriteRecords(rowWith(column)))
		files = append(files, l.finish(w)...)
	}
	list, err := tableOf(job).List(l.Context(), files)
	must.OK(l, err)
	return list
}

// finish ends an attempt, and returns its files.
func (l lab) finish(w sink.Writer) (files []*workpb.OutputFile) {
	l.Helper()
	out, err := w.Finish()
	must.OK(l, err)
	frames, err := output.Open(l.Context(), nil, out)
	must.OK(l, err)
	for from := bufio.NewReader(frames.Bytes()); ; {
		file := &workpb.OutputFile{}
		err := protodelim.UnmarshalFrom(from, file)
		if err == io.EOF {
			return files
		}
		must.OK(l, err)
		files = append(files, file)
	}
}

func (l lab) wantColumns(want string) {
	l.Helper()
	s, err := tableOf(l.job("reader", 0)).current(l.Context())
	must.OK(l, err)
	if got := fullType(lake.Field{Type: "STRUCT", Children: s.Columns}); strings.ReplaceAll(got, `"`, "") != "STRUCT("+want+")" {
		l.Fatalf("the table has the columns %s, want %s", got, want)
	}
}

func TestConcurrentJobsAddColumns(t *testing.T) {
	l := lab{t, t.TempDir()}
	l.run(l.job("first", 0), 1)
	jobs := map[string]*workpb.JobContext{}
	for _, name := range []string{"slow", "fast", "other", "uneven"} {
		jobs[name] = l.plan(l.job(name, appends))
	}
	place := func(to *Table, columns ...string) error {
		return to.Place(l.Context(), l.writeWith(to.job, columns...))
	}

	// The fast job commits after the slow one has looked at the table.
	slow := l.interrupt(jobs["slow"], func(commit func() error) error {
		return errors.Join(place(tableOf(jobs["fast"]), "a BIGINT", "b DATE"), commit())
	})
	must.OK(l, place(slow, "c DOUBLE", "a BIGINT"))
	l.fails(place(tableOf(jobs["other"]), "a DOUBLE"), "was given other columns")
	l.fails(place(tableOf(jobs["uneven"]), "d DOUBLE", "d DATE"), "differ from batch to batch")
	l.discard(jobs["other"])
	l.discard(jobs["uneven"])
	l.wantColumns("v VARCHAR, a BIGINT, b DATE, c DOUBLE")
	l.want(0, 1, 1, 1, 1, 1)
}

func TestAColumnShowsItsTypeWithinAnAttempt(t *testing.T) {
	l := lab{t, t.TempDir()}
	l.run(l.job("first", 0), 1)
	job := l.plan(l.job("job", appends))
	w, err := tableOf(job).Begin(l.Context(), "w", "attempt", nil)
	must.OK(l, err)
	for _, column := range []string{"n VARCHAR", "n DOUBLE", "n VARCHAR"} {
		must.OK(l, w.WriteRecords(rowWith(column)))
	}
	list, err := tableOf(job).List(l.Context(), l.finish(w))
	must.OK(l, errors.Join(err, tableOf(job).Place(l.Context(), list)))
	l.wantColumns("v VARCHAR, n DOUBLE")
	l.want(0, 1, 1, 2)
}

func TestAStreamAddsColumnsBeforeRows(t *testing.T) {
	l := lab{t, t.TempDir()}
	l.run(l.job("first", 0), 1)
	job := l.job("stream", appends)
	job.Spec.Follow = &pb.Follow{}
	commits := 0
	dying := l.interrupt(l.plan(job), func(commit func() error) error {
		if commits++; commits > 1 {
			return fs.ErrClosed
		}
		return commit()
	})
	results := &sink.Results{Records: []arrow.RecordBatch{rowWith("n BIGINT")}}
	_, err := dying.Fence(l.Context())
	must.OK(l, err)
	l.fails(dying.Commit(l.Context(), results, []byte("1")), "closed")
	l.wantColumns("v VARCHAR, n BIGINT")

	// The next lease has the same plan, which lacks the column.
	next := tableOf(job)
	_, err = next.Fence(l.Context())
	must.OK(l, errors.Join(err, next.Commit(l.Context(), results, []byte("2"))))
	l.wantColumns("v VARCHAR, n BIGINT")
	l.want(0, 1, 1, 1)
}

func TestWiderTypesHaveRoomForBoth(t *testing.T) {
	for _, c := range [][3]string{
		{"BIGINT", "DOUBLE", "DOUBLE"},
		{"INTEGER", "BIGINT", "BIGINT"},
		{"DOUBLE", "BIGINT", "DOUBLE"},
		{"BIGINT", "DECIMAL(2,1)", "DECIMAL(38,1)"},
		{"DECIMAL(9,2)", "DECIMAL(5,4)", "DECIMAL(38,4)"},
		{"DATE", "TIMESTAMP", "TIMESTAMP"},
		{"BIGINT", "VARCHAR", "VARCHAR"},
		{"VARCHAR", "DOUBLE", "VARCHAR"},
	} {
		if got := wider(lake.Field{Type: c[0]}, lake.Field{Type: c[1]}).Type; got != c[2] {
			t.Errorf("a column of %s with values of %s becomes %s, want %s", c[0], c[1], got, c[2])
		}
	}
}

func TestAContinuedJobSeesAnAlteredTable(t *testing.T) {
	l := lab{t, t.TempDir()}
	l.run(l.job("first", 0), 1)
	job := l.plan(l.job("job", appends))
	job.Plan.OutputTable.Own = false
	w, err := tableOf(job).Begin(l.Context(), "w", "refused", nil)
	must.OK(l, err)
	l.fails(w.WriteRecords(rowWith("n BIGINT")), "ALTER TABLE")
	w.Abandon()

	other := l.plan(l.job("other", appends))
	must.OK(l, tableOf(other).Place(l.Context(), l.writeWith(other, "n BIGINT")))
	must.OK(l, tableOf(job).Place(l.Context(), l.writeWith(job, "n BIGINT")))
	l.want(0, 1, 1, 1)
}
