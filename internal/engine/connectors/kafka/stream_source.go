package kafka

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/format/schema"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file feeds a stream from Kafka. StreamSource.Run has up to three goroutines, which share a sources.Buffer:
//
//   - partitionConsumer.run discovers partitions, fetches their messages, and puts them into the buffer in chunks.
//   - partitionConsumer.pollEndOffsets reports each partition's lag, and whether it is idle. An idle partition doesn't
//     hold back the watermark. This has its own goroutine, because run blocks while the buffer is full.
//   - groupOffsetCommitter.run publishes the progress to a consumer group, if the job names one.

const (
	// partitionDiscoveryInterval is how often new partitions are looked for.
	partitionDiscoveryInterval = 10 * time.Second
	// metadataCacheTTL is how long the client caches the list of partitions. It must be shorter than the default of
	// --late, because a new partition holds no window open until it is in that list.
	metadataCacheTTL = 500 * time.Millisecond
	// maxFetchWait is how long a broker waits if it has no messages.
	maxFetchWait = 500 * time.Millisecond
	// maxStreamFetchBytes limits one fetch from a partition. Compressed messages can take far more memory.
	maxStreamFetchBytes = 128 << 10
	// targetChunkBytes is the size at which a chunk is full.
	targetChunkBytes = 1 << 20
)

// StreamSource is a source that follows Kafka topics. Its start offsets come from the stream's checkpoints. Offsets are
// also committed to a consumer group, if there is one, but are never read from it.
type StreamSource struct {
	Spec *pb.Kafka
	// NetworkRules holds the allowed addresses.
	NetworkRules *netpolicy.Rules
	// MayBeJSON means that messages may be JSON, so the sample puts each message on one line.
	MayBeJSON bool
	// SkipsDeletedMessages lets the stream continue, instead of failing, if messages were deleted before they were
	// read.
	SkipsDeletedMessages bool
	// StopsAtCurrentEnd makes the input finite: it ends after the messages that exist at the start.
	StopsAtCurrentEnd bool
	// AllowsChangedTopics lets the stream continue even if its topics differ from the topics in its saved positions.
	AllowsChangedTopics bool
	// SamplesNewestMessages takes the sample from the end of each partition, for a stream that skips old messages.
	SamplesNewestMessages bool
}

// Sample waits for the first messages of the topics, and returns them. It samples all partitions, even if the job
// reads only some of them.
func (s *StreamSource) Sample(ctx context.Context, check sources.SampleCheck) ([]byte, string, error) {
	from := kgo.NewOffset().AtStart()
	if s.SamplesNewestMessages {
		from = kgo.NewOffset().AtEnd().Relative(-newestOffsetsToSample)
	}
	client, err := Connect(ctx, s.NetworkRules, s.Spec, kgo.ConsumeResetOffset(from),
		kgo.FetchMaxWait(maxFetchWait), kgo.FetchMaxPartitionBytes(maxStreamFetchBytes))
	if err != nil {
		return nil, "", err
	}
	defer client.Close()

	partitions, err := s.waitForTopics(ctx, client)
	if err != nil {
		return nil, "", err
	}
	if s.Spec.GetRegistry() != "" { // no sample is needed, because the registry's schemas define the columns
		return nil, "", nil
	}
	if s.StopsAtCurrentEnd && !slices.ContainsFunc(partitions, func(p *workpb.Partition) bool { return p.From < p.To }) {
		return nil, "", processor.Fatal("there is no message in %s yet", strings.Join(s.Spec.GetTopics(), ", "))
	}

	client.AddConsumeTopics(s.Spec.GetTopics()...)
	var text []byte
	for {
		text, err = s.extendSample(ctx, client, text)
		if err != nil || len(text) >= sources.SampleBytes || s.StopsAtCurrentEnd || check(text, "") {
			return text, "", err
		}
	}
}

