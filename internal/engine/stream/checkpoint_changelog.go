package stream

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processor/keystate"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// A replay can't rebuild the states of a function. The function may be random or edited, and a second reading mixes
// the partitions in another order. So the driver stores a changelog of the states instead, as a linked list of objects.
//
//  1. Before each commit and each checkpoint, it writes the keys that have changed as a new object in the bookmark's
//     folder, or in the job's folder if there is no bookmark. The object's first line refers to the previous object.
//  2. The committed offsets and the checkpoint refer to the latest object. A checkpoint also contains all states.
//  3. A new driver loads the checkpoint. If the sink's committed offsets are ahead, the driver follows the objects from
//     there back to the checkpoint, applies them in their order, and continues at the committed offsets.
//  4. Once a checkpoint is accepted, and copied into the bookmark if there is one, the objects before an earlier
//     checkpoint are deleted. The later ones remain for a job that is preparing to replace this one.
//
// The invariant: a new driver has exactly the states that the last committed call has left. A driver that dies or is
// fenced before its commit leaves an object that no committed offsets refer to. TestKeyedState_MatchesCommittedResults,
// TestStream_KeyedStateSurvivesKills.
//
// A sink without durable offsets needs no objects. Its stream resumes at the checkpoint, and repeats later results. Nor
// does a stream over a pipe need them, because it never resumes.

// usesChangelog reports whether the driver stores the changes of its function's states.
func (d *driver) usesChangelog() bool {
	switch d.sink.(type) {
	case *sink.Console, sink.Alerter:
		return false
	}
	return d.statefulFunc != nil && !d.readsPipe
}

// changelogFolder returns the folder to which the driver writes.
func (d *driver) changelogFolder() bookmark.StateChangesFolder {
	if d.bookmarkDraft == nil {
		return bookmark.StateChangesFolder{Job: d.job.GetJob()}
	}
	return bookmark.StateChangesFolder{Bookmark: d.bookmarkDraft.GetMarker().GetId()}
}

// writeChangelog stores the changed keys (step 1).
func (d *driver) writeChangelog(ctx context.Context) error {
	if !d.usesChangelog() || !d.statefulFunc.states.HasUnwrittenChanges() {
		return nil
	}
	var content bytes.Buffer
	headerErr := json.NewEncoder(&content).Encode(d.LatestChangelog)
	changesErr := d.statefulFunc.states.WriteChanges(&content)
	err := errors.Join(headerErr, changesErr)
	if err == nil {
		d.LatestChangelog, err = bookmark.PutStateChanges(ctx, d.store, d.changelogFolder(), d.Epoch, &content)
	}
	if err != nil {
		return fmt.Errorf("save the changes of the function's states: %w", err)
	}
	return nil
}

// replayChangelog brings the states from the checkpoint up to later committed offsets (step 3).
func (d *driver) replayChangelog(ctx context.Context, offsets *committedOffsets) error {
	// Standard output remembers its offsets for as long as this process lives, but has no changelog. Continuing from
	// the checkpoint would print results twice in one run.
	if !d.usesChangelog() {
		return processor.Fatal("the stream failed after writing results, but before saving its function's states: run it again, " +
			"which repeats the results since its last checkpoint")
	}

	// Walk back from the sink's latest object to the checkpoint's, and then apply the objects oldest first.
	var objects []bookmark.StateChangesRef
	for at := offsets.LatestChangelog; at != d.LatestChangelog; {
		if at.Name == "" || slices.Contains(objects, at) {
			return errStateHistoryMismatch()
		}
		objects = append(objects, at)
		var err error
		at, err = d.readChangelog(ctx, at, func(*bufio.Reader) error { return nil })
		if err != nil {
			return err
		}
	}
	for _, object := range slices.Backward(objects) {
		if _, err := d.readChangelog(ctx, object, d.loadKeyedStates); err != nil {
			return err
		}
	}
	d.progress = offsets.progress
	return nil
}

// readChangelog passes the changes in an object to read, and returns the previous object.
func (d *driver) readChangelog(
	ctx context.Context, ref bookmark.StateChangesRef, read func(*bufio.Reader) error,
) (previous bookmark.StateChangesRef, _ error) {
	file, err := ref.Open(ctx, d.store)
	if err != nil {
		return previous, err
	}
	defer file.Close()
	from := bufio.NewReader(file)
	line, err := from.ReadSlice('\n')
	if err == nil {
		headerErr := json.Unmarshal(line, &previous)
		changesErr := read(from)
		err = cmp.Or(headerErr, changesErr)
	}

	// Read to the end even after an error. The checksum is only verified there, and a mismatch explains the error.
	_, checksumErr := io.Copy(io.Discard, from)
	return previous, cmp.Or(checksumErr, err)
}

// loadKeyedStates applies saved states or changes.
func (d *driver) loadKeyedStates(from *bufio.Reader) error {
	err := d.statefulFunc.states.Load(from)
	if errors.Is(err, keystate.ErrTooLarge) {
		return processor.Fatal("%v", err)
	}
	return err
}

// deleteChangelogs deletes the objects up to an epoch (step 4), including those of the log of dead letters.
func (d *driver) deleteChangelogs(ctx context.Context, upToEpoch uint64, hasLoggedDeadLetters bool) {
	if d.usesChangelog() || hasLoggedDeadLetters {
		bookmark.DeleteStateChanges(ctx, d.store, d.changelogFolder(), upToEpoch)
	}
}

func errStateHistoryMismatch() error {
	return processor.Fatal("the stream's saved function states don't match the last results in its output: " +
		"restore the store that was used to write those results, or give the stream another output")
}
