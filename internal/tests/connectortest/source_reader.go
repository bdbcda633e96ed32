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

// This file reads a source through the same planner and reader as a real job, so that the checks in source.go need no
// cluster. Whatever the source's format, the records are converted to JSON and then parsed as rows.

// ReadRows returns all rows of a source. It can serve as [Sink.ReadCommitted] for a connector that passes [TestSource].
func ReadRows(t testing.TB, from *pb.Source) []Row {
	t.Helper()
	return listAndPlan(t, from, connector.ListRequest{}).readAll()
}

// sourceReader is a job that has listed its source, and reads splits as a worker does.
type sourceReader struct {
	t       testing.TB
	spec    *pb.Source
	source  connector.Source
	listing *connector.Listing
	plan    *workpb.Plan // nil if nothing is new
}

func openSource(t testing.TB, spec *pb.Source) (connector.Source, *connector.Connector) {
	t.Helper()
	opened, c, err := connector.Env{}.OpenSource(t.Context(), spec)
	mustSucceed(t, "OpenSource", err)
	return opened, c
}

// withCopyJob completes a request with a job that copies the source.
func withCopyJob(request connector.ListRequest, spec *pb.Source) connector.ListRequest {
	request.Source = spec
	request.Job = copyJobSpec(spec, nil)
	request.FileOptions.OnNote = func(*pb.Note) {}
	return request
}

// listAndPlan opens a source, completes the request, and plans a job with the resulting listing.
func listAndPlan(t testing.TB, spec *pb.Source, request connector.ListRequest) *sourceReader {
	t.Helper()
	request = withCopyJob(request, spec)
	opened, _ := openSource(t, spec)
	listing, err := opened.List(t.Context(), request)
	mustSucceed(t, "List", err)
	r := &sourceReader{t: t, spec: spec, source: opened, listing: listing}
	if listing.NothingNewDetail != "" {
		return r
	}

	if describer, is := opened.(connector.ListingRefiner); is {
		listing, err = describer.RefineListing(t.Context(), request, listing)
		mustSucceed(t, "RefineListing", err)
	}
	r.plan = planJob(t, request.Job, prelistedSource{opened.Traits(), listing}).GetPlan()
	return r
}

// readAll reads all planned fragments.
func (r *sourceReader) readAll() []Row {
	r.t.Helper()
	return r.readFragments(r.plan.GetFragments())
}

func (r *sourceReader) readFragments(fragments []*workpb.Fragment) (rows []Row) {
	r.t.Helper()
	for _, f := range fragments {
		rows = append(rows, r.readInSplits(f, nil)...)
	}
	return rows
}

// readInSplits reads the splits of a fragment that is cut at the given ascending positions.
func (r *sourceReader) readInSplits(f *workpb.Fragment, cuts []int64) (rows []Row) {
	r.t.Helper()
	split := &workpb.Split{Source: proto.CloneOf(f)}
	split.Source.Cuts = nil
	for _, end := range append(cuts[:len(cuts):len(cuts)], f.GetExtent()) {
		split.From = split.To
		split.To = end
		got, err := r.readSplit(r.t.Context(), split)
		mustSucceed(r.t, fmt.Sprintf("read the split [%d, %d) of %s", split.From, split.To, f.GetName()), err)
		rows = append(rows, got...)
	}
	return rows
}

var errPanic = errors.New("panic")

// readSplit verifies and reads a split. With an error, it also returns the rows that came before.
func (r *sourceReader) readSplit(ctx context.Context, split *workpb.Split) (rows []Row, err error) {
	var text []byte
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("%w: %v\n%s", errPanic, cause, debug.Stack())
		}
	}()

	scope, err := source.NewPathScope(r.spec)
	if err == nil {
		err = planner.VerifyFragment(ctx, split.GetSource(), scope, "the input", planner.Deps{})
	}
	if err != nil {
		return nil, err
	}

	reader := source.NewReader(r.spec, r.plan, connector.Env{}.WithSplitReaders(r.spec, source.Options{}))
	for _, part := range reader.StepInput([]*workpb.Split{split}).Parts {
		text, err = readPartAsJSON(ctx, part)
	}
	rows, unparsed := ParseJSONRows(text)
	return rows, errors.Join(err, unparsed)
}

// readPartAsJSON returns a part's records as JSON.
func readPartAsJSON(ctx context.Context, part processor.Part) (text []byte, err error) {
	switch {
	case part.FetchMessages != nil:
		for got, err := range part.FetchMessages(ctx, nil) {
			text = append(text, got.Text...)
			if err != nil {
				return text, err
			}
		}
		return text, nil
	case part.Records != nil:
		err = source.ForEachRow(ctx, part, 1<<20, func(record source.Record) error {
			text = append(text, record.Prefix...)
			return nil
		})
		return text, err
	}

	file, err := part.OpenText(ctx)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	return io.ReadAll(file)
}
