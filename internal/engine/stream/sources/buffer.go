// Package sources reads pipes and growing files for streams, and buffers the records of any connector. It delivers
// whole records with their positions. Package stream decides when they are processed.
//
// An input consists of fragments, each of which is a file, a partition or a pipe. A position is a byte offset or a
// message offset within a fragment. A Source runs in its own goroutine and puts chunks of records into a Buffer, which
// blocks the source when it is full. The stream's driver takes the chunks out.
//
// The Buffer is the only state that the two goroutines share, so it also carries everything else that the source
// reports: which fragments are idle, how much input is unread, which files exist, and warnings for the user.
package sources

import (
	"cmp"
	"context"
	"maps"
	"math"
	"path"
	"slices"
	"sync"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Chunk is a series of consecutive records of one fragment.
type Chunk struct {
	// Fragment identifies a file, a partition or a pipe, even after a rename. DisplayName is used in messages to the
	// user.
	Fragment, DisplayName string
	// From is the position of the first record, and To the position after the last.
	From, To int64
	// Columns are the fragment's column names, if they differ from the input's.
	Columns []string
	// Text holds the records, each followed by a newline.
	Text []byte
	// MessageEnds holds the end of each message, for sources such as Kafka whose positions are not byte offsets.
	MessageEnds []MessageEnd
	// ProducedAt is when the first record was produced, as far as that is known.
	ProducedAt time.Time
	// WrittenAt is roughly when the records reached the source. If it is zero, Buffer.Put sets it to ProducedAt.
	WrittenAt time.Time

	// These are set only in a buffer that counts records; see Buffer.FullBatchRecords.
	recordCount int64
	bufferedAt  time.Time // when the chunk entered the buffer
}

// size returns the number of bytes.
func (c *Chunk) size() int64 { return int64(len(c.Text)) }

// MessageEnd describes where a message ends within a chunk. Each message is one record.
type MessageEnd = textreader.Message

// SplitAtByte splits a chunk after n bytes, which must be a record boundary. If n falls inside a message, the whole
// message goes into the head, because no position can point into a message.
func (c Chunk) SplitAtByte(n int) (head, tail Chunk) {
	head = c
	tail = c
	head.To = c.From + int64(n)

	if c.MessageEnds != nil {
		count := 0
		size := 0
		for head.To = c.From; size < n; count++ {
			size += c.MessageEnds[count].Bytes
			head.To = c.MessageEnds[count].Position
		}
		head.MessageEnds = c.MessageEnds[:count]
		tail.MessageEnds = c.MessageEnds[count:]
		n = size
	}

	head.Text = c.Text[:n]
	tail.Text = c.Text[n:]
	tail.From = head.To
	return head, tail
}

// fittingPrefixLength returns the length of the longest prefix of whole records that fits into maxBytes. The prefix
// always includes the first record, and never splits a message. If dialect is nil, it returns the length of the whole
// chunk.
func (c *Chunk) fittingPrefixLength(maxBytes int64, dialect *textreader.Dialect) (n int) {
	if dialect == nil || int64(len(c.Text)) <= maxBytes {
		return len(c.Text)
	}
	if c.MessageEnds == nil {
		n, _ = dialect.CompleteRecords(c.Text[:maxBytes], false)
		return max(n, dialect.FirstRecordEnd(c.Text, true))
	}
	for _, end := range c.MessageEnds {
		if n > 0 && int64(n+end.Bytes) > maxBytes {
			return n
		}
		n += end.Bytes
	}
	return len(c.Text)
}

// splitAtPosition splits a chunk at a position. In a topic, the position may lie in a gap between messages.
func (c Chunk) splitAtPosition(at int64) (head, tail Chunk) {
	if c.MessageEnds == nil {
		return c.SplitAtByte(int(at - c.From))
	}
	n := 0
	for _, end := range c.MessageEnds {
		if end.Position > at {
			break
		}
		n += end.Bytes
	}
	head, tail = c.SplitAtByte(n)
	head.To = at
	tail.From = at
	return head, tail
}

// Positions maps each fragment to the position of its next record.
type Positions map[string]int64

// SampleCheck reports whether a sample is enough to infer a stream's columns.
type SampleCheck func(text []byte, name string) bool

// Source is an input that never ends.
type Source interface {
	// Sample waits for the first record, and then until check accepts the sample, the input ends, or SampleBytes
	// were read. It returns the start of the input, and the name of the sampled file if there is one. Sampling
	// consumes nothing: Run still delivers these records.
	Sample(ctx context.Context, check SampleCheck) (text []byte, name string, err error)
	// Since returns the position of each fragment's first record after the given time, as far as the source can
	// tell.
	Since(ctx context.Context, at time.Time) (Positions, error)
	// Run delivers records to the buffer, starting at the given positions, until ctx or the input ends. A fragment
	// without a position is read from its start. Run announces all existing fragments before it delivers the first
	// record; see Buffer.MarkFragmentsAnnounced.
	Run(ctx context.Context, text TextFormat, from Positions, to *Buffer) error
}

// defaultBufferBytes is the default for Buffer.MaxBytes.
const defaultBufferBytes = 8 << 20

// Buffer holds the records that are read and not yet processed.
type Buffer struct {
	// MaxBytes is how many bytes may wait before the source blocks.
	MaxBytes int64
	// Dialect is used by Take to find record boundaries in a chunk that is too large. If it is nil, Take doesn't
	// split such chunks.
	Dialect *textreader.Dialect
	// FullBatchRecords is the number of records that complete a batch. If it is set, the buffer counts records, and
	// needs a Dialect.
	FullBatchRecords int64
	// ReadFilesSequentially asks a source of files to deliver one file's backlog after another. Otherwise all files
	// advance together, which a stream with GROUP BY or DISTINCT needs for its watermark and its replay.
	ReadFilesSequentially bool

	lock               sync.Mutex
	chunks             []Chunk
	bufferedBytes      int64
	bufferedRecords    int64
	isSourceBlocked    bool                 // a chunk waits for room
	unblockedAt        time.Time            // when Take last made room for such a chunk
	metadataBytes      int64                // the size of the messages' metadata, which also counts toward MaxBytes
	idleSince          map[string]time.Time // when each fragment ran out of input; zero if it has input
	lastSeenEmptyAt    map[string]time.Time // when MarkIdle was last called for each fragment
	lastContactAt      time.Time            // when the source last confirmed which fragments are empty; see RecordSourceContact
	unreadByFragment   map[string]int64     // each fragment's unread input, in bytes or messages
	losses             InputLosses
	existingFiles      map[string]bool // the fragments whose files exist
	rotatedFiles       map[string]bool // see markRotatedFiles
	forgottenFragments []string        // fragments whose positions the source may drop
	isReaderStarved    bool            // Take could use none of the chunks, so Put may add one even if the buffer is full
	fragmentsAnnounced bool            // see MarkFragmentsAnnounced
	hasEnded           bool
	sourceErr          error
	inputAvailable     chan struct{} // signalled when a chunk is added or the input ends
	spaceAvailable     chan struct{} // signalled when Take may have made room

	fileNames  map[string]string // the file name of each fragment
	knownFiles KnownFiles

	processedPositions    Positions // the positions that the stream has processed
	hasProcessedPositions bool      // SetProcessed was called

	skipped      map[string][]SkippedInput // by fragment, in the order of their positions
	skippedBytes int64                     // the memory that they take

	arrivalMeter arrivalMeter
	onBlocked    func() // called regularly while Put waits; only the source's goroutine uses it
}

// NewBuffer returns an empty buffer.
func NewBuffer() *Buffer {
	return &Buffer{
		MaxBytes:           defaultBufferBytes,
		idleSince:          map[string]time.Time{},
		lastSeenEmptyAt:    map[string]time.Time{},
		unreadByFragment:   map[string]int64{},
		rotatedFiles:       map[string]bool{},
		inputAvailable:     make(chan struct{}, 1),
		spaceAvailable:     make(chan struct{}, 1),
		fileNames:          map[string]string{},
		knownFiles:         KnownFiles{Files: map[string]KnownFile{}},
		processedPositions: Positions{},
		skipped:            map[string][]SkippedInput{},
	}
}

// Put adds a chunk as soon as there is room. If c.ProducedAt is in the future, it is set to now.
func (b *Buffer) Put(ctx context.Context, c Chunk) error {
	if now := time.Now(); c.ProducedAt.After(now) {
		c.ProducedAt = now
	}
	c.recordCount = b.countRecords(&c)

	for !b.tryPut(c) {
		if b.onBlocked != nil {
			b.onBlocked()
		}
		select {
		case <-b.spaceAvailable:
		case <-time.After(BacklogPollInterval):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return nil
}

// tryPut adds a chunk if there is room, and reports whether it did.
func (b *Buffer) tryPut(c Chunk) bool {
	b.lock.Lock()
	defer b.lock.Unlock()

	b.fragmentsAnnounced = true
	// Mark the fragment as having input, even if the chunk must still wait for room.
	b.idleSince[c.Fragment] = time.Time{}
	if b.FullBatchRecords > 0 { // each chunk may complete the batch, even one that is refused or joined to the last
		c.bufferedAt = time.Now()
		notifyNonBlocking(b.inputAvailable)
	}

	b.isSourceBlocked = !b.hasCapacityFor(&c)
	if b.isSourceBlocked {
		return false
	}
	if b.isReaderStarved {
		b.isReaderStarved = false
		notifyNonBlocking(b.inputAvailable)
	}

	// The records can't have arrived before the fragment was last seen empty. Their timestamp may still be older,
	// if they were copied from elsewhere.
	c.WrittenAt = cmp.Or(c.WrittenAt, c.ProducedAt)
	if c.WrittenAt.Before(b.lastSeenEmptyAt[c.Fragment]) {
		c.WrittenAt = b.lastSeenEmptyAt[c.Fragment]
	}

	b.bufferedBytes += c.size()
	b.bufferedRecords += c.recordCount
	b.metadataBytes += c.metadataBytes()
	if !b.arrivalMeter.isReportedBySource {
		b.arrivalMeter.arrivedBytes += float64(c.size())
	}

	if n := len(b.chunks); n > 0 && b.chunks[n-1].canMergeWith(&c) {
		b.chunks[n-1].appendChunk(c)
		return true
	}
	b.chunks = append(b.chunks, c)
	notifyNonBlocking(b.inputAvailable)
	return true
}

// MaxChunkTimeSpan is how far apart in time the records of one chunk may be.
const MaxChunkTimeSpan = 10 * time.Millisecond

// canMergeWith reports whether the chunk next directly follows c, and whether the two are small enough and close enough
// in time to merge.
func (c *Chunk) canMergeWith(next *Chunk) bool {
	const maxMergedBytes = 1 << 20
	isAdjacent := c.Fragment == next.Fragment && c.To == next.From
	isCloseInTime := next.ProducedAt.Sub(c.ProducedAt) < MaxChunkTimeSpan && next.bufferedAt.Sub(c.bufferedAt) < MaxChunkTimeSpan
	// A chunk without extent must remain, because a replay may have to stop at its position; see putSkipped.
	isAlike := c.From < c.To && slices.Equal(c.Columns, next.Columns)
	return isAdjacent && isCloseInTime && isAlike && len(c.Text)+len(next.Text) <= maxMergedBytes
}

// MarkHasInput marks a fragment as having input that the source is about to read.
func (b *Buffer) MarkHasInput(fragment string) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.idleSince[fragment] = time.Time{}
}

// SetFileName records the name of a fragment's file.
func (b *Buffer) SetFileName(fragment, name string) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.fileNames[fragment] = name
}

// DisplayName returns the name by which a fragment is shown to the user. For a partition or a pipe, this comes from the
// fragment's ID.
func (b *Buffer) DisplayName(fragment string) string {
	b.lock.Lock()
	defer b.lock.Unlock()
	if _, isPartition := b.processedPositions[fragment]; isPartition {
		return path.Dir(fragment) // strip the topic's ID; see kafka.PartitionKey
	}
	return cmp.Or(b.fileNames[fragment], fragment)
}

// MarkIdle records that there is nothing more to read in a fragment now.
func (b *Buffer) MarkIdle(fragment string) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.lastSeenEmptyAt[fragment] = time.Now()
	if b.idleSince[fragment].IsZero() {
		b.idleSince[fragment] = b.lastSeenEmptyAt[fragment]
	}
}

