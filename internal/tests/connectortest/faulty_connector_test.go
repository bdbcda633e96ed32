//go:build cgo

package connectortest

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"google.golang.org/protobuf/types/known/wrapperspb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// memoryTable is a list of rows in memory. Its connector is correct, except for one planted bug.
type memoryTable struct {
	url, plantedBug string

	sync.Mutex
	rows          []Row
	stateBySender map[string]*senderState
}

// senderState is what a table stores about one sender.
type senderState struct {
	stagedByAttempt map[string][]Row // by attempt; nil once the staging area is gone
	activeWriter    *memoryReceiver  // the writer that has fenced all others
	offsets         []byte
}

var tablesByURL = map[string]*memoryTable{}

func newMemoryTable(kind, bug string) *memoryTable {
	p := &memoryTable{url: "memory://" + kind + "/" + rand.Text(), plantedBug: bug, stateBySender: map[string]*senderState{}}
	tablesByURL[p.url] = p
	return p
}

func (m *memoryTable) ensureSenderState(sender string) *senderState {
	m.Lock()
	defer m.Unlock()
	if m.plantedBug == "has the same offsets for all senders" {
		sender = ""
	}
	if m.stateBySender[sender] == nil {
		m.stateBySender[sender] = &senderState{stagedByAttempt: map[string][]Row{}}
		if m.plantedBug == "erases earlier rows" {
			m.rows = nil
		}
	}
	return m.stateBySender[sender]
}

func sourceWithBug(bug string) func(testing.TB) Source {
	return func(testing.TB) Source {
		p := newMemoryTable("source", bug)
		return Source{Spec: &pb.Source{Files: []string{p.url}}, Append: func(rows []Row) error {
			p.rows = append(p.rows, rows...)
			return nil
		}}
	}
}

func sinkWithBug(kind, bug string) func(testing.TB) Sink {
	return func(testing.TB) Sink {
		p := newMemoryTable(kind, bug)
		return Sink{Spec: &pb.Sink{Url: &pb.UrlSink{Url: p.url}}, ReadCommitted: func() ([]Row, error) { return p.rows, nil }}
	}
}

func init() {
	stages := func(to *pb.Sink) bool { return strings.HasPrefix(to.GetUrl().GetUrl(), "memory://target") }
	connector.Register(&connector.Connector{
		Kind: connectorspec.Kind{Name: "memory", Schemes: []string{"memory"}, OutputTraits: func(to *pb.Sink) connectorspec.OutputTraits {
			if stages(to) {
				return connectorspec.OutputTraits{CommitMode: connectorspec.CommitRows, NeedsColumns: true}
			}
			return connectorspec.OutputTraits{CommitMode: connectorspec.SendMessages}
		}},
		OpenSource: func(_ context.Context, _ connector.Env, src *pb.Source) (connector.Source, error) {
			return tablesByURL[src.GetFiles()[0]], nil
		},
		ReadRecords:         readMemoryTable,
		BookmarkSectionName: "memory",
		NewSink: func(_ connector.Env, job *workpb.JobContext) sink.Sink {
			p := tablesByURL[job.GetSpec().GetSink().GetUrl().GetUrl()]
			to := &memoryReceiver{memoryTable: p, senderState: p.ensureSenderState(sink.OffsetsKey(job))}
			if stages(job.GetSpec().GetSink()) {
				return memoryTarget{to}
			}
			return to
		},
	})
}

func (m *memoryTable) Traits() connector.Traits { return connector.Traits{DisplayName: m.url} }

func (m *memoryTable) List(_ context.Context, r connector.ListRequest) (*connector.Listing, error) {
	from, to := wrapperspb.Int64(0), wrapperspb.Int64(int64(len(m.rows)))
	l := &connector.Listing{Format: pb.Format_FORMAT_ARROW, Columns: rowColumns, Selection: to}
	var err error
	if n := r.Increment; n != nil {
		cursor := &workpb.Partition{}
		err = n.ReadLastPosition(cursor)
		if cursor.Topic == m.url || m.plantedBug == "has one cursor for all places" {
			from.Value = cursor.To
		}
		if n.ReadPlannedSelection != nil && m.plantedBug != "ignores Chosen" {
			err = errors.Join(err, n.ReadPlannedSelection(to))
		}
	}

	reached := &workpb.Partition{Topic: m.url, To: to.Value}
	if m.plantedBug == "cursor is one too far" {
		reached.To++
	}

	l.NextPosition = reached
	if from.Value < to.Value {
		l.Fragments = append(l.Fragments, connector.NewRecordsFragment(m.url, to.Value-from.Value, 100, fmt.Append(nil, m.url, " ", from.Value)))
	} else if r.Increment != nil && m.plantedBug != "is never idle" {
		l.NothingNewDetail = "in " + m.url
	}
	return l, err
}

