// Package sources reads pipes and growing files for streams, and buffers the records of any connector. It delivers
// whole records with their positions. Package stream decides when they are processed.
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

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Piece is a series of consecutive records of one fragment.
type Piece struct {
	// Fragment identifies a file, a partition or a pipe, even after a rename. Name is used in messages to the
	// user.
	Fragment, Name string
	// From is the position of the first record, and To the position after the last.
	From, To int64
	// Columns are the fragment's column names, if they differ from the input's.
	Columns []string
	// Text holds the records, each followed by a newline.
	Text []byte
	// Ends holds the end of each message, for sources such as Kafka whose positions are not byte offsets.
	Ends []End
	// Came is when the first record was produced, as far as that is known.
	Came time.Time
	// Written is roughly when the records reached the source. If it is zero, Buffer.Put sets it to the value of
	// Came.
	Written time.Time

	// These are set only in a buffer that counts records; see Buffer.Batch.
	records int64
	read    time.Time // when the piece entered the buffer
}

// size returns the number of bytes.
func (p *Piece) size() int64 { return int64(len(p.Text)) }

// End describes where a message ends within a piece. Each message is one record.
type End = reader.Message

// Cut splits a piece after n bytes, which must be a record boundary. If n falls inside a message, the whole
// message goes into the head, because no position can point into a message.
func (p Piece) Cut(n int) (head, tail Piece) {
	head = p
	tail = p
	head.To = p.From + int64(n)
	if p.Ends != nil {
		count := 0
		size := 0
		for head.To = p.From; size < n; count++ {
			size += p.Ends[count].Bytes
			head.To = p.Ends[count].Position
		}
		head.Ends = p.Ends[:count]
		tail.Ends = p.Ends[count:]
		n = size
	}
	head.Text = p.Text[:n]
	tail.Text = p.Text[n:]
	tail.From = head.To
	return head, tail
}

// fitting returns the length of the longest prefix of whole records that fits into `most` bytes. The prefix always
// includes the first record, and never splits a message. If dialect is nil, fitting returns the length of the
// whole piece.
func (p *Piece) fitting(most int64, dialect *reader.Dialect) (n int) {
	if dialect == nil || int64(len(p.Text)) <= most {
		return len(p.Text)
	}
	if p.Ends == nil {
		n, _ = dialect.Whole(p.Text[:most], false)
		return max(n, dialect.End(p.Text, true))
	}
	for _, end := range p.Ends {
		if n > 0 && int64(n+end.Bytes) > most {
			return n
		}
		n += end.Bytes
	}
	return len(p.Text)
}

// until splits a piece at a position.
func (p Piece) until(at int64) (head, tail Piece) {
	if p.Ends == nil {
		return p.Cut(int(at - p.From))
	}
	n := 0
	for _, end := range p.Ends {
		if end.Position > at {
			break
		}
		n += end.Bytes
	}
	head, tail = p.Cut(n)
	head.To = at
	tail.From = at
	return head, tail
}

// Positions maps each fragment to the position of its next record.
type Positions map[string]int64

// Source is an input that never ends.
type Source interface {
	// Sample waits for the first record. It returns the start of the input, and the name of the sampled file if
	// there is one. Sampling consumes nothing: Run still delivers these records.
	Sample(ctx context.Context) (text []byte, name string, err error)
	// Since returns the position of each fragment's first record after the given time, as far as the source can
	// tell.
	Since(ctx context.Context, at time.Time) (Positions, error)
	// Run delivers records to the buffer, starting at the given positions, until ctx or the input ends. A fragment
	// without a position is read from its start. Run announces all existing fragments before it delivers the first
	// record; see Buffer.Start.
	Run(ctx context.Context, text Text, from Positions, to *Buffer) error
}

// maxBuffer is the default for Buffer.Most.
const maxBuffer = 8 << 20

