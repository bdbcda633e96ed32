package kafka

import (
	"context"
	"errors"
	"iter"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// fetchMessages implements connector.Connector.FetchMessages. It yields the records of one split, which is a range of
// offsets in one partition, and ends after its first error.
func fetchMessages(ctx context.Context, env connector.Env, r source.ReadRequest) iter.Seq2[processor.FetchedMessages, error] {
	return func(yield func(processor.FetchedMessages, error) bool) {
		p := r.Split.GetSource().GetPartition()
		client, err := newClientForPartition(p, env, r.Source.GetKafka())
		if err != nil {
			yield(processor.FetchedMessages{}, err)
			return
		}
		defer client.Close()

		decoder, err := newDecoder(env.Network, r.Source.GetKafka(), r.Dialect.MaxRecordBytes)
		if err != nil {
			yield(processor.FetchedMessages{}, err)
			return
		}
		defer decoder.Close()
		if decoder != nil {
			decoder.OnOutdatedSchema = r.Note
		}

		from, to := source.TopicOffsetRange(r.Split)
		for messages, err := range ReadOffsetRange(ctx, client, p, from, to) {
			var got processor.FetchedMessages
			if err = applyGapPolicy(err, r); err == nil {
				got, err = decodeMessages(ctx, r.Source, r.Dialect, decoder, messages, r.EnvelopeColumns)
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

// newClientForPartition returns a client for a partition. It fails if the partition's topic is not in the job's spec.
// This is checked because the partition is named by the plan, which comes from another worker.
func newClientForPartition(p *workpb.Partition, env connector.Env, spec *pb.Kafka) (*kgo.Client, error) {
	if !slices.Contains(spec.GetTopics(), p.Topic) {
		return nil, processor.ForgedPlanError("it reads the topic %s", p.Topic)
	}
	return NewClient(env.Network, spec)
}

// applyGapPolicy handles an error from reading a partition. If the error reports a gap in the offsets, applyGapPolicy
// returns nil for a job that skips gaps, and a failure for any other job. It returns other errors unchanged.
func applyGapPolicy(err error, r source.ReadRequest) error {
	switch gap, isGap := errors.AsType[*OffsetGap](err); {
	case !isGap:
		return err
	case r.Source.GetOnGap() != pb.Gap_GAP_SKIP:
		return processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING, gap.FailureNote())
	case r.Note != nil:
		r.Note(gap.SkippedNote())
	}
	return nil
}

// maxPreallocatedBytes limits how much memory decodeMessages preallocates from an estimate.
const maxPreallocatedBytes = 4 << 20

// decodeMessages converts Kafka messages to records, as UTF-8 text. The decoder may be nil.
func decodeMessages(
	ctx context.Context,
	src *pb.Source,
	dialect *textreader.Dialect,
	decoder *Decoder,
	messages []*kgo.Record,
	metadataColumns []string,
) (fetched processor.FetchedMessages, err error) {
	encoding, err := source.LookupEncoding(src.GetEncoding())
	if err != nil {
		return fetched, err
	}

	var scratch []byte
	fetched.Messages = make([]processor.Message, 0, len(messages))
	for _, m := range messages {
		if encoding != nil && len(m.Value) > 0 {
			m.Value, err = encoding.NewDecoder().Bytes(m.Value)
			if err != nil {
				return fetched, err
			}
		}
		record, isRecord, err := decoder.Decode(ctx, m, dialect.Format, metadataColumns)
		if outage, is := err.(*RegistryUnavailableError); is {
			return fetched, processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE, "%v", outage)
		} else if err != nil {
			return fetched, err
		} else if !isRecord {
			continue
		}

		if len(metadataColumns) > 0 {
			scratch = appendMetadataJSON(scratch[:0], m, metadataColumns)
		}
		if fetched.Text == nil { // assume that records are as long as the first, plus an eighth
			fetched.Text = make([]byte, 0, min(len(messages)*(len(record.Text)*9/8+1), maxPreallocatedBytes))
		}
		fetched.Text = append(append(fetched.Text, record.Text...), dialect.Newline())
		fetched.Messages = append(fetched.Messages, processor.Message{
			Bytes:    len(record.Text) + 1,
			Position: m.Offset + 1,
			Envelope: string(scratch),
			Fault:    record.BadRecordReason,
		})
	}
	return fetched, nil
}

// newPartitionFragment returns the fragment for a range of offsets in a Kafka partition.
func newPartitionFragment(p *workpb.Partition) *workpb.Fragment {
	return &workpb.Fragment{
		Partition: p, Name: PartitionName(p.Topic, p.Number), SizeBytes: p.Bytes,
		Unit: workpb.Unit_UNIT_RECORDS, Extent: max(p.To-p.From, 1), Records: -1, Compression: pb.Compression_COMPRESSION_NONE,
	}
}
