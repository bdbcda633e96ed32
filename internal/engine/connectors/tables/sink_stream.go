package tables

import (
	"context"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// stream returns the sink that commits a stream's epochs.
func (t *Table) stream() sink.Gatherer {
	if t.epochs == nil {
		t.epochs = t.data().Epochs(streamLog{t})
	}
	return t.epochs
}

// Fence implements sink.Sink.
func (t *Table) Fence(ctx context.Context) ([]byte, error) {
	if err := t.checkConditionalWrites(ctx); err != nil {
		return nil, err
	}
	return t.stream().Fence(ctx)
}

// Last implements sink.Sink. It needs no plan.
func (t *Table) Last(ctx context.Context) ([]byte, error) {
	folder, err := t.findFolder(ctx)
	if err != nil {
		return nil, err
	}
	return t.dataIn(folder).Epochs(streamLog{t}).Last(ctx)
}

// Commit implements sink.Sink.
func (t *Table) Commit(ctx context.Context, r *sink.Results, offsets []byte) error {
	for _, batch := range r.Records {
		if err := t.addColumns(ctx, batch, r.Note); err != nil {
			return err
		}
	}
	f := t.newFitter()
	f.tell = r.Note
	fitted := &sink.Results{Text: r.Text, Note: r.Note}
	defer fitted.Release()
	for _, batch := range r.Records {
		if batch.NumRows() == 0 {
			continue
		}
		batch, err := f.fit(batch)
		if err != nil {
			return err
		}
		fitted.Records = append(fitted.Records, batch)
	}
	return t.stream().Commit(ctx, fitted, offsets)
}

// addColumns adds the new fields of a stream's records to the table, in a commit of their own. It updates t.planned.
func (t *Table) addColumns(ctx context.Context, batch arrow.RecordBatch, tell func(*pb.Note)) error {
	planned := fromProto(t.planned.GetColumns())
	shown := shownFields(batch)
	if _, added, _ := t.extend(planned, shown, nil); len(added) == 0 || batch.NumRows() == 0 {
		return nil // the conversion reports any error
	}
	// Look at the table again, because an earlier lease or another writer may have added the fields.
	now, err := t.adding(ctx, planned, nil)
	if err != nil {
		return err
	} else if now.Base != nil {
		t.planned = describe(now.Base)
	}
	f := t.newFitter()
	f.tell = tell
	if err := f.match(batch.Schema(), shown); err != nil || lake.Same(f.columns, fromProto(t.planned.GetColumns())) {
		return err
	}
	now.Columns = f.columns
	now.Writer = streamLog{t}.writer() + "-columns"
	last, err := t.lastEpoch(ctx, now.Writer)
	if err != nil {
		return err
	}
	now.Epoch = last + 1
	if err := t.log.Commit(ctx, now); err != nil {
		return err
	}
	// Don't assume that this commit has won: a frozen worker may have taken its epoch for other columns.
	s, err := t.current(ctx)
	if err != nil {
		return err
	} else if s == nil || !lake.Holds(s.Columns, f.columns) {
		return t.errAltered()
	}
	t.planned = describe(s)
	return nil
}

// Written implements sink.Gatherer.
func (t *Table) Written() *pb.Counters { return t.stream().Written() }

// Close implements sink.Sink.
func (t *Table) Close() error { return nil }

// streamLog is the sink.TableLog of a Table.
type streamLog struct{ *Table }

func (l streamLog) writer() string { return writerPrefix + "stream-" + sink.WriterOf(l.job) }

// LastEpoch implements sink.TableLog. It refuses a table that was rolled back, because the stream's committed offsets were not
// rolled back with it.
func (l streamLog) LastEpoch(ctx context.Context) (int64, error) {
	last, err := l.lastEpoch(ctx, l.writer())
	if err != nil || last < 0 {
		return last, err
	}
	if undone, err := l.log.Undone(ctx, l.writer()); err != nil || !undone {
		return last, err
	}
	return 0, processor.Fatal("the table %s was set back to an older version, so it lacks rows that the stream has written: "+
		"restore its latest version, or start a new stream with another --key and --append", l.name)
}

// AddEpoch implements sink.TableLog.
func (l streamLog) AddEpoch(ctx context.Context, number int64, files []*workpb.OutputFile) error {
	change, err := l.adding(ctx, fromProto(l.planned.GetColumns()), files)
	if err != nil {
		return err
	}
	change.Writer = l.writer()
	change.Epoch = number
	return l.log.Commit(ctx, change)
}
