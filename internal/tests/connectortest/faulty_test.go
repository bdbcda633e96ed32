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
	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// place is a list of rows in memory. Its connector is correct, except for one planted fault.
type place struct {
	url, fault string

	sync.Mutex
	rows    []Row
	senders map[string]*progress
}

// progress is what a place knows about one sender.
type progress struct {
	staged  map[string][]Row // by attempt; nil once the staging area is gone
	writer  *receiver        // the writer that has fenced all others
	offsets []byte
}

var places = map[string]*place{}

func newPlace(kind, fault string) *place {
	p := &place{url: "memory://" + kind + "/" + rand.Text(), fault: fault, senders: map[string]*progress{}}
	places[p.url] = p
	return p
}

func (p *place) progressOf(sender string) *progress {
	p.Lock()
	defer p.Unlock()
	if p.fault == "has the same offsets for all senders" {
		sender = ""
	}
	if p.senders[sender] == nil {
		p.senders[sender] = &progress{staged: map[string][]Row{}}
		if p.fault == "erases earlier rows" {
			p.rows = nil
		}
	}
	return p.senders[sender]
}

func sourceWith(fault string) func(testing.TB) Source {
	return func(testing.TB) Source {
		p := newPlace("source", fault)
		return Source{Spec: &pb.Source{Files: []string{p.url}}, Append: func(rows []Row) error {
			p.rows = append(p.rows, rows...)
			return nil
		}}
	}
}

func sinkWith(kind, fault string) func(testing.TB) Sink {
	return func(testing.TB) Sink {
		p := newPlace(kind, fault)
		return Sink{Spec: &pb.Sink{Url: &pb.UrlSink{Url: p.url}}, Committed: func() ([]Row, error) { return p.rows, nil }}
	}
}

func init() {
	stages := func(to *pb.Sink) bool { return strings.HasPrefix(to.GetUrl().GetUrl(), "memory://target") }
	connector.Register(&connector.Connector{
		Kind: endpoint.Kind{Name: "memory", Schemes: []string{"memory"}, Output: func(to *pb.Sink) endpoint.Output {
			if stages(to) {
				return endpoint.Output{Commit: endpoint.Rows, NeedsColumns: true}
			}
			return endpoint.Output{Commit: endpoint.Messages}
		}},
		Open: func(_ context.Context, _ connector.Env, src *pb.Source) (connector.Source, error) {
			return places[src.GetFiles()[0]], nil
		},
		Read:         readPlace,
		BookmarkPart: "memory",
		Sink: func(_ connector.Env, job *workpb.JobContext) sink.Sink {
			p := places[job.GetSpec().GetSink().GetUrl().GetUrl()]
			to := &receiver{place: p, progress: p.progressOf(sink.SenderOf(job))}
			if stages(job.GetSpec().GetSink()) {
				return target{to}
			}
			return to
		},
	})
}

func (p *place) Traits() connector.Traits { return connector.Traits{Name: p.url} }

func (p *place) List(_ context.Context, r connector.Request) (*connector.Listing, error) {
	from, to := wrapperspb.Int64(0), wrapperspb.Int64(int64(len(p.rows)))
	l := &connector.Listing{Format: pb.Format_FORMAT_ARROW, Columns: columns, Chosen: to}
	var err error
	if n := r.Increment; n != nil {
		cursor := &workpb.Partition{}
		err = n.Reached(cursor)
		if cursor.Topic == p.url || p.fault == "has one cursor for all places" {
			from.Value = cursor.To
		}
		if n.Chosen != nil && p.fault != "ignores Chosen" {
			err = errors.Join(err, n.Chosen(to))
		}
	}
	reached := &workpb.Partition{Topic: p.url, To: to.Value}
	if p.fault == "cursor is one too far" {
		reached.To++
	}
	l.Reached = reached
	if from.Value < to.Value {
		l.Fragments = append(l.Fragments, connector.RecordsFragment(p.url, to.Value-from.Value, 100, fmt.Append(nil, p.url, " ", from.Value)))
	} else if r.Increment != nil && p.fault != "is never idle" {
		l.NothingNew = "in " + p.url
	}
	return l, err
}

