package kafka

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// topicSource is the connector.Source for the topics that a job reads up to their current end, or that a stream
// follows.
type topicSource struct {
	env  connector.Env
	spec *pb.Source
}

// openSource implements connector.Connector.OpenSource.
func openSource(_ context.Context, env connector.Env, src *pb.Source) (connector.Source, error) {
	if src.GetKafka() == nil { // a table has only a URL
		return nil, processor.Fatal("%v", location.Check(src.GetFiles()[0]))
	}
	return &topicSource{env, src}, nil
}

func (in *topicSource) hasSchemaRegistry() bool { return in.spec.GetKafka().GetRegistry() != "" }

func (in *topicSource) joinTopicNames() string {
	return strings.Join(in.spec.GetKafka().GetTopics(), ", ")
}

// Traits implements connector.Source.
func (in *topicSource) Traits() connector.Traits {
	return connector.Traits{
		DisplayName: "the topic " + in.joinTopicNames(), Layout: connector.LayoutMessages, HasMessageSchemas: in.hasSchemaRegistry(),
	}
}

// List implements connector.Source. It returns one fragment for each partition's range of offsets. Only a job's first
// plan chooses these ranges. Later plans reuse them, so that a retry reads the same messages.
func (in *topicSource) List(ctx context.Context, r connector.ListRequest) (*connector.Listing, error) {
	client, err := Connect(ctx, in.env.Network, in.spec.GetKafka())
	if err != nil {
		return nil, err
	}
	defer client.Close()

	lastRead := &bookmarkpb.Offsets{}
	next := &bookmarkpb.Offsets{Format: r.PreviousPlan.GetFormat()}
	partitions := r.PreviousPlan.GetPartitions()
	isFirstPlan := len(partitions) == 0
	advancesBookmark := isFirstPlan && r.Increment != nil
	if advancesBookmark {
		if err := r.Increment.ReadLastPosition(lastRead); err != nil {
			return nil, err
		}
	}
	if isFirstPlan {
		partitions, next, err = in.selectUnreadRanges(ctx, r, client, lastRead)
		if err != nil {
			return nil, err
		}
	}

	sample, err := in.sampleTopics(ctx, client, partitions)
	if err != nil {
		return nil, err
	}
	if !in.hasSchemaRegistry() {
		if err := checkForMissingRegistry(sample.text, r); err != nil {
			return nil, err
		}
	}

	listing := &connector.Listing{
		Format:        in.inferMessageFormat(sample.text, next.Format),
		MessageSample: &connector.MessageSample{Text: sample.text, IsPartial: sample.isPartial},
	}
	if sample.hasUnreadRecords {
		next.Format = listing.Format
	}
	if advancesBookmark && !proto.Equal(lastRead, next) {
		listing.NextPosition = next
	}

	for _, partition := range partitions {
		if isFirstPlan {
			meanMessageBytes := max(int64(len(sample.text))/max(sample.recordCount, 1), 1)
			partition.Bytes = (partition.To - partition.From) * meanMessageBytes
		}
		listing.Fragments = append(listing.Fragments, newPartitionFragment(partition))
	}

	mayHaveNew := sample.hasUnreadRecords || sample.isPartial || mayReadTombstones(r.Job, partitions)
	if advancesBookmark && !mayHaveNew {
		listing.NothingNewDetail = "in " + in.joinTopicNames()
	} else if in.hasSchemaRegistry() {
		listing.Columns, err = in.columnsFromRegistry(ctx, sample.messages)
	}
	return listing, err
}

// mayReadTombstones reports whether the job has unread offsets, and a query that may ask for tombstones (messages
// without a value). Such a job may have input even if the sample is empty, because the sample omits tombstones.
func mayReadTombstones(job *pb.JobSpec, parts []*workpb.Partition) bool {
	column := regexp.MustCompile(`(?i)` + format.TombstoneColumn)
	return slices.ContainsFunc(parts, func(part *workpb.Partition) bool { return part.From < part.To }) &&
		slices.ContainsFunc(jobspec.FlattenedStages(job), func(s *pb.Stage) bool { return column.MatchString(s.GetSql()) })
}