// extendSample adds messages to a sample until it is full, or until sources.SampleTimeout after the first new message.
func (s *StreamSource) extendSample(ctx context.Context, client *kgo.Client, text []byte) ([]byte, error) {
	sampleCtx, stopSampling := context.WithCancel(ctx)
	defer stopSampling()
	earlierBytes := len(text)
	for len(text) < sources.SampleBytes && sampleCtx.Err() == nil {
		fetches := client.PollFetches(sampleCtx)
		if err := firstFetchError(fetches); err != nil {
			return nil, err
		}
		if len(text) == earlierBytes && fetches.NumRecords() > 0 {
			defer time.AfterFunc(sources.SampleTimeout, stopSampling).Stop()
		}
		fetches.EachRecord(func(r *kgo.Record) {
			if len(text) < sources.SampleBytes {
				text = s.appendSample(text, r.Value)
			}
		})
	}
	return text, context.Cause(ctx)
}

// waitForTopics waits a while for the topics to exist, since a producer may be about to create them.
func (s *StreamSource) waitForTopics(ctx context.Context, client *kgo.Client) ([]*workpb.Partition, error) {
	const timeout = 5 * time.Second
	for deadline := time.Now().Add(timeout); ; {
		partitions, err := ListPartitions(ctx, client, s.Spec)
		if !errors.Is(err, kerr.UnknownTopicOrPartition) {
			return partitions, err
		}
		if time.Now().After(deadline) {
			return nil, missingTopicError(s.Spec)
		}
		if err := sleep.For(ctx, timeout/20); err != nil {
			return nil, err
		}
	}
}

// appendSample appends a message to the sample.
func (s *StreamSource) appendSample(text, value []byte) []byte {
	value = bytes.TrimRight(value, "\r\n")
	if len(value) == 0 {
		return text
	}
	if s.MayBeJSON {
		value = replaceNewlinesWithSpaces(value)
	}
	return append(append(text, value...), '\n')
}

// firstFetchError returns the first fetch error that doesn't come from the context.
func firstFetchError(fetches kgo.Fetches) error {
	for _, e := range fetches.Errors() {
		if !errors.Is(e.Err, context.DeadlineExceeded) && !errors.Is(e.Err, context.Canceled) {
			return fmt.Errorf("read topic %s: %w", e.Topic, explainReadDenied(e.Err, e.Topic))
		}
	}
	return nil
}

// Run follows the topics, including partitions that are added later.
//
// With a consumer group, Run calls Buffer.EndInput itself when reading stops, and returns only when ctx ends. It has to
// keep committing offsets in that time, because the last records are still being processed.
func (s *StreamSource) Run(ctx context.Context, text sources.TextFormat, startOffsets sources.Positions, buffer *sources.Buffer) error {
	if err := PartitionOffsets(startOffsets).checkTopicsOverlap(s.Spec.GetTopics()); err != nil && !s.AllowsChangedTopics {
		return err
	}

	buffer.RecordSourceContact(time.Now())
	client, err := Connect(ctx, s.NetworkRules, s.Spec, kgo.FetchMaxWait(maxFetchWait), kgo.FetchMaxPartitionBytes(maxStreamFetchBytes),
		kgo.KeepControlRecords(),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.ConsumeResetOffset(kgo.NoResetOffset()), kgo.MetadataMinAge(metadataCacheTTL))
	if err != nil {
		return err
	}
	defer client.Close()

	c := &partitionConsumer{
		StreamSource:     s,
		client:           client,
		admin:            kadm.NewClient(client),
		startOffsets:     startOffsets,
		buffer:           buffer,
		nextOffsets:      sources.Positions{},
		latestEndOffsets: sources.Positions{},
		recordFormat:     text,
	}

	c.decoder, err = newDecoder(s.NetworkRules, s.Spec, text.MaxRecordBytes)
	if err != nil {
		return err
	}
	defer c.decoder.Close()
	if c.decoder != nil && !s.StopsAtCurrentEnd {
		c.decoder.OnUnavailable = func(o *RegistryUnavailableError) { buffer.AddNote(note.WaitingForRegistry.New("error", o.Error())) }
		c.decoder.OnOutdatedSchema = buffer.AddNote
	}

	if s.Spec.GetGroup() == "" {
		return c.run(ctx)
	}
	var committing sync.WaitGroup
	defer committing.Wait()
	committing.Go(func() {
		(&groupOffsetCommitter{consumerGroup: s.Spec.GetGroup(), admin: c.admin, buffer: buffer}).run(ctx)
	})
	err = c.run(ctx)
	buffer.EndInput(err)
	return err
}

