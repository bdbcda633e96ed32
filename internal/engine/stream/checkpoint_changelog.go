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
// the partitions in another order. So the driver stores the changes of the states instead.
//
//  1. Before each commit and each checkpoint, it writes the keys that have changed as a new object in the bookmark's
//     folder. The object's first line names the previous object.
//  2. The committed offsets and the checkpoint name the latest object. A checkpoint also has all states.
//  3. A new driver loads the checkpoint. If the sink's committed offsets are ahead, the driver follows the objects from there back
//     to the checkpoint, applies them in their order, and continues at the committed offsets.
//  4. When the bookmark gets a checkpoint, the objects before an earlier checkpoint are deleted. The later ones remain
//     for a job that is preparing to replace this one.
//
// The invariant: a new driver has exactly the states that the last committed call has left. A driver that dies or is
// fenced before its commit leaves an object that no committed offsets name. TestKeyedState_MatchesCommittedResults, TestStream_KeyedStateSurvivesKills.
//
// A sink without committed offsets needs no objects. Its stream continues from the checkpoint, and repeats the later results.

// usesChangelog reports whether the driver stores the changes of its function's states.
func (d *driver) usesChangelog() bool {
	_, keepsOffsets := d.sink.(sink.MarkerReader)
	return d.statefulFunc != nil && d.bookmarkDraft != nil && keepsOffsets
}

// writeChangelog stores the changed keys (step 1).
func (d *driver) writeChangelog(ctx context.Context) error {
	if !d.usesChangelog() || !d.statefulFunc.states.HasUnwrittenChanges() {
		return nil
	}
	var content bytes.Buffer
	err := errors.Join(json.NewEncoder(&content).Encode(d.LatestChangelog), d.statefulFunc.states.WriteChanges(&content))
	if err == nil {
		d.LatestChangelog, err = bookmark.PutStateChanges(ctx, d.store, d.bookmarkDraft.GetMarker().GetId(), d.Epoch, &content)
	}
	if err != nil {
		return fmt.Errorf("save the changes of the function's states: %w", err)
	}
	return nil
}

// replayChangelog brings the states from the checkpoint up to later committed offsets (step 3).
func (d *driver) replayChangelog(ctx context.Context, offsets *committedOffsets) error {
	// Standard output knows its last committed offsets as long as this process lives. It gets no result twice in one run.
	if !d.usesChangelog() {
		return processor.Fatal("the stream has failed after results whose states are not saved: run it again, " +
			"and it repeats the results since its last checkpoint")
	}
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

// readChangelog gives the changes in an object to the function read, and returns the previous object.
func (d *driver) readChangelog(ctx context.Context, ref bookmark.StateChangesRef, read func(*bufio.Reader) error) (bookmark.StateChangesRef, error) {
	var previous bookmark.StateChangesRef
	file, err := ref.Open(ctx, d.store)
	if err != nil {
		return previous, err
	}
	defer file.Close()
	from := bufio.NewReader(file)
	line, err := from.ReadSlice('\n')
	if err == nil {
		err = cmp.Or(json.Unmarshal(line, &previous), read(from))
	}
	// Read to the end, because the checksum is only verified there.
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

// deleteChangelogs deletes the objects up to an epoch (step 4).
func (d *driver) deleteChangelogs(ctx context.Context, upToEpoch uint64) {
	if d.usesChangelog() {
		bookmark.DeleteStateChanges(ctx, d.store, d.bookmarkDraft.GetMarker().GetId(), upToEpoch)
	}
}

func errStateHistoryMismatch() error {
	return processor.Fatal("the output's last results come from states that the stream's checkpoint doesn't lead to: " +
		"restore the store that wrote them, or give the stream another output")
}
