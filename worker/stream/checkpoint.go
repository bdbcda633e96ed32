package stream

import (
	"bufio"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/stream/clock"
	"github.com/millrace/millrace/worker/stream/sinks"
	"github.com/millrace/millrace/worker/stream/sources"
)

// place is where a keeper is. It is written as JSON, by the names of its fields.
type place struct {
	// Name is another at each checkpoint.
	Name string
	// Job is the first that has kept what is kept, and Plan what it did to that.
	Job, Plan string
	// Spec identifies the source, stages and sink of the job that last owned the sink.
	Spec string `json:",omitempty"`
	// Window identifies the length and origin of the windows.
	Window string `json:",omitempty"`
	// Inherited identifies the replaced job's mark that this place already includes.
	Inherited string `json:",omitempty"`
	// Epoch counts the epochs up to here.
	Epoch uint64
	// Positions of the next records.
	Positions sources.Positions
	// Missing holds the Unix time since which each deleted file is gone. Marks omit it.
	Missing map[string]int64 `json:",omitempty"`
	// Fingerprints recognize the content of the files. Marks omit them.
	Fingerprints map[string]sources.Fingerprint `json:",omitempty"`
	// Clock holds the watermarks of the fragments that are not idle. Marks omit it.
	Clock *clock.Clock `json:",omitempty"`
	// Ended is what the starts of windows that are over are below.
	Ended clock.Micros
	// Since is before which windows are left out.
	Since clock.Micros
	// Over says that the input has ended, and all is told.
	Over bool `json:",omitempty"`
	// Alone says that the job whose place this one takes has nothing more to tell.
	Alone bool `json:",omitempty"`
	// Sink is what a sink remembers that keeps no mark.
	Sink json.RawMessage `json:",omitempty"`
}

// behind takes the last mark in the sink. Results up to there are told, and what is kept is
// to catch up.
func (k *keeper) behind(ctx context.Context, data []byte) error {
	if len(data) == 0 {
		if k.old != nil { // whose sink keeps no marks
			return k.succeed(ctx, &mark{place: *k.old})
		}
		return nil
	}
	m, err := decodeMark(data)
	if err != nil {
		return fmt.Errorf("read the sink's progress: %w", err)
	}
	m.Alone = m.Alone && m.By == k.job.GetJobId()
	switch {
	case m.Job != k.Job:
		return k.succeed(ctx, m)
	case m.Epoch <= k.Epoch:
	case k.kept == nil || m.Over: // nothing of what lies between is needed
		k.place = m.place
	case m.After > k.Epoch:
		return fmt.Errorf("the results are at epoch %d, but the window history begins at %d, after the checkpoint at %d", m.Epoch, m.After, k.Epoch)
	default:
		k.ahead = m
	}
	return nil
}

// patience is how long it may take until what was read once can be read again.
const patience = time.Minute

// catchUp reads again what lies between a checkpoint and the last results, and tells
// nothing of it. The rest is left to the next lease when this one is over, unless all of it
// is wanted.
func (k *keeper) catchUp(ctx context.Context, a *processor.Attempt) error {
	if k.ahead == nil {
		return nil
	}
	for _, e := range append(k.ahead.Ends, end{k.ahead.Epoch, k.ahead.Positions, k.ahead.Ended}) {
		if e.Epoch <= k.Epoch {
			continue
		}
		if there, err := k.readAgain(ctx, a, e.Positions); err != nil || !there {
			return err
		}
		if e.Ended > k.Ended {
			if err := k.kept.drop(ctx, int64(e.Ended)); err != nil {
				return err
			}
			k.Ended = e.Ended
		}
		k.Epoch = e.Epoch
	}
	k.place, k.ends, k.since = k.ahead.place, k.ahead.Ends, k.ahead.After
	k.ahead = nil
	return nil
}

// readAgain keeps what follows from the records up to some positions, and says whether it is
// there before the lease is over.
func (k *keeper) readAgain(ctx context.Context, a *processor.Attempt, until sources.Positions) (there bool, err error) {
	late := time.NewTimer(patience)
	defer late.Stop()
	for {
		_, _, ended, err := k.buffer.Waiting()
		if err != nil {
			return false, err
		}
		pieces := k.buffer.Take(k.pace.Most(), time.Now(), until)
		if len(pieces) > 0 {
			e := k.begin(ctx, a)
			err := e.process(pieces)
			if err == nil {
				err = k.kept.add(ctx, e.made.Records)
			}
			for fragment, high := range e.high {
				k.clock.See(fragment, high)
			}
			e.release()
			if err != nil {
				return false, err
			}
			e.count()
			k.pass(pieces)
			if !k.prepares() && !time.Now().Before(k.until) {
				return false, nil
			}
			late.Reset(patience)
			continue
		}
		missing := sources.Positions{}
		for fragment, at := range until {
			if k.Positions[fragment] < at {
				missing[fragment] = at
			}
		}
		if len(missing) == 0 {
			return true, nil
		}
		if ended { // The missing records can't come any more.
			late.Reset(0)
		}
		select {
		case <-k.buffer.News():
		case <-late.C:
			for name, at := range missing {
				if !k.skips(name) {
					return false, fmt.Errorf("%s can't be read again from %d to %d, which open windows and groups need; if it is gone, on_gap: skip (--on-gap) goes on without it", name, k.Positions[name], at)
				}
				k.Positions[name] = at
			}
			late.Reset(patience)
		case <-ctx.Done():
			return false, context.Cause(ctx)
		}
	}
}

