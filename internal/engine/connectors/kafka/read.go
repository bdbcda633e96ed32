package kafka

import (
	"context"
	"errors"
	"iter"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// fetch implements connector.Connector.Fetch. It ends after its first error.
func fetch(ctx context.Context, env connector.Env, r source.Reading) iter.Seq2[processor.Fetched, error] {
	return func(yield func(processor.Fetched, error) bool) {
		p := r.Split.GetSource().GetPartition()
		client, err := connectTo(p, env, r.Source.GetKafka())
		if err != nil {
			yield(processor.Fetched{}, err)
			return
		}
		defer client.Close()
		decoder, err := newDecoder(env.Network, r.Source.GetKafka(), r.Dialect.MaxRecord)
		if err != nil {
			yield(processor.Fetched{}, err)
			return
		}
		defer decoder.Close()
		if decoder != nil {
			decoder.Note = r.Note
		}
		from, to := source.OffsetsOf(r.Split)
		for messages, err := range Read(ctx, client, p, from, to) {
			var got processor.Fetched
			if err = passGap(err, r); err == nil {
				got, err = textOf(ctx, r.Source, r.Dialect, decoder, messages, r.Envelope)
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

// connectTo returns a client for a partition. It fails if the partition's topic is not in the job's spec. This is
// checked because the partition is named by the plan, which comes from another worker.
func connectTo(p *workpb.Partition, env connector.Env, of *pb.Kafka) (*kgo.Client, error) {
	if !slices.Contains(of.GetTopics(), p.Topic) {
		return nil, processor.Forged("it reads the topic %s", p.Topic)
	}
	return Open(env.Network, of)
}

// passGap handles an error from reading a partition. If the error reports a gap in the offsets, passGap returns
// nil for a job that skips gaps, and a failure for any other job. It returns other errors unchanged.
func passGap(err error, r source.Reading) error {
	switch gap, isGap := errors.AsType[*Gap](err); {
	case !isGap:
		return err
	case r.Source.GetOnGap() != pb.Gap_GAP_SKIP:
		return processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING, gap.Cause())
	case r.Note != nil:
		r.Note(gap.Skipped())
	}
	return nil
}

// maxGuessedBytes limits how much memory textOf preallocates from an estimate.
const maxGuessedBytes = 4 << 20

// textOf converts Kafka messages to records, as UTF-8 text. The decoder may be nil.
func textOf(
	ctx context.Context,
	src *pb.Source,
	d *reader.Dialect,
	decoder *Decoder,
	messages []*kgo.Record,
	envelope []string,
) (got processor.Fetched, err error) {
	encoding, err := source.EncodingOf(src.GetEncoding())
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
		if outage, is := err.(*Outage); is {
			return got, processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE, "%v", outage)
		} else if err != nil {
			return got, err
		} else if !isRecord {
			continue
		}
		if len(envelope) > 0 {
			scratch = appendEnvelope(scratch[:0], m, envelope)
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

// fragmentOf returns the fragment for a range of offsets in a Kafka partition.
func fragmentOf(p *workpb.Partition) *workpb.Fragment {
	return &workpb.Fragment{
		Partition: p, Name: Name(p.Topic, p.Number), SizeBytes: p.Bytes,
		Unit: workpb.Unit_UNIT_RECORDS, Extent: max(p.To-p.From, 1), Records: -1, Compression: pb.Compression_COMPRESSION_NONE,
	}
}