// UnreachableTimeout is how long a source may go without answering before it counts as unreachable.
const UnreachableTimeout = 2 * time.Second

// RecordSourceContact records that the source was reachable at the given time, and that the fragments passed to
// MarkIdle were still empty. A source that can become unreachable must call RecordSourceContact before its first call
// to MarkIdle, and again after each answer from its server.
func (b *Buffer) RecordSourceContact(at time.Time) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.lastContactAt = at
}

// LastSourceContact returns the time that was last passed to RecordSourceContact. If RecordSourceContact was never
// called, it returns the current time, because a finite source's fragments stay empty once they are read.
func (b *Buffer) LastSourceContact() time.Time {
	b.lock.Lock()
	defer b.lock.Unlock()
	return cmp.Or(b.lastContactAt, time.Now())
}

// CaughtUpUntil returns a time before which all input that has reached the source is read. It is zero if none is known.
func (b *Buffer) CaughtUpUntil() time.Time {
	b.lock.Lock()
	defer b.lock.Unlock()
	if !b.fragmentsAnnounced {
		return time.Time{}
	}

	// A fragment with unread input was last caught up when it was last seen empty.
	until := cmp.Or(b.lastContactAt, time.Now())
	for fragment, idleSince := range b.idleSince {
		if emptyAt := b.lastSeenEmptyAt[fragment]; idleSince.IsZero() && emptyAt.Before(until) {
			until = emptyAt
		}
	}
	return until
}

