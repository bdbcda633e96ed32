package connectortest

import (
	"context"
	"errors"
	"fmt"
	"io"
	"runtime/debug"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/planner"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Read returns all rows of a source. It can serve as [Sink.Committed] for a connector that passes [TestSource].
func Read(t testing.TB, from *pb.Source) []Row {
	t.Helper()
	return list(t, from, connector.Request{}).rows()
}

// reading is a job that has listed its source, and reads splits as a worker does.
type reading struct {
	t       testing.TB
	spec    *pb.Source
	opened  connector.Source
	listing *connector.Listing
	plan    *workpb.Plan // nil if nothing is new
}

func open(t testing.TB, spec *pb.Source) (connector.Source, *connector.Connector) {
	t.Helper()
	opened, c, err := connector.Env{}.Open(t.Context(), spec)
	succeeds(t, "Open", err)
	return opened, c
}

// complete makes a request that of a job which copies a source.
func complete(request connector.Request, spec *pb.Source) connector.Request {
	request.Source = spec
	request.Job = copyJob(spec, nil)
	request.Files.Note = func(*pb.Note) {}
	return request
}

// list opens a source, completes the request, and plans a job with the resulting listing.
func list(t testing.TB, spec *pb.Source, request connector.Request) *reading {
	t.Helper()
	request = complete(request, spec)
	opened, _ := open(t, spec)
	listing, err := opened.List(t.Context(), request)
	succeeds(t, "List", err)
	r := &reading{t: t, spec: spec, opened: opened, listing: listing}
	if listing.NothingNew != "" {
		return r
	}
	if describer, is := opened.(connector.Describer); is {
		listing, err = describer.Describe(t.Context(), request, listing)
		succeeds(t, "Describe", err)
	}
	r.plan = plan(t, request.Job, listed{opened.Traits(), listing}).GetPlan()
	return r
}

// rows reads all planned fragments.
func (r *reading) rows() []Row {
	r.t.Helper()
	return r.rowsOf(r.plan.GetFragments())
}

func (r *reading) rowsOf(fragments []*workpb.Fragment) (rows []Row) {
	r.t.Helper()
	for _, f := range fragments {
		rows = append(rows, r.rowsCutAt(f, nil)...)
	}
	return rows
}

// rowsCutAt reads the splits of a fragment that is cut at the given ascending positions.
func (r *reading) rowsCutAt(f *workpb.Fragment, cuts []int64) (rows []Row) {
	r.t.Helper()
	split := &workpb.Split{Source: proto.CloneOf(f)}
	split.Source.Cuts = nil
	for _, end := range append(cuts[:len(cuts):len(cuts)], f.GetExtent()) {
		split.From = split.To
		split.To = end
		got, err := r.read(r.t.Context(), split)
		succeeds(r.t, fmt.Sprintf("read the split [%d, %d) of %s", split.From, split.To, f.GetName()), err)
		rows = append(rows, got...)
	}
	return rows
}

var errPanic = errors.New("panic")

// read verifies and reads a split. With an error, it also returns the rows that came before.
func (r *reading) read(ctx context.Context, split *workpb.Split) (rows []Row, err error) {
	var text []byte
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("%w: %v\n%s", errPanic, cause, debug.Stack())
		}
	}()
	scope, err := source.ScopeOf(r.spec)
	if err == nil {
		err = planner.VerifyFragment(ctx, split.GetSource(), scope, "the input", planner.Deps{})
	}
	if err != nil {
		return nil, err
	}
	reader := source.NewReader(r.spec, r.plan, connector.Env{}.Reading(r.spec, source.Options{}))
	for _, part := range reader.Input([]*workpb.Split{split}).Parts {
		text, err = textOf(ctx, part)
	}
	rows, unparsed := ParseJSON(text)
	return rows, errors.Join(err, unparsed)
}

// textOf returns a part's records as JSON.
func textOf(ctx context.Context, part processor.Part) (text []byte, err error) {
	switch {
	case part.Fetch != nil:
		for got, err := range part.Fetch(ctx, nil) {
			text = append(text, got.Text...)
			if err != nil {
				return text, err
			}
		}
		return text, nil
	case part.Records != nil:
		err = source.EachRow(ctx, part, 1<<20, func(record source.Record) error {
			text = append(text, record.Start...)
			return nil
		})
		return text, err
	}
	file, err := part.Open(ctx)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	return io.ReadAll(file)
}
