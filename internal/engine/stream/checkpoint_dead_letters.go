package stream

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/storage/store"
)

// A job receives its dead letters with each checkpoint, but the sink's offsets pass their records earlier. After a crash
// in between, a replay can't be trusted to find them again: it writes nothing that a sink could reject, and a call that
// failed may now succeed. So the driver also logs dead letters, in a linked list of objects beside the changelog of
// checkpoint_changelog.go.
//
//  1. Before each commit, it writes the new dead letters as an object, to which the committed offsets refer. If the sink
//     rejects results, it writes another object, and the sink commits revised offsets.
//  2. A checkpoint names the latest object, and includes the dead letters of all objects up to that one.
//  3. A new driver reports the objects between the checkpoint's and that of the committed offsets. If it then meets one
//     of their records again, it doesn't report it twice. It writes a checkpoint before it processes new input.
//  4. Objects are deleted once an accepted checkpoint includes them.
//
// The invariant: each dead letter before the committed offsets is either in an accepted checkpoint or in a later object
// of the list. TestAppendedInput_DeadLettersSurviveCrashes. A stream without dead letters writes nothing.

// maxUnloggedDeadLetterBytes is the size at which dead letters are written without waiting for a commit.
const maxUnloggedDeadLetterBytes = 8 << 20

// deadLetterLogRef refers to an object of the log. Each object begins with a reference to the previous one.
type deadLetterLogRef struct {
	bookmark.StateChangesRef
	// Sequence counts the objects from 1.
	Sequence uint64
	// WriterJobID is the ID of the job that wrote the object.
	WriterJobID string `json:"By"`
}

// loggedDeadLetter is a dead letter in the log, which stores it as JSON.
type loggedDeadLetter struct {
	File                       []byte
	Offset                     int64
	Record                     []byte
	Reason                     string
	Call                       []byte `json:",omitempty"` // a pb.PythonCall
	Trace, StdoutTail          string `json:",omitempty"`
	IsLate, IsFailedInvocation bool   `json:",omitempty"`
}

// deadLetterLog is a driver's end of the log.
type deadLetterLog struct {
	lock     sync.Mutex // needed because the steps of a chain run concurrently
	latest   deadLetterLogRef
	unlogged bytes.Buffer // the letters since the latest object or checkpoint, as lines of JSON

	// toRecover is the latest object of the committed offsets, until step 3 has reported it.
	toRecover deadLetterLogRef
	// recovered counts the records of step 3 that the driver has not met again, by their recordDigest.
	recovered map[[sha256.Size]byte]int
}

// logsDeadLetters reports whether a later driver could use the log. A stream over a pipe never resumes.
func (d *driver) logsDeadLetters() bool { return d.store != nil && !d.readsPipe && !d.isDryRun }

// logDeadLetter adds a dead letter to the log's next object.
func (l *leasedDriver) logDeadLetter(bad *processor.BadRecord) error {
	if !l.logsDeadLetters() {
		return nil
	}
	call, err := proto.Marshal(bad.Call)
	if err != nil {
		return err
	}

	log := &l.deadLetterLog
	log.lock.Lock()
	err = json.NewEncoder(&log.unlogged).Encode(loggedDeadLetter{
		File: []byte(bad.File), Offset: bad.Offset, Record: bad.Record, Reason: bad.Reason, Call: call, Trace: bad.Trace,
		StdoutTail: bad.StdoutTail, IsLate: bad.IsLate, IsFailedInvocation: bad.IsFailedInvocation,
	})
	isFull := log.unlogged.Len() >= maxUnloggedDeadLetterBytes
	log.lock.Unlock()
	if err != nil || !isFull {
		return err
	}
	return l.writeDeadLetterLog(l.ctx)
}

// writeDeadLetterLog stores the new dead letters, if there are any (step 1).
func (d *driver) writeDeadLetterLog(ctx context.Context) error {
	log := &d.deadLetterLog
	log.lock.Lock()
	defer log.lock.Unlock()
	if log.unlogged.Len() == 0 {
		return nil
	}
	previous, err := json.Marshal(log.latest)
	if err != nil {
		return err
	}

	// Name the object after the next epoch, because a checkpoint of this epoch may have been written without it.
	content := io.MultiReader(bytes.NewReader(previous), &log.unlogged)
	object, err := bookmark.PutStateChanges(ctx, d.store, d.changelogFolder(), d.Epoch+1, content)
	if err != nil {
		return fmt.Errorf("save the stream's dead letters: %w", err)
	}
	log.latest = deadLetterLogRef{StateChangesRef: object, Sequence: log.latest.Sequence + 1, WriterJobID: d.job.GetJobId()}
	return nil
}

