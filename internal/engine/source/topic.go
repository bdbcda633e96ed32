package source

import (
	"context"
	"errors"
	"io"
	"iter"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/kafka"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// PartitionFragment returns the fragment for a range of offsets in a Kafka partition.
func PartitionFragment(p *workpb.Partition) *workpb.Fragment {
	return &workpb.Fragment{
		Partition: p, Name: kafka.Name(p.Topic, p.Number), SizeBytes: p.Bytes,
		Unit: workpb.Unit_UNIT_RECORDS, Extent: max(p.To-p.From, 1), Records: -1, Compression: pb.Compression_COMPRESSION_NONE,
	}
}

func inTopic(s *workpb.Split) bool { return s.GetSource().GetPartition() != nil }

// offsetsOf returns the offsets [from, to) of a partition's split.
func offsetsOf(s *workpb.Split) (from, to int64) {
	p := s.GetSource().GetPartition()
	return p.From + s.GetFrom(), min(p.From+s.GetTo(), p.To)
}

// topicPart returns the Part for a split of a Kafka partition.
func (r *Reader) topicPart(s *workpb.Split) processor.Part {
	p := processor.Part{Name: s.GetSource().GetName(), Given: s.GetSource().GetName(), Bytes: splitBytes(s), ToRow: -1}
	p.Offset, _ = offsetsOf(s)
	p.Fetch = func(ctx context.Context, envelope []string) iter.Seq2[processor.Fetched, error] {
		return r.fetch(ctx, s, envelope)
	}
	p.Open = func(ctx context.Context) (io.ReadCloser, error) {
		text, to := io.Pipe()
		go func() {
			defer to.Close()
			for got, err := range r.fetch(ctx, s, nil) {
				if err == nil {
					_, err = to.Write(got.Text)
				}
				if err != nil {
					to.CloseWithError(err)
					return
				}
			}
		}()
		return format.Text{Reader: text, Closer: text, Start: -1}, nil
	}
	return p
}

// fetch reads the records of a partition's split. It ends after its first error.
func (r *Reader) fetch(ctx context.Context, s *workpb.Split, envelope []string) iter.Seq2[processor.Fetched, error] {
	return func(yield func(processor.Fetched, error) bool) {
		p := s.GetSource().GetPartition()
		client, err := r.connect(p)
		if err != nil {
			yield(processor.Fetched{}, err)
			return
		}
		defer client.Close()
		decoder, err := kafka.NewDecoder(r.options.Network, r.source.GetKafka(), r.input.MaxRecordBytes)
		if err != nil {
			yield(processor.Fetched{}, err)
			return
		}
		defer decoder.Close()
		if decoder != nil {
			decoder.Note = r.options.Note
		}
		from, to := offsetsOf(s)
		for messages, err := range kafka.Read(ctx, client, p, from, to) {
			var got processor.Fetched
			if err = r.passGap(err); err == nil {
				got, err = TextOf(ctx, r.source, r.dialect, decoder, messages, envelope)
			}
			if err == nil && len(got.Messages) == 0 {
				continue
			}
			if !yield(got, err) || err != nil {
				return
			}
		}
	}
}

// connect returns a Kafka client for a partition. It fails if the partition's topic is not in the job's spec. This
// is checked because the partition is named by the plan, which comes from another worker.
func (r *Reader) connect(p *workpb.Partition) (*kgo.Client, error) {
	if !slices.Contains(r.source.GetKafka().GetTopics(), p.Topic) {
		return nil, processor.Fatal("the plan does not match the job: it reads the topic %s", p.Topic)
	}
	if r.invalid != nil {
		return nil, r.invalid
	}
	return kafka.Open(r.options.Network, r.source.GetKafka())
}

// passGap handles an error from reading a partition. If the error reports a gap in the offsets, passGap returns
// nil for a job that skips gaps, and a failure for any other job. It returns other errors unchanged.
func (r *Reader) passGap(err error) error {
	switch gap, isGap := errors.AsType[*kafka.Gap](err); {
	case !isGap:
		return err
	case r.source.GetOnGap() != pb.Gap_GAP_SKIP:
		return processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_INPUT_GONE, gap.Cause())
	case r.options.Note != nil:
		r.options.Note(gap.Skipped())
	}
	return nil
}

// WithNotes returns a copy of the reader that passes its notes to the given function.
func (r *Reader) WithNotes(take func(*pb.Note)) *Reader {
	own := *r
	own.options.Note = take
	return &own
}

// maxGuessedBytes limits how much memory TextOf preallocates from an estimate.
const maxGuessedBytes = 4 << 20

// TextOf converts Kafka messages to records, as UTF-8 text. The decoder may be nil.
func TextOf(
	ctx context.Context,
	src *pb.Source,
	d *reader.Dialect,
	decoder *kafka.Decoder,
	messages []*kgo.Record,
	envelope []string,
) (got processor.Fetched, err error) {
	encoding, err := encodingOf(src.GetEncoding())
	if err != nil {
		return got, err
	}
	var scratch []byte
	got.Messages = make([]processor.Message, 0, len(messages))
	for _, m := range messages {
		if encoding != nil && len(m.Value) > 0 {
			m.Value, err = encoding.NewDecoder().Bytes(m.Value)
			if err != nil {
				return got, err
			}
		}
		record, isRecord, err := decoder.Decode(ctx, m, d.Format, envelope)
		if outage, is := err.(*kafka.Outage); is {
			return got, processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE, "%v", outage)
		} else if err != nil {
			return got, err
		} else if !isRecord {
			continue
		}
		if len(envelope) > 0 {
			scratch = kafka.AppendEnvelope(scratch[:0], m, envelope)
		}
		if got.Text == nil { // preallocate, assuming that all records are about as long as the first
			got.Text = make([]byte, 0, min(len(messages)*(len(record.Text)*9/8+1), maxGuessedBytes))
		}
		got.Text = append(append(got.Text, record.Text...), d.Newline())
		got.Messages = append(got.Messages, processor.Message{
			Bytes:    len(record.Text) + 1,
			Position: m.Offset + 1,
			Envelope: string(scratch),
			Fault:    record.Fault,
		})
	}
	return got, nil
}

// eachMessage implements Each for a Kafka partition.
func (r *Reader) eachMessage(ctx context.Context, s *workpb.Split, most int, f func(Record) error) error {
	for got, err := range r.fetch(ctx, s, nil) {
		for block := (reader.Block{Text: got.Text, Messages: got.Messages}); err == nil && len(block.Text) > 0; {
			text, offset := block.Next(r.dialect)
			err = f(Record{s.GetSource().GetName(), offset, text[:min(len(text), most)], int64(len(text))})
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// locateMessage is like locateText, but for a Kafka partition.
func (r *Reader) locateMessage(ctx context.Context, s *workpb.Split, offset int64) (from, to int64, err error) {
	at := offset - s.GetSource().GetPartition().From
	if at < s.GetFrom() || at >= s.GetTo() {
		return 0, 0, ErrNoPosition
	}
	if r.input.Format == pb.Format_FORMAT_JSON {
		err = r.eachMessage(ctx, &workpb.Split{
			From:   at,
			To:     at + 1,
			Source: s.GetSource(),
		}, int(r.input.MaxRecordBytes), func(record Record) error {
			if hasSeveralValues(record.Start) {
				return ErrNoPosition
			}
			return nil
		})
	}
	return at, at + 1, err
}
