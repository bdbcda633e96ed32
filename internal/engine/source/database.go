package source

import (
	"context"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/pg"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// OpenDatabase opens the PostgreSQL table of a source. The caller closes it.
func OpenDatabase(ctx context.Context, src *pb.Source, o Options) (*pg.Table, error) {
	// The plan comes from another worker, so check that the source really is a PostgreSQL table.
	if !jobspec.ReadsPostgres(src) {
		return nil, processor.Fatal("the plan does not match the job: it reads PostgreSQL")
	}
	return pg.Open(ctx, o.Network, jobspec.ParsePostgresInput(src.GetFiles()[0]))
}

// DatabaseFragment returns the only fragment of a PostgreSQL table.
func DatabaseFragment(ctx context.Context, t *pg.Table) *workpb.Fragment {
	return &workpb.Fragment{
		Postgres: &workpb.PostgresRead{}, Name: t.Name(), SizeBytes: t.EstimateBytes(ctx),
		Unit: workpb.Unit_UNIT_RECORDS, Extent: 1, Whole: true, Records: -1, Compression: pb.Compression_COMPRESSION_NONE,
	}
}

// databasePart returns the Part that reads a PostgreSQL table. Each call of the Part's Records function reads a
// new snapshot of the table.
func (r *Reader) databasePart(f *workpb.Fragment) processor.Part {
	return processor.Part{Given: f.GetName(), Whole: true, ToRow: -1, Records: func(ctx context.Context) processor.Records {
		return func(yield func(arrow.RecordBatch, error) bool) {
			t, err := OpenDatabase(ctx, r.source, r.options)
			if err != nil {
				yield(nil, err)
				return
			}
			defer t.Close()
			t.Read(ctx, r.input.Columns, r.options.TimeZone, f.GetPostgres(), r.options.Note)(yield)
		}
	}}
}
