package planner

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/kafka"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// If a topic has a schema registry, the source converts its messages to JSON. So the topic is planned like a JSON
// input, except that the columns come from the schemas instead of a guess.

// maxSchemaColumnBytes limits the total size of the column names and types that come from schemas.
const maxSchemaColumnBytes = 1 << 20

func (p *planner) hasRegistry() bool { return p.spec.GetSource().GetKafka().GetRegistry() != "" }

func writesAvro(spec *pb.JobSpec) bool { return spec.GetSink().GetKafka().GetRegistry() != "" }

// readSchemas finds the columns of the topics' latest schemas, and of the schemas of sampled messages.
func (p *planner) readSchemas(ctx context.Context, sample []*kgo.Record) error {
	of := p.spec.GetSource().GetKafka()
	decoder, err := kafka.NewDecoder(p.deps.Network, of, 0)
	if err != nil {
		return err
	}
	defer decoder.Close()
	var columns []*workpb.Column
	var someFault error
	for _, topic := range of.GetTopics() {
		own := slices.DeleteFunc(slices.Clone(sample), func(m *kgo.Record) bool { return m.Topic != topic || len(m.Value) == 0 })
		schemas, fault, err := decoder.Schemas(ctx, topic, own)
		if err != nil {
			return err
		}
		for _, s := range schemas {
			columns, _ = s.Extend(columns)
		}
		someFault = cmp.Or(someFault, fault)
	}
	if len(columns) == 0 && someFault != nil {
		return processor.Fatal("no schema is known for %s: %v", strings.Join(of.GetTopics(), ", "), someFault)
	}
	return p.useSchemaColumns(columns)
}

// useSchemaColumns sets up the plan for a source with the given columns, which come from a schema registry.
func (p *planner) useSchemaColumns(columns []*workpb.Column) error {
	p.topics = true
	p.plan.Format = pb.Format_FORMAT_JSON
	p.plan.Columns = columns
	p.sniffed = &source.Sniffed{Format: p.plan.Format, FirstLines: make([]string, len(p.plan.Fragments))}
	if size := proto.Size(&workpb.Plan{Columns: columns}); size > maxSchemaColumnBytes {
		return processor.Fatal("the names and types of the schemas' fields have %d bytes, and %d are allowed: read fewer topics in one job", size, maxSchemaColumnBytes)
	}
	return nil
}

// followSchemas is like follow, but for topics with a schema registry. It needs no sample message if the registry
// has a subject for the topic.
func (p *planner) followSchemas(ctx context.Context) error {
	p.allowBadRecords()
	if p.grown != nil {
		return p.followGrown(ctx)
	}
	if err := p.continueStream(ctx); err != nil {
		return err
	}
	start, err := p.deps.Begin(ctx, p.spec)
	if err != nil {
		return err
	}
	sample, err := p.newestMessages(ctx)
	if err != nil {
		return err
	}
	if err := p.readSchemas(ctx, sample); err != nil {
		return p.asOutage(err)
	}
	if len(p.plan.Columns) == 0 && len(p.before.GetColumns()) == 0 && p.spec.GetSource().GetTypes() == "" {
		topics := strings.Join(p.spec.GetSource().GetKafka().GetTopics(), ", ")
		// With this class, the stream waits and tries again instead of failing.
		class := pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE
		if p.planOnly || p.deps.DryRun {
			class = pb.OutcomeClass_OUTCOME_CLASS_FATAL
		}
		return processor.Fail(class, "the topic %s has no message yet, and the registry has no schema for it", topics)
	}
	if err := p.look(ctx); err != nil {
		return err
	}
	return p.planStream(ctx, start)
}

// newestMessages returns the last messages of some partitions.
func (p *planner) newestMessages(ctx context.Context) ([]*kgo.Record, error) {
	of := p.spec.GetSource().GetKafka()
	client, err := kafka.Connect(ctx, p.deps.Network, of)
	if err != nil {
		return nil, err
	}
	defer client.Close()
	parts, err := kafka.List(ctx, client, of)
	if err != nil {
		return nil, err
	}
	for _, part := range parts {
		part.From = max(part.From, part.To-newestSampled)
	}
	sample, err := p.sampleTopics(ctx, client, parts)
	if err != nil {
		return nil, err
	}
	return sample.messages, nil
}

// Grow replans a running stream that has no state, after the stream's schemas have gained columns. It returns the
// stream's new step, and has no side effects. The columns may come from another worker, so they are not trusted.
func Grow(ctx context.Context, job *workpb.JobContext, columns []*workpb.Column, deps Deps) (*workpb.StreamStep, error) {
	for _, c := range columns {
		if !derive.IsTypeName(c.GetType()) {
			return nil, Forged("%.200q is not a column type", c.GetType())
		}
	}
	p := newPlanner(job, deps)
	if !p.hasRegistry() || len(columns) == 0 {
		return nil, Forged("it gains columns without a schema")
	}
	p.planOnly = true
	p.grown = proto.CloneOf(&workpb.Plan{Columns: columns}).Columns
	p.before = nil
	plan, err := p.run(ctx)
	if err != nil {
		return nil, reword(err, func(message string) string {
			return "the topic's schema has changed, and the job doesn't fit the new columns: " + message
		})
	}
	return plan.GetStages()[0].GetSteps()[0].GetStream(), nil
}

// followGrown is like followSchemas, for Grow. The stream keeps its start position, and the format and partitions
// of its output files.
func (p *planner) followGrown(ctx context.Context) error {
	running := p.job.GetPlan()
	if running.GetOutputTable() != nil {
		if err := p.look(ctx); err != nil {
			return err
		}
	} else if p.spec.GetSink().GetFiles() != nil {
		p.copySpec()
		p.spec.Sink.Format = running.GetResultFormat()
		p.spec.Sink.Files.PartitionBy = running.GetFileEncoding().GetPartitionBy()
	}
	if err := p.useSchemaColumns(p.grown); err != nil {
		return err
	}
	return p.planStream(ctx, &Beginning{})
}

// decodeSchemas converts a source with a schema registry to records, if the next stage would otherwise get the
// source's JSON text unchanged. That text is internal. It must pass through the reader, which also detects bad
// messages.
func (b *builder) decodeSchemas(ctx context.Context, s *pb.Stage) error {
	if !b.flow.source || !b.hasRegistry() || s.GetSql() != "" {
		return nil
	}
	if err := b.table(ctx, nil); err != nil {
		return err
	}
	input := commandOptions(s.GetCommandOptions(), pb.Format_FORMAT_JSON).GetInputFormat()
	readsText := s.GetCommand() != "" && !s.GetCommandOptions().GetEachLine()
	if readsText && (input == pb.Format_FORMAT_JSON || input == pb.Format_FORMAT_LINES) {
		b.encode(flow{format: pb.Format_FORMAT_JSON, columns: b.flow.columns}, false)
	}
	return nil
}

// checkPrefix suggests a schema registry if the sampled messages begin with a schema ID. It skips a job that asks
// for lines, which may want the raw messages.
func (p *planner) checkPrefix(sample []byte, asked pb.Format) error {
	switch {
	case !kafka.HasPrefix(sample):
	case asked == pb.Format_FORMAT_LINES:
		p.addNote(note.RegistryUnused.New())
	default:
		return refusal(note.NeedsRegistry.New())
	}
	return nil
}