func (p *place) Filter(fragments []*workpb.Fragment, f connector.Filter) []*workpb.Fragment {
	if p.fault == "filters eagerly" && f.Selection.GetRows().GetOperator() == "IS NULL" {
		return nil
	}
	return fragments
}

func readPlace(_ context.Context, _ connector.Env, r source.Reading) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		p := places[r.Source.GetFiles()[0]]
		var url string
		var first int64
		_, err := fmt.Sscan(string(r.Split.GetSource().GetPrivate()), &url, &first)
		from, to := first+r.Split.GetFrom(), first+r.Split.GetTo()
		switch {
		case p.fault == "drops a row at a cut" && r.Split.GetFrom() > 0:
			from++
		case p.fault == "reads to the end" && r.Split.GetTo() == r.Split.GetSource().GetExtent():
			to = int64(len(p.rows))
		case p.fault == "trusts Private" && places[url] != nil:
			p = places[url]
		}
		isInside := 0 <= from && from <= to && to <= int64(len(p.rows))
		if err != nil || !isInside && p.fault != "trusts the range" {
			yield(nil, processor.Forged("it reads rows that don't exist"))
			return
		}
		yield(batchOf(p.rows[from:to]), nil)
	}
}

func rowsIn(batch arrow.RecordBatch) []Row {
	rows, _ := ParseJSON(sink.JSONLines(batch, nil)) // a missing row fails the test
	return rows
}

// add adds rows at once, unless the place commits in pieces.
func (p *place) add(ctx context.Context, rows []Row) error {
	for _, row := range rows {
		if p.fault == "commits in pieces" && ctx.Err() != nil {
			return ctx.Err()
		}
		p.rows = append(p.rows, row)
	}
	return nil
}

type receiver struct {
	*place
	*progress
	sink.Rejects
}

func (r *receiver) Check(context.Context) error { return nil }

func (r *receiver) Close() error { return nil }

func (r *receiver) EpochRecords() int64 { return 100 }

func (r *receiver) Last(context.Context) ([]byte, error) { return r.offsets, nil }

func (r *receiver) Fence(context.Context) ([]byte, error) {
	r.Lock()
	defer r.Unlock()
	r.writer = r
	return r.offsets, nil
}

func (r *receiver) Commit(ctx context.Context, results *sink.Results, offsets []byte) error {
	r.Lock()
	defer r.Unlock()
	if r.writer != r && r.fault != "doesn't fence" {
		return errors.New("fenced")
	}
	for _, batch := range results.Records {
		if err := r.add(ctx, rowsIn(batch)); err != nil {
			return err
		}
	}
	r.offsets = offsets
	return nil
}

type target struct{ *receiver }

func (t target) Mark(context.Context) (string, error) { return "marker", nil }

func (t target) Begin(_ context.Context, _, attempt string, _ []*workpb.Split) (sink.Writer, error) {
	return &writer{progress: t.progress, attempt: attempt}, nil
}

func (t target) List(_ context.Context, files []*workpb.OutputFile) (*workpb.CommitList, error) {
	return &workpb.CommitList{Files: files}, nil
}

func (t target) Place(ctx context.Context, list *workpb.CommitList) error {
	t.Lock()
	defer t.Unlock()
	for attempt, rows := range t.staged {
		won := slices.ContainsFunc(list.GetFiles(), func(f *workpb.OutputFile) bool { return f.GetAside() == attempt })
		if !won && t.fault != "commits losers" {
			continue
		}
		if err := t.add(ctx, rows); err != nil {
			return err
		}
	}
	if t.fault != "commits twice" {
		t.staged = nil
	}
	return nil
}

func (t target) Discard(context.Context) error {
	if t.fault != "keeps its staging area" {
		t.staged = nil
	}
	return nil
}

type writer struct {
	sink.Results
	progress *progress
	attempt  string
}

func (w *writer) Abandon() {}

func (w *writer) Finish() (*workpb.Output, error) {
	w.progress.staged[w.attempt] = rowsIn(w.Records[0])
	return sink.OutputOf(&workpb.OutputFile{Aside: w.attempt})
}
