package source

import (
	"context"
	"io"
	"iter"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file reads splits that are not in files, by calling the source's connector. A connector delivers either Arrow
// records, as for a database table, or messages, as for a Kafka partition. Messages are parsed as text, and each offset
// of their partition is one position.

// ReadRequest is a request to a connector to read a split. The split comes from a plan that another worker has made, so
// the connector must check it against Source.
type ReadRequest struct {
	// Source is the job's source, or one of its tables.
	Source *pb.Source
	Split  *workpb.Split
	// Columns are the planned columns of the records.
	Columns []*workpb.Column
	// TimeZone is the job's time zone. Empty means UTC.
	TimeZone string
	// Dialect specifies how messages are converted to text, and EnvelopeColumns names the columns that each message's
	// envelope must have.
	Dialect         *textreader.Dialect
	EnvelopeColumns []string
	// Note receives notes for the job's user. It may be nil.
	Note func(*pb.Note)
}

func (r *Reader) newReadRequest(s *workpb.Split) ReadRequest {
	return ReadRequest{
		Source:   r.source,
		Split:    s,
		Columns:  r.input.Columns,
		TimeZone: r.options.TimeZone,
		Dialect:  r.dialect,
		Note:     r.options.OnNote,
	}
}

// errorSeq returns a sequence that has only an error.
func errorSeq[T any](err error) iter.Seq2[T, error] {
	return func(yield func(T, error) bool) { yield(*new(T), err) }
}

// connectorRecordsPart returns the Part for a split that has a connector's records. Each call of its Records reads them
// again.
func (r *Reader) connectorRecordsPart(s *workpb.Split) processor.Part {
	f := s.GetSource()
	return processor.Part{
		UserPath: f.GetName(), Offset: s.GetFrom(), IsWholeFile: s.GetFrom() == 0 && s.GetTo() >= f.GetExtent(), ToRow: -1,
		Records: func(ctx context.Context) processor.Records {
			if r.options.ReadRecords == nil {
				return errorSeq[arrow.RecordBatch](processor.ForgedPlanError("it reads %s", f.GetName()))
			}
			return r.options.ReadRecords(ctx, r.newReadRequest(s))
		},
	}
}

func isTopicSplit(s *workpb.Split) bool { return s.GetSource().GetPartition() != nil }

// TopicOffsetRange returns the offsets [from, to) of a partition's split.
func TopicOffsetRange(s *workpb.Split) (from, to int64) {
	p := s.GetSource().GetPartition()
	return p.From + s.GetFrom(), min(p.From+s.GetTo(), p.To)
}

// topicPart returns the Part for a split of a partition.
func (r *Reader) topicPart(s *workpb.Split) processor.Part {
	p := processor.Part{Name: s.GetSource().GetName(), UserPath: s.GetSource().GetName(), EstimatedBytes: estimateSplitBytes(s), ToRow: -1}
	p.Offset, _ = TopicOffsetRange(s)
	p.FetchMessages = func(ctx context.Context, envelope []string) iter.Seq2[processor.FetchedMessages, error] {
		return r.fetchMessages(ctx, s, envelope)
	}
	p.OpenText = func(ctx context.Context) (io.ReadCloser, error) {
		text, to := io.Pipe()
		go func() {
			defer to.Close()
			for got, err := range r.fetchMessages(ctx, s, nil) {
				if err != nil {
					to.CloseWithError(err)
					return
				}
				if _, err := to.Write(got.Text); err != nil {
					to.CloseWithError(err)
					return
				}
			}
		}()
		return format.PartText{Reader: text, Closer: text, StartOffset: -1}, nil
	}
	return p
}

// fetchMessages reads the messages of a partition's split. It ends after its first error.
func (r *Reader) fetchMessages(ctx context.Context, s *workpb.Split, envelope []string) iter.Seq2[processor.FetchedMessages, error] {
	switch {
	case r.options.FetchMessages == nil:
		return errorSeq[processor.FetchedMessages](processor.ForgedPlanError("it reads the topic %s", s.GetSource().GetPartition().GetTopic()))
	case r.dialectErr != nil:
		return errorSeq[processor.FetchedMessages](r.dialectErr)
	}
	request := r.newReadRequest(s)
	request.EnvelopeColumns = envelope
	return r.options.FetchMessages(ctx, request)
}

// WithNoteHandler returns a copy of the reader that passes its notes to the given function.
func (r *Reader) WithNoteHandler(handle func(*pb.Note)) *Reader {
	clone := *r
	clone.options.OnNote = handle
	return &clone
}

// forEachMessage implements Each for a partition.
func (r *Reader) forEachMessage(ctx context.Context, s *workpb.Split, maxPrefixBytes int, f func(Record) error) error {
	for got, err := range r.fetchMessages(ctx, s, nil) {
		for block := (textreader.Block{Text: got.Text, Messages: got.Messages}); err == nil && len(block.Text) > 0; {
			text, offset := block.PopRecord(r.dialect)
			err = f(Record{s.GetSource().GetName(), offset, text[:min(len(text), maxPrefixBytes)], int64(len(text))})
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// locateMessage is like locateTextRecord, but for a partition.
func (r *Reader) locateMessage(ctx context.Context, s *workpb.Split, offset int64) (from, to int64, err error) {
	at := offset - s.GetSource().GetPartition().From
	if at < s.GetFrom() || at >= s.GetTo() {
		return 0, 0, ErrNoRecordPosition
	}

	// A message that holds several JSON values is several records, which can't be separated by position.
	if r.input.Format == pb.Format_FORMAT_JSON {
		message := &workpb.Split{From: at, To: at + 1, Source: s.GetSource()}
		err = r.forEachMessage(ctx, message, int(r.input.MaxRecordBytes), func(record Record) error {
			if hasMultipleJSONValues(record.Prefix) {
				return ErrNoRecordPosition
			}
			return nil
		})
	}
	return at, at + 1, err
}
