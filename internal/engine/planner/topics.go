package planner

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"iter"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/kafka"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/source"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// offsetsPart names the part of a bookmark that records how far each Kafka partition has been read, as a
	// bookmarkpb.Offsets.
	offsetsPart = "offsets"
	// newestSampled is how many of a partition's newest offsets are added to the sample. They are needed because
	// producers add fields over time.
	newestSampled = 100
)

// readTopics is like readSource, but for a job that reads topics up to their current end.
func (p *planner) readTopics(ctx context.Context) error {
	of := p.spec.GetSource().GetKafka()
	client, err := kafka.Connect(ctx, p.deps.Network, of)
	if err != nil {
		return err
	}
	defer client.Close()
	done := &bookmarkpb.Offsets{}
	next := &bookmarkpb.Offsets{Format: p.before.GetFormat()}
	isFirstPlan := len(p.before.GetPartitions()) == 0
	selects := isFirstPlan && p.bookmark != nil
	if selects {
		err = p.bookmark.Read(ctx, offsetsPart, done)
	}
	p.plan.Partitions = p.before.GetPartitions()
	if isFirstPlan && err == nil {
		next, err = p.chooseOffsets(ctx, client, done)
	}
	if err != nil {
		return err
	}
	sample, err := p.sampleTopics(ctx, client, p.plan.Partitions)
	if err == nil && !p.hasRegistry() {
		err = p.checkPrefix(sample.text, p.spec.GetSource().GetFormat())
	}
	if err != nil {
		return err
	}
	p.plan.Format = p.formatOfMessages(sample.text, next.Format)
	if sample.hasNew {
		next.Format = p.plan.Format
	}
	if selects && !proto.Equal(done, next) {
		p.bookmark.Replace(offsetsPart, next)
	}
	if mayHaveNew := sample.hasNew || sample.partial || p.mayReadTombstones(); selects && !mayHaveNew {
		return p.nothingNew("in " + strings.Join(of.GetTopics(), ", "))
	}
	for _, part := range p.plan.Partitions {
		if isFirstPlan {
			part.Bytes = (part.To - part.From) * max(int64(len(sample.text))/max(sample.records, 1), 1)
		}
		p.plan.Fragments = append(p.plan.Fragments, source.PartitionFragment(part))
	}
	return p.describeMessages(ctx, sample)
}

// mayReadTombstones reports whether the job has unread offsets, and a query that may ask for tombstones (messages
// without a value). Such a job may have input even if the sample is empty, because the sample omits tombstones.
func (p *planner) mayReadTombstones() bool {
	column := regexp.MustCompile(`(?i)` + format.KafkaTombstone)
	return slices.ContainsFunc(p.plan.Partitions, func(part *workpb.Partition) bool { return part.From < part.To }) &&
		slices.ContainsFunc(jobspec.Stages(p.spec), func(s *pb.Stage) bool { return column.MatchString(s.GetSql()) })
}

// chooseOffsets puts the partitions that have unread offsets into the plan. If there are none, it uses the longest
// partition. It returns the offsets that will have been read after the job.
func (p *planner) chooseOffsets(ctx context.Context, client *kgo.Client, done *bookmarkpb.Offsets) (*bookmarkpb.Offsets, error) {
	src := p.spec.GetSource()
	list, err := kafka.List(ctx, client, src.GetKafka())
	if errors.Is(err, kerr.UnknownTopicOrPartition) {
		return nil, kafka.NoTopic(src.GetKafka())
	} else if err != nil {
		return nil, err
	}
	if err := kafka.Offsets(done.GetNext()).CheckTopics(src.GetKafka().GetTopics()); err != nil &&
		!p.ifChanged(pb.IfChanged_IF_CHANGED_KEEP) {
		return nil, err
	}
	first, err := p.firstOffsets(ctx, client, list, done.GetNext())
	if err != nil {
		return nil, err
	}
	next := &bookmarkpb.Offsets{Next: maps.Clone(first), Format: done.GetFormat()}
	for _, part := range list {
		from, gap := first.Resume(part)
		if gap != nil && src.GetOnGap() != pb.Gap_GAP_SKIP {
			return nil, processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_FATAL, gap.Cause())
		} else if gap != nil {
			p.addNote(gap.Skipped())
		}
		part.From = from
		next.Next[kafka.Key(part)] = part.To
		if from < part.To {
			p.plan.Partitions = append(p.plan.Partitions, part)
		}
	}
	if len(p.plan.Partitions) == 0 {
		p.plan.Partitions = []*workpb.Partition{slices.MaxFunc(list, func(a, b *workpb.Partition) int { return cmp.Compare(a.To, b.To) })}
	}
	return next, nil
}

// firstOffsets returns the offset at which each partition starts, based on the offsets of earlier runs. A new
// partition of a known topic starts at 0, and a new topic starts at source.since.
func (p *planner) firstOffsets(
	ctx context.Context, client *kgo.Client, list []*workpb.Partition, done kafka.Offsets,
) (first kafka.Offsets, err error) {
	first = kafka.Offsets{}
	if src := p.spec.GetSource(); src.GetSince() != nil {
		if first, err = kafka.Since(ctx, client, src.GetKafka(), list, jobspec.SinceTime(src.GetSince(), time.Now())); err != nil {
			return nil, err
		}
	}
	for _, part := range list {
		if topic, name := done.Knows(part); topic {
			first[kafka.Key(part)] = 0
		} else if name {
			delete(first, kafka.Key(part))
		}
	}
	maps.Copy(first, done)
	return first, nil
}