// run delivers messages until ctx ends or an error occurs. With StopsAtCurrentEnd, it also returns when the messages
// that existed at the start have been delivered.
func (c *partitionConsumer) run(ctx context.Context) error {
	var watching sync.WaitGroup
	defer watching.Wait()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	for discoveredAt := (time.Time{}); ; {
		if time.Since(discoveredAt) >= partitionDiscoveryInterval {
			if err := c.discoverPartitions(ctx); err != nil || c.StopsAtCurrentEnd && c.hasReachedInitialEnd() {
				return err
			}
			if discoveredAt.IsZero() {
				watching.Go(func() { c.pollEndOffsets(ctx) })
			}
			discoveredAt = time.Now()
		}

		wait, cancel := context.WithTimeout(ctx, partitionDiscoveryInterval)
		fetches := c.client.PollFetches(wait)
		cancel()
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}

		if err := cmp.Or(firstFetchError(fetches), c.checkFetchedTopicIDs(fetches)); err != nil {
			return err
		}
		if err := c.deliverFetches(ctx, fetches); err != nil || c.StopsAtCurrentEnd && c.hasReachedInitialEnd() {
			return err
		}
	}
}

// partitionConsumer is the state of one call of StreamSource.Run. Its maps of offsets are keyed by PartitionKey.
type partitionConsumer struct {
	*StreamSource
	client            *kgo.Client
	admin             *kadm.Client
	startOffsets      sources.Positions
	buffer            *sources.Buffer
	nextOffsets       sources.Positions // the next offset of each partition that is being read
	initialEndOffsets sources.Positions // the partitions' end offsets at the start
	topicIDsByName    map[string]string // the topics' IDs at the start
	latestEndOffsets  sources.Positions // the last known end offsets; used only by pollEndOffsets

	recentTextBytes, recentMessageCount float64 // decaying sums over recent chunks, for the mean message size

	recordFormat      sources.TextFormat
	metadataBuffer    []byte           // a reusable buffer for encoding a message's metadata
	decoder           *Decoder         // nil without a registry
	compatibleSchemas []*schema.Schema // schemas that need no new columns, newest first

	deliveredOffsets sync.Map // for each partition, the offset after the last buffered message; shared with pollEndOffsets
}

// pollEndOffsets keeps asking the brokers for the partitions' end offsets. A partition counts as idle only if its end
// offset shows that no message is unread. An empty fetch proves nothing, because the broker may be down.
func (c *partitionConsumer) pollEndOffsets(ctx context.Context) {
	for ctx.Err() == nil {
		requestedAt := time.Now()
		ends, err := c.admin.ListCommittedOffsets(ctx, c.Spec.GetTopics()...)
		if err == nil && dropUnselectedPartitions(c.Spec, ends) == nil {
			c.updateLagAndIdleness(ends, requestedAt)
		}
		_ = sleep.For(ctx, sources.BacklogPollInterval)
	}
}