// OldestWrittenAt returns Chunk.WrittenAt of the oldest chunk, or zero if the buffer is empty.
func (b *Buffer) OldestWrittenAt() time.Time {
	b.lock.Lock()
	defer b.lock.Unlock()
	if len(b.chunks) == 0 {
		return time.Time{}
	}
	return b.chunks[0].WrittenAt
}

// InputLosses describes input records that never reach the stream's steps.
type InputLosses struct {
	// MissedRecords counts the records that were deleted before they were read.
	MissedRecords int64
	// Notes are for the job's log.
	Notes []*pb.Note
}

// maxInputNotes is the maximum number of notes kept in InputLosses.Notes.
const maxInputNotes = 100

// AddNote adds a note for the user to the result of TakeLosses.
func (b *Buffer) AddNote(n *pb.Note) {
	b.lock.Lock()
	defer b.lock.Unlock()
	if len(b.losses.Notes) < maxInputNotes {
		b.losses.Notes = append(b.losses.Notes, n)
	}
}

// RecordMissed counts records that were deleted before they were read.
func (b *Buffer) RecordMissed(records int64) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.losses.MissedRecords += records
}

// TakeLosses returns the losses since the last call.
func (b *Buffer) TakeLosses() (lost InputLosses) {
	b.lock.Lock()
	defer b.lock.Unlock()
	lost = b.losses
	b.losses = InputLosses{}
	return lost
}