// topicSample holds a sample of the messages in a job's topics.
type topicSample struct {
	messages []*kgo.Record // the raw messages, as they were fetched
	text     []byte
	records  int64
	hasNew   bool // the sample has a record that the job reads
	partial  bool // the job may also read records outside the sample
}

// sampleTopics samples some partitions: it reads the oldest and the newest of the messages that the job will read.
// If there are no such messages, it samples earlier ones to detect the columns.
func (p *planner) sampleTopics(ctx context.Context, client *kgo.Client, parts []*workpb.Partition) (*topicSample, error) {
	s := &topicSample{}
	size := sampleBytes / 2 / min(len(parts), source.SampleFiles)
	for i, part := range parts {
		if i >= source.SampleFiles && len(s.text) > 0 {
			s.partial = true
			break
		}
		newest := max(part.From, part.To-newestSampled)
		for _, span := range [][2]int64{{part.From, newest}, {newest, part.To}} {
			if err := s.add(ctx, p.spec.GetSource(), kafka.Read(ctx, client, part, span[0], span[1]), size); err != nil {
				return nil, err
			}
		}
	}
	s.hasNew = len(s.text) > 0
	if s.hasNew {
		return s, nil
	}
	earlier := &topicSample{}
	part := parts[0]
	err := earlier.add(ctx, p.spec.GetSource(), kafka.Read(ctx, client, part, max(part.From-newestSampled, 0), part.From), size)
	s.text = earlier.text
	s.messages = earlier.messages
	return s, err
}

// add appends about size bytes of messages to the sample. It ignores a gap, which the job's batches will report.
func (s *topicSample) add(ctx context.Context, src *pb.Source, read iter.Seq2[[]*kgo.Record, error], size int) error {
	full := len(s.text) + size
	for messages, err := range read {
		if _, isGap := errors.AsType[*kafka.Gap](err); isGap {
			s.partial = true
		} else if err != nil {
			return err
		}
		s.messages = append(s.messages, messages...)
		got, err := source.TextOf(ctx, src, &reader.Dialect{Format: reader.Lines}, nil, messages, nil)
		if err != nil {
			return err
		}
		for block := (reader.Block{Text: got.Text, Messages: got.Messages}); len(block.Text) > 0; s.records++ {
			if len(s.text) >= full {
				s.partial = true
				return nil
			}
			value, _ := block.Next(nil)
			s.text = append(append(s.text, kafka.OneLine(bytes.Trim(value, "\r\n"))...), '\n')
		}
	}
	return nil
}

// formatOfMessages returns the format that the job sets, or else the format of earlier runs, or else a guess.
func (p *planner) formatOfMessages(sample []byte, earlier pb.Format) pb.Format {
	// lead is the number of messages that are JSON objects, minus the number of other messages.
	src := p.spec.GetSource()
	lead := 0
	for line := range bytes.Lines(sample[:min(len(sample), smallSource)]) {
		if source.FormatOfText(line, true) == pb.Format_FORMAT_JSON {
			lead++
		} else if len(line) > 1 {
			lead--
		}
	}
	switch known, hasTypes := cmp.Or(src.GetFormat(), earlier), src.GetTypes() != "" || src.GetAllText(); {
	case p.hasRegistry():
		return pb.Format_FORMAT_JSON
	case src.GetCsv() != nil:
		return pb.Format_FORMAT_CSV
	case known != pb.Format_FORMAT_UNSPECIFIED:
		return known
	case hasTypes && lead < 0:
		return pb.Format_FORMAT_CSV
	case lead > 0, hasTypes, source.FormatOfText(sample, true) == pb.Format_FORMAT_JSON:
		return pb.Format_FORMAT_JSON
	}
	return pb.Format_FORMAT_LINES
}

// describeMessages is like sniff, but for topics. It finds their format and columns.
func (p *planner) describeMessages(ctx context.Context, sample *topicSample) error {
	// Leave p.seen false here, because a JSON message may have fields that its schema doesn't list.
	if p.hasRegistry() {
		return p.readSchemas(ctx, sample.messages)
	}
	p.topics = true
	p.seen = !sample.partial
	p.sniffed = &source.Sniffed{Format: p.plan.Format, FirstLines: make([]string, len(p.plan.Fragments))}
	if len(bytes.TrimSpace(sample.text)) > 0 {
		p.messages = []fileStart{{Sample: reader.Sample{Text: sample.text, Whole: true}}}
	}
	switch p.plan.Format {
	case pb.Format_FORMAT_LINES:
		p.plan.Columns = format.LineColumns()
	// Each message is one record, so by default there is no header, preamble or comment.
	case pb.Format_FORMAT_CSV:
		csv := &pb.Csv{Header: new(false), Skip: new(uint32(0)), Comment: new("")}
		proto.Merge(csv, p.spec.GetSource().GetCsv())
		p.copySpec()
		p.spec.Source.Csv = csv
		return p.readCSV(ctx)
	}
	return nil
}

// explainEmptyTopics adds the likely cause to the refusal of a job whose topics have no records.
func (p *planner) explainEmptyTopics(err error) error {
	hasSchema := p.hasRegistry() && len(p.plan.GetColumns()) > 0
	if !p.topics || len(p.messages) > 0 || hasSchema {
		return err
	}
	return reword(err, func(message string) string {
		return message + "\nThe topic has no message that shows its columns: declare them, as in --types 'id BIGINT' (source.types)"
	})
}