// skips says whether a fragment is gone, as files are that were packed since, and need not be
// read again: a job that takes the place of another makes do with what there is.
func (k *keeper) skips(fragment string) bool {
	rests, known := k.buffer.Fragments()[fragment]
	return (!known || !rests.IsZero()) && (k.prepares() || k.job.GetSpec().GetFollow().GetOnGap() == pb.Gap_GAP_SKIP)
}

// checkpoint is a place with what is kept there: a line of JSON, and records behind it.
type checkpoint struct {
	head *place // nil at the start of a stream
	rest *bufio.Reader
	from io.Closer
}

// readCheckpoint reads the place of a checkpoint, which is the input of a lease, and leaves
// the rest for later.
func readCheckpoint(ctx context.Context, in processor.Input) (*checkpoint, error) {
	if len(in.Parts) == 0 {
		return &checkpoint{}, nil
	}
	from, err := in.Parts[0].Open(ctx)
	if err != nil {
		return nil, err
	}
	c := &checkpoint{rest: bufio.NewReader(from), from: from, head: &place{}}
	line, err := c.rest.ReadBytes('\n')
	if err == nil {
		err = json.Unmarshal(line, c.head)
	}
	if err != nil {
		c.close()
		return nil, fmt.Errorf("read a checkpoint: %w", err)
	}
	return c, nil
}

func (c *checkpoint) close() {
	if c.from != nil {
		c.from.Close()
	}
}

// load makes a keeper one that is at a checkpoint.
func (k *keeper) load(ctx context.Context, from *checkpoint) error {
	if from.head == nil {
		return nil
	}
	k.missing = from.head.Missing
	for fragment, f := range from.head.Fingerprints {
		k.buffer.SetFingerprint(fragment, f)
	}
	same := from.head.Spec == k.specDigest()
	restarts := k.plan.Since != nil && !(same && k.resumable)                         // a repeated run ignores --since
	if k.first && (from.head.Plan != k.Plan && !same || from.head.Over || restarts) { // the replaced job's state is of no use
		k.Sink, k.old = from.head.Sink, from.head
		return nil
	}
	k.place = *from.head
	k.Alone = k.Alone && !k.first
	if k.Clock != nil {
		k.takeClock()
	}
	if k.kept == nil {
		return nil
	}
	reader, err := format.ReadArrowStream(from.rest)
	if err != nil {
		return fmt.Errorf("read a checkpoint: %w", err)
	}
	defer reader.Release()
	for reader.Next() {
		if err := format.CheckBounds(reader.RecordBatch()); err != nil {
			return fmt.Errorf("read a checkpoint: %w", err)
		}
		if err := k.kept.add(ctx, []arrow.RecordBatch{reader.RecordBatch()}); err != nil {
			return err
		}
	}
	return reader.Err()
}

// takeClock goes on with the clock of a place, and with one's own patience.
func (k *keeper) takeClock() {
	late, idle := k.clock.Late, k.clock.Idle
	k.clock = k.Clock
	k.clock.Late, k.clock.Idle = late, idle
}

// forgetAfter is how long the position of a deleted file is kept. The file may come back, as
// after a failed mount, and would be read twice without its position.
const forgetAfter = 24 * time.Hour

// forgetDeleted drops the positions of files that have been gone for forgetAfter.
func (k *keeper) forgetDeleted(now time.Time) {
	deleted, known := k.buffer.Deleted(k.Positions)
	if !known || k.ahead != nil {
		return
	}
	missing := map[string]int64{}
	for _, fragment := range deleted {
		if since := cmp.Or(k.missing[fragment], now.Unix()); now.Sub(time.Unix(since, 0)) < forgetAfter {
			missing[fragment] = since
			continue
		}
		delete(k.Positions, fragment)
		delete(k.moved, fragment)
		k.buffer.Forget(fragment)
	}
	k.missing = missing
}

// save writes a checkpoint, which the next lease gets.
func (k *keeper) save(ctx context.Context, to io.Writer) error {
	err := k.flush(ctx)
	if r, is := k.sink.(sinks.Rememberer); is && err == nil {
		k.Sink, err = r.Remember()
	}
	if err != nil {
		return err
	}
	k.forgetDeleted(time.Now())
	k.Name, k.Clock, k.Missing, k.Fingerprints = rand.Text(), k.clock, k.missing, k.buffer.Fingerprints()
	line, err := json.Marshal(&k.place)
	if err != nil {
		return err
	}
	if _, err := to.Write(append(line, '\n')); err != nil {
		return err
	}
	k.left = k.Name
	k.ends = endsAfter(k.ends, k.saved) // the previous checkpoint may still be needed
	k.since, k.saved = k.saved, k.Epoch
	if k.kept == nil {
		return nil
	}
	return k.kept.write(ctx, to)
}