func (m *memoryTable) Filter(fragments []*workpb.Fragment, f connector.Pushdown) []*workpb.Fragment {
	if m.plantedBug == "filters eagerly" && f.Selection.GetRows().GetOperator() == "IS NULL" {
		return nil
	}
	return fragments
}

func readMemoryTable(_ context.Context, _ connector.Env, r source.ReadRequest) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		p := tablesByURL[r.Source.GetFiles()[0]]
		var url string
		var first int64
		_, err := fmt.Sscan(string(r.Split.GetSource().GetPrivate()), &url, &first)
		from, to := first+r.Split.GetFrom(), first+r.Split.GetTo()
		switch {
		case p.plantedBug == "drops a row at a cut" && r.Split.GetFrom() > 0:
			from++
		case p.plantedBug == "reads to the end" && r.Split.GetTo() == r.Split.GetSource().GetExtent():
			to = int64(len(p.rows))
		case p.plantedBug == "trusts Private" && tablesByURL[url] != nil:
			p = tablesByURL[url]
		}

		isInside := 0 <= from && from <= to && to <= int64(len(p.rows))
		if err != nil || !isInside && p.plantedBug != "trusts the range" {
			yield(nil, processor.ForgedPlanError("it reads rows that don't exist"))
			return
		}
		yield(toRecordBatch(p.rows[from:to]), nil)
	}
}

func fromRecordBatch(batch arrow.RecordBatch) []Row {
	rows, _ := ParseJSONRows(sink.EncodeJSONLines(batch, nil)) // a missing row fails the test
	return rows
}

// appendRows adds rows at once, unless the planted bug makes the commit non-atomic.
func (m *memoryTable) appendRows(ctx context.Context, rows []Row) error {
	for _, row := range rows {
		if m.plantedBug == "commits in pieces" && ctx.Err() != nil {
			return ctx.Err()
		}
		m.rows = append(m.rows, row)
	}
	return nil
}

type memoryReceiver struct {
	*memoryTable
	*senderState
	sink.RejectHandler
}

func (r *memoryReceiver) Check(context.Context) error { return nil }

func (r *memoryReceiver) Close() error { return nil }

func (r *memoryReceiver) MaxEpochRecords() int64 { return 100 }

func (r *memoryReceiver) LastOffsets(context.Context) ([]byte, error) { return r.offsets, nil }

func (r *memoryReceiver) Fence(context.Context) ([]byte, error) {
	r.Lock()
	defer r.Unlock()
	r.activeWriter = r
	return r.offsets, nil
}

func (r *memoryReceiver) Commit(ctx context.Context, results *sink.EpochResults, offsets []byte) error {
	r.Lock()
	defer r.Unlock()
	if r.activeWriter != r && r.plantedBug != "doesn't fence" {
		return errors.New("fenced")
	}
	for _, batch := range results.Records {
		if err := r.appendRows(ctx, fromRecordBatch(batch)); err != nil {
			return err
		}
	}
	r.offsets = offsets
	return nil
}

type memoryTarget struct{ *memoryReceiver }

func (t memoryTarget) CreateStaging(context.Context) (string, error) { return "marker", nil }

func (t memoryTarget) Begin(_ context.Context, _, attempt string, _ []*workpb.Split) (sink.AttemptWriter, error) {
	return &stagingWriter{sender: t.senderState, attempt: attempt}, nil
}

func (t memoryTarget) PlanCommit(_ context.Context, files []*workpb.OutputFile) (*workpb.CommitList, error) {
	return &workpb.CommitList{Files: files}, nil
}

func (t memoryTarget) ApplyCommit(ctx context.Context, list *workpb.CommitList) error {
	t.Lock()
	defer t.Unlock()
	for attempt, rows := range t.stagedByAttempt {
		won := slices.ContainsFunc(list.GetFiles(), func(f *workpb.OutputFile) bool { return f.GetAside() == attempt })
		if !won && t.plantedBug != "commits losers" {
			continue
		}
		if err := t.appendRows(ctx, rows); err != nil {
			return err
		}
	}

	if t.plantedBug != "commits twice" {
		t.stagedByAttempt = nil
	}
	return nil
}

func (t memoryTarget) Discard(context.Context) error {
	if t.plantedBug != "keeps its staging area" {
		t.stagedByAttempt = nil
	}
	return nil
}

type stagingWriter struct {
	sink.EpochResults
	sender  *senderState
	attempt string
}

func (w *stagingWriter) Abandon() {}

func (w *stagingWriter) Finish() (*workpb.Output, error) {
	w.sender.stagedByAttempt[w.attempt] = fromRecordBatch(w.Records[0])
	return sink.EncodeOutputFiles(&workpb.OutputFile{Aside: w.attempt})
}
