//go:build cgo

package sqlsplit

import (
	"context"
	"errors"
	"fmt"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// recordCollector is a processor.Output that keeps a step's record batches, so that the next step can read them.
type recordCollector struct{ batches []arrow.RecordBatch }

func (c *recordCollector) Write([]byte) (int, error) {
	return 0, errors.New("bytes where records are meant")
}

func (c *recordCollector) WriteRecords(b arrow.RecordBatch) error {
	b.Retain()
	c.batches = append(c.batches, b)
	return nil
}

func (c *recordCollector) asPart() processor.Part {
	return processor.Part{Records: func(context.Context) processor.Records {
		return func(yield func(arrow.RecordBatch, error) bool) {
			for _, b := range c.batches {
				if !yield(b, nil) {
					return
				}
			}
		}
	}}
}

// runSplitViaArrow runs a query through its partial and merge, using the same steps and record batches as a real job.
func (td *testDB) runSplitViaArrow(ctx context.Context, d *SplitPlan) (*queryResult, error) {
	var partials []*recordCollector
	td.includeVirtualColumns(d)
	for _, b := range td.randomBatchQueries() {
		if err := td.createBatchTable(b); err != nil {
			return nil, err
		}
		result, err := td.db.Query(ctx, d.PartialQuery)
		if err != nil {
			return nil, err
		}
		k := &recordCollector{}
		for batch, err := range result.Records() {
			if err != nil {
				return nil, err
			}
			_ = k.WriteRecords(batch)
		}
		result.Close()
		partials = append(partials, k)
	}
	if d.CombineQuery != "" && len(partials) > 2 {
		k, err := td.runStep(ctx, d.CombineQuery, d.PartialColumns, partials[:2])
		if err != nil {
			return nil, err
		}
		partials = append([]*recordCollector{k}, partials[2:]...)
	}
	return td.runMergeStep(ctx, d, partials)
}

func (td *testDB) runStep(ctx context.Context, query string, columns []*workpb.Column, parts []*recordCollector) (*recordCollector, error) {
	step := sql.NewEngine(sql.Options{TempDir: td.t.TempDir()}).NewStep(&workpb.SqlStep{Query: query, Columns: columns}, nil)
	defer step.Close()
	in := processor.Input{Format: pb.Format_FORMAT_ARROW, Columns: columns, MaxRecordBytes: 1 << 20}
	for _, k := range parts {
		in.Parts = append(in.Parts, k.asPart())
	}
	out := &recordCollector{}
	a := &processor.Attempt{
		Threads: 1, MemoryBytes: 256 << 20,
		ReportRead: func(int64, int64) {}, SetStatus: func(string) {}, AddToCounter: func(string, int64) {},
	}
	return out, step.Run(ctx, a, in, out)
}

func (td *testDB) runMergeStep(ctx context.Context, d *SplitPlan, parts []*recordCollector) (*queryResult, error) {
	query := "SELECT coalesce(CAST(COLUMNS(*) AS VARCHAR), '<NULL>') FROM (" + d.MergeQuery + ")"
	out, err := td.runStep(ctx, query, d.PartialColumns, parts)
	if err != nil {
		return nil, fmt.Errorf("merge over Arrow: %w", err)
	}
	got := &queryResult{}
	for _, c := range d.ResultColumns {
		got.columns = append(got.columns, []string{c.GetName(), c.GetType()})
	}
	for _, b := range out.batches {
		for i := range int(b.NumRows()) {
			row := make([]string, b.NumCols())
			for j := range row {
				row[j] = b.Column(j).ValueStr(i)
			}
			got.rows = append(got.rows, row)
		}
	}
	return got, nil
}
