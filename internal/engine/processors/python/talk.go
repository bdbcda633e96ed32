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

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/command"
)

// talk sends one batch to the function's process, and receives the results. runner.py describes
// the frames.
type talk struct {
	*function
	ctx     context.Context
	attempt *processor.Attempt
	in      processor.Input
	out     processor.Output

	failed atomic.Bool // the function has raised an exception, so the rest is not sent
	mu     sync.Mutex
	blocks []block   // sent, and not yet done
	since  time.Time // when the function began with the first of them
}

// block describes the records of one frame.
type block struct {
	keys  []int64 // for each record, the argument of place
	place func(key int64) (file string, offset int64)
	bytes int64
}

const (
	// A block starts with fewRecords, and is then sized to take about blockTime. So a slow
	// function's progress shows soon.
	fewRecords, mostRecords = 16, 4096
	blockTime               = 100 * time.Millisecond
	// blockBytes ends a block earlier.
	blockBytes = 256 << 10
	// headerBytes are the letter and the length that begin a frame.
	headerBytes = 5
)

// errFailed ends the sending of a batch that has failed.
var errFailed = errors.New("the function has failed")

// Send writes the batch. A new process first gets the tables and the module.
func (t *talk) Send(to io.Writer, first bool) error {
	if first {
		if err := t.sendTables(to); err != nil {
			return err
		}
		p := append(newFrame(), '}', '(').text("path").text(t.path).text("function").text(t.name)
		p = p.text("text").text(t.options.GetModule()).text("batches").boolean(t.options.GetBatches())
		if err := send(to, 'M', append(p.text("search").text(t.search()), 'u', '.')); err != nil {
			return err
		}
	}
	if err := t.sendBatch(to); err != nil && !errors.Is(err, errFailed) {
		return err
	}
	return send(to, 'E', make([]byte, headerBytes))
}

// sendTables sends each table's name, and then its records.
func (t *talk) sendTables(to io.Writer) error {
	for _, table := range t.attempt.Tables {
		if err := send(to, 'N', append(newFrame().text(table.Name), '.')); err != nil {
			return err
		}
		own := &talk{function: &function{called: t.called}, ctx: t.ctx, attempt: table.Attempt(), in: table.Input}
		own.pace.Store(mostRecords)
		if err := own.sendRecords(to); err != nil {
			return err
		}
	}
	return nil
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

// newFrame returns room for a frame's header, and the start of a pickle.
func newFrame() pickle { return append(make(pickle, headerBytes), 0x80, 4) }

// send fills in a frame's header, and writes the frame.
func send(to io.Writer, kind byte, frame []byte) error {
	frame[0] = kind
	binary.LittleEndian.PutUint32(frame[1:], uint32(len(frame)-headerBytes))
	_, err := to.Write(frame)
	return err
}

// place returns the file and offset of a record in the block that the function works on.
func (t *talk) place(number int) (file string, offset int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.blocks) == 0 || number < 0 || number >= len(t.blocks[0].keys) {
		return "", -1
	}
	return t.blocks[0].place(t.blocks[0].keys[number])
}

// done counts the first block, and sizes the next ones by the time that it took.
func (t *talk) done() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.blocks) > 0 {
		t.attempt.Read(int64(len(t.blocks[0].keys)), t.blocks[0].bytes)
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
