package lakehouse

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
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/must"
)

// nullRowWithColumn returns one row of NULLs, with the column v and the given one, as in "n BIGINT".
func nullRowWithColumn(column string) arrow.RecordBatch {
	name, typ, _ := strings.Cut(column, " ")
	b := array.NewRecordBuilder(memory.DefaultAllocator, format.ToArrowSchema([]*workpb.Column{{Name: "v", Type: "VARCHAR"}, {Name: name, Type: typ}}))
	for _, field := range b.Fields() {
		field.AppendNull()
	}
	return b.NewRecordBatch()
}

// writeAttemptPerColumn runs one attempt for each column, which writes a row with that column. It returns the commit
// list.
func (l tableFixture) writeAttemptPerColumn(job *workpb.JobContext, columns ...string) *workpb.CommitList {
	l.Helper()
	var files []*workpb.OutputFile
	for i, column := range columns {
		w, err := newTestSink(job).Begin(l.Context(), "w", "attempt"+string(rune('a'+i)), nil)
		must.OK(l, err)
		must.OK(l, w.WriteRecords(nullRowWithColumn(column)))
		files = append(files, l.finishAttempt(w)...)
	}
	list, err := newTestSink(job).PlanCommit(l.Context(), files)
	must.OK(l, err)
	return list
}

// finishAttempt ends an attempt, and returns its files.
func (l tableFixture) finishAttempt(w sink.AttemptWriter) (files []*workpb.OutputFile) {
	l.Helper()
	out, err := w.Finish()
	must.OK(l, err)
	frames, err := jobdata.Open(l.Context(), nil, out)
	must.OK(l, err)
	for from := bufio.NewReader(frames.ContentReader()); ; {
		file := &workpb.OutputFile{}
		err := protodelim.UnmarshalFrom(from, file)
		if err == io.EOF {
			return files
		}
		must.OK(l, err)
		files = append(files, file)
	}
}

func (l tableFixture) wantColumns(want string) {
	l.Helper()
	s, err := newTestSink(l.newJob("reader", 0)).loadCurrentSnapshot(l.Context())
	must.OK(l, err)
	if got := fullDuckDBType(lake.Field{Type: "STRUCT", Children: s.Columns}); strings.ReplaceAll(got, `"`, "") != "STRUCT("+want+")" {
		l.Fatalf("the table has the columns %s, want %s", got, want)
	}
}

func TestSchemaEvolution_ConcurrentJobsAddColumns(t *testing.T) {
	l := tableFixture{t, t.TempDir()}
	l.runJob(l.newJob("first", 0), 1)
	jobs := map[string]*workpb.JobContext{}
	for _, name := range []string{"slow", "fast", "other", "uneven"} {
		jobs[name] = l.planJob(l.newJob(name, appends))
	}
	place := func(to *TableSink, columns ...string) error {
		return to.ApplyCommit(l.Context(), l.writeAttemptPerColumn(to.job, columns...))
	}

	// The fast job commits after the slow one has looked at the table.
	slow := l.interceptCommit(jobs["slow"], func(commit func() error) error {
		return errors.Join(place(newTestSink(jobs["fast"]), "a BIGINT", "b DATE"), commit())
	})
	must.OK(l, place(slow, "c DOUBLE", "a BIGINT"))
	l.wantError(place(newTestSink(jobs["other"]), "a DOUBLE"), "partitioning changed while")
	l.wantError(place(newTestSink(jobs["uneven"]), "d DOUBLE", "d DATE"), "differ from batch to batch")
	l.discardWithoutPlan(jobs["other"])
	l.discardWithoutPlan(jobs["uneven"])
	l.wantColumns("v VARCHAR, a BIGINT, b DATE, c DOUBLE")
	l.wantFileRowCounts(0, 1, 1, 1, 1, 1)
}

func TestSchemaEvolution_TypesNullColumnMidAttempt(t *testing.T) {
	l := tableFixture{t, t.TempDir()}
	l.runJob(l.newJob("first", 0), 1)
	job := l.planJob(l.newJob("job", appends))
	w, err := newTestSink(job).Begin(l.Context(), "w", "attempt", nil)
	must.OK(l, err)
	for _, column := range []string{"n VARCHAR", "n DOUBLE", "n VARCHAR"} {
		must.OK(l, w.WriteRecords(nullRowWithColumn(column)))
	}
	list, err := newTestSink(job).PlanCommit(l.Context(), l.finishAttempt(w))
	must.OK(l, errors.Join(err, newTestSink(job).ApplyCommit(l.Context(), list)))
	l.wantColumns("v VARCHAR, n DOUBLE")
	l.wantFileRowCounts(0, 1, 1, 2)
}

func TestSchemaEvolution_StreamAddsColumnsBeforeRows(t *testing.T) {
	l := tableFixture{t, t.TempDir()}
	l.runJob(l.newJob("first", 0), 1)
	job := l.newJob("stream", appends)
	job.Spec.Follow = &pb.Follow{}
	commits := 0
	dying := l.interceptCommit(l.planJob(job), func(commit func() error) error {
		if commits++; commits > 1 {
			return fs.ErrClosed
		}
		return commit()
	})
	results := &sink.EpochResults{Records: []arrow.RecordBatch{nullRowWithColumn("n BIGINT")}}
	_, err := dying.Fence(l.Context())
	must.OK(l, err)
	l.wantError(dying.Commit(l.Context(), results, []byte("1")), "closed")
	l.wantColumns("v VARCHAR, n BIGINT")

	// The next lease has the same plan, which lacks the column.
	next := newTestSink(job)
	_, err = next.Fence(l.Context())
	must.OK(l, errors.Join(err, next.Commit(l.Context(), results, []byte("2"))))
	l.wantColumns("v VARCHAR, n BIGINT")
	l.wantFileRowCounts(0, 1, 1, 1)
}

func TestWidenField(t *testing.T) {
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
		if got := widenField(lake.Field{Type: c[0]}, lake.Field{Type: c[1]}).Type; got != c[2] {
			t.Errorf("a column of %s with values of %s becomes %s, want %s", c[0], c[1], got, c[2])
		}
	}
}

func TestSchemaEvolution_ResumedJobSeesAlteredTable(t *testing.T) {
	l := tableFixture{t, t.TempDir()}
	l.runJob(l.newJob("first", 0), 1)
	job := l.planJob(l.newJob("job", appends))
	job.Plan.OutputTable.Own = false
	w, err := newTestSink(job).Begin(l.Context(), "w", "refused", nil)
	must.OK(l, err)
	l.wantError(w.WriteRecords(nullRowWithColumn("n BIGINT")), "ALTER TABLE")
	w.Abandon()

	other := l.planJob(l.newJob("other", appends))
	must.OK(l, newTestSink(other).ApplyCommit(l.Context(), l.writeAttemptPerColumn(other, "n BIGINT")))
	must.OK(l, newTestSink(job).ApplyCommit(l.Context(), l.writeAttemptPerColumn(job, "n BIGINT")))
	l.wantFileRowCounts(0, 1, 1, 1)
}
