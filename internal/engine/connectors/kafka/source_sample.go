package kafka

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"iter"

	"github.com/twmb/franz-go/pkg/kgo"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// newestOffsetsToSample is how many of a partition's newest offsets are sampled. They are needed because producers
	// add fields over time.
	newestOffsetsToSample = 100
	// formatDetectionBytes is how much of a sample decides its format.
	formatDetectionBytes = 64 << 10
)

// topicSample is a sample of the messages in a job's topics, from which the planner infers the format, the columns and
// the mean size of a message.
type topicSample struct {
	messages         []*kgo.Record // the raw messages, as they were fetched
	text             []byte        // the messages' values, one per line
	recordCount      int64
	hasUnreadRecords bool // the sample has a record that the job reads
	isPartial        bool // the job may also read records outside the sample
}

// sampleTopics samples some partitions: it reads the oldest and the newest of the messages that the job will read.
// If there are no such messages, it samples earlier ones to detect the columns.
func (in *topicSource) sampleTopics(ctx context.Context, client *kgo.Client, partitions []*workpb.Partition) (*topicSample, error) {
	s := &topicSample{}
	// Each sampled partition has two ranges, its oldest and its newest messages, which share the budget equally.
	bytesPerRange := source.TypeInferenceBytes / 2 / min(len(partitions), source.MaxSampledFiles)
	for i, partition := range partitions {
		if i >= source.MaxSampledFiles && len(s.text) > 0 {
			s.isPartial = true
			break
		}
		newest := max(partition.From, partition.To-newestOffsetsToSample)
		for _, span := range [][2]int64{{partition.From, newest}, {newest, partition.To}} {
			if err := s.appendMessages(ctx, in.spec, ReadOffsetRange(ctx, client, partition, span[0], span[1]), bytesPerRange); err != nil {
				return nil, err
			}
		}
	}

	s.hasUnreadRecords = len(s.text) > 0
	if s.hasUnreadRecords {
		return s, nil
	}

	earlier := &topicSample{}
	partition := partitions[0]
	err := earlier.appendMessages(ctx, in.spec,
		ReadOffsetRange(ctx, client, partition, max(partition.From-newestOffsetsToSample, 0), partition.From), bytesPerRange)
	s.text = earlier.text
	s.messages = earlier.messages
	return s, err
}

// appendMessages appends about size bytes of messages to the sample. It ignores a gap, which the job's batches will
// report.
func (s *topicSample) appendMessages(ctx context.Context, src *pb.Source, read iter.Seq2[[]*kgo.Record, error], size int) error {
	full := len(s.text) + size
	for messages, err := range read {
		if _, isGap := errors.AsType[*OffsetGap](err); isGap {
			s.isPartial = true
		} else if err != nil {
			return err
		}
		s.messages = append(s.messages, messages...)
		got, err := decodeMessages(ctx, src, &textreader.Dialect{Format: textreader.Lines}, nil, messages, nil)
		if err != nil {
			return err
		}
		for block := (textreader.Block{Text: got.Text, Messages: got.Messages}); len(block.Text) > 0; s.recordCount++ {
			if len(s.text) >= full {
				s.isPartial = true
				return nil
			}
			value, _ := block.PopRecord(nil)
			s.text = append(append(s.text, replaceNewlinesWithSpaces(bytes.Trim(value, "\r\n"))...), '\n')
		}
	}
	return nil
}

// inferMessageFormat returns the format that the job sets, or else the format of earlier runs, or else a guess.
func (in *topicSource) inferMessageFormat(sample []byte, earlier pb.Format) pb.Format {
	src := in.spec

	// jsonMajority is the number of messages that are JSON objects, minus the number of other non-empty messages.
	jsonMajority := 0
	for line := range bytes.Lines(sample[:min(len(sample), formatDetectionBytes)]) {
		if source.DetectTextFormat(line, true) == pb.Format_FORMAT_JSON {
			jsonMajority++
		} else if len(line) > 1 {
			jsonMajority--
		}
	}

	known := cmp.Or(src.GetFormat(), earlier)
	hasTypes := src.GetTypes() != "" || src.GetAllText() // the user expects columns, so the format isn't lines
	switch {
	case in.hasSchemaRegistry():
		return pb.Format_FORMAT_JSON
	case src.GetCsv() != nil:
		return pb.Format_FORMAT_CSV
	case known != pb.Format_FORMAT_UNSPECIFIED:
		return known
	case hasTypes && jsonMajority < 0:
		return pb.Format_FORMAT_CSV
	case jsonMajority > 0, hasTypes, source.DetectTextFormat(sample, true) == pb.Format_FORMAT_JSON:
		return pb.Format_FORMAT_JSON
	}
	return pb.Format_FORMAT_LINES
}

// checkForMissingRegistry suggests a schema registry if the sampled messages begin with a schema ID. It skips a job
// that asks for lines, which may want the raw messages.
func checkForMissingRegistry(sample []byte, r connector.ListRequest) error {
	switch {
	case !hasSchemaPrefix(sample):
	case r.Source.GetFormat() == pb.Format_FORMAT_LINES:
		r.AddNote(note.RegistryUnused.New())
	default:
		return processor.FatalWithNote(note.NeedsRegistry.New())
	}
	return nil
}