// EndInput records that the input has ended, with or without an error.
func (b *Buffer) EndInput(err error) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.hasEnded = true
	b.sourceErr = err
	notifyNonBlocking(b.inputAvailable)
}

func notifyNonBlocking(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// InputAvailable is signalled when a chunk is added, and at the end.
func (b *Buffer) InputAvailable() <-chan struct{} { return b.inputAvailable }

// PendingInput returns the number of buffered bytes, the time at which the oldest chunk was produced, and whether the
// input has ended.
func (b *Buffer) PendingInput() (bytes int64, since time.Time, ended bool, err error) {
	b.lock.Lock()
	defer b.lock.Unlock()
	if len(b.chunks) > 0 {
		since = b.chunks[0].ProducedAt
	}
	return b.bufferedBytes, since, b.hasEnded, b.sourceErr
}

// Take removes and returns the next chunks that arrived before the given time, up to about maxBytes. If the
// argument until is not nil, Take returns no records beyond its positions, which lets a replay stop at the committed
// offsets.
func (b *Buffer) Take(maxBytes int64, before time.Time, until Positions) []Chunk {
	return b.TakeRecords(math.MaxInt64, maxBytes, before, until)
}

// TakeRecords is like Take, but returns at most maxRecords records. The buffer must count records.
func (b *Buffer) TakeRecords(maxRecords, maxBytes int64, before time.Time, until Positions) []Chunk {
	b.lock.Lock()
	defer b.lock.Unlock()

	// Each chunk that is visited, or each half of it, ends up in taken or in skipped, which returns to the buffer.
	var taken, skipped []Chunk
	size := int64(0)
	unvisited := b.chunks
	for full := false; len(unvisited) > 0 && maxRecords > 0 && !full; {
		c := unvisited[0]
		exceedsMaxBytes := size > 0 && size+c.size() > maxBytes
		if exceedsMaxBytes || c.ProducedAt.After(before) {
			break
		}
		unvisited[0] = Chunk{} // let the garbage collector free the text
		unvisited = unvisited[1:]

		// Cut off the records beyond the fragment's position in until.
		var beyondLimit []Chunk
		if at := until[c.Fragment]; until != nil && at < c.To {
			if at <= c.From {
				skipped = append(skipped, c)
				continue
			}
			head, tail := b.splitRecordCount(c.splitAtPosition(at))
			c = head
			beyondLimit = []Chunk{tail}
		}

		// Cut off the records that exceed maxBytes or maxRecords.
		if n := min(c.fittingPrefixLength(maxBytes, b.Dialect), b.firstRecordsLength(maxRecords, &c)); n < len(c.Text) {
			head, tail := b.splitRecordCount(c.SplitAtByte(n))
			c = head
			skipped = append(skipped, tail)
			full = true
		}

		taken = append(taken, c)
		skipped = append(skipped, beyondLimit...)
		size += c.size()
		maxRecords -= c.recordCount
		b.bufferedRecords -= c.recordCount
		b.metadataBytes -= c.metadataBytes()
	}

	b.chunks = unvisited
	if len(skipped) > 0 {
		b.chunks = append(skipped, unvisited...)
	}
	b.bufferedBytes -= size

	// Wake the source, and also the reader if more input remains.
	if b.isSourceBlocked {
		b.isSourceBlocked = false
		b.unblockedAt = time.Now()
	}
	b.isReaderStarved = until != nil && len(taken) == 0
	notifyNonBlocking(b.spaceAvailable)
	if len(taken) > 0 && len(b.chunks) > 0 {
		notifyNonBlocking(b.inputAvailable)
	}
	return mergeAdjacentChunks(taken)
}

// PutBack returns chunks that were taken to the front of the buffer, even if the buffer is full.
func (b *Buffer) PutBack(chunks []Chunk) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.chunks = slices.Concat(chunks, b.chunks)
	for i := range chunks {
		c := &b.chunks[i]
		c.Text = slices.Clip(c.Text)
		c.MessageEnds = slices.Clip(c.MessageEnds)
		c.recordCount = b.countRecords(c)
		b.bufferedBytes += c.size()
		b.bufferedRecords += c.recordCount
		b.metadataBytes += c.metadataBytes()
	}
	notifyNonBlocking(b.inputAvailable)
}

