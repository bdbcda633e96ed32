package lakehouse

import (
	"context"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file writes a stream to a table. Package sink commits each epoch to the data folder as it would for plain files,
// and then calls streamTableLog.AddEpoch, which adds the epoch's files to the table's log. The log records the epoch's
// number with the files, so adding an epoch again after a crash does nothing.
//
// An epoch's files may be added by a later job with another plan. New columns are therefore committed first, on their
// own, before any file that contains them is written.

// streamSink returns the sink that commits a stream's epochs.
func (t *TableSink) streamSink() sink.FileProducer {
	if t.cachedStreamSink == nil {
		t.cachedStreamSink = t.dataFolder().StreamSink(streamTableLog{t})
	}
	return t.cachedStreamSink
}

// Fence implements sink.Sink.
func (t *TableSink) Fence(ctx context.Context) ([]byte, error) {
	if err := t.checkConditionalWrites(ctx); err != nil {
		return nil, err
	}
	return t.streamSink().Fence(ctx)
}

// LastOffsets implements sink.Sink. It needs no plan.
func (t *TableSink) LastOffsets(ctx context.Context) ([]byte, error) {
	folder, err := t.findTableFolder(ctx)
	if err != nil {
		return nil, err
	}
	return t.dataFolderIn(folder).StreamSink(streamTableLog{t}).LastOffsets(ctx)
}

// Commit implements sink.Sink.
func (t *TableSink) Commit(ctx context.Context, r *sink.EpochResults, offsets []byte) error {
	for _, batch := range r.Records {
		if err := t.commitNewColumns(ctx, batch, r.OnNote); err != nil {
			return err
		}
	}

	converter := t.newRecordConverter()
	converter.onNote = r.OnNote
	converted := &sink.EpochResults{Text: r.Text, OnNote: r.OnNote}
	defer converted.Release()
	for _, batch := range r.Records {
		if batch.NumRows() == 0 {
			continue
		}
		batch, err := converter.convertBatch(batch)
		if err != nil {
			return err
		}
		converted.Records = append(converted.Records, batch)
	}

	return t.streamSink().Commit(ctx, converted, offsets)
}

// commitNewColumns adds the new fields of a stream's records to the table, in a commit of their own. It updates
// t.plannedTable.
func (t *TableSink) commitNewColumns(ctx context.Context, batch arrow.RecordBatch, onNote func(*pb.Note)) error {
	planned := fieldsFromProto(t.plannedTable.GetColumns())
	inferredFields := inferFieldsFromValues(batch)
	if _, added, _ := t.extendFields(planned, inferredFields, nil); len(added) == 0 || batch.NumRows() == 0 {
		return nil // the conversion reports any error
	}

	// Look at the table again, because an earlier lease or another writer may have added the fields.
	change, err := t.newAppendChange(ctx, planned, nil)
	if err != nil {
		return err
	} else if change.BaseSnapshot != nil {
		t.plannedTable = toOutputTableProto(change.BaseSnapshot)
	}

	converter := t.newRecordConverter()
	converter.onNote = onNote
	if err := converter.adaptToSchema(batch.Schema(), inferredFields); err != nil {
		return err
	}
	if lake.SameFields(converter.columns, fieldsFromProto(t.plannedTable.GetColumns())) {
		return nil
	}

	change.Columns = converter.columns
	change.WriterName = streamTableLog{t}.streamWriterName() + "-columns"
	last, err := t.lastCommittedEpoch(ctx, change.WriterName)
	if err != nil {
		return err
	}
	change.Epoch = last + 1
	if err := t.tableLog.Commit(ctx, change); err != nil {
		return err
	}

	// Don't assume that this commit has won: a frozen worker may have taken its epoch for other columns.
	s, err := t.loadCurrentSnapshot(ctx)
	if err != nil {
		return err
	} else if s == nil || !lake.CanReadFields(s.Columns, converter.columns) {
		return t.tableAlteredError()
	}
	t.plannedTable = toOutputTableProto(s)
	return nil
}

// TakeFileCounters implements sink.FileProducer.
func (t *TableSink) TakeFileCounters() *pb.Counters { return t.streamSink().TakeFileCounters() }

// Close implements sink.Sink.
func (t *TableSink) Close() error { return nil }

// streamTableLog is the sink.TableLog of a TableSink.
type streamTableLog struct{ *TableSink }

func (l streamTableLog) streamWriterName() string {
	return writerNamePrefix + "stream-" + sink.WriterName(l.job)
}

// LastEpoch implements sink.TableLog. It refuses a table that was rolled back, because the stream's committed offsets
// were not rolled back with it.
func (l streamTableLog) LastEpoch(ctx context.Context) (int64, error) {
	last, err := l.lastCommittedEpoch(ctx, l.streamWriterName())
	if err != nil || last < 0 {
		return last, err
	}

	if undone, err := l.tableLog.WasRolledBack(ctx, l.streamWriterName()); err != nil || !undone {
		return last, err
	}
	return 0, processor.Fatal("the table %s was set back to an older version, so it lacks rows that the stream has written: "+
		"restore its latest version, or start a new stream with another --key and --append", l.folderOrURL)
}

// AddEpoch implements sink.TableLog.
func (l streamTableLog) AddEpoch(ctx context.Context, number int64, files []*workpb.OutputFile) error {
	change, err := l.newAppendChange(ctx, fieldsFromProto(l.plannedTable.GetColumns()), files)
	if err != nil {
		return err
	}
	change.WriterName = l.streamWriterName()
	change.Epoch = number
	return l.tableLog.Commit(ctx, change)
}