// updateLagAndIdleness updates the buffer with the end offsets that the brokers have reported. After an outage it
// resets the partitions' idle time, because the producers have yet to catch up.
func (c *partitionConsumer) updateLagAndIdleness(ends kadm.ListedOffsets, requestedAt time.Time) {
	outage := requestedAt.Sub(c.buffer.LastSourceContact()) > sources.UnreachableTimeout
	ends.Each(func(end kadm.ListedOffset) {
		name := c.partitionKey(end.Topic, end.Partition)
		stored, _ := c.deliveredOffsets.Load(name)
		at, _ := stored.(int64) // 0 for a new partition
		if before, known := c.latestEndOffsets[name]; known {
			c.buffer.RecordArrival(max(end.Offset-before, 0))
		}
		c.latestEndOffsets[name] = end.Offset
		c.buffer.SetUnread(name, end.Offset-at)
		unread := at < end.Offset
		if unread || outage {
			c.buffer.MarkHasInput(name)
		}
		if !unread {
			c.buffer.MarkIdle(name)
		}
	})
	c.buffer.RecordSourceContact(requestedAt)
}

// hasReachedInitialEnd reports whether the consumer has read all messages that existed when it started.
func (c *partitionConsumer) hasReachedInitialEnd() bool {
	for name, end := range c.initialEndOffsets {
		if c.nextOffsets[name] < end {
			return false
		}
	}
	return true
}

// Since returns the offset of each partition's first message after a time.
func (s *StreamSource) Since(ctx context.Context, at time.Time) (sources.Positions, error) {
	client, err := Connect(ctx, s.NetworkRules, s.Spec)
	if err != nil {
		return nil, err
	}
	defer client.Close()
	partitions, err := s.waitForTopics(ctx, client)
	if err != nil {
		return nil, err
	}
	first, err := FirstOffsetsAfter(ctx, client, s.Spec, partitions, at)
	return sources.Positions(first), err
}

// discoverPartitions starts reading new partitions.
func (c *partitionConsumer) discoverPartitions(ctx context.Context) error {
	partitions, err := ListPartitions(ctx, c.client, c.Spec)
	if err != nil {
		return err
	}

	if c.initialEndOffsets == nil {
		c.initialEndOffsets = sources.Positions{}
		c.topicIDsByName = map[string]string{}
		for _, p := range partitions {
			c.initialEndOffsets[PartitionKey(p)] = p.To
			c.topicIDsByName[p.Topic] = p.TopicId
		}
	}

	added := map[string]map[int32]kgo.Offset{}
	for _, p := range partitions {
		if _, known := c.nextOffsets[PartitionKey(p)]; known {
			continue
		}
		if err := c.initPartition(p); err != nil {
			return err
		}
		if added[p.Topic] == nil {
			added[p.Topic] = map[int32]kgo.Offset{}
		}
		added[p.Topic][p.Number] = kgo.NewOffset().At(c.nextOffsets[PartitionKey(p)])
	}
	c.client.AddConsumePartitions(added)
	c.buffer.MarkFragmentsAnnounced()
	return nil
}

// initPartition finds the offset at which to start reading a partition, and announces the partition to the buffer.
func (c *partitionConsumer) initPartition(p *workpb.Partition) error {
	if err := c.checkTopicNotRecreated(p.Topic, p.TopicId); err != nil {
		return err
	}
	at, gap := PartitionOffsets(c.startOffsets).ResumeOffset(p)
	if gap != nil {
		c.buffer.RecordMissed(gap.EndOffset - gap.StartOffset)
		if !c.SkipsDeletedMessages {
			return processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, gap.FailureNote())
		}
		c.buffer.AddNote(gap.SkippedNote())
	}

	key := PartitionKey(p)
	c.nextOffsets[key] = at
	c.deliveredOffsets.Store(key, at)
	c.buffer.TrackProcessed(key, at)
	c.buffer.MarkHasInput(key)
	if p.To <= at {
		c.buffer.MarkIdle(key)
	}
	return nil
}

// checkTopicNotRecreated returns an error if a topic was deleted and recreated. The error stops this consumer. The next
// consumer then sees that the topic ID differs from the ID in the saved positions.
func (c *partitionConsumer) checkTopicNotRecreated(topic, id string) error {
	if id != c.topicIDsByName[topic] {
		return fmt.Errorf("the topic %s was deleted and recreated", topic)
	}
	return nil
}