// Buffer holds the records that are read and not yet processed.
type Buffer struct {
	// Most is how many bytes may wait before the source blocks.
	Most int64
	// Dialect is used by Take to find record boundaries in a piece that is too large. If it is nil, Take doesn't
	// split such pieces.
	Dialect *reader.Dialect
	// Batch is the number of records that complete a batch. If it is set, the buffer counts records, and needs a
	// Dialect.
	Batch int64
	// FileByFile asks a source of files to deliver one file's backlog after another. Otherwise all files advance
	// together, which a stream with GROUP BY or DISTINCT needs for its watermark and its replay.
	FileByFile bool

	lock      sync.Mutex
	pieces    []Piece
	bytes     int64
	records   int64
	refused   bool                 // a piece waits for room
	resumed   time.Time            // when Take last made room for such a piece
	envelopes int64                // the size of the messages' metadata, which also counts toward the limit Most
	fragments map[string]time.Time // when each fragment ran out of input; zero if it has input
	rested    map[string]time.Time // when Rest was last called for each fragment
	heard     time.Time            // when the source last confirmed which fragments are empty; see Hear
	unread    map[string]int64     // each fragment's unread input, in bytes or messages
	lost      Lost
	listed    map[string]bool // the fragments whose files exist
	rotated   map[string]bool // see markRotated
	forgotten []string        // fragments whose positions the source may drop
	starved   bool            // Take could use none of the pieces, so Put may add one even if the buffer is full
	started   bool            // see Start
	ended     bool
	err       error
	news      chan struct{} // signalled when a piece is added or the input ends
	room      chan struct{} // signalled when Take may have made room

	names map[string]string // the file name of each fragment
	known Known

	processed Positions // the positions that the stream has processed
	writes    bool      // SetProcessed was called

	flow    flow
	blocked func() // called regularly while Put waits; only the source's goroutine uses it
}

// NewBuffer returns an empty buffer.
func NewBuffer() *Buffer {
	return &Buffer{
		Most: maxBuffer, fragments: map[string]time.Time{}, names: map[string]string{}, unread: map[string]int64{},
		known: Known{Files: map[string]KnownFile{}}, rotated: map[string]bool{},
		rested: map[string]time.Time{}, processed: Positions{}, news: make(chan struct{}, 1), room: make(chan struct{}, 1),
	}
}

// Put adds a piece as soon as there is room. If p.Came is in the future, it is set to now.
func (b *Buffer) Put(ctx context.Context, p Piece) error {
	if now := time.Now(); p.Came.After(now) {
		p.Came = now
	}
	p.records = b.count(&p)
	for !b.put(p) {
		if b.blocked != nil {
			b.blocked()
		}
		select {
		case <-b.room:
		case <-time.After(MeasureEvery):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return nil
}

func (b *Buffer) put(p Piece) bool {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.started = true
	// Mark the fragment as having input, even if the piece must still wait for room.
	b.fragments[p.Fragment] = time.Time{}
	if b.Batch > 0 { // each piece may complete the batch, even one that is refused or joined to the last
		p.read = time.Now()
		signal(b.news)
	}
	b.refused = !b.hasRoom(&p)
	if b.refused {
		return false
	}
	if b.starved {
		b.starved = false
		signal(b.news)
	}
	// The records can't have arrived before the fragment was last seen empty. Their timestamp may still be older,
	// if they were copied from elsewhere.
	p.Written = cmp.Or(p.Written, p.Came)
	if p.Written.Before(b.rested[p.Fragment]) {
		p.Written = b.rested[p.Fragment]
	}
	b.bytes += p.size()
	b.records += p.records
	b.envelopes += p.envelopeBytes()
	if !b.flow.measured {
		b.flow.arrived += float64(p.size())
	}
	if n := len(b.pieces); n > 0 && b.pieces[n-1].joins(&p) {
		b.pieces[n-1].extend(p)
		return true
	}
	b.pieces = append(b.pieces, p)
	signal(b.news)
	return true
}

// AtOnce is how far apart in time the records of one piece may be.
const AtOnce = 10 * time.Millisecond

// joins reports whether the piece next directly follows p, and whether the two are small enough and close enough
// in time to merge.
func (p *Piece) joins(next *Piece) bool {
	const large = 1 << 20
	follows := p.Fragment == next.Fragment && p.To == next.From
	atOnce := next.Came.Sub(p.Came) < AtOnce && next.read.Sub(p.read) < AtOnce
	return follows && atOnce && len(p.Text)+len(next.Text) <= large
}

// Expect marks a fragment as having input that the source is about to read.
func (b *Buffer) Expect(fragment string) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.fragments[fragment] = time.Time{}
}

// SetName records the name of a fragment's file.
func (b *Buffer) SetName(fragment, name string) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.names[fragment] = name
}