// recoverDeadLetters reports the dead letters that the committed offsets cover, but the checkpoint doesn't (step 3).
func (l *leasedDriver) recoverDeadLetters() error {
	log := &l.deadLetterLog
	if log.toRecover.Sequence <= log.latest.Sequence {
		return nil
	}

	var objects []deadLetterLogRef
	for at := log.toRecover; at.Sequence > log.latest.Sequence; {
		previous, err := l.readDeadLetterLog(at, func(*processor.BadRecord) error { return nil })
		if errors.Is(err, store.ErrDamaged) && at.WriterJobID != l.job.GetJobId() {
			break // the job that this one replaces has reported the object, and deleted it
		}
		if err != nil {
			return err
		}
		if previous.Sequence != at.Sequence-1 {
			return fmt.Errorf("the stream's saved dead letters are %w: object %d follows %d", store.ErrDamaged, at.Sequence, previous.Sequence)
		}
		objects = append(objects, at)
		at = previous
	}

	log.recovered = map[[sha256.Size]byte]int{}
	for _, object := range slices.Backward(objects) {
		_, err := l.readDeadLetterLog(object, func(bad *processor.BadRecord) error {
			log.recovered[recordDigest(bad)]++
			return l.reportDeadLetter(bad)
		})
		if err != nil {
			return err
		}
	}
	log.latest = log.toRecover
	return nil
}

// readDeadLetterLog passes the dead letters of an object to visit, and returns the previous object.
func (l *leasedDriver) readDeadLetterLog(
	ref deadLetterLogRef, visit func(*processor.BadRecord) error,
) (previous deadLetterLogRef, _ error) {
	file, err := ref.Open(l.ctx, l.store)
	if err != nil {
		return previous, err
	}
	defer file.Close()
	content, err := io.ReadAll(file) // verifies the checksum
	if err != nil {
		return previous, err
	}

	decoder := json.NewDecoder(bytes.NewReader(content))
	if err := decoder.Decode(&previous); err != nil {
		return previous, err
	}
	for decoder.More() {
		var letter loggedDeadLetter
		if err := decoder.Decode(&letter); err != nil {
			return previous, err
		}
		bad := &processor.BadRecord{
			File: string(letter.File), Offset: letter.Offset, Record: letter.Record, Reason: letter.Reason, Trace: letter.Trace,
			StdoutTail: letter.StdoutTail, IsLate: letter.IsLate, IsFailedInvocation: letter.IsFailedInvocation,
		}
		if len(letter.Call) > 0 {
			bad.Call = &pb.PythonCall{}
			if err := proto.Unmarshal(letter.Call, bad.Call); err != nil {
				return previous, err
			}
		}
		if err := visit(bad); err != nil {
			return previous, err
		}
	}
	return previous, nil
}

// takeRecoveredDeadLetter reports whether step 3 has already reported a record. A record without an offset may equal a
// later one, so it is recognized only in a replay.
func (d *driver) takeRecoveredDeadLetter(bad *processor.BadRecord) (wasRecovered bool) {
	log := &d.deadLetterLog
	log.lock.Lock()
	defer log.lock.Unlock()
	if len(log.recovered) == 0 || bad.Offset < 0 && d.replayTarget == nil {
		return false
	}
	digest := recordDigest(bad)
	if log.recovered[digest] == 0 {
		return false
	}
	log.recovered[digest]--
	return true
}

// recordDigest identifies the record of a dead letter.
func recordDigest(bad *processor.BadRecord) [sha256.Size]byte {
	return sha256.Sum256(fmt.Appendf(nil, "%q %d %s", bad.File, bad.Offset, bad.Record))
}

// checkpointDeadLetterLog makes the next checkpoint include all dead letters so far (step 2).
func (d *driver) checkpointDeadLetterLog() {
	log := &d.deadLetterLog
	d.LatestDeadLetters = log.latest
	log.unlogged = bytes.Buffer{}
	log.recovered = nil
}

// maxLostDeadLetters limits the dead letters that stand in for those that one crash has lost.
const maxLostDeadLetters = 10_000

// reportLostDeadLetters is called if the driver skips to the offsets without a replay. It reports an empty dead letter
// for each of their UnsavedDeadLetters, so that the job doesn't end as if there had been none.
func (d *driver) reportLostDeadLetters(offsets *committedOffsets) {
	if offsets.UnsavedDeadLetters <= 0 || offsets.WriterJobID != d.job.GetJobId() {
		return
	}
	lost := &processor.BadRecord{Offset: -1, Reason: "a bad record was left out just before the stream's worker failed, so its text and its error are lost"}
	count := min(offsets.UnsavedDeadLetters, maxLostDeadLetters)
	d.postponedReports = &postponedReports{}
	d.postponedReports.reports.badRecords = slices.Repeat([]*processor.BadRecord{lost}, int(count))
}