// checkFetchedTopicIDs calls checkTopicNotRecreated for each fetched topic. This catches a topic that was recreated
// before the client's first fetch.
func (c *partitionConsumer) checkFetchedTopicIDs(fetches kgo.Fetches) (err error) {
	fetches.EachTopic(func(t kgo.FetchTopic) {
		if t.TopicID != [16]byte{} {
			err = cmp.Or(err, c.checkTopicNotRecreated(t.Topic, FormatTopicID(t.TopicID)))
		}
	})
	return err
}

// partitionKey returns the fragment ID of a partition.
func (c *partitionConsumer) partitionKey(topic string, number int32) string {
	return PartitionKey(&workpb.Partition{Topic: topic, Number: number, TopicId: c.topicIDsByName[topic]})
}

// updateMeanMessageSize updates the mean size of recent messages.
func (c *partitionConsumer) updateMeanMessageSize(chunk *sources.Chunk) {
	const decay = 0.99
	c.recentTextBytes = decay*c.recentTextBytes + float64(len(chunk.Text))
	c.recentMessageCount = decay*c.recentMessageCount + float64(chunk.To-chunk.From)
	c.buffer.SetBytesPerPosition(c.recentTextBytes / max(c.recentMessageCount, 1))
}

// deliverFetches puts the fetched messages into the buffer, and marks the partitions that are read to their end as
// idle.
func (c *partitionConsumer) deliverFetches(ctx context.Context, fetches kgo.Fetches) (err error) {
	fetches.EachPartition(func(p kgo.FetchTopicPartition) {
		if err != nil || len(p.Records) == 0 {
			return
		}
		name := c.partitionKey(p.Topic, p.Partition)
		for left := p.Records; len(left) > 0 && err == nil; {
			left, err = c.deliverChunk(ctx, name, left)
		}
		if err == nil && c.nextOffsets[name] >= p.LastStableOffset {
			c.buffer.MarkIdle(name)
		}
	})
	return err
}

// deliverChunk combines the leading messages of a fetch into one chunk, puts it into the buffer, and returns the
// remaining messages. If a message causes an error, the messages before it are still delivered.
func (c *partitionConsumer) deliverChunk(ctx context.Context, partitionKey string, messages []*kgo.Record) (rest []*kgo.Record, err error) {
	first := messages[0]
	chunk := sources.Chunk{
		Fragment: partitionKey, DisplayName: PartitionName(first.Topic, first.Partition),
		From: c.nextOffsets[partitionKey], ProducedAt: first.Timestamp,
	}

	// Take n messages. They must be close in time, because a chunk has a single ProducedAt.
	n := 0
	size := 0
	for n < len(messages) && size < targetChunkBytes && messages[n].Timestamp.Sub(chunk.ProducedAt) < sources.MaxChunkTimeSpan {
		size += len(messages[n].Value) + len("\n")
		n++
	}
	// Decoded text is longer than the raw message values, so estimate its size from earlier messages, plus 10 %.
	if c.decoder != nil {
		size = min(n*int(1.1*c.recentTextBytes/max(c.recentMessageCount, 1)), targetChunkBytes)
	}

	chunk.Text = make([]byte, 0, size)
	chunk.MessageEnds = make([]sources.MessageEnd, 0, n)
	added := 0
	for ; added < n && len(chunk.Text) < targetChunkBytes; added++ {
		if err = c.appendMessageToChunk(ctx, &chunk, messages[added]); err != nil {
			break
		}
	}
	if added == 0 {
		return messages, err
	}

	chunk.To = messages[added-1].Offset + 1
	c.nextOffsets[partitionKey] = chunk.To
	c.updateMeanMessageSize(&chunk)
	err = cmp.Or(c.buffer.Put(ctx, chunk), err)
	c.deliveredOffsets.Store(partitionKey, chunk.To)
	return messages[added:], err
}