// Name returns the name by which a fragment is shown to the user. For a partition or a pipe, this comes from the
// fragment's ID.
func (b *Buffer) Name(fragment string) string {
	b.lock.Lock()
	defer b.lock.Unlock()
	if _, isPartition := b.processed[fragment]; isPartition {
		return path.Dir(fragment) // strip the topic's ID; see kafka.Key
	}
	return cmp.Or(b.names[fragment], fragment)
}

// Rest notes that there is nothing more to read in a fragment now.
func (b *Buffer) Rest(fragment string) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.rested[fragment] = time.Now()
	if b.fragments[fragment].IsZero() {
		b.fragments[fragment] = b.rested[fragment]
	}
}

// Outage is how long a source may go without answering before it counts as unreachable.
const Outage = 2 * time.Second

// Hear records that the source was reachable at the given time, and that the fragments passed to Rest were still
// empty. A source that can become unreachable must call Hear before its first call to Rest, and again after each
// answer from its server.
func (b *Buffer) Hear(at time.Time) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.heard = at
}

// Heard returns the time that was last passed to Hear. If Hear was never called, it returns the current time,
// because a finite source's fragments stay empty once they are read.
func (b *Buffer) Heard() time.Time {
	b.lock.Lock()
	defer b.lock.Unlock()
	return cmp.Or(b.heard, time.Now())
}

// ReadUpTo returns a time before which all input that has reached the source is read. It is zero if none is known.
func (b *Buffer) ReadUpTo() time.Time {
	b.lock.Lock()
	defer b.lock.Unlock()
	if !b.started {
		return time.Time{}
	}
	until := cmp.Or(b.heard, time.Now())
	for fragment, quiet := range b.fragments {
		if rested := b.rested[fragment]; quiet.IsZero() && rested.Before(until) {
			until = rested
		}
	}
	return until
}

// FirstWritten returns Piece.Written of the oldest piece, or zero if the buffer is empty.
func (b *Buffer) FirstWritten() time.Time {
	b.lock.Lock()
	defer b.lock.Unlock()
	if len(b.pieces) == 0 {
		return time.Time{}
	}
	return b.pieces[0].Written
}

// Lost describes input records that never reach the stream's steps.
type Lost struct {
	// Missed counts the records that were deleted before they were read.
	Missed int64
	// Bad holds the beginning of each record that was too long.
	Bad []*processor.BadRecord
	// Notes are sentences for the job's log.
	Notes []string
}

// maxNotes is the maximum number of notes kept in Lost.Notes.
const maxNotes = 100

// Note adds a sentence for the user to the result of Lost.
func (b *Buffer) Note(sentence string) {
	b.lock.Lock()
	defer b.lock.Unlock()
	if len(b.lost.Notes) < maxNotes {
		b.lost.Notes = append(b.lost.Notes, sentence)
	}
}

// Miss counts records that were deleted before they were read.
func (b *Buffer) Miss(records int64) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.lost.Missed += records
}

// DeadLetter reports a record that was dropped because it is too long.
func (b *Buffer) DeadLetter(bad *processor.BadRecord) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.lost.Bad = append(b.lost.Bad, bad)
	signal(b.news)
}

// Lost returns the losses since the last call.
func (b *Buffer) Lost() (lost Lost) {
	b.lock.Lock()
	defer b.lock.Unlock()
	lost = b.lost
	b.lost = Lost{}
	return lost
}

// End notes that the input has ended, with or without an error.
func (b *Buffer) End(err error) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.ended = true
	b.err = err
	signal(b.news)
}

func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// News is signalled when a piece is added, and at the end.
func (b *Buffer) News() <-chan struct{} { return b.news }

// Waiting returns the number of buffered bytes, the time at which the oldest piece was produced, and whether the
// input has ended.
func (b *Buffer) Waiting() (bytes int64, since time.Time, ended bool, err error) {
	b.lock.Lock()
	defer b.lock.Unlock()
	if len(b.pieces) > 0 {
		since = b.pieces[0].Came
	}
	return b.bytes, since, b.ended, b.err
}

// Take removes and returns the next pieces that arrived before the given time, up to about `most` bytes. If the
// argument `until` is not nil, Take returns no records beyond its positions.
func (b *Buffer) Take(most int64, before time.Time, until Positions) []Piece {
	return b.TakeRecords(math.MaxInt64, most, before, until)
}