// TakeEmptyChunks removes and returns all buffered chunks, provided that none of them contains a record. Such chunks
// only advance positions, for example past a tombstone or the end of a transaction.
func (b *Buffer) TakeEmptyChunks() (taken []Chunk) {
	b.lock.Lock()
	defer b.lock.Unlock()
	if b.bufferedBytes == 0 {
		taken = b.chunks
		b.chunks = nil
	}
	return taken
}

// mergeAdjacentChunks joins consecutive chunks of each fragment, since the steps have a fixed cost per chunk.
func mergeAdjacentChunks(chunks []Chunk) (joined []Chunk) {
	last := map[string]int{} // the index of each fragment's last chunk
	for _, c := range chunks {
		if i, known := last[c.Fragment]; known && joined[i].To == c.From && slices.Equal(joined[i].Columns, c.Columns) {
			joined[i].appendChunk(c)
			continue
		}
		// Clip the slices, so that appending to them can't overwrite another chunk that shares their memory.
		c.Text = slices.Clip(c.Text)
		c.MessageEnds = slices.Clip(c.MessageEnds)
		last[c.Fragment] = len(joined)
		joined = append(joined, c)
	}
	return joined
}

// appendChunk appends the records of the following chunk to c.
func (c *Chunk) appendChunk(next Chunk) {
	c.Text = append(c.Text, next.Text...)
	c.MessageEnds = append(c.MessageEnds, next.MessageEnds...)
	c.To = next.To
	c.recordCount += next.recordCount
}

// IdleSinceByFragment returns the time at which each fragment ran out of input. The time is zero for a fragment with
// unread input.
func (b *Buffer) IdleSinceByFragment() map[string]time.Time {
	b.lock.Lock()
	defer b.lock.Unlock()
	all := maps.Clone(b.idleSince)
	for _, c := range b.chunks {
		all[c.Fragment] = time.Time{}
	}
	return all
}

// MarkFragmentsAnnounced records that the source has announced all the fragments that exist, with MarkHasInput or
// MarkIdle. A call to Put has the same effect.
func (b *Buffer) MarkFragmentsAnnounced() {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.fragmentsAnnounced = true
}

// clearFragmentsAnnounced undoes MarkFragmentsAnnounced, because another source takes over.
func (b *Buffer) clearFragmentsAnnounced() {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.fragmentsAnnounced = false
}

// AreFragmentsAnnounced reports whether MarkFragmentsAnnounced was called. Until then, a fragment that is missing from
// IdleSinceByFragment may still exist and have old records, so no window may close.
func (b *Buffer) AreFragmentsAnnounced() bool {
	b.lock.Lock()
	defer b.lock.Unlock()
	return b.fragmentsAnnounced
}

// SchemaChangeError is the error that a source returns when a message's schema doesn't fit the columns in
// TextFormat.EvolvableColumns. The source stops before that message.
type SchemaChangeError struct {
	// Columns are the stream's columns, extended to fit the message's schema.
	Columns []*workpb.Column
}

func (*SchemaChangeError) Error() string { return "a schema has new columns" }

// metadataBytes returns the total size of the message metadata (MessageEnd.Envelope) in a chunk.
func (c *Chunk) metadataBytes() (n int64) {
	for _, end := range c.MessageEnds {
		n += int64(len(end.Envelope))
	}
	return n
}