// selectUnreadRanges returns the partitions that have unread offsets, and the offsets that will have been read after
// the job. If nothing is unread, it returns an empty range of the longest partition, whose earlier messages can still
// be sampled for the columns.
func (in *topicSource) selectUnreadRanges(
	ctx context.Context, r connector.ListRequest, client *kgo.Client, lastRead *bookmarkpb.Offsets,
) (unread []*workpb.Partition, _ *bookmarkpb.Offsets, _ error) {
	src := in.spec
	partitions, err := ListPartitions(ctx, client, src.GetKafka())
	if errors.Is(err, kerr.UnknownTopicOrPartition) {
		return nil, nil, missingTopicError(src.GetKafka())
	} else if err != nil {
		return nil, nil, err
	}

	allowsChangedTopics := r.Increment != nil && r.Increment.Allows(pb.IfChanged_IF_CHANGED_KEEP)
	if err := PartitionOffsets(lastRead.GetNext()).checkTopicsOverlap(src.GetKafka().GetTopics()); err != nil && !allowsChangedTopics {
		return nil, nil, err
	}
	first, err := in.resolveStartOffsets(ctx, client, partitions, lastRead.GetNext())
	if err != nil {
		return nil, nil, err
	}

	next := &bookmarkpb.Offsets{Next: maps.Clone(first), Format: lastRead.GetFormat()}
	for _, partition := range partitions {
		from, gap := first.ResumeOffset(partition)
		if gap != nil && src.GetOnGap() != pb.Gap_GAP_SKIP {
			return nil, nil, processor.FatalWithNote(gap.FailureNote())
		} else if gap != nil {
			r.AddNote(gap.SkippedNote())
		}
		partition.From = from
		next.Next[PartitionKey(partition)] = partition.To
		if from < partition.To {
			unread = append(unread, partition)
		}
	}
	if len(unread) == 0 {
		unread = []*workpb.Partition{slices.MaxFunc(partitions, func(a, b *workpb.Partition) int { return cmp.Compare(a.To, b.To) })}
	}
	return unread, next, nil
}

// resolveStartOffsets returns the offset at which each partition starts, based on the offsets of earlier runs. A new
// partition of a known topic starts at 0, and a new topic starts at source.since.
func (in *topicSource) resolveStartOffsets(
	ctx context.Context, client *kgo.Client, partitions []*workpb.Partition, lastRead PartitionOffsets,
) (first PartitionOffsets, err error) {
	first = PartitionOffsets{}
	if src := in.spec; src.GetSince() != nil {
		since := jobspec.ResolveSinceTime(src.GetSince(), time.Now())
		if first, err = FirstOffsetsAfter(ctx, client, src.GetKafka(), partitions, since); err != nil {
			return nil, err
		}
	}

	for _, partition := range partitions {
		if hasSameID, hasSameName := lastRead.hasTopic(partition); hasSameID {
			first[PartitionKey(partition)] = 0
		} else if hasSameName {
			delete(first, PartitionKey(partition)) // the topic was recreated, which ResumeOffset reports as a gap
		}
	}
	maps.Copy(first, lastRead)
	return first, nil
}

// Follow implements connector.StreamSource. A source that also names files reads these first.
func (in *topicSource) Follow(options connector.FollowOptions) (sources.Source, error) {
	s := in.spec
	topics := &StreamSource{
		NetworkRules:          in.env.Network,
		Spec:                  s.GetKafka(),
		MayBeJSON:             s.GetFormat() != pb.Format_FORMAT_LINES && s.GetFormat() != pb.Format_FORMAT_CSV,
		SkipsDeletedMessages:  s.GetOnGap() == pb.Gap_GAP_SKIP,
		StopsAtCurrentEnd:     options.StopsAtCurrentEnd,
		AllowsChangedTopics:   options.AllowsChangedInputs,
		SamplesNewestMessages: s.GetSince() != nil,
	}
	if len(s.GetFiles()) == 0 {
		return topics, nil
	}
	past := &sources.FileSource{
		Spec: s, DataRoots: in.env.Roots, IsFinite: true,
		AllowChangedInputs: options.AllowsChangedInputs, AddsReplacedParts: options.AddsReplacedParts,
	}
	return &sources.Backfill{Historical: past, Live: topics}, nil
}

// ListForStream implements connector.StreamSource. With a registry, it needs no message if the registry has a subject
// for the topic.
func (in *topicSource) ListForStream(
	ctx context.Context, r connector.ListRequest, _ connector.FollowOptions, sample []byte,
) (*connector.Listing, error) {
	l := &connector.Listing{MessageSample: &connector.MessageSample{IsPartial: true}}
	if in.hasSchemaRegistry() {
		newest, err := in.fetchNewestMessages(ctx)
		if err == nil {
			l.Columns, err = in.columnsFromRegistry(ctx, newest)
		}
		l.Format = pb.Format_FORMAT_JSON
		return l, err
	}

	if len(in.spec.GetFiles()) == 0 {
		return l, checkForMissingRegistry(sample, r)
	}
	// Ignore the files' folders unless the job asks for their columns, which are NULL for messages.
	if in.spec.GetHivePartitioning() {
		l.PartitionPaths = source.ListExistingFiles(ctx, in.spec, r.FileOptions)
	}
	return l, nil
}