// TakeRecords is like Take, but returns at most the given number of records. The buffer must count records.
func (b *Buffer) TakeRecords(records, most int64, before time.Time, until Positions) []Piece {
	b.lock.Lock()
	defer b.lock.Unlock()
	var taken, left []Piece
	size := int64(0)
	rest := b.pieces
	for full := false; len(rest) > 0 && records > 0 && !full; {
		p := rest[0]
		if size > 0 && size+p.size() > most || p.Came.After(before) {
			break
		}
		rest[0], rest = Piece{}, rest[1:]
		var tails []Piece
		if at := until[p.Fragment]; until != nil && at < p.To {
			if at <= p.From {
				left = append(left, p)
				continue
			}
			head, tail := b.recount(p.until(at))
			p, tails = head, []Piece{tail}
		}
		if n := min(p.fitting(most, b.Dialect), b.lengthOf(records, &p)); n < len(p.Text) {
			head, tail := b.recount(p.Cut(n))
			p = head
			left = append(left, tail)
			full = true
		}
		taken = append(taken, p)
		left = append(left, tails...)
		size += p.size()
		records -= p.records
		b.records -= p.records
		b.envelopes -= p.envelopeBytes()
	}
	b.pieces = rest
	if len(left) > 0 {
		b.pieces = append(left, rest...)
	}
	b.bytes -= size
	if b.refused {
		b.refused = false
		b.resumed = time.Now()
	}
	b.starved = until != nil && len(taken) == 0
	signal(b.room)
	if len(taken) > 0 && len(b.pieces) > 0 {
		signal(b.news)
	}
	return together(taken)
}

// TakeEmpty removes and returns all buffered pieces, provided that none of them contains a record. Such pieces
// only advance positions, for example past a tombstone or the end of a transaction.
func (b *Buffer) TakeEmpty() (taken []Piece) {
	b.lock.Lock()
	defer b.lock.Unlock()
	if b.bytes == 0 {
		taken = b.pieces
		b.pieces = nil
	}
	return taken
}

// together joins consecutive pieces of each fragment, since the steps have a fixed cost per piece.
func together(pieces []Piece) (joined []Piece) {
	last := map[string]int{} // the index of each fragment's last piece
	for _, p := range pieces {
		if i, known := last[p.Fragment]; known && joined[i].To == p.From {
			joined[i].extend(p)
			continue
		}
		// Clip the slices, so that appending to them can't overwrite another piece that shares their memory.
		p.Text = slices.Clip(p.Text)
		p.Ends = slices.Clip(p.Ends)
		last[p.Fragment] = len(joined)
		joined = append(joined, p)
	}
	return joined
}

// extend appends the records of the following piece to p.
func (p *Piece) extend(next Piece) {
	p.Text = append(p.Text, next.Text...)
	p.Ends = append(p.Ends, next.Ends...)
	p.To = next.To
	p.records += next.records
}

// Fragments returns the time at which each fragment ran out of input. The time is zero for a fragment with unread
// input.
func (b *Buffer) Fragments() map[string]time.Time {
	b.lock.Lock()
	defer b.lock.Unlock()
	all := maps.Clone(b.fragments)
	for _, p := range b.pieces {
		all[p.Fragment] = time.Time{}
	}
	return all
}

// Start notes that the source has announced all the fragments that exist, with Expect or Rest. Put implies Start.
func (b *Buffer) Start() {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.started = true
}

// awaitStart undoes Start, because another source takes over.
func (b *Buffer) awaitStart() {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.started = false
}

// Started reports whether Start was called. Until then, a fragment that is missing from Fragments may still exist
// and have old records, so no window may close.
func (b *Buffer) Started() bool {
	b.lock.Lock()
	defer b.lock.Unlock()
	return b.started
}

// NeedsColumns is the error that a source returns when a message's schema doesn't fit the columns in Text.Growing.
// The source stops before that message.
type NeedsColumns struct {
	// Columns are the stream's columns, extended to fit the message's schema.
	Columns []*workpb.Column
}

func (*NeedsColumns) Error() string { return "a schema has new columns" }

// envelopeBytes returns the total size of the message metadata (End.Envelope) in a piece.
func (p *Piece) envelopeBytes() (n int64) {
	for _, end := range p.Ends {
		n += int64(len(end.Envelope))
	}
	return n
}
