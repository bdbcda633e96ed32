package python

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/processor/command"
)

// talk is one batch on its way to the function and back. The frames that it is
// made of are told in runner.py.
type talk struct {
	*function
	ctx     context.Context
	attempt *processor.Attempt
	in      processor.Input
	out     processor.Output

	enough atomic.Bool // the function has failed, and wants no more of the batch
	mu     sync.Mutex
	blocks []block // that were sent and are not done
	since  time.Time
}

// block is a piece of a batch: the records of one frame.
type block struct {
	file    string
	offsets []int64 // where each record lies in the file; -1 where that is unknown
	bytes   int64
	// placed knows the places, where it isn't nil: offsets are its rows then.
	placed processor.Placed
}

// place is where the record with an offset of the block's lies.
func (b block) place(offset int64) (file string, at int64) {
	if b.placed != nil {
		return b.placed.Place(int(offset))
	}
	return b.file, offset
}

// placeOf is where a record of the block lies.
func (b block) placeOf(number int) (file string, offset int64) {
	if number < 0 || number >= len(b.offsets) {
		return b.file, -1
	}
	return b.place(b.offsets[number])
}

const (
	// A block has fewRecords until their speed is known, and then as many as take
	// about blockTime: so what is done is soon known of slow functions, too.
	fewRecords, mostRecords = 16, 4096
	blockTime               = 100 * time.Millisecond
	// blockBytes is about how much a block has at the most.
	blockBytes = 256 << 10
	// headerBytes are the letter and the length that begin a frame.
	headerBytes = 5
)

// errEnough ends the sending of a batch that has failed.
var errEnough = errors.New("the function wants no more of the batch")

// Send writes the batch.
func (t *talk) Send(to io.Writer, first bool) error {
	if first {
		if err := t.introduce(to); err != nil {
			return err
		}
	}
	if err := t.sendBatch(to); err != nil && !errors.Is(err, errEnough) {
		return err
	}
	return send(to, 'E', make([]byte, headerBytes))
}

func (t *talk) sendBatch(to io.Writer) error {
	if !t.options.GetBatches() {
		return t.sendRecords(to)
	}
	if err := send(to, 'T', make([]byte, headerBytes)); err != nil {
		return err
	}
	return command.WriteArrow(t.ctx, t.attempt, t.in, to)
}

// introduce tells a new process which function it is about.
func (t *talk) introduce(to io.Writer) error {
	p := append(make(pickle, headerBytes), 0x80, 4, '}', '(')
	p = p.text("path").text(t.path).text("function").text(t.name)
	p = p.text("text").text(t.options.GetModule()).text("batches").boolean(t.options.GetBatches())
	p = p.text("search").text(t.search())
	return send(to, 'M', append(p, 'u', '.'))
}

// search says when imports look in the module's folder. A file that another job wrote there
// must not replace an installed module.
func (t *talk) search() string {
	switch {
	case !t.shared:
		return "first"
	case filepath.IsAbs(t.path):
		return "last"
	case t.attempt.Programs != nil:
		if uploads, _ := t.attempt.Programs(); uploads != "" {
			return "first"
		}
	}
	return "never" // it would be the worker's working folder
}

// send writes a frame, whose header has its room at the beginning.
func send(to io.Writer, kind byte, frame []byte) error {
	frame[0] = kind
	binary.LittleEndian.PutUint32(frame[1:], uint32(len(frame)-headerBytes))
	_, err := to.Write(frame)
	return err
}

// first is the block whose records the function is at.
func (t *talk) first() block {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.blocks) == 0 {
		return block{}
	}
	return t.blocks[0]
}

// done counts the first block, and suits the next ones to the time that it took.
func (t *talk) done() {
	b := t.first()
	if t.attempt.Read != nil {
		t.attempt.Read(int64(len(b.offsets)), b.bytes)
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.blocks) > 0 {
		t.blocks = t.blocks[1:]
	}
	took := time.Since(t.since)
	t.since = t.since.Add(took)
	if took < blockTime {
		t.pace.Store(min(2*t.pace.Load(), mostRecords))
	} else {
		t.pace.Store(max(t.pace.Load()/2, 1))
	}
}
